//! Executes schema changes (rollouts) step by step on the primary.
//!
//! The plan is stored in the Raft-replicated state (`agent_core::cluster::Rollout`). Progress is stored in a table in
//! the database, the *ledger*, in the same transaction as the step's effect if the step is transactional. The primary's
//! agent asks `agent_core` for the next action (a *move*) and executes it. The agent keeps no state of its own, so
//! after a failover the next primary recovers the progress from the database.
//!
//! Modules:
//!
//! * `executor`: obtains the next move and executes it.
//! * `job`: database sessions and cancellation checks for one move.
//! * `ledger`: the table that records which steps have taken effect.
//! * `transaction`: steps that run as one transaction.
//! * `lock_queue`: short, repeated attempts to acquire locks that block other sessions.
//! * `concurrent`, `step_state`: non-transactional steps and the detection of their progress.
//! * `backfill`, `load`: batched updates and the load that they cause.
//! * `lock_order`: the order and the common deadline of a step's locks.
//! * `tool_lock`: the advisory lock of a migration tool.
//! * `stored_statements`: statements that are too large for the plan.
//! * `statistics`: the planner statistics that a step has discarded.
//! * `cleanup`: abort and undo.
//! * `lock_monitor`: finds the sessions that block a step or are blocked by it.
//! * `fingerprint`: a hash of a database's schema.
//! * `schema`: the schema and table sizes that the planner needs.
//! * `trace`: runs statements on an empty copy of the schema.
//! * `janitor`: finds leftovers of earlier schema changes.
//! * `migrations`: the migration files that a database has received.
//! * `versions`: concurrent schema versions, and the objects that depend on changed columns.
//! * `step_status`, `convert`, `service`: the gRPC interface for `pgctl`.
//!
//! Invariants:
//!
//! * A step starts only after the intent to run it is committed to Raft. It is reported as done only after the
//!   synchronous standbys have acknowledged a commit that follows its effect.
//! * The agent's main loop, lease renewals and promotions never wait for this crate.

mod backfill;
mod cleanup;
mod concurrent;
mod convert;
mod executor;
mod fingerprint;
mod janitor;
mod job;
mod ledger;
mod load;
mod lock_monitor;
mod lock_order;
mod lock_queue;
mod migrations;
mod replica_mode;
mod schema;
mod service;
mod sql;
mod statistics;
mod step_state;
mod step_status;
mod stored_statements;
mod tool_lock;
mod trace;
mod transaction;
mod versions;

pub use service::RolloutService;

use agent_core::ids::Epoch;
use agent_ports::{Consensus, SchemaServer};
use agent_runner::Meters;
use std::sync::Arc;
use step_status::StepStatus;
use tokio::sync::watch;

/// This node's rollout executor and gRPC service.
pub struct Rollouts {
    consensus: Arc<dyn Consensus>,
    /// The local PostgreSQL server. `None` on a witness, which runs no server.
    server: Option<Arc<dyn SchemaServer>>,
    /// Returns the current epoch (a numbered period with one primary) if this node's server accepts writes in it.
    writable_epoch: Box<dyn Fn() -> Option<Epoch> + Send + Sync>,
    step_status: watch::Sender<StepStatus>,
    meters: Meters,
    /// Ensures that only one temporary server runs at a time.
    temp_server_lock: tokio::sync::Mutex<()>,
    tool_lock: tool_lock::ToolLock,
}

impl Rollouts {
    /// Creates the rollout service for this node's server.
    #[must_use]
    pub fn new(
        consensus: Arc<dyn Consensus>,
        server: Option<Arc<dyn SchemaServer>>,
        writable_epoch: impl Fn() -> Option<Epoch> + Send + Sync + 'static,
        meters: Meters,
    ) -> Arc<Rollouts> {
        Arc::new(Rollouts {
            consensus,
            server,
            writable_epoch: Box::new(writable_epoch),
            step_status: watch::channel(StepStatus::default()).0,
            meters,
            temp_server_lock: tokio::sync::Mutex::new(()),
            tool_lock: tool_lock::ToolLock::default(),
        })
    }
}
