//! The checks behind the HTTP routes. They say why a route answers 503, which is normal for most nodes, so they have no
//! remedy. Each ID states the condition that should have held.

entries! {
    /// The synchronous set has confirmed a write in this epoch.
    CLIENT_GATE_IS_OPEN = "client-gate-is-open", [];
    /// No major upgrade makes this cluster reject clients.
    CLIENTS_ARE_LET_IN = "clients-are-let-in", [];
    /// The node is in the synchronous set.
    IN_SYNCHRONOUS_SET = "in-synchronous-set", [];
    /// Replication lag is within the limit of `?lag=`.
    LAG_IS_WITHIN_BOUND = "lag-is-within-bound", [];
    /// The node holds a valid lease for the latest epoch.
    LEASE_IS_HELD = "lease-is-held", [];
    /// The agent's control loop has run recently.
    LOOP_TURNS = "loop-turns", [];
    /// The node is not stopping its server as a former primary.
    NOT_FENCING = "not-fencing", [];
    /// The node is not in the synchronous set.
    OUTSIDE_SYNCHRONOUS_SET = "outside-synchronous-set", [];
    /// The agent has polled the server recently. Otherwise the agent or the server is hung.
    PROBE_IS_FRESH = "probe-is-fresh", [];
    /// The node receives WAL from the source cluster. `pgctl site status` names that node.
    RECEIVES_FROM_ANOTHER_SITE = "receives-from-another-site", [];
    /// The server runs as a primary.
    SERVER_IS_PRIMARY = "server-is-primary", [];
    /// The server runs as a standby.
    SERVER_IS_STANDBY = "server-is-standby", [];
    /// `default_transaction_read_only` is off.
    SERVER_TAKES_WRITES = "server-takes-writes", [];
    /// The standby is streaming.
    STREAMS = "streams", [];
    /// The node has the tags of the request.
    TAGS_MATCH = "tags-match", [];
    /// The node has neither of the tags `noloadbalance` and `delay`.
    TAKES_LOAD = "takes-load", [];
}
