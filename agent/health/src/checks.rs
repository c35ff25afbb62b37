//! The checks that decide whether an HTTP health endpoint returns 200 or 503.
//!
//! `first_failed_check` maps each endpoint to methods of `RequestContext`, most of which are named after the endpoint
//! that they serve. They read a snapshot of the agent's state and perform no I/O. The checks for writers require the
//! lease, the time-limited permission to be primary in the current epoch (one primary's numbered tenure).
//! `state.holder` is the node that was granted that epoch. The checks for readers are in `readers`.
//!
//! A failed check returns a `Reason`. Its ID is part of the public API and states the condition that should have held.
//! Its text describes what was found instead.

mod readers;

use super::request_context::RequestContext;
use super::{Endpoint, HealthSnapshot, Query, RequestTime};
use agent_core::catalog::{check, route};
use agent_core::cluster::Membership;
use agent_core::reason::Reason;
use agent_core::view::{Server, StandbyView};
use std::time::Duration;
use units::HumanDuration;

/// The age beyond which a server probe or loop iteration is stale. If the lease duration is longer, it is used instead.
pub const PROBE_MAX_AGE: Duration = Duration::from_secs(3);

/// `/primary` returns 503 during the last tenth of the lease, so that a client that got a 200 has time to reach the
/// server.
pub const LEASE_MARGIN_DIVISOR: u32 = 10;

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

impl<'a> RequestContext<'a> {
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

    /// Returns the server's state if a recent probe shows that it is a standby.
    fn standby(&self) -> Result<&'a StandbyView, Reason> {
        match self.fresh_server()? {
            Server::Standby(standby) => Ok(standby),
            other => Err(route::SERVER_IS_STANDBY.failed(format!("the server is {}", describe_state(other)))),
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
        self.has_current_history(standby.position, standby.replay)?;
        self.streams_for_readers(standby)?;
        let max_lag_bytes = query
            .lag_bytes
            .unwrap_or(self.snapshot.state.settings.max_lag_bytes);
        self.lag_within_limit(standby, Some(max_lag_bytes), query)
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
