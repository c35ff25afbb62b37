//! The facts that the HTTP responses derive from a snapshot of the agent's state and the time of the request.
//!
//! The *lease* is the time-limited permission to be primary in the current *epoch*, one primary's numbered tenure.
//! `state.holder` is the node that was granted that epoch. A *probe* is the agent's periodic observation of its own
//! server, and a *report* is what each agent tells the others about its node.

use super::{Evidence, HealthSnapshot, PROBE_MAX_AGE, RequestTime};
use agent_core::catalog::route;
use agent_core::cluster::MemberKind;
use agent_core::reason::Reason;
use agent_core::view::{Server, StandbyView};
use pg_formats::Lsn;
use std::time::Duration;
use units::HumanDuration;

/// A snapshot and the time of the request.
pub(super) struct RequestContext<'a> {
    pub(super) snapshot: &'a HealthSnapshot,
    pub(super) now: RequestTime,
}

impl<'a> RequestContext<'a> {
    /// Returns the age beyond which a probe or a loop iteration is stale.
    pub(super) fn max_age(&self) -> Duration {
        PROBE_MAX_AGE.max(self.snapshot.state.settings.timing.lease())
    }

    /// Returns the inputs of the cluster's assessment.
    pub(super) fn evidence(&self) -> Evidence<'a> {
        let snapshot = self.snapshot;
        Evidence::new(&snapshot.state, snapshot.node, |node| {
            let (at, report) = snapshot.view.reports.get(&node)?;
            Some((self.now.mono.since(*at), &**report))
        })
    }

    /// Returns the time since the server was last probed.
    pub(super) fn probe_age(&self) -> Option<Duration> {
        self.snapshot
            .probe
            .as_ref()
            .map(|probe| self.now.mono.since(probe.at))
    }

    /// Returns the time since the latest iteration of the agent's main loop.
    pub(super) fn loop_age(&self) -> Duration {
        self.now.mono.since(self.snapshot.heartbeat)
    }

    /// Returns the remaining lease time (zero after expiration) if this node holds the lease of the latest epoch.
    pub(super) fn lease_remaining(&self) -> Option<Duration> {
        let state = &self.snapshot.state;
        let lease = self.snapshot.lease?;
        let is_held_here = lease.epoch == state.epoch && state.holder == Some(self.snapshot.node);
        is_held_here.then(|| self.now.reading.until_any(lease.deadline))
    }

    /// Returns the server state from the latest probe, unless that probe is stale.
    pub(super) fn fresh_server(&self) -> Result<&'a Server, Reason> {
        let Some(probe) = &self.snapshot.probe else {
            return Err(route::PROBE_IS_FRESH.failed(if self.is_witness() {
                "a witness does not run PostgreSQL"
            } else {
                "the server has not been probed yet"
            }));
        };
        let age = self.now.mono.since(probe.at);
        if age > self.max_age() {
            return Err(route::PROBE_IS_FRESH
                .failed(format!("the server was last probed {} ago", HumanDuration(age))));
        }
        Ok(&probe.pg.server)
    }

    pub(super) fn is_witness(&self) -> bool {
        let member = self.snapshot.state.members.get(&self.snapshot.node);
        member.is_some_and(|member| member.kind == MemberKind::Witness)
    }

    /// Returns the primary's highest known end of WAL, from the lease holder's report or from the local WAL receiver.
    pub(super) fn primary_lsn(&self, standby: &StandbyView) -> Option<Lsn> {
        let from_receiver = standby.receiver.as_ref().map(|receiver| receiver.latest_end);
        self.reported_primary_lsn().max(from_receiver)
    }

    /// Returns whether the lease holder's report is too old to compute a lag from.
    pub(super) fn primary_is_silent(&self) -> bool {
        let holder = self.snapshot.state.holder;
        holder.is_some_and(|it| self.evidence().is_silent(it))
    }

    /// Returns the end of WAL from the lease holder's latest report, if its server is a primary.
    pub(super) fn reported_primary_lsn(&self) -> Option<Lsn> {
        let (_, report) = self.snapshot.view.reports.get(&self.snapshot.state.holder?)?;
        match &report.pg.as_ref()?.server {
            Server::Primary(primary) => Some(primary.position.lsn),
            _ => None,
        }
    }

    /// Returns whether commits of the latest epoch may wait for this node.
    pub(super) fn in_synchronous_set(&self) -> bool {
        let rule = self.snapshot.state.sync_rule();
        // Each commit waits for `k` of the standbys in `members`.
        rule.is_some_and(|rule| rule.k > 0 && rule.members.contains(&self.snapshot.node))
    }
}
