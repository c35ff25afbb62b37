//! Ends an upgrade: the final backup, the cleanup, and the replacement of the old cluster.

pub(super) mod cleanup;
pub(super) mod final_backup;
pub(super) mod replacement;
mod succession;
