//! The HTTP endpoints and their paths.

/// An HTTP endpoint. Health checks return 200 if their condition holds, and 503 otherwise.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Endpoint {
    /// This node currently accepts writes.
    Primary,
    /// This node holds the lease, even if it does not accept clients yet.
    Leader,
    /// This node is the leader of a standby cluster.
    StandbyLeader,
    /// This node is a running standby within the requested lag limit.
    Replica,
    /// This node can serve reads, as the primary or as a standby.
    ReadOnly,
    /// This node is a streaming standby in the synchronous set.
    Sync,
    /// This node is a standby outside the synchronous set.
    Async,
    /// The same as [`Endpoint::Sync`], because pgctl's synchronous sets are always quorums.
    Quorum,
    /// This node is the primary, or a standby in the synchronous set.
    ReadOnlySync,
    /// The same as [`Endpoint::ReadOnlySync`].
    ReadOnlyQuorum,
    /// The server responds.
    Health,
    /// The agent's control loop is running.
    Liveness,
    /// This node is the primary, or a streaming standby within the lag limit.
    Readiness,
    /// The status of this node; always 200.
    Node,
    /// The list of members.
    Cluster,
    /// The list of epochs.
    History,
    /// The cluster's settings.
    Config,
    /// Prometheus metrics.
    Metrics,
    /// Which failures the cluster would survive.
    Safety,
    /// The HTML status page.
    Ui,
}

impl Endpoint {
    /// All valid paths. `/` is an alias of `/primary`.
    pub const PATHS: [&str; 27] = [
        "/",
        "/primary",
        "/read-write",
        "/leader",
        "/standby-leader",
        "/replica",
        "/read-only",
        "/sync",
        "/synchronous",
        "/async",
        "/asynchronous",
        "/quorum",
        "/read-only-sync",
        "/read-only-quorum",
        "/health",
        "/liveness",
        "/readiness",
        "/patroni",
        "/status",
        "/cluster",
        "/history",
        "/config",
        "/metrics",
        "/safety",
        "/ui",
        "/master",
        "/standby_leader",
    ];

    /// Returns the endpoint for a path. One trailing slash is ignored.
    #[must_use]
    pub fn from_path(path: &str) -> Option<Endpoint> {
        let path = if path.len() > 1 {
            path.strip_suffix('/').unwrap_or(path)
        } else {
            path
        };
        Some(match path {
            // `/master` is an old name that load balancers still use.
            "/" | "/primary" | "/read-write" | "/master" => Endpoint::Primary,
            "/leader" => Endpoint::Leader,
            "/standby-leader" | "/standby_leader" => Endpoint::StandbyLeader,
            "/replica" => Endpoint::Replica,
            "/read-only" => Endpoint::ReadOnly,
            "/sync" | "/synchronous" => Endpoint::Sync,
            "/async" | "/asynchronous" => Endpoint::Async,
            "/quorum" => Endpoint::Quorum,
            "/read-only-sync" => Endpoint::ReadOnlySync,
            "/read-only-quorum" => Endpoint::ReadOnlyQuorum,
            "/health" => Endpoint::Health,
            "/liveness" => Endpoint::Liveness,
            "/readiness" => Endpoint::Readiness,
            "/patroni" | "/status" => Endpoint::Node,
            "/cluster" => Endpoint::Cluster,
            "/history" => Endpoint::History,
            "/config" => Endpoint::Config,
            "/metrics" => Endpoint::Metrics,
            "/safety" => Endpoint::Safety,
            "/ui" => Endpoint::Ui,
            _ => return None,
        })
    }
}
