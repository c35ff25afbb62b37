//! Decides which backups and WAL a retention policy keeps. The decisions involve no I/O; `expiry` executes them.
//!
//! Decisions depend only on times and timeline history. Neither a timeline's number nor a backup's ID indicates its
//! age.
//!
//! * `policy`: the operator's settings.
//! * `calendar`: the day, week, month and year of a timestamp.
//! * `selection`: which backups expire, and which WAL is then unneeded.
//! * `window`: the time ranges that can be restored.
//!
//! Invariants:
//! * In the cluster's current timeline history, the newest complete backup and the newest backup with a successful
//!   restore drill (a test restore) are always kept.
//! * All ancestors of a kept incremental backup are kept.

pub(super) mod expiry;
pub(super) mod pins;
pub(super) mod succession;

mod calendar;
mod policy;
mod selection;
mod window;

#[cfg(test)]
mod age_tests;
#[cfg(test)]
mod histories_tests;
#[cfg(test)]
mod situations_tests;

pub use policy::{RetentionPeriod, RetentionPolicy};
pub use selection::{
    ExpiredBackup, ExpiredWal, KeepReason, KeptBackup, RetentionDecision, RetentionInput, decide,
};
pub use window::{RestoreWindow, windows};
