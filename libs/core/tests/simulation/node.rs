//! The state of a simulated node: its agent and its server, on disk and in memory.

use crate::clock::{Clock, Time};
use crate::event::Event;
use crate::jobs::Job;
use crate::postgres::Server;
use crate::tasks::{Conversion, RestoreMark, Tasks};
use agent_core::cluster::{Command, MemberKind, SyncRule};
use agent_core::decide::cluster::CoordinatorMemory;
use agent_core::decide::node::{Conf, NodeMemory};
use agent_core::ids::{Epoch, NodeId, RequestId};
use agent_core::lease::{GuardState, Holder, Support, Voter};
use agent_core::reason::Reason;
use agent_core::time::ClockReading;
use agent_core::view::{ClusterView, FenceReceipt};
use std::time::Duration;

/// An agent's persistent state.
#[derive(Debug, Clone, Default)]
pub struct AgentDisk {
    pub pledge: Epoch,
    pub promise_limit: Duration,
    pub lineage: Option<Epoch>,
    pub broken: bool,
    pub restore: Option<RestoreMark>,
    pub conversion: Conversion,
}

/// An agent's in-memory state.
#[derive(Debug)]
pub struct Agent {
    /// Index of the newest applied entry.
    pub applied: usize,
    pub voter: Voter,
    pub holder: Option<Holder>,
    /// The previous epoch's deadline, while the same node holds a new epoch that no majority has confirmed yet.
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
    /// The highest timeline known on this node when its data diverged.
    pub diverged_timeline: u32,
    pub opening: Option<Epoch>,
    pub marking: Option<SyncRule>,
    pub checkpointing: bool,
    pub proposals: Vec<(u64, Command)>,
    pub releasing: bool,
    pub node_loop_pending: bool,
    pub coordinate_pending: bool,
    pub explain: Vec<Reason>,
    pub coordinator_reasons: Vec<Reason>,
    /// For the mutant that measures its lease from the reply: the renewal round and the voter of each reply.
    pub renewal_replies: Vec<(u64, NodeId)>,
    pub tasks: Tasks,
}

#[derive(Debug)]
pub struct Node {
    pub kind: MemberKind,
    pub clock: Clock,
    /// The number of times that the agent has started.
    pub incarnation: u64,
    pub agent: Option<Agent>,
    pub disk: AgentDisk,
    /// The applied index when the agent last stopped.
    pub applied_floor: usize,
    /// The agent is frozen.
    pub frozen: bool,
    /// The whole machine is frozen, including the server.
    pub host_frozen: bool,
    /// When the machine last resumed. Its clocks kept running, and it needs a moment to notice.
    pub resumed: Option<Time>,
    pub deferred_events: Vec<Event>,
    /// The server is running with nothing to enforce its lease.
    pub unguarded: bool,
    /// When the agent last started or resumed.
    pub agent_since: Time,
    /// The agent runs the previous version.
    pub runs_old_version: bool,
    /// When the agent was last downgraded.
    pub downgraded_at: Option<Time>,
    pub slow_until: Time,
    /// The node receives no WAL until this time.
    pub starved_until: Time,
    /// Until this time, the server's processes do not exit when killed.
    pub unkillable_until: Time,
    pub lag_until: Time,
    /// The guard, which kills the server when the lease expires. `None` in runs without guards.
    pub guard: Option<GuardState>,
    /// The guard has frozen the server. Holds the server's events until it continues.
    pub halted: Option<Vec<Event>>,
    pub server: Server,
}
