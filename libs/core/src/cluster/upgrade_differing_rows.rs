//! The tables in which `pgctl upgrade compare` has found differing rows. A cutover does not read the rows itself, so
//! this record blocks it until each table is found equal, copied again, or accepted by the operator.
//!
//! The record does not block a rollback, but it outlasts one, because a rollback copies no table again.

use super::outcome::conflict;
use super::{ClusterState, Rejected, Upgrade, UpgradePhase};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The feature level from which differing rows are recorded.
pub const DIFFERING_ROWS_LEVEL: u64 = 6;

/// The maximum number of table names that the replicated state holds for one database.
const MAX_TABLES: usize = 1000;

/// The tables of one database whose rows differ between the two clusters.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DifferingTables {
    /// Schema-qualified SQL names.
    names: BTreeSet<String>,
    /// Whether further tables exceeded `MAX_TABLES`. Their names are unknown, so only a new copy clears this.
    has_more: bool,
}

/// New evidence about the rows of one database.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RowFinding {
    /// A table whose comparison was inconclusive is in neither set, and keeps its earlier result.
    Compared {
        differing: BTreeSet<String>,
        equal: BTreeSet<String>,
    },
    /// The new cluster's rows are discarded and copied again.
    CopyRestarted,
}

impl DifferingTables {
    fn record(&mut self, finding: &RowFinding) {
        match finding {
            RowFinding::CopyRestarted => *self = DifferingTables::default(),
            RowFinding::Compared { differing, equal } => {
                self.names.retain(|table| !equal.contains(table));
                for table in differing {
                    if self.names.len() < MAX_TABLES || self.names.contains(table) {
                        self.names.insert(table.clone());
                    } else {
                        self.has_more = true;
                    }
                }
            }
        }
    }
}

impl Upgrade {
    /// Returns the recorded differences, named as `--accept` takes them. `more` stands for a database's tables beyond
    /// the limit.
    #[must_use]
    pub fn row_differences(&self) -> Vec<String> {
        let mut names = Vec::new();
        for (database, tables) in &self.differing_rows {
            let more = tables.has_more.then_some("more");
            for table in tables.names.iter().map(String::as_str).chain(more) {
                names.push(format!("differing-rows:{database}:{table}"));
            }
        }
        names
    }

    pub(super) fn record_rows(&mut self, database: &str, finding: &RowFinding) {
        let mut tables = self.differing_rows.remove(database).unwrap_or_default();
        tables.record(finding);
        if tables != DifferingTables::default() {
            self.differing_rows.insert(database.to_owned(), tables);
        }
    }

    /// Fails if entering `phase` would begin or commit a cutover despite a difference that was not accepted. The
    /// executor checks that first, but a comparison can end while it prepares the cutover.
    pub(super) fn check_rows_allow(&self, phase: UpgradePhase) -> Result<(), Rejected> {
        use UpgradePhase::{CuttingOver, Following, Switched};
        if !matches!(
            (self.phase, phase),
            (Following, CuttingOver) | (CuttingOver, Switched)
        ) {
            return Ok(());
        }
        match self.row_differences().iter().find(|name| !self.accepts(name)) {
            None => Ok(()),
            Some(name) => Err(conflict(
                "sides-differ",
                format!("\"pgctl upgrade compare\" has found the difference \"{name}\""),
            )),
        }
    }
}

impl ClusterState {
    /// Checks that a finding from the time at which `clients.sequence` was `sequence` may be recorded.
    pub(super) fn check_row_finding(&self, sequence: u64) -> Result<(), Rejected> {
        if self.level < DIFFERING_ROWS_LEVEL {
            let message = "some agents are too old for this; upgrade the agents listed by \"pgctl status\"";
            return Err(conflict("not-understood-by-all", message));
        }
        if sequence != self.clients.sequence {
            return Err(conflict(
                "upgrade-moved-on",
                "the upgrade has entered another phase in the meantime",
            ));
        }
        Ok(())
    }
}
