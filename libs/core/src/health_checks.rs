//! The checks that describe the health of a node.

/// The IDs of the checks whose failure is a health problem of the node.
pub const HEALTH_CHECKS: [&str; 18] = [
    "server-works",
    "disk-takes-writes",
    "disk-has-room",
    "connections-are-free",
    "server-stays-up",
    "settings-take-effect",
    "poolers-respond",
    "virtual-ip-works",
    "ports-are-forwarded",
    "passwords-applied",
    "hooks-succeed",
    "commits-reach-another-site",
    "wal-is-archived",
    "wraparound-is-distant",
    "consumers-keep-up",
    "subscriptions-are-safe",
    "certificates-last",
    "risks-are-known",
];
