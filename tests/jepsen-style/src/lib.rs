//! A Jepsen-style test suite: injects faults into real clusters and checks the clients' histories.
//!
//! * [`checker`]: pure functions that check a history, independent of the cluster code.
//! * [`workload`]: the clients, which produce the histories.
//! * [`nemesis`]: the faults, their seeded schedule, and how each is injected and healed.
//! * [`operator`]: issues `pgctl` commands during the faults.
//! * [`environment`]: the pooler, replicas and repository that the operator uses.
//! * [`run`]: combines all of these into one run.

pub mod checker;
pub mod environment;
pub mod nemesis;
pub mod operator;
pub mod run;
pub mod workload;

/// The environment variable that is set once the process runs in a private mount namespace.
pub const PRIVATE_MOUNTS_ENV: &str = "PGCTL_JEPSEN_OWN_MOUNTS";
