//! Simulation events (messages, timers and server steps) and their queue.

use crate::clock::Time;
use crate::faults::Trouble;
use crate::postgres::Step;
use crate::raft::RaftEvent;
use crate::wal::Place;
use agent_core::cluster::{Command, Release, SyncRule};
use agent_core::ids::{Epoch, RequestId};
use agent_core::lease::RenewAnswer;
use agent_core::pg::Lsn;
use agent_core::shared::Shared;
use agent_core::view::{FenceReceipt, NodeReport};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

/// A message between agents.
#[derive(Debug, Clone)]
pub enum Msg {
    Renew {
        epoch: Epoch,
        round: u64,
        incarnation: u64,
        promise: Duration,
    },
    Renewed {
        epoch: Epoch,
        round: u64,
        incarnation: u64,
        answer: RenewAnswer,
    },
    Receipt(FenceReceipt),
    Report(Shared<NodeReport>),
    AskBound {
        next: Epoch,
        receipt: Option<FenceReceipt>,
    },
    Bound {
        next: Epoch,
        bound: Duration,
    },
    AskRelease {
        epoch: Epoch,
        receipt: Option<FenceReceipt>,
        wait_for: Option<Lsn>,
    },
    Released {
        epoch: Epoch,
        release: Option<Release>,
    },
    Propose {
        ticket: u64,
        command: Box<Command>,
    },
    Proposed {
        ticket: u64,
        accepted: bool,
    },
}

/// A release request that a node is processing.
#[derive(Debug, Clone)]
pub struct Releasing {
    pub asker: usize,
    pub epoch: Epoch,
    pub receipt: Option<FenceReceipt>,
    pub wait_for: Option<Lsn>,
    pub since: Time,
}

/// An agent's timer.
#[derive(Debug, Clone)]
pub enum Timer {
    Tick,
    Look,
    Coordinate,
    Report,
    Tasks,
    Renew {
        epoch: Epoch,
    },
    Deadline,
    Kill {
        epoch: Epoch,
    },
    JobDone {
        token: u64,
    },
    Release(Releasing),
    PledgeSafe(Releasing),
    Cut(Releasing),
    ProposalLost {
        ticket: u64,
    },
    Mark {
        rule: SyncRule,
        from_zero: bool,
        life: u64,
    },
    RowAcknowledged {
        epoch: Epoch,
        place: Place,
    },
    CheckpointMade {
        request: RequestId,
    },
}

#[derive(Debug, Clone)]
pub enum Event {
    Deliver {
        from: usize,
        to: usize,
        msg: Msg,
    },
    Agent {
        node: usize,
        life: u64,
        timer: Timer,
    },
    Server {
        node: usize,
        life: u64,
        step: Step,
    },
    Wal {
        to: usize,
        conn: u64,
        place: Place,
    },
    Flushed {
        to: usize,
        conn: u64,
        lsn: u64,
        sent: Time,
    },
    /// A guard checks its deadline.
    Guard {
        node: usize,
    },
    /// A guard has killed the server.
    Guarded {
        node: usize,
        epoch: Epoch,
    },
    Raft(RaftEvent),
    /// The guard's freeze takes effect.
    Freeze {
        node: usize,
    },
    Client,
    Trouble(Trouble),
    Converged,
    Scenario,
    /// Returns from `run_events`, so that a test can act.
    Yield,
}

/// Pending events, ordered by time and then by insertion.
#[derive(Default)]
pub struct Queue {
    /// Time, sequence number and index into `events`. Events are stored separately because they are large and a heap
    /// moves its elements often.
    heap: BinaryHeap<Reverse<(Time, u64, usize)>>,
    events: Vec<Option<Event>>,
    free: Vec<usize>,
    made: u64,
}

impl Queue {
    pub fn push(&mut self, at: Time, event: Event) {
        let place = self.free.pop().unwrap_or_else(|| {
            self.events.push(None);
            self.events.len() - 1
        });
        self.events[place] = Some(event);
        self.made += 1;
        self.heap.push(Reverse((at, self.made, place)));
    }

    pub fn pop(&mut self) -> Option<(Time, Event)> {
        let Reverse((at, _, place)) = self.heap.pop()?;
        self.free.push(place);
        self.events[place].take().map(|event| (at, event))
    }
}
