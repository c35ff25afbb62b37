//! Simulation events (messages, timers and server steps) and their queue.

use crate::clock::Time;
use crate::faults::FaultEvent;
use crate::postgres::Step;
use crate::raft::RaftEvent;
use crate::wal::WalPoint;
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
pub struct ReleaseRequest {
    pub requester: usize,
    pub epoch: Epoch,
    pub receipt: Option<FenceReceipt>,
    pub wait_for: Option<Lsn>,
    pub since: Time,
}

/// An agent's timer.
#[derive(Debug, Clone)]
pub enum Timer {
    Tick,
    NodeLoop,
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
    Release(ReleaseRequest),
    PledgeDurable(ReleaseRequest),
    UpstreamDisconnected(ReleaseRequest),
    ProposalLost {
        ticket: u64,
    },
    SyncMarker {
        rule: SyncRule,
        from_zero: bool,
        incarnation: u64,
    },
    FirstCommitAcknowledged {
        epoch: Epoch,
        place: WalPoint,
    },
    CheckpointDone {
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
        incarnation: u64,
        timer: Timer,
    },
    Server {
        node: usize,
        incarnation: u64,
        step: Step,
    },
    Wal {
        to: usize,
        conn: u64,
        place: WalPoint,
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
    GuardKill {
        node: usize,
        epoch: Epoch,
    },
    Raft(RaftEvent),
    /// The guard's freeze takes effect.
    Freeze {
        node: usize,
    },
    Client,
    Fault(FaultEvent),
    CheckConvergence,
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
    sequence: u64,
}

impl Queue {
    pub fn push(&mut self, at: Time, event: Event) {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.events.push(None);
            self.events.len() - 1
        });
        self.events[slot] = Some(event);
        self.sequence += 1;
        self.heap.push(Reverse((at, self.sequence, slot)));
    }

    pub fn pop(&mut self) -> Option<(Time, Event)> {
        let Reverse((at, _, slot)) = self.heap.pop()?;
        self.free.push(slot);
        self.events[slot].take().map(|event| (at, event))
    }
}
