//! The replicated state of a standby cluster, which replicates from a source cluster at another site. One node, the
//! standby leader, streams from the source, and the others stream from it. The cluster is read-only until an operator
//! promotes it.
//!
//! An ordinary cluster becomes a standby cluster, and an ordinary one again, in these steps:
//!
//! * An operator's `Follow` sets `ClusterState::following`, in the phase `Stopping`. The primary shuts down.
//! * Once a majority has released the primary's lease, `Stopped` begins the phase `Following`.
//! * An operator's `TakeOver` begins the phase `TakingOver`.
//! * The next grant (the log entry that names a primary and starts an epoch) clears `following`.
//!
//! That grant is treated like a bootstrap with existing data, because earlier grants prove nothing about the timelines
//! received from the source.

use super::outcome::{Outcome, conflict};
use super::{
    Applied, ClusterState, EventKind, MemberKind, PROCEDURE_LEVEL, ProcedureKind, Rejected, UPGRADE_LEVEL,
};
use crate::ids::{Epoch, NodeId};
use crate::time::WallTime;
use crate::wire_names::wire_names;
use redact::Secret;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The source cluster's servers, and the parameters for connecting to them.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceSite {
    /// The host and port of each server. One of them is the primary.
    pub servers: Vec<(String, u16)>,
    pub user: String,
    pub password: Secret,
    /// The TLS options of the connection string, by keyword.
    #[serde(default)]
    pub tls: BTreeMap<String, String>,
    /// A physical replication slot that an operator has created on the source.
    #[serde(default)]
    pub slot: Option<String>,
}

impl std::fmt::Debug for SourceSite {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "OtherSite({self})")
    }
}

impl std::fmt::Display for SourceSite {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let servers = self.servers.iter().map(|(host, port)| match host.contains(':') {
            true => format!("[{host}]:{port}"),
            false => format!("{host}:{port}"),
        });
        f.write_str(&servers.collect::<Vec<_>>().join(", "))
    }
}

/// The phase of a standby cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SitePhase {
    /// This cluster's own primary is shutting down.
    Stopping,
    /// The cluster replicates from the source cluster.
    Following,
    /// Replication from the source stops, and the node with the most WAL is promoted.
    TakingOver,
}

wire_names!(SitePhase {
    Stopping => "stopping",
    Following => "following",
    TakingOver => "taking-over",
});

/// The source and phase of a standby cluster. The standby leader is stored in `ClusterState::creator`, because it
/// supplies the data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyClusterState {
    /// The source cluster.
    pub site: SourceSite,
    pub phase: SitePhase,
    pub since: WallTime,
}

/// A change to the standby cluster state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "act", rename_all = "kebab-case")]
pub enum SiteCommand {
    /// From an operator: follow this source cluster from now on.
    Follow { site: SourceSite },
    /// From the coordinator on the Raft leader: the voters in `released`, a majority, have durably withdrawn their
    /// support for the primary of `epoch`.
    Stopped {
        epoch: Epoch,
        released: BTreeSet<NodeId>,
    },
    /// From the coordinator: this node becomes the standby leader.
    #[serde(rename = "lead")]
    SetStandbyLeader { node: NodeId },
    /// From an operator: promote this cluster.
    TakeOver,
}

fn not_standby_cluster_error() -> Rejected {
    conflict(
        "follows-nobody",
        "this cluster is not a standby cluster; use \"pgctl site follow\" to make it one",
    )
}

impl ClusterState {
    /// Returns whether this cluster's servers are standbys of another cluster.
    #[must_use]
    pub fn is_standby_cluster(&self) -> bool {
        let following = self.following.as_ref();
        following.is_some_and(|following| following.phase != SitePhase::Stopping)
    }

    pub(super) fn change_site(&mut self, command: &SiteCommand, at: WallTime) -> Outcome {
        match command {
            SiteCommand::Follow { site } => self.follow_site(site, at),
            SiteCommand::Stopped { epoch, released } => self.complete_primary_stop(*epoch, released, at),
            SiteCommand::SetStandbyLeader { node } => self.set_standby_leader(*node, at),
            SiteCommand::TakeOver => self.start_site_promotion(at),
        }
    }

    fn follow_site(&mut self, site: &SourceSite, at: WallTime) -> Outcome {
        // Standby clusters require the same feature level (the protocol version of all agents) as major upgrades.
        if self.level < UPGRADE_LEVEL {
            return Err(conflict(
                "not-understood-by-all",
                "some agents do not support standby clusters; upgrade the agents listed by \"pgctl status\"",
            ));
        }
        // If a source is already set, only replace it. This also cancels a promotion in progress.
        if let Some(following) = &mut self.following {
            following.site = site.clone();
            if following.phase == SitePhase::TakingOver {
                following.phase = SitePhase::Following;
            }
            self.record_event(
                at,
                EventKind::SiteChanged,
                format!("the source cluster is now {site}"),
            );
            return Ok(Applied::Done);
        }
        self.check_no_conflict(ProcedureKind::SiteFollow)?;
        // A cluster without a lease holder has not chosen its first primary yet.
        if self.holder.is_none() {
            return Err(conflict(
                "no-primary-yet",
                "the cluster is still bootstrapping; to bootstrap a standby cluster, set \
                 \"cluster.follows\" in node.toml on each node",
            ));
        }
        self.following = Some(StandbyClusterState {
            site: site.clone(),
            phase: SitePhase::Stopping,
            since: at,
        });
        self.record_event(
            at,
            EventKind::SiteFollowing,
            format!("shutting down the primary to become a standby cluster of {site}"),
        );
        Ok(Applied::Done)
    }

    /// Moves from `Stopping` to `Following`, if the voters in `released` are a majority and `epoch` is the current one.
    fn complete_primary_stop(&mut self, epoch: Epoch, released: &BTreeSet<NodeId>, at: WallTime) -> Outcome {
        let is_stop_proven = self.voters.is_majority(released) && epoch == self.epoch;
        let following = self.following.as_mut().ok_or_else(not_standby_cluster_error)?;
        if following.phase != SitePhase::Stopping {
            return Ok(Applied::Unchanged);
        }
        if !is_stop_proven {
            return Err(conflict(
                "not-stopped",
                "a majority of the voters has not yet released the primary's lease",
            ));
        }
        following.phase = SitePhase::Following;
        let text = format!(
            "writes have stopped; this cluster is now a standby cluster of {}",
            following.site
        );
        // The former primary (`holder`) becomes the standby leader (`creator`), because it has all WAL written here.
        self.creator = self.holder.take();
        // Mark the grants up to this epoch as outdated. Then clear what requires a primary: the record of its
        // promotion, its WAL position at the grant, the synchronous replication rules, and any restart, switchover or
        // schema change (rollout).
        self.granted_before = epoch;
        self.promotion = None;
        self.granted_at = None;
        self.sync.clear();
        self.restart = None;
        self.planned_switchover = None;
        let why = "the cluster became a standby cluster";
        self.retire_rollout(why, at);
        if self.level >= PROCEDURE_LEVEL {
            // Cancel running jobs, because a standby cluster's coordinator would not end them if their node were lost.
            for job in self.jobs.running.clone().values() {
                self.cancel_job(job, why, at);
            }
        }
        self.record_event(at, EventKind::SiteStopped, text);
        Ok(Applied::Done)
    }

    fn set_standby_leader(&mut self, node: NodeId, at: WallTime) -> Outcome {
        if !self.is_standby_cluster() {
            return Err(not_standby_cluster_error());
        }
        let is_data_node = |member: &super::Member| member.kind == MemberKind::Data;
        if !self.members.get(&node).is_some_and(is_data_node) {
            return Err(conflict(
                "not-a-data-node",
                "only a data node can stream from the source cluster",
            ));
        }
        if self.creator == Some(node) {
            return Ok(Applied::Unchanged);
        }
        self.creator = Some(node);
        let text = format!(
            "node \"{}\" streams from the source cluster and is the upstream of the other nodes",
            self.name_of(node)
        );
        self.record_event(at, EventKind::SiteLeaderChosen, text);
        Ok(Applied::Done)
    }

    fn start_site_promotion(&mut self, at: WallTime) -> Outcome {
        self.check_no_conflict(ProcedureKind::SitePromote)?;
        // The system identifier is known once a node has a copy of the database.
        let has_data = self.system_id.is_some();
        let following = self.following.as_mut().ok_or_else(not_standby_cluster_error)?;
        match following.phase {
            SitePhase::TakingOver => return Ok(Applied::Unchanged),
            SitePhase::Following if has_data => following.phase = SitePhase::TakingOver,
            SitePhase::Following => {
                return Err(conflict(
                    "no-database",
                    "no node has copied the source cluster yet; see \"pgctl list\"",
                ));
            }
            SitePhase::Stopping => {
                return Err(conflict(
                    "still-stopping",
                    "this cluster's primary is still shutting down; wait for it to stop",
                ));
            }
        }
        self.record_event(
            at,
            EventKind::SitePromoting,
            "stopping replication from the source cluster for promotion".to_owned(),
        );
        Ok(Applied::Done)
    }

    /// Ends the standby cluster state at the first grant after its promotion.
    pub(super) fn site_after_grant(&mut self, at: WallTime) {
        if let Some(following) = self.following.take() {
            self.record_event(
                at,
                EventKind::SiteLeft,
                format!(
                    "this cluster is no longer a standby cluster of {}",
                    following.site
                ),
            );
        }
    }
}
