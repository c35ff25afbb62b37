use super::{DutyChange, Member, Secrets, Settings, StonithProof, SyncRule};
use crate::ids::{DataId, Epoch, NodeId, RequestId};
use crate::pg::{Lsn, Position, SystemId, TimelineId};
use crate::time::WallTime;
use crate::view::FenceReceipt;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A change of the replicated state. Appended to only: an old log must stay readable.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case")]
pub enum Command {
    /// The first entry of a cluster.
    Found {
        cluster_id: String,
        name: String,
        members: BTreeMap<NodeId, Member>,
        settings: Box<Settings>,
        secrets: Secrets,
        /// `sync_standbys` shall be `auto` as soon as every agent understands that.
        #[serde(default, skip_serializing_if = "super::state::is_false")]
        auto_standbys: bool,
        /// It lets no clients in until it is told to.
        #[serde(default, skip_serializing_if = "super::state::is_false")]
        refuses_clients: bool,
        /// No node makes a database: one is brought.
        #[serde(default, skip_serializing_if = "super::state::is_false")]
        awaits_data: bool,
        /// It is a copy of another cluster, and follows that one until it is told to take over.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        follows: Option<super::OtherSite>,
    },
    /// Gives a new member its number. It joins the Raft group afterwards.
    AddMember {
        request: RequestId,
        member: Member,
        at: WallTime,
    },
    /// Forgets a member. It has left the Raft group before.
    RemoveMember {
        request: RequestId,
        node: NodeId,
        at: WallTime,
    },
    /// An agent tells under which addresses it is reached.
    AnnounceMember {
        node: NodeId,
        member: Member,
    },
    /// The holder renews by the newest membership.
    VotersSettled {
        version: u64,
    },
    /// Names the node that creates the database, or whose data the cluster takes over.
    ChooseCreator {
        node: NodeId,
        at: WallTime,
    },
    /// The database exists.
    AdoptSystem {
        node: NodeId,
        system_id: SystemId,
        at: WallTime,
    },
    /// Grants a new epoch: the only way to a new primary.
    ChangeEpoch(Box<EpochChange>),
    /// The holder serves clients: a row of this epoch is acknowledged by the synchronous set.
    OpenGate {
        epoch: Epoch,
        timeline: TimelineId,
        lsn: Lsn,
        at: WallTime,
    },
    /// The first record of the walk to another synchronous set: from now on a failover must satisfy both.
    SyncBegin {
        rule: SyncRule,
        after: SyncRule,
        at: WallTime,
    },
    /// The second: every commit acknowledged under an older rule is on `k` members of this one.
    SyncDone {
        rule: SyncRule,
        /// Of the change that it ends: the same set may be wanted again, and a late word about the first time says nothing of the second.
        /// From level 2 on.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        walk: Option<u64>,
        at: WallTime,
    },
    ChangeSettings {
        request: RequestId,
        settings: Box<Settings>,
        at: WallTime,
        /// Who has asked for it; from level 2 on.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        by: String,
    },
    Pause {
        request: RequestId,
        reason: String,
        at: WallTime,
        /// When it ends by itself; from level 2 on.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        until: Option<WallTime>,
    },
    Resume {
        request: RequestId,
        at: WallTime,
    },
    Maintenance {
        request: RequestId,
        node: NodeId,
        on: bool,
        at: WallTime,
        /// When it ends by itself; from level 2 on.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        until: Option<WallTime>,
    },
    StartSwitchover {
        request: RequestId,
        to: NodeId,
        at: WallTime,
    },
    /// Checks and checkpoint are done: the old primary shall shut down.
    StopForSwitchover {
        request: RequestId,
        at: WallTime,
    },
    EndSwitchover {
        request: RequestId,
        why: String,
        at: WallTime,
    },
    OrderFailover {
        request: RequestId,
        to: NodeId,
        accept_data_loss: bool,
        at: WallTime,
    },
    DropFailoverOrder {
        request: RequestId,
        why: String,
        at: WallTime,
    },
    /// Something that an operator should find in the events later.
    Note {
        kind: String,
        text: String,
        at: WallTime,
    },
    /// Gives a member whose agent lost its state a fresh number under its old name. The old number has left the Raft
    /// group before.
    ReplaceMember {
        request: RequestId,
        old: NodeId,
        member: Member,
        at: WallTime,
    },
    /// Keeps a node from holding the lease and from running its server, until it is unfenced.
    FenceNode {
        request: RequestId,
        node: NodeId,
        reason: String,
        at: WallTime,
    },
    UnfenceNode {
        request: RequestId,
        node: NodeId,
        at: WallTime,
    },
    /// The holder of an epoch was turned off. `request`: an operator's word for it, instead of a device's.
    RecordStonith {
        request: Option<RequestId>,
        proof: Box<StonithProof>,
    },
    /// Something happens to a rollout. `request`: an operator's.
    Rollout {
        request: Option<RequestId>,
        act: Box<super::RolloutAct>,
        at: WallTime,
    },
    /// Scheduled work is claimed, sealed, ended or given up.
    Duty(Box<DutyChange>),
    /// Something happens to a restore of the whole cluster. `request`: an operator's.
    Restore {
        request: Option<RequestId>,
        act: Box<super::RestoreAct>,
        at: WallTime,
    },
    /// Every agent of the cluster understands this feature level.
    RaiseLevel {
        level: u64,
        at: WallTime,
        /// The cluster was founded with `sync_standbys = auto`, which takes effect with this.
        #[serde(default, skip_serializing_if = "super::state::is_false")]
        auto_standbys: bool,
    },
    /// The servers let clients in, or do not; from level 2 on.
    AdmitClients {
        request: Option<RequestId>,
        wanted: super::Admission,
        at: WallTime,
    },
    /// A switchover at a time to come, or none any more; from level 2 on.
    PlanSwitchover {
        request: Option<RequestId>,
        planned: Option<super::PlannedSwitchover>,
        /// Where none is planned any more; for people.
        why: String,
        at: WallTime,
    },
    /// Servers are to be restarted, or that goes on. `request`: an operator's; from level 2 on.
    Restart {
        request: Option<RequestId>,
        act: super::RestartAct,
        at: WallTime,
    },
    /// Something happens to a major upgrade. `request`: an operator's; from level 2 on.
    Upgrade {
        request: Option<RequestId>,
        act: Box<super::UpgradeAct>,
        at: WallTime,
    },
    /// An agent has to know the newest state: it does when it has applied this. `start`: the number of its start; from level 2 on.
    Present {
        node: NodeId,
        start: u64,
    },
    /// Says what a member is for. `None` takes a tag back, and its file's word counts again; from level 2 on.
    TagMember {
        request: RequestId,
        node: NodeId,
        tags: BTreeMap<String, Option<String>>,
        at: WallTime,
    },
    /// Somebody was given access to the cluster, or has it no more; from level 2 on.
    ChangeAccess {
        request: RequestId,
        name: String,
        change: super::AccessChange,
        at: WallTime,
    },
    /// Other passwords for the agents' roles in the databases; from level 2 on.
    ChangeSecrets {
        request: RequestId,
        secrets: Secrets,
        at: WallTime,
    },
    /// The cluster follows another one, or does so no more. `request`: an operator's; from level 2 on.
    Site {
        request: Option<RequestId>,
        act: super::SiteAct,
        at: WallTime,
    },
    /// An agent is about to pause PgBouncer databases, or has resumed them (`None`); from level 3 on.
    RecordPoolerPause {
        node: NodeId,
        pause: Option<super::PoolerPause>,
    },
    /// An agent has resumed the pooler at `address`, which `owner` paused in the past `epoch`; from level 3 on.
    RecordPoolerResume {
        owner: NodeId,
        epoch: Epoch,
        address: String,
    },
    /// An operator cancels the switchover, unless its primary is already shutting down; from level 3 on.
    CancelSwitchover {
        request: RequestId,
        at: WallTime,
    },
    /// Changes a procedure of any kind. `request`: an operator's; from level 3 on.
    Procedure {
        request: Option<RequestId>,
        act: Box<super::ProcedureAct>,
        at: WallTime,
    },
    /// The new cluster of a major upgrade takes over changes of the old one's state; from level 3 on.
    Inherit {
        from: Box<super::Predecessor>,
        at: WallTime,
    },
}

/// Why an epoch was granted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    /// The database was created or taken over.
    Creation,
    /// The database was taken over while its server went on; from level 2 on.
    Adoption,
    /// The holder failed.
    Failover,
    /// An operator asked for another primary.
    Switchover,
    /// An operator ordered a node to be promoted.
    ManualFailover,
    /// The same node again: its server failed and no other node can take over, or it comes back.
    Renewal,
    /// The same node goes on in a new epoch, without a stop, because a voter had pledged for one.
    PledgeRepair,
    /// An operator committed a restore of the whole cluster to a point in time.
    Restore,
}

/// A node's word that it supports no epoch below the one that is asked for, safe on its disk.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    /// The end of its durable WAL, read after its walreceiver had ended; `None` from a witness, and from a node whose
    /// server does not run.
    pub position: Option<Position>,
    /// The position counts for nothing but as a proof that the node was never promoted in its epoch: the others that
    /// have pledged keep every acknowledged commit without it, and it is not to be the next holder.
    #[serde(default)]
    pub left_out: bool,
    /// The data directory that the position was read of.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data: Option<DataId>,
    /// The highest timeline number that is used there, whoever began that timeline: a grant reserves one that is higher.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newest_timeline: Option<TimelineId>,
}

impl Release {
    /// The word of a node whose durable WAL ends at `position`.
    #[must_use]
    pub fn at(position: Option<Position>) -> Release {
        Release {
            position,
            ..Release::default()
        }
    }

    /// The position, unless it is left out.
    #[must_use]
    pub fn counted(&self) -> Option<Position> {
        self.position.filter(|_| !self.left_out)
    }
}

/// In the place of a number of bytes: how much an operator accepted to lose could not be told.
pub const UNKNOWN_LOSS: u64 = u64::MAX;

/// The grant of an epoch, with all that its gate looks at.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct EpochChange {
    /// The epoch that ends: the grant is refused unless it is still the newest.
    pub from: Epoch,
    /// The new holder.
    pub to: NodeId,
    pub cause: Cause,
    /// The rule of the coordinator that fired, and what it saw; for people.
    pub why: String,
    /// Who has pledged for the new epoch.
    pub released: BTreeMap<NodeId, Release>,
    /// The old holder's proof that its server has ended, if there is one.
    pub receipt: Option<FenceReceipt>,
    /// The rule for commits of the new epoch.
    pub sync: SyncRule,
    /// Acknowledged commits may be lost: the operator's order, or a lag within the bound of `async` mode.
    pub may_lose_bytes: Option<u64>,
    pub at: WallTime,
    /// What the coordinator's gate found; from level 1 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub decided: Option<super::Decided>,
}

/// Matches the commands that store their time in the field `at`.
macro_rules! with_time {
    ($at:ident) => {
        Command::AddMember { at: $at, .. }
            | Command::RemoveMember { at: $at, .. }
            | Command::ReplaceMember { at: $at, .. }
            | Command::ChooseCreator { at: $at, .. }
            | Command::AdoptSystem { at: $at, .. }
            | Command::OpenGate { at: $at, .. }
            | Command::SyncBegin { at: $at, .. }
            | Command::SyncDone { at: $at, .. }
            | Command::ChangeSettings { at: $at, .. }
            | Command::Pause { at: $at, .. }
            | Command::Resume { at: $at, .. }
            | Command::Maintenance { at: $at, .. }
            | Command::StartSwitchover { at: $at, .. }
            | Command::StopForSwitchover { at: $at, .. }
            | Command::EndSwitchover { at: $at, .. }
            | Command::CancelSwitchover { at: $at, .. }
            | Command::OrderFailover { at: $at, .. }
            | Command::DropFailoverOrder { at: $at, .. }
            | Command::FenceNode { at: $at, .. }
            | Command::UnfenceNode { at: $at, .. }
            | Command::Rollout { at: $at, .. }
            | Command::Restore { at: $at, .. }
            | Command::RaiseLevel { at: $at, .. }
            | Command::AdmitClients { at: $at, .. }
            | Command::Upgrade { at: $at, .. }
            | Command::TagMember { at: $at, .. }
            | Command::ChangeAccess { at: $at, .. }
            | Command::ChangeSecrets { at: $at, .. }
            | Command::PlanSwitchover { at: $at, .. }
            | Command::Restart { at: $at, .. }
            | Command::Site { at: $at, .. }
            | Command::Note { at: $at, .. }
            | Command::Inherit { at: $at, .. }
            | Command::Procedure { at: $at, .. }
    };
}

impl Command {
    /// When the command was proposed; `None` for commands that record no event.
    pub(super) fn time(&self) -> Option<WallTime> {
        match self {
            with_time!(at) => Some(*at),
            Command::ChangeEpoch(change) => Some(change.at),
            Command::RecordStonith { proof, .. } => Some(proof.at),
            Command::Duty(change) => change.time(),
            Command::Found { .. }
            | Command::AnnounceMember { .. }
            | Command::Present { .. }
            | Command::RecordPoolerPause { .. }
            | Command::RecordPoolerResume { .. }
            | Command::VotersSettled { .. } => None,
        }
    }

    /// The same command with its time filled in, for commands that the core made: it has no clock.
    #[must_use]
    pub fn at(mut self, now: WallTime) -> Command {
        match &mut self {
            with_time!(at) => *at = now,
            Command::ChangeEpoch(change) => change.at = now,
            Command::RecordStonith { proof, .. } => proof.at = now,
            Command::Duty(change) => change.stamp(now),
            Command::Found { .. }
            | Command::AnnounceMember { .. }
            | Command::Present { .. }
            | Command::RecordPoolerPause { .. }
            | Command::RecordPoolerResume { .. }
            | Command::VotersSettled { .. } => {}
        }
        self
    }
}
