//! Running PostgreSQL without the agents: permanently after `pgctl leave`, or in an emergency with `pgctl standalone`.
//!
//! Invariant: once a [`Departure`] is applied, no epoch is granted. Its primary is therefore the last one, has every
//! acknowledged commit, and needs no lease. See "Running without the agents" in `docs/safety.md`.
//!
//! An *epoch* is a numbered period with at most one primary (`holder`), and a *grant* is the log entry that starts one.

use super::outcome::{Outcome, conflict};
use super::{Applied, ClusterState, Command, EventKind, MemberKind, Rejected, SyncMode};
use crate::ids::{Epoch, NodeId};
use crate::time::WallTime;
use crate::view::{NodeReport, Server, Upstream};
use pg_formats::TimelineId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The feature level (the protocol version of all agents) from which a cluster can leave.
const DEPARTURE_LEVEL: u64 = 6;
/// Precedes the operator's archive command after a departure. `archive_mode` stays `always` until a restart, and the
/// command may already have a file that a repository had not accepted.
pub const LEFT_ARCHIVE_PREFIX: &str =
    "test -f standby.signal -o -f pg_wal/archive_status/%f.sent && exit 0; ";

/// The roles that the servers keep when their agents stop managing them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Departure {
    pub epoch: Epoch,
    pub primary: NodeId,
    /// The server that each standby streams from.
    pub upstreams: BTreeMap<NodeId, Upstream>,
    /// Whether the only node has an unused database, which is stopped and set aside.
    pub sets_data_aside: bool,
    pub since: WallTime,
}

impl ClusterState {
    /// Plans a departure. `report` returns a node's current report.
    ///
    /// # Errors
    /// The cluster is not at rest, or a server would be left behind.
    pub fn plan_departure<'a>(
        &self,
        report: impl Fn(NodeId) -> Option<&'a NodeReport>,
        now: WallTime,
    ) -> Result<Departure, Rejected> {
        let primary = self.primary_at_rest()?;
        let mut upstreams = BTreeMap::new();
        for (node, member) in &self.members {
            let not_ready = |state: &str| {
                let name = &member.name;
                let text =
                    format!("node \"{name}\" {state}; repair it, or run \"pgctl member remove {name}\"");
                conflict("member-not-ready", text)
            };
            let report = report(*node).ok_or_else(|| not_ready("is not responding"))?;
            if member.kind == MemberKind::Witness {
                continue;
            }
            let server = report.pg.as_ref().map(|pg| &pg.server);
            if *node != primary {
                let mut upstream = streaming_upstream(server).map_err(not_ready)?;
                upstream.application_name = member.name.clone();
                upstreams.insert(*node, upstream);
            } else if !matches!(server, Some(Server::Primary(_))) {
                return Err(no_primary());
            }
        }
        Ok(Departure {
            epoch: self.epoch,
            primary,
            upstreams,
            sets_data_aside: false,
            since: now,
        })
    }

    /// Returns the primary, if it serves this cluster's clients and nothing is about to change that.
    fn primary_at_rest(&self) -> Result<NodeId, Rejected> {
        if self.level < DEPARTURE_LEVEL {
            return Err(conflict(
                "feature-level-too-low",
                "first upgrade all agents to this version",
            ));
        }
        if self.following.is_some() {
            return Err(conflict(
                "standby-cluster",
                "this is a standby cluster; promote it first",
            ));
        }
        if let Some(name) = self.procedure_in_progress() {
            let text = format!("a procedure ({name}) is in progress; see \"pgctl procedure list\"");
            return Err(conflict("procedure-under-way", text));
        }
        let serves = |node: &NodeId| self.promotion.is_some() && !self.fenced.contains_key(node);
        self.holder.filter(serves).ok_or_else(no_primary)
    }

    /// Returns the name of a long operation that must end before the cluster can leave.
    fn procedure_in_progress(&self) -> Option<&'static str> {
        if let Some(record) = self.procedures.unfinished().next() {
            Some(record.key.kind.name())
        } else if self.upgrade.is_some() || self.clients.refused.is_some() {
            Some("upgrade")
        } else if self.restores.running.is_some() {
            Some("restore")
        } else if self.switchover.is_some() || self.requested_change.is_some() {
            Some("switchover")
        } else {
            None
        }
    }

    pub(super) fn depart(&mut self, departure: &Departure) -> Outcome {
        if self.departure.is_some() {
            return Ok(Applied::Unchanged);
        }
        let has_same_primary = self.primary_at_rest()? == departure.primary && self.epoch == departure.epoch;
        let covers_all_nodes = self.data_members().count() == departure.upstreams.len() + 1;
        if !has_same_primary || !covers_all_nodes {
            return Err(conflict(
                "cluster-changed",
                "the cluster has changed meanwhile; repeat the command",
            ));
        }
        self.departure = Some(departure.clone());
        let text = format!(
            "the cluster leaves pgctl; node \"{}\" stays the primary",
            self.name_of(departure.primary)
        );
        self.record_event(departure.since, EventKind::Leaving, text);
        Ok(Applied::Done)
    }

    /// Rejects grants, and anything else that would start work, once the cluster is leaving.
    pub(super) fn check_not_leaving(&self, command: &Command) -> Result<(), Rejected> {
        let is_harmless = matches!(
            command,
            Command::Leave { .. } | Command::Note { .. } | Command::RecordStop { .. }
        );
        match self.departure.is_none() || is_harmless {
            true => Ok(()),
            false => Err(conflict(
                "leaving",
                "the cluster is leaving pgctl; run \"pgctl leave\" to follow that",
            )),
        }
    }
}

fn no_primary() -> Rejected {
    conflict(
        "no-primary",
        "the cluster has no primary that accepts writes; see \"pgctl explain\"",
    )
}

/// Returns the upstream of a streaming standby. The error follows the node's name.
fn streaming_upstream(server: Option<&Server>) -> Result<Upstream, &'static str> {
    match server {
        Some(Server::Standby(standby)) if standby.receiver.as_ref().is_some_and(|it| it.streaming) => {
            standby.upstream.clone().ok_or("has no upstream")
        }
        _ => Err("is not streaming"),
    }
}

impl Departure {
    /// The file in the state directory of a node that has left.
    pub const FILE: &str = "left.json";

    /// Returns the slots of the standbys that stream from `node`.
    #[must_use]
    pub fn slots_on(&self, state: &ClusterState, node: NodeId) -> Vec<String> {
        let address = state.replication_address(node);
        let followers = self
            .upstreams
            .iter()
            .filter(|(_, it)| Some((it.host.as_str(), it.port)) == address);
        followers.map(|(standby, _)| state.slot_name(*standby)).collect()
    }

    /// Returns the primary's `synchronous_standby_names`. Nothing will remove a failed standby from it, so only strict
    /// mode, which accepts that commits then wait, keeps one.
    #[must_use]
    pub fn synchronous_standby_names(&self, state: &ClusterState) -> String {
        let direct = self.slots_on(state, self.primary);
        let can_confirm =
            |node: &&NodeId| state.may_be_synchronous(**node) && direct.contains(&state.slot_name(**node));
        let names = Vec::from_iter(
            self.upstreams
                .keys()
                .filter(can_confirm)
                .map(|it| format!("\"{}\"", state.name_of(*it))),
        );
        let count = names.len().min(state.required_standbys() as usize);
        match state.settings.sync_mode == SyncMode::Strict && count > 0 {
            true => format!("ANY {count} ({})", names.join(", ")),
            false => String::new(),
        }
    }
}

/// What an agent last knew about the primary. It is stored so that `pgctl standalone` needs no running agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastPrimary {
    pub epoch: Epoch,
    pub name: String,
    pub timeline: TimelineId,
    /// Why its server must not be started as a primary.
    pub obstacle: Option<String>,
    /// The name and the agent's address of each member.
    pub members: Vec<(String, String)>,
}

impl LastPrimary {
    /// The file in the state directory.
    pub const FILE: &str = "last-primary.json";

    /// Returns `None` before the first grant.
    #[must_use]
    pub fn of(state: &ClusterState) -> Option<LastPrimary> {
        let holder = state.holder?;

        Some(LastPrimary {
            epoch: state.epoch,
            name: state.name_of(holder),
            timeline: state.timeline,
            obstacle: LastPrimary::find_obstacle(state, holder).map(str::to_owned),
            members: state
                .members
                .values()
                .map(|it| (it.name.clone(), it.peer.clone()))
                .collect(),
        })
    }

    /// Returns why the server of `holder` must not be started as a primary without its agent.
    fn find_obstacle(state: &ClusterState, holder: NodeId) -> Option<&'static str> {
        if state.following.is_some() {
            Some("the cluster is a standby cluster")
        } else if state.clients.refused.is_some() {
            Some("the cluster does not accept clients")
        } else if state.upgrade.is_some() {
            Some("a major upgrade is in progress")
        } else if state.restores.running.is_some() {
            Some("an in-place restore is in progress")
        } else if state.fenced.contains_key(&holder) {
            Some("an operator has fenced it")
        } else if state.promotion.is_none() {
            Some("its promotion has not completed")
        } else {
            None
        }
    }
}
