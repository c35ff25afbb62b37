//! Simulation events (messages, timers and server steps) and their queue. Nodes are identified by their index.
//!
//! An *epoch* is one term of a primary, the *lease holder*, which may write only while a majority of the voters keeps
//! renewing its lease. The *coordinator* is the part of the Raft leader that decides on failovers. Before one, it asks
//! each node for a *release*: a durable commitment (a *pledge*) to the new epoch. To *fence* a server is to kill it.

use crate::clock::Time;
use crate::faults::FaultEvent;
use crate::postgres::Step;
use crate::raft::RaftEvent;
use crate::wal::WalPoint;
use agent_core::cluster::{CatchUp, Command, Release, SyncRule};
use agent_core::ids::{Epoch, RequestId};
use agent_core::lease::RenewAnswer;
use agent_core::shared::Shared;
use agent_core::view::{FenceReceipt, NodeReport};
use agent_decide::cluster::PrimaryWalReport;
use pg_formats::Lsn;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

/// A message between agents. `docs/safety.md`, section 2, describes the lease protocol.
#[derive(Debug, Clone)]
pub enum Msg {
    /// The lease holder asks a voter to support no later epoch for the duration `promise`. `round` numbers the renewal,
    /// and `incarnation` counts the starts of the sender's agent.
    Renew {
        epoch: Epoch,
        round: u64,
        incarnation: u64,
        promise: Duration,
    },
    /// A voter's reply to `Renew`.
    Renewed {
        epoch: Epoch,
        round: u64,
        incarnation: u64,
        answer: RenewAnswer,
    },
    /// An agent confirms that its server has stopped.
    Receipt(FenceReceipt),
    /// A node's status.
    Report(Shared<NodeReport>),
    /// The Raft leader's reply: the latest report of each node, with its age in milliseconds.
    Reports(Vec<(u64, Shared<NodeReport>)>),
    /// The coordinator asks how long a voter must wait before it may support epoch `next`.
    AskBound {
        next: Epoch,
        receipt: Option<FenceReceipt>,
    },
    /// The reply to `AskBound`.
    Bound { next: Epoch, bound: Duration },
    /// The coordinator asks a node to commit durably to `epoch` and report its WAL position.
    AskRelease {
        epoch: Epoch,
        receipt: Option<FenceReceipt>,
        wait_for: Option<Lsn>,
        catch_up: Option<CatchUp>,
    },
    /// The reply to `AskRelease`. `release` is `None` if the node refuses.
    Released {
        epoch: Epoch,
        release: Option<Release>,
        primary_wal: PrimaryWalReport,
    },
    /// A command for the Raft leader. `ticket` matches the reply to the request.
    Propose { ticket: u64, command: Box<Command> },
    /// The reply to `Propose`.
    Proposed { ticket: u64, accepted: bool },
}

/// A `Msg::AskRelease` that a node is processing.
#[derive(Debug, Clone)]
pub struct ReleaseRequest {
    pub requester: usize,
    pub epoch: Epoch,
    /// The old primary's confirmation that its server has stopped.
    pub receipt: Option<FenceReceipt>,
    /// A standby first waits briefly to receive the WAL up to this LSN.
    pub wait_for: Option<Lsn>,
    pub catch_up: Option<CatchUp>,
    /// When the request arrived.
    pub since: Time,
}

/// An agent's timer.
#[derive(Debug, Clone)]
pub enum Timer {
    /// Periodically wakes the node loop.
    Tick,
    /// Runs one iteration of the node loop, in which the agent observes its server, decides and executes.
    NodeLoop,
    /// Runs one iteration of the coordinator.
    Coordinate,
    /// Periodically sends the node's status.
    Report,
    /// Runs the agent's background tasks.
    Tasks,
    /// The lease holder sends its next renewal.
    Renew { epoch: Epoch },
    /// The lease may have expired.
    Deadline,
    /// Fencing kills the server.
    Kill { epoch: Epoch },
    /// A long action of the agent, such as a start or a rewind, finishes. `token` identifies it.
    JobDone { token: u64 },
    /// Retries a release request that is waiting for WAL.
    Release(ReleaseRequest),
    /// Second step of a release: the commitment to the new epoch is on disk.
    PledgeDurable(ReleaseRequest),
    /// Third step of a release: the standby receives no more WAL. The node replies, unless it must catch up first.
    UpstreamDisconnected(ReleaseRequest),
    /// Checks the progress of a catch-up.
    CatchUp(ReleaseRequest, CatchUp),
    /// The standby is disconnected again after a catch-up, and the node replies.
    CatchUpEnded(ReleaseRequest),
    /// A proposal times out.
    ProposalLost { ticket: u64 },
    /// Writes the WAL marker for a new synchronous rule (which standbys must confirm a commit). A standby that has the
    /// marker also has all earlier commits. `from_zero` means that the old rule waited for no standby, and `generation`
    /// is the server's count of starts and exits.
    SyncMarker {
        rule: SyncRule,
        from_zero: bool,
        generation: u64,
    },
    /// The first commit of the new primary, at the WAL position `place`, has been acknowledged.
    FirstCommitAcknowledged { epoch: Epoch, place: WalPoint },
    /// The checkpoint that prepares the switchover `request` has completed.
    CheckpointDone { request: RequestId },
}

/// Anything that happens at a point in simulated time.
#[derive(Debug, Clone)]
pub enum Event {
    /// A message arrives.
    Deliver {
        from: usize,
        to: usize,
        msg: Msg,
    },
    /// An agent's timer fires. Ignored if the agent has restarted since `incarnation`.
    Agent {
        node: usize,
        incarnation: u64,
        timer: Timer,
    },
    /// A server makes a step. Ignored if the server has started or exited since `generation`.
    Server {
        node: usize,
        generation: u64,
        step: Step,
    },
    /// WAL up to `place` reaches a standby on replication connection `conn`.
    Wal {
        to: usize,
        conn: u64,
        place: WalPoint,
    },
    /// A standby's flush position reaches its upstream.
    Flushed {
        to: usize,
        conn: u64,
        lsn: u64,
        sent: Time,
    },
    /// A guard (the process that kills the server when the lease expires) checks its deadline.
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
    /// A client commits on every writable server.
    Client,
    /// A step of the fault injection.
    Fault(FaultEvent),
    /// Checks whether the cluster has recovered from the faults.
    CheckConvergence,
    /// Polls the procedure test in progress.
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
    /// The unused indexes of `events`.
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
