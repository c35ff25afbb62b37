//! Restores chosen tables from a `pg_dump` archive, for `restore --table` and `dump restore --table`.
//!
//! The `--table` options of `pg_dump` and `pg_restore` omit partitions, and that of `pg_restore` also omits indexes,
//! constraints and sequences. So pgctl chooses the archive's entries itself.

mod archive;
mod compatibility;
mod load;
mod psql;
mod selection;
mod toc;

pub use archive::Archive;
pub use compatibility::check_definitions;
pub use load::{Rows, load};
pub use psql::Psql;
pub use selection::Selection;
pub use toc::{Entry, Section, Toc};

use crate::failure::Failure;
use crate::output;
use serde::Serialize;
use std::process::ExitStatus;

/// The result of restoring tables.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub row_counts: Vec<RowCount>,
    /// The warnings about what was not restored.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<String>,
}

/// The rows of one table, without those of its partitions or children.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct RowCount {
    pub table: String,
    pub rows: u64,
}

impl Report {
    pub fn warn(&mut self, missing: String) {
        eprintln!("warning: {}", output::escape_control(&missing));
        self.missing.push(missing);
    }

    pub fn set_counts(&mut self, counts: &[(&Entry, u64)]) {
        let counts = counts.iter().map(|(table, rows)| RowCount {
            table: table.qualified_name(),
            rows: *rows,
        });
        self.row_counts = counts.collect();
    }

    pub fn print_counts(&self) -> Result<(), Failure> {
        for RowCount { table, rows } in &self.row_counts {
            output::one_line(format!("{table}: {rows} rows"))?;
        }
        if self.row_counts.len() > 1 {
            let total: u64 = self.row_counts.iter().map(|count| count.rows).sum();
            output::line(format!("total: {total} rows"))?;
        }
        Ok(())
    }
}

/// Checks the exit status of a PostgreSQL program that has printed its own errors.
pub fn succeeded(program: &str, ended: std::io::Result<ExitStatus>) -> Result<(), Failure> {
    match ended {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(Failure::local(format!(
            "{program} failed ({status}): see its output above"
        ))),
        Err(error) => Err(could_not_run(program, &error)),
    }
}

fn could_not_run(program: &str, error: &std::io::Error) -> Failure {
    Failure::local(format!(
        "could not run {program}: {error}; check PATH or use --bin-dir"
    ))
}
