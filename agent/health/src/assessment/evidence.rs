//! The inputs of an assessment, and the facts about single nodes that follow from them.
//!
//! An outdated report is evidence of nothing. It is kept only to describe what a silent node last was.
//!
//! Each agent periodically sends a *report* of its node. The *lease* is a node's time-limited permission to be the
//! primary. `state.holder` is the node that has it, and `report.holder` is the state of the lease as that node has
//! reported it.

use super::{Answer, Problem};
use crate::PROBE_MAX_AGE;
use agent_core::catalog::Entry;
use agent_core::cluster::{ClusterState, MemberKind};
use agent_core::ids::NodeId;
use agent_core::readiness::{Check, CheckOutcome};
use agent_core::view::{NodeReport, PgObservation, Server};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The longest time that a report needs to reach every agent through the Raft leader.
pub(super) const REPORT_DELAY: Duration = Duration::from_secs(1);

/// What one agent knows about the cluster.
#[derive(Debug, Clone)]
pub struct Evidence<'a> {
    pub(super) state: &'a ClusterState,
    /// The node whose agent makes the assessment.
    pub(super) me: NodeId,
    /// The latest report of each member, with its age.
    pub(super) reports: BTreeMap<NodeId, (Duration, &'a NodeReport)>,
}

impl<'a> Evidence<'a> {
    /// Collects the evidence of the agent on `me`. `latest` returns the age of a node's latest report, and the report.
    #[must_use]
    pub fn new(
        state: &'a ClusterState,
        me: NodeId,
        latest: impl Fn(NodeId) -> Option<(Duration, &'a NodeReport)>,
    ) -> Evidence<'a> {
        let members = state.members.keys();
        let reports = members.filter_map(|node| Some((*node, latest(*node)?)));
        Evidence {
            state,
            me,
            reports: reports.collect(),
        }
    }

    /// Returns the age beyond which a report or an observation is outdated.
    pub(super) fn max_age(&self) -> Duration {
        PROBE_MAX_AGE.max(self.state.settings.timing.lease())
    }

    /// Returns whether the node has reported before, and has stopped.
    ///
    /// A replaced primary is silent as soon as the lease in its last report has expired, so that two primaries are not
    /// shown. It stays visible if its agent continues to report it as a primary.
    #[must_use]
    pub fn is_silent(&self, node: NodeId) -> bool {
        self.reports.get(&node).is_some_and(|(age, report)| {
            let is_replaced = self.state.holder != Some(node) && is_primary(report);
            let max_age = match report.holder.filter(|_| is_replaced) {
                Some(lease) => lease.left.clamp(REPORT_DELAY, self.max_age()),
                None => self.max_age(),
            };
            *age > max_age
        })
    }

    /// Returns whether the node has missed so many reports that it may be gone. With a long lease, this is so well
    /// before it is silent.
    pub(super) fn is_late(&self, node: NodeId) -> bool {
        self.reports
            .get(&node)
            .is_none_or(|(age, _)| *age > PROBE_MAX_AGE)
    }

    /// Returns the node's report unless it is outdated.
    pub(super) fn report(&self, node: NodeId) -> Option<&'a NodeReport> {
        let (_, report) = self.reports.get(&node).filter(|_| !self.is_silent(node))?;
        Some(*report)
    }

    pub(super) fn holder_report(&self) -> Option<&'a NodeReport> {
        self.report(self.state.holder?)
    }

    pub(super) fn pg(&self, node: NodeId) -> Option<&'a PgObservation> {
        self.report(node)?.pg.as_ref()
    }

    /// Returns whether the node's agent keeps reporting, but has not observed its server recently.
    pub(super) fn observation_is_outdated(&self, node: NodeId) -> bool {
        let age = self.report(node).and_then(|report| report.observation_age_ms);
        age.is_some_and(|ms| Duration::from_millis(ms) > self.max_age())
    }

    /// Returns whether a voter receives none of the renewals that keep the primary's lease valid. They travel by UDP,
    /// so its reports can arrive all the same.
    pub(super) fn misses_renewals(&self, node: NodeId) -> bool {
        let is_voter = self.state.holder != Some(node) && self.state.voters.all().contains(&node);
        // The margin lets the holder's lease expire first if the holder is the one that has stopped.
        let limit = self.max_age() + REPORT_DELAY;
        self.lease_is_being_renewed()
            && is_voter
            && self.time_without_renewal(node).is_some_and(|time| time > limit)
    }

    /// Returns whether the primary accepts writes under a lease that has not expired.
    fn lease_is_being_renewed(&self) -> bool {
        let lease = self.holder_report().and_then(|report| report.holder);
        lease.is_some_and(|lease| {
            lease.epoch == self.state.epoch && lease.client_gate_open && !lease.left.is_zero()
        })
    }

    /// Returns the time since the node last received a renewal, or its agent's uptime if it has received none.
    fn time_without_renewal(&self, node: NodeId) -> Option<Duration> {
        let report = self.report(node)?;
        let uptime = report.uptime_s.map(Duration::from_secs);
        report.voter.silent_for.or(uptime)
    }

    /// Returns the members that have a fresh report.
    pub(super) fn responding(&self) -> BTreeSet<NodeId> {
        let nodes = self.reports.keys().copied();
        nodes.filter(|node| self.report(*node).is_some()).collect()
    }

    /// Returns whether this agent has fresh reports from a majority of the voters, counting itself.
    pub(crate) fn reaches_majority(&self) -> bool {
        let mut reached = self.responding();
        reached.insert(self.me);
        self.state.voters.is_majority(&reached)
    }

    /// Returns whether another node has applied log entries that this one has not.
    pub(super) fn state_is_behind(&self) -> bool {
        let applied = |node: NodeId| Some(self.report(node)?.applied);
        self.reports.keys().any(|node| applied(*node) > applied(self.me))
    }

    /// Returns `last_known` if there is evidence that it still leads Raft. An agent without a majority remembers its
    /// last leader indefinitely.
    #[must_use]
    pub fn raft_leader(&self, last_known: Option<NodeId>) -> Option<NodeId> {
        last_known.filter(|leader| self.reaches_majority() && !self.is_silent(*leader))
    }

    /// Returns the role that every view displays for a node.
    #[must_use]
    pub fn role(&self, node: NodeId) -> &'static str {
        let kind = self.state.members.get(&node).map(|member| member.kind);
        let last_pg = self.reports.get(&node).and_then(|(_, report)| report.pg.as_ref());
        match last_pg.map(|pg| &pg.server) {
            _ if kind == Some(MemberKind::Witness) => "witness",
            Some(Server::Primary(_)) if self.is_silent(node) && self.state.holder != Some(node) => {
                "was primary"
            }
            Some(Server::Primary(_)) => "primary",
            Some(Server::Standby(_)) => "standby",
            _ => "unknown",
        }
    }

    /// Returns whether the node streams the WAL of the current primary, or in a standby cluster that of the source.
    pub(super) fn streams(&self, node: NodeId) -> Answer {
        let Some(report) = self.report(node) else {
            return Answer::No;
        };
        let Some(pg) = &report.pg else {
            return Answer::Unknown;
        };
        let streams = match &pg.server {
            Server::Standby(standby) => {
                let is_current =
                    self.state.is_standby_cluster() || standby.position.timeline == self.state.timeline;
                let receives = standby.receiver.as_ref().is_some_and(|it| it.streaming);
                receives && is_current && pg.diverged.is_none()
            }
            // One slow observation of a loaded server shows nothing.
            Server::Unresponsive { .. } if pg.probes.none_late() => return Answer::Unknown,
            _ => false,
        };
        match streams {
            false => Answer::No,
            true if self.observation_is_outdated(node) => Answer::Unknown,
            true => Answer::Yes,
        }
    }

    /// Returns whether the node passes one of the checks that test whether it could take over as the primary. A check
    /// without a result is unknown.
    pub(super) fn passes(&self, node: NodeId, check: Check) -> Answer {
        let readiness = self.report(node).and_then(|report| report.readiness.as_ref());
        let results = readiness.into_iter().flat_map(|readiness| &readiness.results);
        let outcomes: Vec<&CheckOutcome> = results
            .filter(|result| result.check == check)
            .map(|result| &result.outcome)
            .collect();
        if outcomes
            .iter()
            .any(|it| matches!(it, CheckOutcome::Failed { .. }))
        {
            Answer::No
        } else if !outcomes.is_empty() && outcomes.iter().all(|it| **it == CheckOutcome::Passed) {
            Answer::Yes
        } else {
            Answer::Unknown
        }
    }

    /// Creates a warning about `node`.
    pub(super) fn problem(&self, node: NodeId, entry: &Entry) -> Problem {
        let name = self.state.name_of(node);
        Problem {
            node: Some(node),
            summary: format!("{name} {}", entry.summary),
            remedy: entry.hint(&name),
            ..Problem::new(entry)
        }
    }

    /// Lists the names of `nodes`, separated by commas.
    pub(super) fn names(&self, nodes: impl IntoIterator<Item = NodeId>) -> String {
        let names: Vec<String> = nodes.into_iter().map(|node| self.state.name_of(node)).collect();
        names.join(", ")
    }
}

fn is_primary(report: &NodeReport) -> bool {
    let server = report.pg.as_ref().map(|pg| &pg.server);
    matches!(server, Some(Server::Primary(_)))
}

/// Describes a server's state without paths or error texts, to follow "PostgreSQL is".
pub(super) fn describe_server(server: &Server) -> &'static str {
    match server {
        Server::NoData => "without a data directory",
        Server::Unusable { .. } => "unable to use its data directory",
        Server::Down => "not running",
        Server::Busy { .. } => "being initialized, copied or rewound",
        Server::Starting { phase } => phase.describe(),
        Server::Standby(_) => "in recovery",
        Server::Primary(_) => "running as a primary",
        Server::Unresponsive { .. } => "not responding to its agent",
    }
}
