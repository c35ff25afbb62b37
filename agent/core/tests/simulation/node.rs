//! A node: what its agent and its server keep, on disk and in memory.

use crate::clock::{Clock, Time};
use crate::event::Event;
use crate::jobs::Job;
use crate::postgres::Server;
use crate::tasks::{Conversion, RestoreMark, Tasks};
use agent_core::cluster::{Command, MemberKind, SyncRule};
use agent_core::decide::cluster::CoordinatorMemory;
use agent_core::decide::node::{Conf, NodeMemory};
use agent_core::ids::{Epoch, NodeId, RequestId};
use agent_core::lease::{Holder, Support, Voter, Watch};
use agent_core::reason::Reason;
use agent_core::time::ClockReading;
use agent_core::view::{ClusterView, FenceReceipt};
use std::time::Duration;

/// What an agent keeps on disk.
#[derive(Debug, Clone, Default)]
pub struct AgentDisk {
    pub pledge: Epoch,
    pub promise_limit: Duration,
    pub lineage: Option<Epoch>,
    pub broken: bool,
    pub restore: Option<RestoreMark>,
    pub conversion: Conversion,
}

/// What an agent keeps in memory.
#[derive(Debug)]
pub struct Agent {
    /// Index of the newest applied entry.
    pub applied: usize,
    pub voter: Voter,
    pub holder: Option<Holder>,
    /// The deadline of the epoch before, while the same node goes on in a new one and has no majority yet.
    pub old_deadline: Option<ClockReading>,
    pub support: Support,
    pub fenced: Epoch,
    pub fencing: Option<Epoch>,
    pub receipt: Option<FenceReceipt>,
    pub memory: NodeMemory,
    pub conf: Option<Conf>,
    pub reports: ClusterView,
    pub coordinator: CoordinatorMemory,
    pub switchover_seen: Option<(RequestId, bool)>,
    pub job: Option<Job>,
    /// The highest number that a timeline had here when the data strayed.
    pub strayed_on: u32,
    pub opening: Option<Epoch>,
    pub marking: Option<SyncRule>,
    pub checkpointing: bool,
    pub proposals: Vec<(u64, Command)>,
    pub releasing: bool,
    pub look_pending: bool,
    pub coordinate_pending: bool,
    pub explain: Vec<Reason>,
    pub coordinator_reasons: Vec<Reason>,
    /// For the mutant that counts its lease from the answer: who has answered which renewal.
    pub answers: Vec<(u64, NodeId)>,
    pub tasks: Tasks,
}

#[derive(Debug)]
pub struct Node {
    pub kind: MemberKind,
    pub clock: Clock,
    /// Counts the starts of the agent: its incarnation.
    pub life: u64,
    pub agent: Option<Agent>,
    pub disk: AgentDisk,
    /// Where its replicated state was when its agent last stopped.
    pub applied_floor: usize,
    /// The agent does nothing.
    pub frozen: bool,
    /// Neither does the server.
    pub suspended: bool,
    /// When it last went on after that: its clocks had run, and it needs a moment to see so.
    pub resumed: Option<Time>,
    pub kept: Vec<Event>,
    /// The server runs without an agent that watches its lease.
    pub unguarded: bool,
    /// When its agent was started, or went on.
    pub agent_since: Time,
    /// It runs the version before.
    pub old: bool,
    /// When it last went back to that.
    pub went_back: Option<Time>,
    pub slow_until: Time,
    /// WAL does not get through to it.
    pub starved_until: Time,
    /// Until then a server here does not end when it is killed.
    pub unending_until: Time,
    pub lag_until: Time,
    /// The process that ends the server at the lease's end; `None` where the run has no guards.
    pub guard: Option<Watch>,
    /// The guard has frozen the server. Holds the server's events until it continues.
    pub halted: Option<Vec<Event>>,
    pub server: Server,
}
