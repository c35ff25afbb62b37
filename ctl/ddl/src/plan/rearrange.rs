//! Rearranges two common transactions that would scan a table under an exclusive lock:
//!
//! * `replace_constraints` handles one that drops a CHECK constraint or foreign key and adds a new one.
//! * `fill_before_not_null` handles Django's sequence for making a column `NOT NULL` with a default.
//!
//! The `division` module can then give their statements an *online form*, an equivalent in several steps that blocks
//! less. A write between the new steps has the result that it would have had before or after the original. A `Source`
//! is a statement of the script with its comments.

mod constraints;
mod not_null;

pub use constraints::replace_constraints;
pub use not_null::fill_before_not_null;

use super::transactions::Source;
use crate::model::{AlteredKind, Name, StatementKind, TablePart};

/// Returns the table and the subcommands of a plain `ALTER TABLE`.
fn altered(source: &Source) -> Option<(&Name, &[TablePart])> {
    match &source.statement.kind {
        StatementKind::AlterTable {
            kind: AlteredKind::Table,
            table,
            parts,
            only: false,
            if_exists: false,
        } => Some((table, parts)),
        _ => None,
    }
}
