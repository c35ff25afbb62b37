//! A cluster that follows another one, at another site, as a whole: one of its nodes streams from there, the others from that node, and
//! nobody writes to it until an operator says that it takes over.
//!
//! While it follows it has no holder, so nobody can be granted anything: the first grant afterwards is like the first of a new cluster
//! that brings its data. What was granted before says nothing of the line that was followed meanwhile.

use super::apply::{Outcome, conflict};
use super::{Applied, ClusterState, MemberKind, PROCEDURE_LEVEL, ProcedureKind, Rejected, UPGRADE_LEVEL};
use crate::ids::{Epoch, NodeId};
use crate::redact::Secret;
use crate::time::WallTime;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The servers of the other cluster, and how they let this one in.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtherSite {
    /// Host and port of each, of which one takes writes.
    pub servers: Vec<(String, u16)>,
    pub user: String,
    pub password: Secret,
    /// What a connection string says about TLS, by its keywords.
    #[serde(default)]
    pub tls: BTreeMap<String, String>,
    /// A physical slot that an operator has made there.
    #[serde(default)]
    pub slot: Option<String>,
}

impl std::fmt::Debug for OtherSite {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "OtherSite({self})")
    }
}

impl std::fmt::Display for OtherSite {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let servers = self.servers.iter().map(|(host, port)| match host.contains(':') {
            true => format!("[{host}]:{port}"),
            false => format!("{host}:{port}"),
        });
        f.write_str(&servers.collect::<Vec<_>>().join(", "))
    }
}

/// How far it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SitePhase {
    /// This cluster's own primary shuts down first.
    Stopping,
    Following,
    /// Nothing more is received, and the node that has most is promoted.
    TakingOver,
}

impl SitePhase {
    /// For people.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            SitePhase::Stopping => "stopping",
            SitePhase::Following => "following",
            SitePhase::TakingOver => "taking-over",
        }
    }
}

/// The other site that is followed. The node that streams from there is the state's `creator`: it brings the data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Following {
    pub site: OtherSite,
    pub phase: SitePhase,
    pub since: WallTime,
}

/// What happens to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "act", rename_all = "kebab-case")]
pub enum SiteAct {
    /// An operator's: the cluster follows that one from now on.
    Follow { site: OtherSite },
    /// The coordinator's: a majority of the voters has released the epoch of the primary that was.
    Stopped {
        epoch: Epoch,
        released: BTreeSet<NodeId>,
    },
    /// The coordinator's: this node streams from the other site, and the others from it.
    Lead { node: NodeId },
    /// An operator's: the cluster takes writes itself.
    TakeOver,
}

fn not_following() -> Rejected {
    conflict(
        "follows-nobody",
        "this cluster is not a standby cluster; use \"pgctl site follow\" to make it one",
    )
}

impl ClusterState {
    /// Whether its servers are standbys of another cluster's.
    #[must_use]
    pub fn follows_another_site(&self) -> bool {
        let following = self.following.as_ref();
        following.is_some_and(|following| following.phase != SitePhase::Stopping)
    }

    pub(super) fn change_site(&mut self, act: &SiteAct, at: WallTime) -> Outcome {
        match act {
            SiteAct::Follow { site } => self.follow_site(site, at),
            SiteAct::Stopped { epoch, released } => self.site_stopped(*epoch, released, at),
            SiteAct::Lead { node } => self.lead_site(*node, at),
            SiteAct::TakeOver => self.take_over(at),
        }
    }

    fn follow_site(&mut self, site: &OtherSite, at: WallTime) -> Outcome {
        if self.level < UPGRADE_LEVEL {
            return Err(conflict(
                "not-understood-by-all",
                "some agents do not support standby clusters; upgrade the agents listed by \"pgctl status\"",
            ));
        }
        if let Some(following) = &mut self.following {
            following.site = site.clone();
            if following.phase == SitePhase::TakingOver {
                following.phase = SitePhase::Following;
            }
            self.record(at, "site-changed", format!("the source cluster is now {site}"));
            return Ok(Applied::Done);
        }
        self.admit(ProcedureKind::SiteFollow)?;
        if self.holder.is_none() {
            return Err(conflict(
                "no-primary-yet",
                "the cluster is still bootstrapping; to bootstrap a standby cluster, set \
                 \"cluster.follows\" in node.toml on each node",
            ));
        }
        self.following = Some(Following {
            site: site.clone(),
            phase: SitePhase::Stopping,
            since: at,
        });
        self.record(
            at,
            "site-follows",
            format!("shutting down the primary to become a standby cluster of {site}"),
        );
        Ok(Applied::Done)
    }

    fn site_stopped(&mut self, epoch: Epoch, released: &BTreeSet<NodeId>, at: WallTime) -> Outcome {
        let proven = self.voters.majority(released) && epoch == self.epoch;
        let following = self.following.as_mut().ok_or_else(not_following)?;
        if following.phase != SitePhase::Stopping {
            return Ok(Applied::Unchanged);
        }
        if !proven {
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
        // It has everything that was written here.
        self.creator = self.holder.take();
        self.granted_before = epoch;
        self.promotion = None;
        self.granted_at = None;
        self.sync.clear();
        self.restart = None;
        self.planned_switchover = None;
        let why = "the cluster became a standby cluster";
        self.retire_rollout(why, at);
        if self.level >= PROCEDURE_LEVEL {
            // No coordinator would end them if their node is lost.
            for job in self.duties.running.clone().values() {
                self.cancel_job(job, why, at);
            }
        }
        self.record(at, "site-stopped", text);
        Ok(Applied::Done)
    }

    fn lead_site(&mut self, node: NodeId, at: WallTime) -> Outcome {
        if !self.follows_another_site() {
            return Err(not_following());
        }
        let has_data = |member: &super::Member| member.kind == MemberKind::Data;
        if !self.members.get(&node).is_some_and(has_data) {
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
        self.record(at, "site-led", text);
        Ok(Applied::Done)
    }

    fn take_over(&mut self, at: WallTime) -> Outcome {
        self.admit(ProcedureKind::SitePromote)?;
        let has_data = self.system_id.is_some();
        let following = self.following.as_mut().ok_or_else(not_following)?;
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
        self.record(
            at,
            "site-takes-over",
            "stopping replication from the source cluster for promotion".to_owned(),
        );
        Ok(Applied::Done)
    }

    /// The first grant after it ends the following.
    pub(super) fn site_after_grant(&mut self, at: WallTime) {
        if let Some(following) = self.following.take() {
            self.record(
                at,
                "site-left",
                format!(
                    "this cluster is no longer a standby cluster of {}",
                    following.site
                ),
            );
        }
    }
}
