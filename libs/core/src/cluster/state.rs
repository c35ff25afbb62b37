//! The cluster's replicated state, [`ClusterState`], and its basic types. Their field names are a stored format.
//!
//! Terms (see `docs/safety.md`):
//!
//! * An *epoch* is a numbered period in which only one node, the *lease holder*, may be primary.
//! * A *grant* is the log entry that starts an epoch. It must pass the safety checks of the *promotion gate*.
//! * A *synchronous rule* makes commits wait for `k` standbys out of the *synchronous set*.
//! * The *feature level* is the protocol version that all agents understand.

use super::{Event, LeaseVoters, ManualFence, Replica, Settings, StonithProof, SyncRule};
use crate::ids::{DataId, Epoch, NodeId, RequestId};
use crate::time::WallTime;
use crate::view::StandbyConnection;
use crate::wire_names::wire_names;
use pg_formats::{Lsn, SystemId, TimelineId};
use redact::Secret;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The replicated state: everything that must survive the loss of any minority of the nodes. Lease renewals,
/// observations and progress are not stored here.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ClusterState {
    /// A UUID chosen at bootstrap. Agents with a different one are rejected.
    pub cluster_id: String,
    /// The operator's name for the cluster.
    pub name: String,
    /// PostgreSQL's system identifier, once the cluster is bootstrapped.
    pub system_id: Option<SystemId>,
    pub members: BTreeMap<NodeId, Member>,
    /// The ID of the next new member.
    pub next_node: u64,
    /// The voter sets whose majorities support a lease, the time-limited permission to be primary.
    pub voters: LeaseVoters,
    pub settings: Settings,
    pub secrets: Secrets,
    /// The node chosen to bootstrap the cluster. In a standby cluster, this is instead the standby leader: the node
    /// that streams from the source cluster.
    pub creator: Option<NodeId>,
    /// The current epoch.
    pub epoch: Epoch,
    /// The lease holder of the current epoch.
    pub holder: Option<NodeId>,
    /// The timeline reserved for the current epoch.
    pub timeline: TimelineId,
    /// The lease holder's WAL position at the grant (not a time). Its new timeline forks at or after this position.
    pub granted_at: Option<pg_formats::Position>,
    /// Set once the lease holder accepts writes, which is when the synchronous set has acknowledged a write of the
    /// current epoch.
    pub promotion: Option<Promotion>,
    /// The synchronous rules, oldest first. The last one is in effect. An earlier one stays until the commits
    /// acknowledged under it also satisfy a later rule.
    pub sync: Vec<SyncRule>,
    /// The latest epochs, oldest first.
    pub history: VecDeque<EpochRecord>,
    /// Set while automatic promotions and restarts are paused.
    pub pause: Option<Pause>,
    /// Nodes that are excluded from every automatic decision.
    pub maintenance: BTreeSet<NodeId>,
    /// Nodes that an operator has fenced. They can neither hold the lease nor run a server.
    #[serde(default)]
    pub fenced: BTreeMap<NodeId, ManualFence>,
    pub switchover: Option<Switchover>,
    /// The result of the latest switchover.
    pub last_switchover: Option<SwitchoverOutcome>,
    /// A pending manual failover.
    #[serde(rename = "failover_order")]
    pub manual_failover: Option<ManualFailoverRequest>,
    /// Schema change rollouts.
    #[serde(default)]
    pub rollouts: super::Rollouts,
    /// Scheduled jobs.
    #[serde(rename = "duties", default)]
    pub jobs: super::ScheduledJobs,
    /// In-place restores.
    #[serde(default)]
    pub restores: super::Restores,
    /// The results of recent requests, oldest first, so that a request that is sent twice is executed once.
    pub requests: VecDeque<(RequestId, Result<super::Applied, super::Rejected>)>,
    /// Recent events, oldest first.
    pub events: VecDeque<Event>,
    /// The number of the next event.
    pub next_event: u64,
    /// The [feature level](super::FEATURE_LEVEL) that every agent of the cluster supports.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub level: u64,
    /// Incremented by each change to an input of the promotion gate. Requires feature level 1.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub revision: u64,
    /// The cluster was bootstrapped with `sync_standbys = auto`, which some agents may not support yet.
    #[serde(default, skip_serializing_if = "is_false")]
    pub auto_standbys: bool,
    /// Whether the servers accept clients. Requires feature level 2.
    #[serde(default, skip_serializing_if = "super::ClientAdmission::is_default")]
    pub clients: super::ClientAdmission,
    /// A major upgrade that is in progress or has finished. Requires feature level 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upgrade: Option<super::Upgrade>,
    /// A scheduled switchover. Requires feature level 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub planned_switchover: Option<super::PlannedSwitchover>,
    /// A rolling restart that is in progress or scheduled. Requires feature level 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart: Option<super::RollingRestart>,
    /// The result of the latest rolling restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_restart: Option<super::RestartOutcome>,
    /// Issued and revoked user credentials. Requires feature level 2.
    #[serde(
        rename = "accesses",
        default,
        skip_serializing_if = "super::CredentialRegistry::is_empty"
    )]
    pub credentials: super::CredentialRegistry,
    /// Tags set by an operator, which override those in `node.toml`. Requires feature level 2.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tags: BTreeMap<NodeId, BTreeMap<String, String>>,
    /// The latest start that each node's agent has recorded in the log, as the value of its start counter. Requires
    /// feature level 2.
    #[serde(rename = "present", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub agent_starts: BTreeMap<NodeId, u64>,
    /// When each member's maintenance ends automatically. Requires feature level 2.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub maintenance_until: BTreeMap<NodeId, WallTime>,
    /// The history of the settings, oldest first. Requires feature level 2.
    #[serde(default, skip_serializing_if = "VecDeque::is_empty")]
    pub past_settings: VecDeque<super::SettingsVersion>,
    /// Aborted upgrades, oldest first. Nodes remove the files of these upgrades, and of no others.
    #[serde(rename = "upgrades_given_up", default, skip_serializing_if = "Vec::is_empty")]
    pub aborted_upgrades: Vec<RequestId>,
    /// Set in a standby cluster. Requires feature level 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub following: Option<super::StandbyClusterState>,
    /// The last epoch before this cluster became a standby cluster. Grants up to it prove nothing about the current
    /// timeline history.
    #[serde(default, skip_serializing_if = "is_zero_epoch")]
    pub granted_before: Epoch,
    /// No node runs `initdb`, because a data directory will be supplied.
    #[serde(default, skip_serializing_if = "is_false")]
    pub awaits_data: bool,
    /// The number of changes of the synchronous rule that were started. Requires feature level 2.
    #[serde(rename = "walks", default, skip_serializing_if = "is_zero")]
    pub sync_changes: u64,
    /// The PgBouncer databases that each agent may have paused. Requires feature level 3.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub pooler_pauses: BTreeMap<NodeId, super::PoolerPause>,
    /// The records of long operations, such as switchovers and restarts. Requires feature level 3.
    #[serde(default, skip_serializing_if = "super::Procedures::is_empty")]
    pub procedures: super::Procedures,
    /// The old cluster, if a major upgrade has created this one. Requires feature level 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub predecessor: Option<super::Predecessor>,
    /// The replication passwords before the latest rotations, newest first. Requires feature level 4.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_passwords: Vec<Secret>,
    /// The repository that each configured name stands for. Requires feature level 4.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub repositories: BTreeMap<String, super::KnownRepository>,
    /// The clusters that this one has replaced after a disaster, and whose archives it takes over. Requires feature
    /// level 4.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_cluster_ids: Vec<String>,
    /// The tags of lost nodes, by name, until a node of that name is added. Requires feature level 4.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub pending_tags: BTreeMap<String, BTreeMap<String, String>>,
    /// The logical slots that have not been dropped, each with the last epoch whose primary had it. Requires feature
    /// level 5.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub logical_slots: BTreeMap<String, Epoch>,
    /// Set while no primary has recorded its slots yet, so that an empty `logical_slots` says nothing about them.
    /// Requires feature level 6.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_slot_record: bool,
    /// A requested change of primary that has not led to writes yet. Requires feature level 6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requested_change: Option<super::RequestedChange>,
    /// Set once the cluster leaves pgctl. Requires feature level 6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub departure: Option<super::Departure>,
}

/// Fields that older agents do not know are serialized only if they differ from their default.
pub(super) fn is_zero(number: &u64) -> bool {
    *number == 0
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero_epoch(epoch: &Epoch) -> bool {
    *epoch == Epoch(0)
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
pub(super) fn is_false(flag: &bool) -> bool {
    !*flag
}

/// One agent and, unless it is a witness, its PostgreSQL server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The node name, unique in the cluster.
    pub name: String,
    pub kind: MemberKind,
    /// `host:port` of the agent's gRPC port; lease renewals use the UDP port of the same number.
    pub peer: String,
    /// `host:port` of the agent's HTTP port, once the agent has announced it.
    pub http: String,
    /// `host:port` of PostgreSQL as clients and standbys reach it; empty on a witness.
    pub postgres: String,
    /// The tags from `node.toml`.
    pub tags: BTreeMap<String, String>,
    /// Whether `node.toml` excludes the node from automatic promotion.
    pub nofailover: bool,
}

/// Whether a member stores data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MemberKind {
    /// Runs a PostgreSQL server.
    Data,
    /// Only votes.
    Witness,
}

wire_names!(MemberKind {
    Data => "data",
    Witness => "witness",
});

/// The passwords of the agents' database roles, generated at bootstrap.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secrets {
    pub replication_password: Secret,
    pub rewind_password: Secret,
}

impl std::fmt::Debug for Secrets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secrets(..)")
    }
}

/// The point at which an epoch's lease holder started to accept writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promotion {
    pub epoch: Epoch,
    pub timeline: TimelineId,
    /// The end of the first write in the epoch.
    pub lsn: Lsn,
}

/// One epoch, for `pgctl history`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochRecord {
    pub epoch: Epoch,
    pub holder: NodeId,
    pub holder_name: String,
    pub cause: super::Cause,
    /// The coordinator's reason for the grant.
    pub why: String,
    /// The checks of the promotion gate that passed, as text.
    pub proof: Vec<String>,
    pub timeline: TimelineId,
    /// The mark in that timeline's history file; `None` if unused IDs identify it instead. Requires feature level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mark: Option<crate::timeline_mark::TimelineMark>,
    /// The lease holder's position at the grant.
    pub position: Option<pg_formats::Position>,
    /// The furthest known end of the previous lease holder's WAL. Requires feature level 6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_end: Option<pg_formats::Lsn>,
    pub granted_at: WallTime,
    /// When the lease holder started to accept writes, if it has.
    pub opened_at: Option<WallTime>,
    /// The known loss of WAL that an operator or `async` mode accepted. It omits what the old primary wrote after its
    /// last report.
    pub may_have_lost_bytes: Option<u64>,
    /// Proofs that this epoch's lease holder was powered off, oldest first.
    #[serde(default)]
    pub stonith: Vec<StonithProof>,
    /// The steps before the grant, with their durations in milliseconds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<(String, u64)>,
    /// Why this epoch's primary stopped, if that was not a planned shutdown. Requires feature level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_reason: Option<String>,
}

impl EpochRecord {
    /// The text that `why` contains if the previous primary shut down cleanly. Stored records and the gRPC history have
    /// no field for that fact, so this text is part of their format and must not be reworded.
    pub const CLEAN_SHUTDOWN_MARKER: &str = "was shut down cleanly";
    /// The same for a previous primary that a majority of the voters found unable to serve.
    pub const UNABLE_TO_SERVE_MARKER: &str = "other nodes could not commit on it";

    /// Returns the end of WAL at which `why` says that the previous primary shut down.
    #[must_use]
    pub fn clean_end(why: &str) -> Option<Lsn> {
        let (_, rest) = why.split_once(Self::CLEAN_SHUTDOWN_MARKER)?;
        rest.strip_prefix(" at ")?.split(' ').next()?.parse().ok()
    }

    /// Returns whether `why` shows a clean shutdown, and a node granted at `position` has all its WAL. A target that was
    /// disconnected meanwhile lacks the end. No end is named if the same node starts again.
    #[must_use]
    pub fn continues_clean_shutdown(why: &str, position: Option<Lsn>) -> bool {
        why.contains(Self::CLEAN_SHUTDOWN_MARKER) && Self::clean_end(why) <= position
    }
}

/// A pause of automatic promotions and restarts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pause {
    pub reason: String,
    pub since: WallTime,
    /// When the pause ends automatically.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<WallTime>,
}

/// A switchover in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Switchover {
    pub request: RequestId,
    pub from: NodeId,
    pub to: NodeId,
    /// The epoch that the switchover ends.
    pub epoch: Epoch,
    pub phase: SwitchoverPhase,
    pub since: WallTime,
    /// Whether the target must have every replication slot when the primary stops. Requires feature level 6.
    #[serde(default, skip_serializing_if = "is_false")]
    pub keeps_slots: bool,
}

/// The phase of a switchover.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SwitchoverPhase {
    /// Checks and a checkpoint run while the old primary still serves clients.
    Preparing,
    /// The old primary fails its health checks and shuts down.
    Stopping,
}

impl SwitchoverPhase {
    /// The name in the API and in procedure records.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            SwitchoverPhase::Preparing => "preparing",
            SwitchoverPhase::Stopping => "stopping",
        }
    }
}

/// How a switchover ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SwitchoverOutcome {
    pub request: RequestId,
    pub from: NodeId,
    pub to: NodeId,
    pub succeeded: bool,
    /// A message for operators. After a failure, it also describes the resulting state.
    pub message: String,
}

/// An operator's request to promote a specific node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManualFailoverRequest {
    pub request: RequestId,
    pub to: NodeId,
    /// The epoch that the failover ends.
    pub epoch: Epoch,
    /// Whether the operator has seen the estimated loss of acknowledged commits and accepted it.
    pub accept_data_loss: bool,
    pub since: WallTime,
}

/// The maximum length of `history`. The next constant limits `requests`.
pub(super) const MAX_HISTORY: usize = 100;
pub(super) const MAX_REQUESTS: usize = 100;

impl ClusterState {
    /// Looks up a member by name.
    #[must_use]
    pub fn member_named(&self, name: &str) -> Option<(NodeId, &Member)> {
        self.members
            .iter()
            .find(|(_, member)| member.name == name)
            .map(|(id, member)| (*id, member))
    }

    /// Returns a node's name, or its ID if it is not a member.
    #[must_use]
    pub fn name_of(&self, node: NodeId) -> String {
        self.members
            .get(&node)
            .map_or_else(|| format!("node {node}"), |member| member.name.clone())
    }

    /// Returns the members that run PostgreSQL.
    pub fn data_members(&self) -> impl Iterator<Item = (NodeId, &Member)> {
        self.members
            .iter()
            .filter(|(_, member)| member.kind == MemberKind::Data)
            .map(|(id, member)| (*id, member))
    }

    /// Returns the `application_name` with which the standby `node` connects to the lease holder of `epoch`, such as
    /// `n2_e5`. If the current rule identifies data directories, the name ends with `data`, the ID of the node's data
    /// directory, so that no other data directory can acknowledge commits in its place.
    #[must_use]
    pub fn application_name(&self, node: NodeId, epoch: Epoch, data: Option<DataId>) -> String {
        let name = self.application_name_prefix(node, epoch);
        match data {
            _ if !self.uses_data_ids() => name,
            Some(data) => format!("{name}_{data}"),
            None => format!("{name}_unknown"),
        }
    }

    fn application_name_prefix(&self, node: NodeId, epoch: Epoch) -> String {
        format!("{}_e{epoch}", self.name_of(node))
    }

    /// Returns whether the current synchronous rule names each standby's data directory by its ID, and not only its
    /// node.
    #[must_use]
    pub fn uses_data_ids(&self) -> bool {
        self.sync_rule().is_some_and(SyncRule::has_data_ids)
    }

    /// Reverses `application_name`: returns the node and the ID of its data directory, or `None` if the text is not a
    /// name of `node` in the current epoch.
    #[must_use]
    pub fn parse_application_name(&self, node: NodeId, application_name: &str) -> Option<Replica> {
        let rest = application_name.strip_prefix(&self.application_name_prefix(node, self.epoch))?;
        if !self.uses_data_ids() {
            return rest.is_empty().then_some(Replica { node, data: None });
        }
        // The data directory ID is written as eight hexadecimal digits.
        let id = rest.strip_prefix('_').filter(|id| id.len() == 8)?;
        let data = Some(DataId(u32::from_str_radix(id, 16).ok()?));
        Some(Replica { node, data })
    }

    /// Returns the members of the current rule that are streaming, according to the primary's connections in
    /// `standbys`. If the rule identifies data directories, a member counts only if it streams into the listed one.
    #[must_use]
    pub fn members_streaming(&self, standbys: &[StandbyConnection]) -> BTreeSet<NodeId> {
        let Some(rule) = self.sync_rule() else {
            return BTreeSet::new();
        };
        let streams = |node: NodeId| {
            let mut standbys = standbys.iter().filter(|standby| standby.streaming);
            standbys.any(|standby| {
                self.parse_application_name(node, &standby.application_name)
                    .is_some_and(|replica| rule.lists(replica))
            })
        };
        rule.members
            .iter()
            .copied()
            .filter(|node| streams(*node))
            .collect()
    }

    /// Returns the name of the physical slot for `node`: its name, reduced to the characters that slots allow, and its
    /// ID.
    #[must_use]
    pub fn slot_name(&self, node: NodeId) -> String {
        let name = self.name_of(node).to_ascii_lowercase();
        let safe: String = name
            .chars()
            .map(|c| if c.is_ascii_alphanumeric() { c } else { '_' })
            .take(40)
            .collect();
        format!("pgctl_{safe}_{node}")
    }

    /// Returns the slots of the standbys that commits wait for.
    #[must_use]
    pub fn synchronous_slots(&self) -> Vec<String> {
        let rule = self.sync_rule().filter(|rule| rule.k > 0);
        let members = rule.into_iter().flat_map(|rule| &rule.members);
        members.map(|node| self.slot_name(*node)).collect()
    }

    /// Returns the rule under which commits are currently acknowledged.
    #[must_use]
    pub fn sync_rule(&self) -> Option<&SyncRule> {
        self.sync.last()
    }

    /// Returns whether a change of the synchronous rule is in progress, or an older epoch's rule is still needed.
    #[must_use]
    pub fn has_multiple_sync_rules(&self) -> bool {
        self.sync.len() > 1
    }

    /// Returns the value of `synchronous_standby_names` for `rule`.
    #[must_use]
    pub fn synchronous_standby_names(&self, rule: &SyncRule) -> String {
        rule.synchronous_standby_names(|id| match rule.data.get(&id) {
            Some(data) => format!("{}_{data}", self.application_name_prefix(id, rule.epoch)),
            None => self.application_name_prefix(id, rule.epoch),
        })
    }
}
