//! The commands that are written to the Raft log, and the evidence that justifies a new primary.
//!
//! Time is divided into numbered epochs. In each, only one node, the lease holder, may be primary. The primary changes
//! in three steps (`docs/safety.md`, sections 2 to 4):
//!
//! * The coordinator, the part of the Raft leader that makes cluster-wide decisions, asks the nodes to pledge to the
//!   next epoch: to promise durably never to support an earlier one again. Each node confirms this with a `Release`.
//! * The coordinator runs the safety checks of the promotion gate on that evidence, and proposes `ChangeEpoch`, which
//!   grants the epoch to the new primary.
//! * `OpenClientGate` records that the new primary accepts writes. Its commits wait for `k` standbys out of a set, as
//!   its synchronous rule (`SyncRule`) specifies.
//!
//! Some commands and fields require a feature level, the protocol version that all agents understand. The `serde`
//! renames preserve the stored format of the log.

use super::{JobCommand, Member, Secrets, Settings, StonithProof, SyncRule};
use crate::ids::{DataId, Epoch, NodeId, RequestId};
use crate::time::WallTime;
use crate::view::FenceReceipt;
use pg_formats::{Lsn, Position, SystemId, TimelineId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A change to the replicated state. Variants and fields may only be added, because old logs must stay readable.
///
/// In all variants, `request` identifies an operator's request so that a retry is not applied twice, `at` is when the
/// command was proposed, and `action` is a subcommand.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case")]
pub enum Command {
    /// Bootstraps the cluster. This is its first command.
    #[serde(rename = "found")]
    Bootstrap {
        cluster_id: String,
        name: String,
        members: BTreeMap<NodeId, Member>,
        settings: Box<Settings>,
        secrets: Secrets,
        /// Set `sync_standbys` to `auto` as soon as every agent supports it.
        #[serde(default, skip_serializing_if = "super::state::is_false")]
        auto_standbys: bool,
        /// Reject clients until they are explicitly admitted.
        #[serde(default, skip_serializing_if = "super::state::is_false")]
        refuses_clients: bool,
        /// Skip `initdb`, because a data directory will be supplied.
        #[serde(default, skip_serializing_if = "super::state::is_false")]
        awaits_data: bool,
        /// Start as a standby cluster of this source cluster.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        follows: Option<super::SourceSite>,
    },
    /// Assigns a new member its ID. The member joins the Raft group afterward.
    AddMember {
        request: RequestId,
        member: Member,
        at: WallTime,
    },
    /// Removes a member that has already left the Raft group.
    RemoveMember {
        request: RequestId,
        node: NodeId,
        at: WallTime,
    },
    /// Updates the addresses at which an agent is reached.
    AnnounceMember {
        node: NodeId,
        member: Member,
    },
    /// Drops the old voter set, because the new one now supports the lease.
    VotersSettled {
        version: u64,
    },
    /// Chooses the node that runs `initdb`, or whose existing data directory the cluster adopts.
    ChooseCreator {
        node: NodeId,
        at: WallTime,
    },
    /// Records the system identifier of the bootstrapped data directory.
    AdoptSystem {
        node: NodeId,
        system_id: SystemId,
        at: WallTime,
    },
    /// Grants a new epoch. This is the only way to get a new primary.
    ChangeEpoch(Box<EpochChange>),
    /// Records that the lease holder accepts writes: the synchronous set has acknowledged a write of this epoch.
    #[serde(rename = "open-gate")]
    OpenClientGate {
        epoch: Epoch,
        timeline: TimelineId,
        lsn: Lsn,
        at: WallTime,
    },
    /// Starts a change of the synchronous rule. `after` is the old rule, and `rule` is the new one that comes after it.
    /// From now on, a failover must satisfy both.
    SyncBegin {
        rule: SyncRule,
        after: SyncRule,
        at: WallTime,
    },
    /// Completes a change of the synchronous rule: every commit acknowledged under an older rule is on `k` members of
    /// this one.
    SyncDone {
        rule: SyncRule,
        /// The number of the change being completed. The same set may be requested twice, and a delayed confirmation of
        /// the first change must not complete the second. Requires feature level 2.
        #[serde(rename = "walk", default, skip_serializing_if = "Option::is_none")]
        change_number: Option<u64>,
        at: WallTime,
    },
    ChangeSettings {
        request: RequestId,
        settings: Box<Settings>,
        at: WallTime,
        /// The user who requested the change. Requires feature level 2.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        by: String,
    },
    /// Suspends automatic promotions and restarts.
    Pause {
        request: RequestId,
        reason: String,
        at: WallTime,
        /// When the pause ends automatically. Requires feature level 2.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        until: Option<WallTime>,
    },
    Resume {
        request: RequestId,
        at: WallTime,
    },
    /// Puts a node into maintenance (`on`) or takes it out. Maintenance excludes it from the synchronous set and from
    /// automatic promotion.
    Maintenance {
        request: RequestId,
        node: NodeId,
        on: bool,
        at: WallTime,
        /// When the maintenance ends automatically. Requires feature level 2.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        until: Option<WallTime>,
    },
    /// Built by [`CheckedTarget`](super::CheckedTarget).
    StartSwitchover {
        request: RequestId,
        to: NodeId,
        at: WallTime,
        /// Requires feature level 6.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        keeps_slots: bool,
    },
    /// Orders the old primary to shut down, after the checks and the checkpoint have completed.
    StopForSwitchover {
        request: RequestId,
        at: WallTime,
    },
    /// Aborts the switchover. `why` is the reason, for display.
    EndSwitchover {
        request: RequestId,
        why: String,
        at: WallTime,
    },
    /// Requests a manual failover to node `to`.
    #[serde(rename = "order-failover")]
    RequestFailover {
        request: RequestId,
        to: NodeId,
        accept_data_loss: bool,
        at: WallTime,
    },
    /// Abandons the requested manual failover. `why` is the reason, for display.
    #[serde(rename = "drop-failover-order")]
    DropFailoverRequest {
        request: RequestId,
        why: String,
        at: WallTime,
    },
    /// Records why the primary of `epoch` stopped. Requires feature level 4.
    RecordStop {
        epoch: Epoch,
        why: String,
        at: WallTime,
    },
    /// Records an event for operators.
    Note {
        kind: String,
        text: String,
        at: WallTime,
    },
    /// Assigns a new ID, under the same name, to a member whose agent lost its state. The old ID has already left the
    /// Raft group.
    ReplaceMember {
        request: RequestId,
        old: NodeId,
        member: Member,
        at: WallTime,
    },
    /// Prevents a node from holding the lease and running its server until it is unfenced.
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
    /// Records that an epoch's lease holder was powered off. `request` is set if an operator confirmed this instead of
    /// a fence device.
    RecordStonith {
        request: Option<RequestId>,
        proof: Box<StonithProof>,
    },
    /// Changes a rollout, which applies a schema change in steps. `request` is set for an operator's command.
    Rollout {
        request: Option<RequestId>,
        #[serde(rename = "act")]
        action: Box<super::RolloutCommand>,
        at: WallTime,
    },
    /// Changes the state of a scheduled job, such as a backup.
    #[serde(rename = "duty")]
    Job(Box<JobCommand>),
    /// Changes an in-place restore. `request` is set for an operator's command.
    Restore {
        request: Option<RequestId>,
        #[serde(rename = "act")]
        action: Box<super::RestoreCommand>,
        at: WallTime,
    },
    /// Records that every agent of the cluster supports this feature level.
    RaiseLevel {
        level: u64,
        at: WallTime,
        /// The cluster was bootstrapped with `sync_standbys = auto`, which takes effect now.
        #[serde(default, skip_serializing_if = "super::state::is_false")]
        auto_standbys: bool,
    },
    /// Sets whether the servers accept clients. Requires feature level 2.
    AdmitClients {
        request: Option<RequestId>,
        wanted: super::ClientAdmission,
        at: WallTime,
    },
    /// Schedules a switchover, or clears the scheduled one. Requires feature level 2.
    PlanSwitchover {
        request: Option<RequestId>,
        planned: Option<super::PlannedSwitchover>,
        /// The reason for clearing the scheduled switchover, for display.
        why: String,
        at: WallTime,
    },
    /// Starts or advances a restart of servers. `request` is set for an operator's command. Requires feature level 2.
    Restart {
        request: Option<RequestId>,
        #[serde(rename = "act")]
        action: super::RestartCommand,
        at: WallTime,
    },
    /// Changes a major upgrade. `request` is set for an operator's command. Requires feature level 2.
    Upgrade {
        request: Option<RequestId>,
        #[serde(rename = "act")]
        action: Box<super::UpgradeCommand>,
        at: WallTime,
    },
    /// Marks an agent's start in the log. Once the agent has applied this entry, its state includes all earlier grants.
    /// `start` is the agent's start counter. Requires feature level 2.
    #[serde(rename = "present")]
    RecordAgentStart {
        node: NodeId,
        start: u64,
    },
    /// Sets a member's tags. `None` removes an override, so that the value in `node.toml` applies again. Requires
    /// feature level 2.
    TagMember {
        request: RequestId,
        node: NodeId,
        tags: BTreeMap<String, Option<String>>,
        at: WallTime,
    },
    /// Records that a credential was issued, revoked or used. Requires feature level 2.
    #[serde(rename = "change-access")]
    ChangeCredential {
        request: RequestId,
        name: String,
        change: super::CredentialChange,
        at: WallTime,
    },
    /// Changes the passwords of the agents' database roles. Requires feature level 2.
    ChangeSecrets {
        request: RequestId,
        secrets: Secrets,
        at: WallTime,
    },
    /// Turns the cluster into a standby cluster, or promotes it. `request` is set for an operator's command. Requires
    /// feature level 2.
    Site {
        request: Option<RequestId>,
        #[serde(rename = "act")]
        action: super::SiteCommand,
        at: WallTime,
    },
    /// Records that the agent of `node` is about to pause PgBouncer databases, or has resumed them (`pause` is `None`).
    /// Requires feature level 3.
    RecordPoolerPause {
        node: NodeId,
        pause: Option<super::PoolerPause>,
    },
    /// An agent has resumed the pooler at `address`, which `owner` paused in the past `epoch`. Requires feature level
    /// 3.
    RecordPoolerResume {
        owner: NodeId,
        epoch: Epoch,
        address: String,
    },
    /// Cancels the switchover, unless its primary is already shutting down. Requires feature level 3.
    CancelSwitchover {
        request: RequestId,
        at: WallTime,
    },
    /// Changes a procedure, the record of a long operation such as a switchover or restart. `request` is set for an
    /// operator's command. Requires feature level 3.
    Procedure {
        request: Option<RequestId>,
        #[serde(rename = "act")]
        action: Box<super::ProcedureCommand>,
        at: WallTime,
    },
    /// Applies changes of the old cluster's state to the new cluster of a major upgrade. Requires feature level 3.
    Inherit {
        from: Box<super::Predecessor>,
        at: WallTime,
    },
    /// Gives a new cluster the state of the one whose data it starts from. Raises the feature level to 4.
    Import {
        initial: Box<super::InitialState>,
        at: WallTime,
    },
    /// Records the repository that all nodes must use under `name`. Requires feature level 4.
    RecordRepository {
        name: String,
        repository: super::KnownRepository,
        previous_id: Option<String>,
    },
    /// Records the logical slots that the primary of `epoch` has, and those that are dropped or lost. Requires
    /// feature level 5.
    RecordSlots {
        epoch: Epoch,
        present: BTreeSet<String>,
        dropped: BTreeSet<String>,
    },
    /// Ends a requested change of primary that has left the primary serving. Requires feature level 6.
    EndChange {
        request: RequestId,
    },
    /// Ends the maintenance of `node`, or else the pause, unless its end is later than `at`. Requires feature level 6.
    ExpirePause {
        node: Option<NodeId>,
        at: WallTime,
    },
    /// Ends the management of the servers permanently. Requires feature level 6.
    Leave {
        departure: Box<super::Departure>,
    },
}

/// Why an epoch was granted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    /// Bootstrap: the data directory was initialized or adopted.
    Creation,
    /// A running server was adopted without a restart. Requires feature level 2.
    Adoption,
    /// The lease holder failed.
    Failover,
    /// An operator requested a planned change of primary.
    Switchover,
    /// An operator requested a failover to a specific node.
    ManualFailover,
    /// The same node gets a new epoch, because its server failed and no other node can take over, or because it has
    /// returned.
    Renewal,
    /// The same node continues in a new epoch without interruption, because a voter had already pledged to that epoch.
    PledgeRepair,
    /// An operator committed an in-place restore.
    Restore,
    /// An operator continued after a lost majority. This epoch has no primary. Requires feature level 4.
    Recovery,
    /// The last primary starts again after a deliberate stop of the whole cluster, during a pause or for an in-place
    /// restore that was aborted. Requires feature level 6.
    Start,
}

crate::wire_names::wire_names!(Cause {
    Creation => "creation",
    Adoption => "adoption",
    Failover => "failover",
    Switchover => "switchover",
    ManualFailover => "manual-failover",
    Renewal => "renewal",
    PledgeRepair => "pledge-repair",
    Restore => "restore",
    Recovery => "recovery",
    Start => "start",
});

/// A node's confirmation that it has durably pledged to the requested epoch.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    /// The node's end of durable WAL, read after its WAL receiver exited; `None` for a witness, or if the server is not
    /// running.
    pub position: Option<Position>,
    /// If set, the position serves only as proof that the node was never promoted in its epoch, and not as evidence of
    /// which commits it has. The other pledged nodes have every acknowledged commit, and this node must not become the
    /// lease holder.
    #[serde(default)]
    pub left_out: bool,
    /// The data directory from which the position was read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data: Option<DataId>,
    /// The highest timeline number known on that node, granted or not. A grant reserves a higher one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newest_timeline: Option<TimelineId>,
}

impl Release {
    /// Creates the release of a node whose durable WAL ends at `position`.
    #[must_use]
    pub fn at(position: Option<Position>) -> Release {
        Release {
            position,
            ..Release::default()
        }
    }

    /// Returns the position, unless it is excluded by `left_out`.
    #[must_use]
    pub fn effective_position(&self) -> Option<Position> {
        self.position.filter(|_| !self.left_out)
    }
}

/// The byte count that stands for an accepted data loss of unknown size.
pub const UNKNOWN_LOSS: u64 = u64::MAX;

/// The grant of an epoch, with the evidence that the promotion gate checks.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct EpochChange {
    /// The epoch that ends. The grant is rejected unless it is still the current one.
    pub from: Epoch,
    /// The new lease holder.
    pub to: NodeId,
    pub cause: Cause,
    /// The coordinator's reason for the grant, for display.
    pub why: String,
    /// The nodes that have pledged to the new epoch, each with its confirmation and WAL position.
    pub released: BTreeMap<NodeId, Release>,
    /// The old lease holder's confirmation that its server has stopped, if any.
    pub receipt: Option<FenceReceipt>,
    /// The synchronous rule of the new epoch.
    pub sync: SyncRule,
    /// The bytes of WAL at risk, or `UNKNOWN_LOSS`. Set if acknowledged commits may be lost, because an operator
    /// accepted the loss or the lag is within the limit of `async` mode.
    pub may_lose_bytes: Option<u64>,
    pub at: WallTime,
    /// The result of the coordinator's promotion gate. Requires feature level 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub decided: Option<super::GateDecision>,
}

/// Expands to a pattern that matches every command with the field `at`, and binds that field to the given name.
macro_rules! with_time {
    ($at:ident) => {
        Command::AddMember { at: $at, .. }
            | Command::RemoveMember { at: $at, .. }
            | Command::ReplaceMember { at: $at, .. }
            | Command::ChooseCreator { at: $at, .. }
            | Command::AdoptSystem { at: $at, .. }
            | Command::OpenClientGate { at: $at, .. }
            | Command::SyncBegin { at: $at, .. }
            | Command::SyncDone { at: $at, .. }
            | Command::ChangeSettings { at: $at, .. }
            | Command::Pause { at: $at, .. }
            | Command::Resume { at: $at, .. }
            | Command::ExpirePause { at: $at, .. }
            | Command::Maintenance { at: $at, .. }
            | Command::StartSwitchover { at: $at, .. }
            | Command::StopForSwitchover { at: $at, .. }
            | Command::EndSwitchover { at: $at, .. }
            | Command::CancelSwitchover { at: $at, .. }
            | Command::RequestFailover { at: $at, .. }
            | Command::DropFailoverRequest { at: $at, .. }
            | Command::FenceNode { at: $at, .. }
            | Command::UnfenceNode { at: $at, .. }
            | Command::Rollout { at: $at, .. }
            | Command::Restore { at: $at, .. }
            | Command::RaiseLevel { at: $at, .. }
            | Command::AdmitClients { at: $at, .. }
            | Command::Upgrade { at: $at, .. }
            | Command::TagMember { at: $at, .. }
            | Command::ChangeCredential { at: $at, .. }
            | Command::ChangeSecrets { at: $at, .. }
            | Command::PlanSwitchover { at: $at, .. }
            | Command::Restart { at: $at, .. }
            | Command::Site { at: $at, .. }
            | Command::Note { at: $at, .. }
            | Command::RecordStop { at: $at, .. }
            | Command::Inherit { at: $at, .. }
            | Command::Import { at: $at, .. }
            | Command::Procedure { at: $at, .. }
    };
}

impl Command {
    /// Returns when the command was proposed; `None` for commands that record no event.
    pub(super) fn time(&self) -> Option<WallTime> {
        match self {
            with_time!(at) => Some(*at),
            Command::ChangeEpoch(change) => Some(change.at),
            Command::RecordStonith { proof, .. } => Some(proof.at),
            Command::Job(change) => change.time(),
            Command::Bootstrap { .. }
            | Command::AnnounceMember { .. }
            | Command::RecordAgentStart { .. }
            | Command::RecordRepository { .. }
            | Command::RecordSlots { .. }
            | Command::EndChange { .. }
            | Command::Leave { .. }
            | Command::RecordPoolerPause { .. }
            | Command::RecordPoolerResume { .. }
            | Command::VotersSettled { .. } => None,
        }
    }

    /// Sets the command's time. The core has no clock, so the caller must do this for commands that the core created.
    #[must_use]
    pub fn at(mut self, now: WallTime) -> Command {
        match &mut self {
            with_time!(at) => *at = now,
            Command::ChangeEpoch(change) => change.at = now,
            Command::RecordStonith { proof, .. } => proof.at = now,
            Command::Job(change) => change.set_time(now),
            Command::Bootstrap { .. }
            | Command::AnnounceMember { .. }
            | Command::RecordAgentStart { .. }
            | Command::RecordRepository { .. }
            | Command::RecordSlots { .. }
            | Command::EndChange { .. }
            | Command::Leave { .. }
            | Command::RecordPoolerPause { .. }
            | Command::RecordPoolerResume { .. }
            | Command::VotersSettled { .. } => {}
        }
        self
    }
}
