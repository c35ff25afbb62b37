//! The checks that decide whether an HTTP health endpoint returns 200 or 503.
//!
//! `first_failed_check` maps each endpoint to methods of `RequestContext`, most of which are named after the endpoint
//! that they serve. They read a snapshot of the agent's state and perform no I/O. The checks for writers require the
//! lease, the time-limited permission to be primary in the current epoch (one primary's numbered tenure).
//! `state.holder` is the node that was granted that epoch. The checks for readers look at the standby's streaming state
//! and lag, and tolerate short interruptions.
//!
//! A failed check returns a `Reason`. Its ID is part of the public API and states the condition that should have held.
//! Its text describes what was found instead.

use super::last_known::Streaming;
use super::{Endpoint, Evidence, HealthSnapshot, Query, RequestTime};
use agent_core::catalog::{check, route};
use agent_core::cluster::{MemberKind, Membership};
use agent_core::reason::Reason;
use agent_core::view::{Server, StandbyView};
use pg_formats::Lsn;
use std::time::Duration;
use units::{HumanDuration, Size};

/// The age beyond which a server probe or loop iteration is stale. If the lease duration is longer, it is used instead.
pub const PROBE_MAX_AGE: Duration = Duration::from_secs(3);

/// `/primary` returns 503 during the last tenth of the lease, so that a client that got a 200 has time to reach the
/// server.
pub const LEASE_MARGIN_DIVISOR: u32 = 10;

/// How long a standby stays eligible for readers after it last streamed, during a change of primary or slow probes.
const READER_GRACE: Duration = Duration::from_secs(30);

type Check = Result<(), Reason>;

/// Returns the first check of `endpoint` that fails, or `None` if the response is 200.
pub(super) fn first_failed_check(
    endpoint: Endpoint,
    query: &Query,
    snapshot: &HealthSnapshot,
    now: RequestTime,
) -> Option<Reason> {
    let context = RequestContext { snapshot, now };
    if let Err(reason) = context.member(endpoint) {
        return Some(reason);
    }
    let result = match endpoint {
        // As in Patroni, tags only select among standbys and do not apply to the primary.
        Endpoint::Primary => context.primary(),
        Endpoint::Leader => context.leader(),
        Endpoint::StandbyLeader => context.standby_leader().map(drop),
        Endpoint::Replica => context.matches_tags(query).and_then(|()| context.replica(query)),
        Endpoint::ReadOnly => context
            .matches_tags(query)
            .and_then(|()| context.primary().or_else(|_| context.replica(query))),
        Endpoint::Sync | Endpoint::Quorum => context.matches_tags(query).and_then(|()| context.sync(query)),
        Endpoint::ReadOnlySync | Endpoint::ReadOnlyQuorum => context
            .matches_tags(query)
            .and_then(|()| context.primary().or_else(|_| context.sync(query))),
        Endpoint::Async => context
            .matches_tags(query)
            .and_then(|()| context.asynchronous(query)),
        Endpoint::Health => context.server_responds(),
        Endpoint::Liveness => context.loop_is_alive(),
        Endpoint::Readiness => context.ready(query),
        Endpoint::Node
        | Endpoint::Cluster
        | Endpoint::History
        | Endpoint::Config
        | Endpoint::Metrics
        | Endpoint::Safety
        | Endpoint::Ui => Ok(()),
    };
    result.err()
}

/// A snapshot and the time of the request. The methods evaluate the individual checks.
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

    /// Checks that this node is still a member. A removed node fails every check that routes clients. So does a standby
    /// whose newly started agent has not verified its membership yet.
    fn member(&self, endpoint: Endpoint) -> Check {
        let HealthSnapshot {
            state,
            node,
            membership,
            ..
        } = self.snapshot;
        match membership {
            _ if endpoint == Endpoint::Liveness => Ok(()),
            Membership::Member if !state.was_removed(*node) => Ok(()),
            // A valid lease needs no further evidence, and `/health` describes only the server.
            Membership::Unchecked if endpoint == Endpoint::Health || self.leader().is_ok() => Ok(()),
            Membership::Unchecked => Err(check::NODE_IS_A_MEMBER
                .failed("the agent has not yet checked that this node is still a member")),
            Membership::Member | Membership::Removed => {
                Err(check::NODE_IS_A_MEMBER.failed("this node was removed from the cluster"))
            }
        }
    }

    /// Fails while the cluster rejects connections, so that load balancers send no clients.
    fn accepts_clients(&self) -> Check {
        // `refused` holds the reason for rejecting all clients.
        match &self.snapshot.state.clients.refused {
            None => Ok(()),
            Some(why) => Err(route::CLIENTS_ARE_LET_IN.failed(why.clone())),
        }
    }

    /// Checks that this node holds the lease and is ready for clients that write. That includes an open client gate:
    /// the synchronous standbys have confirmed a write in this epoch.
    fn primary(&self) -> Check {
        self.leader()?;
        self.accepts_clients()?;
        if !self.snapshot.client_gate_open {
            return Err(route::CLIENT_GATE_IS_OPEN
                .failed("the synchronous set has not yet confirmed a write in this epoch"));
        }
        if self.primary_is_read_only()? {
            return Err(route::SERVER_TAKES_WRITES.failed("default_transaction_read_only is on"));
        }
        Ok(())
    }

    /// Checks that this node holds the lease, that the lease is not about to expire, and that the node is not fencing
    /// (killing) its server.
    fn leader(&self) -> Check {
        let state = &self.snapshot.state;
        if self.snapshot.fencing {
            return Err(route::NOT_FENCING.failed("this node is fencing its server"));
        }
        let Some(remaining) = self.lease_remaining() else {
            let holder = state
                .holder
                .map_or_else(|| "no node".to_owned(), |node| state.name_of(node));
            return Err(route::LEASE_IS_HELD.failed(format!("epoch {} is held by {holder}", state.epoch)));
        };
        let margin = state.settings.timing.lease() / LEASE_MARGIN_DIVISOR;
        if remaining <= margin {
            return Err(route::LEASE_IS_HELD.failed(format!(
                "the lease expires in {} ms, too soon to accept clients",
                remaining.as_millis()
            )));
        }
        Ok(())
    }

    /// Returns the server's state if this node is the standby leader, which streams from the source cluster on behalf
    /// of the others.
    pub(super) fn standby_leader(&self) -> Result<&'a StandbyView, Reason> {
        let state = &self.snapshot.state;
        // In a standby cluster, `creator` names the standby leader.
        match state.creator {
            _ if !state.is_standby_cluster() => {
                Err(route::RECEIVES_FROM_ANOTHER_SITE.failed("this cluster is not a standby cluster"))
            }
            Some(lead) if lead == self.snapshot.node => self.standby(),
            Some(lead) => Err(route::RECEIVES_FROM_ANOTHER_SITE
                .failed(format!("node \"{}\" is the standby leader", state.name_of(lead)))),
            None => Err(route::RECEIVES_FROM_ANOTHER_SITE
                .failed("no node has been chosen to stream from the source cluster yet")),
        }
    }

    /// Returns whether the primary is read-only. Call this only for a lease holder that has committed in this epoch.
    ///
    /// A slow or rejected probe is tolerated: it does not show that clients are affected, and they have no other node
    /// to use. If the server is hung, the agent fences it.
    fn primary_is_read_only(&self) -> Result<bool, Reason> {
        match self.fresh_server()? {
            Server::Primary(primary) => Ok(primary.read_only),
            Server::Unresponsive { .. } if self.postmaster_is_running() => {
                Ok(self.snapshot.last_known.read_only)
            }
            other => Err(route::SERVER_IS_PRIMARY.failed(format!("the server is {}", describe_state(other)))),
        }
    }

    /// Returns whether the postmaster can run, judging by its own probe, which is separate from the query probes.
    fn postmaster_is_running(&self) -> bool {
        self.snapshot
            .probe
            .as_ref()
            .is_some_and(|probe| !probe.pg.probes.postmaster.is_late())
    }

    /// Returns the standby's last streaming state, if it may still serve readers although it has stopped streaming.
    /// That lasts for `READER_GRACE`, and only while a change of primary can explain the interruption.
    fn reader_grace(&self) -> Option<Streaming> {
        // `last_known` keeps results of earlier probes: here the time, epoch and upstream end of WAL when this standby
        // last streamed.
        let last_streaming = self.snapshot.last_known.streaming?;
        let stopped_for = self.now.mono.since(last_streaming.at);
        // A standby that is cut off from the agents too cannot know that the primary has stopped.
        let is_isolated = stopped_for > self.max_age() && !self.evidence().reaches_majority();
        let is_own_fault = is_isolated || self.same_primary_serves(last_streaming);
        (!is_own_fault && stopped_for <= READER_GRACE).then_some(last_streaming)
    }

    /// Returns whether the primary of the same epoch has reported that it serves clients, more than `max_age` after
    /// this standby stopped streaming.
    fn same_primary_serves(&self, last_streaming: Streaming) -> bool {
        let holder = self.snapshot.state.holder;
        let Some((reported_at, report)) = holder.and_then(|holder| self.snapshot.view.reports.get(&holder))
        else {
            return false;
        };
        let is_later = reported_at.since(last_streaming.at) > self.max_age();
        // `report.holder` is the state of the lease, as the primary reported it.
        let serves_same_epoch = report
            .holder
            .is_some_and(|lease| lease.epoch == last_streaming.epoch && lease.client_gate_open);
        let runs_as_primary = self.reported_primary_lsn().is_some();
        is_later && serves_same_epoch && runs_as_primary
    }

    /// Checks that the standby is streaming, or is still within `READER_GRACE`.
    fn streams_for_readers(&self, standby: &StandbyView) -> Check {
        match self.reader_grace() {
            Some(_) => Ok(()),
            None => is_streaming(standby),
        }
    }

    /// Returns the server's state if a recent probe shows that it is a standby.
    fn standby(&self) -> Result<&'a StandbyView, Reason> {
        match self.fresh_server()? {
            Server::Standby(standby) => Ok(standby),
            other => Err(route::SERVER_IS_STANDBY.failed(format!("the server is {}", describe_state(other)))),
        }
    }

    /// Returns whether a standby that is slow to answer its probe still counts as a replica. Overload slows the probe
    /// on all standbys together, and rejecting them would leave readers no node. The lag is unknown meanwhile, so a
    /// request with a lag limit fails.
    fn tolerates_slow_standby(&self, query: &Query) -> bool {
        let last_known = self.snapshot.last_known;
        // Find when the standby last streamed. If the request requires streaming and the standby is known to be
        // disconnected, that counts only under the conditions of `reader_grace`.
        let last_streaming = if query.streaming && last_known.disconnected {
            self.reader_grace()
        } else {
            last_known.streaming
        };
        matches!(self.fresh_server(), Ok(Server::Unresponsive { .. }))
            && self.postmaster_is_running()
            && query.lag_bytes.is_none()
            && last_streaming
                .is_some_and(|last_streaming| self.now.mono.since(last_streaming.at) <= READER_GRACE)
    }

    /// Checks that the server is a standby that may serve readers, within the streaming and lag limits of `query`.
    fn replica(&self, query: &Query) -> Check {
        if self.tolerates_slow_standby(query) {
            return self.accepts_readers();
        }
        let standby = self.standby()?;
        self.accepts_readers()?;
        if query.streaming {
            self.streams_for_readers(standby)?;
        }
        self.lag_within_limit(standby, query.lag_bytes, query.by_received)
    }

    /// Checks that neither the cluster's state nor this node's tags keep readers away.
    fn accepts_readers(&self) -> Check {
        self.accepts_clients()?;
        if self.snapshot.awaits_admission {
            return Err(check::HISTORY_KNOWN.failed(
                "the server has no open port, or is a former primary that does not follow the primary yet",
            ));
        }
        if self.snapshot.state.restores.running.is_some() {
            return Err(check::NO_RESTORE_IN_THE_WAY
                .failed("an in-place restore is in progress: the data is for inspection only"));
        }
        if !self.snapshot.state.serves_reads(self.snapshot.node) {
            return Err(route::TAKES_LOAD
                .failed("tag \"noloadbalance\" or \"delay\" excludes this node from read load balancing"));
        }
        Ok(())
    }

    /// Checks that the server passes `replica`, is streaming right now, and is in the synchronous set.
    fn sync(&self, query: &Query) -> Check {
        self.replica(query)?;
        is_streaming(self.standby()?)?;
        if self.in_synchronous_set() {
            Ok(())
        } else {
            Err(route::IN_SYNCHRONOUS_SET.failed("this node is not in the synchronous set"))
        }
    }

    /// Checks that the server passes `replica` and is not in the synchronous set.
    fn asynchronous(&self, query: &Query) -> Check {
        self.replica(query)?;
        if self.in_synchronous_set() {
            Err(route::OUTSIDE_SYNCHRONOUS_SET.failed("this node is in the synchronous set"))
        } else {
            Ok(())
        }
    }

    fn server_responds(&self) -> Check {
        match self.fresh_server()? {
            Server::Primary(_) | Server::Standby(_) => Ok(()),
            other => Err(check::SERVER_ANSWERS.failed(format!("the server is {}", describe_state(other)))),
        }
    }

    fn loop_is_alive(&self) -> Check {
        // An operator who paused automation may be debugging the agent, so a liveness probe must not get it restarted.
        if self.snapshot.state.pause.is_some() || self.loop_age() <= self.max_age() {
            return Ok(());
        }
        Err(route::LOOP_TURNS.failed(format!(
            "the agent's control loop last ran {} ago",
            HumanDuration(self.loop_age())
        )))
    }

    /// Evaluates `/readiness`. A standby's lag limit defaults to the cluster setting `max_lag_bytes`.
    fn ready(&self, query: &Query) -> Check {
        if self.is_witness() {
            return self.loop_is_alive();
        }
        let Err(not_primary) = self.primary() else {
            return Ok(());
        };
        // A primary that failed its checks is not ready. Any other server is judged as a standby.
        if matches!(self.fresh_server()?, Server::Primary(_)) {
            return Err(not_primary);
        }
        let standby = self.standby()?;
        self.streams_for_readers(standby)?;
        let max_lag_bytes = query
            .lag_bytes
            .unwrap_or(self.snapshot.state.settings.max_lag_bytes);
        self.lag_within_limit(standby, Some(max_lag_bytes), query.by_received)
    }

    fn matches_tags(&self, query: &Query) -> Check {
        if query.tags.is_empty() {
            return Ok(());
        }
        let tags = self.snapshot.state.tags_of(self.snapshot.node);
        for (name, expected) in &query.tags {
            let found = tags.get(name);
            if found != Some(expected) {
                let found = found.map_or("not set", String::as_str);
                return Err(
                    route::TAGS_MATCH.failed(format!("tag \"{name}\" is {found}, expected {expected}"))
                );
            }
        }
        Ok(())
    }

    /// Checks the standby's lag: that of its received WAL if `by_received` is set, and otherwise that of its replayed
    /// WAL.
    fn lag_within_limit(
        &self,
        standby: &StandbyView,
        max_lag_bytes: Option<u64>,
        by_received: bool,
    ) -> Check {
        let Some(max_lag_bytes) = max_lag_bytes else {
            return Ok(());
        };
        let standby_lsn = if by_received {
            standby.position.lsn
        } else {
            standby.replay
        };
        // During a change of primary, fall back to the end of WAL that was known when the standby last streamed.
        let last_end = self.reader_grace().map(|last| last.upstream_end);
        match self.primary_lsn(standby).or(last_end) {
            None => Err(route::LAG_IS_WITHIN_BOUND
                .failed("replication lag is unknown: the primary has not reported its WAL position")),
            Some(end) if end.bytes_since(standby_lsn) > max_lag_bytes => Err(route::LAG_IS_WITHIN_BOUND
                .failed(format!(
                    "the standby is {} behind (limit: {})",
                    Size(end.bytes_since(standby_lsn)),
                    Size(max_lag_bytes)
                ))),
            Some(_) => Ok(()),
        }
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

fn is_streaming(standby: &StandbyView) -> Check {
    if standby
        .receiver
        .as_ref()
        .is_some_and(|receiver| receiver.streaming)
    {
        Ok(())
    } else {
        Err(route::STREAMS.failed("the standby is not streaming from its upstream"))
    }
}

/// Describes a server's state in a few words.
pub(super) fn describe_state(server: &Server) -> String {
    match server {
        Server::NoData => "not initialized".to_owned(),
        Server::Unusable { why } => format!("unusable: {why}"),
        Server::Down => "down".to_owned(),
        Server::Busy { job } => format!("busy with {job}"),
        Server::Starting { .. } => "starting".to_owned(),
        Server::Standby(_) => "a standby".to_owned(),
        Server::Primary(_) => "a primary".to_owned(),
        Server::Unresponsive { why } => format!("not responding: {why}"),
    }
}
