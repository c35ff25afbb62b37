//! Turns scripts into the steps of a rollout, which is a schema change that `pgctl-agent` runs one step at a time and
//! can resume after an interruption.
//!
//! * `commit_mode` decides whether a script runs in a transaction, as its migration tool would.
//! * `transactions` cuts a script into its transactions.
//! * `rearrange` turns two common transactions into equivalent ones that can be divided.
//! * `division` decides where a transaction may be divided, by the list in `separable`.
//! * `online` finds the form of a statement that does not block other sessions.
//! * `steps` builds the steps.
//! * `unused_database` makes one step of a script that blocks nobody.
//! * `classify` decides how a statement is resumed and whether it may wait for its locks.
//! * `undo` generates the statement that reverts another.

mod bookkeeping;
mod classify;
mod commit_mode;
mod division;
mod effects;
mod online;
mod rearrange;
mod separable;
mod steps;
mod transactions;
mod undo;
mod unsupported;
mod unused_database;

pub use bookkeeping::append_record;
pub use steps::{PlanError, PlanOptions, Planner, plan};
pub use unused_database::single_transaction;

use crate::analysis::Finding;

/// One step of a rollout.
#[derive(Debug, Clone)]
pub struct Step {
    /// The source file.
    pub path: String,
    /// The 1-based line in the source file.
    pub line: usize,
    /// The statements. If there are several, they run in one transaction.
    pub sql: Vec<String>,
    /// The SET statements that precede this step in the script.
    pub settings: Vec<String>,
    pub class: Class,
    /// The strongest lock on each relation, as pairs of SQL name and `pg_locks` mode.
    pub locks: Vec<(String, String)>,
    /// Whether the step runs without a lock timeout, because waiting for its locks blocks no other session.
    pub may_wait_for_locks: bool,
    /// The statements that revert the step, or empty if it cannot be reverted. An index built CONCURRENTLY needs none:
    /// it is dropped implicitly.
    pub undo: Vec<String>,
    /// Existing relations that the step rewrites.
    pub rewrites: Vec<String>,
    /// Existing relations that the step scans while it blocks other sessions.
    pub scans: Vec<String>,
    pub findings: Vec<Finding>,
    /// Whether the statement was replaced by a safer form.
    pub rewritten: bool,
    /// The number of preceding steps that come from the same original statement. They are reverted if the server
    /// rejects this step.
    pub parts_before: usize,
    /// Why the step commits separately from the rest of its file, or why its statements stay together.
    pub atomicity: Vec<String>,
}

impl Step {
    /// Returns a transaction without statements.
    pub(crate) fn empty(path: &str, line: usize) -> Step {
        Step {
            path: path.to_owned(),
            line,
            sql: Vec::new(),
            settings: Vec::new(),
            class: Class::Transaction,
            locks: Vec::new(),
            may_wait_for_locks: true,
            undo: Vec::new(),
            rewrites: Vec::new(),
            scans: Vec::new(),
            findings: Vec::new(),
            rewritten: false,
            parts_before: 0,
            atomicity: Vec::new(),
        }
    }
}

/// Determines how a step is executed and resumed. All names are quoted SQL names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Class {
    /// Statements that run in one transaction.
    Transaction,
    /// `CREATE INDEX CONCURRENTLY`.
    CreateIndex {
        table: String,
        index: String,
        unique: bool,
        definition: String,
        /// Skip the step if the table no longer exists, such as a partition that was dropped after planning.
        if_exists: bool,
    },
    /// `DROP INDEX CONCURRENTLY`.
    DropIndex { index: String, if_exists: bool },
    /// `REINDEX CONCURRENTLY`.
    Reindex { relation: String },
    /// `DETACH PARTITION ... CONCURRENTLY`.
    Detach { parent: String, child: String },
    /// An `UPDATE` that runs in separately committed batches. `set` and `filter` are the text after `SET` and `WHERE`.
    Backfill {
        table: String,
        set: String,
        filter: String,
    },
    /// Any other command that runs outside a transaction, such as `VACUUM`.
    NonTransactional,
}

impl Class {
    /// Returns the name that identifies the class in output. `outside` means outside a transaction.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Class::Transaction => "transaction",
            Class::CreateIndex { .. } => "create-index",
            Class::DropIndex { .. } => "drop-index",
            Class::Reindex { .. } => "reindex",
            Class::Detach { .. } => "detach",
            Class::Backfill { .. } => "backfill",
            Class::NonTransactional => "outside",
        }
    }

    /// Describes how a step of this class is resumed.
    #[must_use]
    pub fn resume_description(&self) -> &'static str {
        match self {
            Class::Transaction => "skipped if its completion record was committed, otherwise run again",
            Class::CreateIndex { .. } => {
                "skipped if the index is valid and matches; an invalid index is dropped and rebuilt"
            }
            Class::DropIndex { .. } => "skipped if the index no longer exists, otherwise run again",
            Class::Reindex { .. } => "leftover indexes are dropped, then the step runs again",
            Class::Detach { .. } => "skipped if the partition is detached; a pending detach is finalized",
            Class::Backfill { .. } => "continues after the last committed batch",
            Class::NonTransactional => "run again",
        }
    }
}
