//! Responses of the HTTP endpoints for load balancers, probes and monitoring.
//!
//! Each response is computed from one [`HealthSnapshot`] and the time of the request, never from a stored result. A
//! hung loop, a hung server or a lease that is no longer renewed therefore turns a 200 into a 503 without any further
//! update.
//!
//! Paths, parameters and status codes follow Patroni's REST API, so that existing HAProxy configurations keep working.
//! `docs/monitoring.md` lists them and notes where pgctl is stricter.
#![forbid(unsafe_code)]

mod archive_metrics;
mod assessment;
mod assessment_metrics;
mod body;
mod checks;
mod endpoint;
mod last_known;
mod metrics;
mod patroni_bodies;
mod patroni_metrics;
mod prometheus;
mod query;
mod request_context;
mod source_fork;

#[cfg(test)]
mod tests;

pub use assessment::{
    Answer, Assessment, Backups, Evidence, Loss, Outcome, Problem, Severity, SlotStatus, Verdict, assess,
    describe_fault_tolerance,
};
pub use checks::{LEASE_MARGIN_DIVISOR, PROBE_MAX_AGE};
pub use endpoint::Endpoint;
pub use last_known::LastKnown;
pub use query::{BadParameter, Query};

use agent_core::cluster::EVENT_LABELS;
use agent_core::cluster::{ClusterState, Membership};
use agent_core::ids::{Epoch, NodeId};
use agent_core::log_latency::LogWriteLatency;
use agent_core::time::{ClockReading, MonoTime, WallTime};
use agent_core::view::{ClusterView, PgObservation, Server};
use serde_json::{Value, json};
use std::sync::Arc;

/// All inputs of a node's HTTP responses. The agent publishes a new snapshot after every server probe, main loop
/// iteration and lease renewal. Cloning is cheap.
#[derive(Debug, Clone)]
pub struct HealthSnapshot {
    /// This node's ID.
    pub node: NodeId,
    /// This node's name, which is available before the replicated state is.
    pub name: String,
    /// The newest replicated state that this node has applied.
    pub state: Arc<ClusterState>,
    /// Whether this node is still a member. `state` is not enough, because a node that was down during its removal
    /// never receives that change.
    pub membership: Membership,
    /// The latest probe of the local server; `None` on a witness and before the first probe.
    pub probe: Option<Probe>,
    /// State retained from earlier probes.
    pub last_known: LastKnown,
    /// The lease, if this node holds one.
    pub lease: Option<HeldLease>,
    /// Whether the synchronous set has acknowledged a write of this node's epoch, so that clients may be routed here.
    pub client_gate_open: bool,
    /// Whether this node is killing its server because its lease has ended.
    pub fencing: bool,
    /// Whether the server, if it is a standby, refuses clients as a former primary.
    pub awaits_admission: bool,
    /// The time of the latest iteration of the agent's main loop.
    pub heartbeat: MonoTime,
    /// The latest report received from each node.
    pub view: Arc<ClusterView>,
    /// The Raft leader, if known.
    pub raft_leader: Option<NodeId>,
    /// The flush latency of the Raft log; `None` before the first write.
    pub log_writes: Option<LogWriteLatency>,
    /// The agent's version.
    pub agent_version: String,
    /// The setting `http.patroni_compatible`: use Patroni's formats for `/history` and `/config`, and add its metrics.
    pub patroni_compatible: bool,
    /// When this snapshot was taken.
    pub taken: WallTime,
    /// When the postmaster started, if one is running.
    pub server_started: Option<WallTime>,
}

impl HealthSnapshot {
    /// Returns whether this node was chosen as the primary, but has not made or observed its first commit yet.
    #[must_use]
    pub fn is_being_promoted(&self) -> bool {
        let was_standby = self
            .probe
            .as_ref()
            .is_some_and(|probe| matches!(probe.pg.server, Server::Standby(_)));
        self.state.holder == Some(self.node)
            && self.state.promotion.is_none()
            && !self.state.is_standby_cluster()
            && (!self.client_gate_open || was_standby)
    }
}

/// One observation of the server, with its time.
#[derive(Debug, Clone)]
pub struct Probe {
    /// When the probe started.
    pub at: MonoTime,
    /// The result of the probe.
    pub pg: Arc<PgObservation>,
}

/// A lease that this node holds: its time-limited permission to be primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeldLease {
    /// The epoch (a numbered period with at most one primary) that the lease belongs to.
    pub epoch: Epoch,
    /// The deadline on each of the two system clocks that time the lease. It expires when either clock reaches its
    /// value.
    pub deadline: ClockReading,
}

/// The time of a request, on each clock that a response depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestTime {
    /// The two lease clocks, for comparison with the lease deadline.
    pub reading: ClockReading,
    /// Used for the age of the latest probe and loop iteration.
    pub mono: MonoTime,
}

/// An HTTP response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthResponse {
    /// The HTTP status code.
    pub status: u16,
    /// The value of `Content-Type`.
    pub content_type: &'static str,
    /// The body of a GET; HEAD and OPTIONS get the headers alone.
    pub body: String,
}

/// The status page. It requests only `/cluster`, `/safety` and `/history` from this port, and contacts no other host.
const UI: &str = include_str!("ui.html");
const JSON: &str = "application/json";
const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8";

impl HealthResponse {
    fn json(status: u16, body: &Value) -> HealthResponse {
        HealthResponse {
            status,
            content_type: JSON,
            body: body.to_string(),
        }
    }
}

/// Answers a request for `path` with the raw query string `query` (without the question mark).
///
/// An unknown path returns 404 and an invalid parameter 400. Both responses list the valid choices.
#[must_use]
pub fn respond(path: &str, query: &str, snapshot: &HealthSnapshot, now: RequestTime) -> HealthResponse {
    let Some(endpoint) = Endpoint::from_path(path) else {
        return HealthResponse::json(404, &json!({ "error": "no such path", "paths": Endpoint::PATHS }));
    };
    match Query::parse(query) {
        Ok(query) => respond_to_endpoint(endpoint, &query, snapshot, now),
        Err(bad) => HealthResponse::json(
            400,
            &json!({ "error": bad.to_string(), "parameter": bad.parameter }),
        ),
    }
}

/// Computes the response for a parsed request.
#[must_use]
pub fn respond_to_endpoint(
    endpoint: Endpoint,
    query: &Query,
    snapshot: &HealthSnapshot,
    now: RequestTime,
) -> HealthResponse {
    // The request parameter `compat` selects Patroni's format or pgctl's. Without it, the setting decides.
    let as_patroni = query.as_patroni.unwrap_or(snapshot.patroni_compatible);
    match endpoint {
        Endpoint::History if as_patroni => HealthResponse::json(200, &patroni_bodies::history(snapshot)),
        Endpoint::Config if as_patroni => HealthResponse::json(200, &patroni_bodies::config(snapshot)),
        Endpoint::Safety => HealthResponse::json(200, &body::safety(snapshot, now)),
        Endpoint::Cluster => HealthResponse::json(200, &body::cluster(snapshot, now)),
        Endpoint::History => HealthResponse::json(200, &body::history(snapshot)),
        Endpoint::Config => HealthResponse::json(200, &body::settings(snapshot)),
        Endpoint::Metrics => HealthResponse {
            status: 200,
            content_type: METRICS,
            body: match query.as_patroni {
                Some(true) => patroni_metrics::text(snapshot, now),
                // The setting alone adds Patroni's metrics to pgctl's instead of replacing them.
                None if as_patroni => metrics::text(snapshot, now) + &patroni_metrics::text(snapshot, now),
                Some(false) | None => metrics::text(snapshot, now),
            },
        },
        Endpoint::Ui => HealthResponse {
            status: 200,
            content_type: "text/html; charset=utf-8",
            body: UI.replace("EVENT_LABELS", EVENT_LABELS.trim_end()),
        },
        Endpoint::Node => HealthResponse::json(200, &body::node(snapshot, now, None)),
        Endpoint::Primary
        | Endpoint::Leader
        | Endpoint::StandbyLeader
        | Endpoint::Replica
        | Endpoint::ReadOnly
        | Endpoint::Sync
        | Endpoint::Async
        | Endpoint::Quorum
        | Endpoint::ReadOnlySync
        | Endpoint::ReadOnlyQuorum
        | Endpoint::Health
        | Endpoint::Liveness
        | Endpoint::Readiness => {
            let failed_check = checks::first_failed_check(endpoint, query, snapshot, now);
            let status = if failed_check.is_none() { 200 } else { 503 };
            HealthResponse::json(status, &body::node(snapshot, now, failed_check.as_ref()))
        }
    }
}
