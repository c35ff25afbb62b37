//! Tracks which newly created tables are still empty. Validating a foreign key of an empty table does not read the
//! referenced table, so no scan is reported for it.

use super::{Catalog, Kind};
use crate::model::{Name, StatementKind, TableAction};

impl Catalog {
    /// Whether the current file created the table and all of its partitions, and cannot have added rows to them.
    #[must_use]
    pub fn is_empty_table(&self, table: &Name) -> bool {
        let empty = |name: &Name| self.is_new(name) && self.table(name).is_some_and(|entry| entry.empty);
        empty(table) && self.descendants(table).iter().all(empty)
    }

    /// Records the tables that a statement may add rows to.
    pub(super) fn track_rows(&mut self, statement: &StatementKind) {
        match statement {
            // `Update` includes MERGE.
            StatementKind::Insert { table, .. }
            | StatementKind::Update { table, .. }
            | StatementKind::Delete { table, .. }
            | StatementKind::Copy {
                table: Some(table),
                into: true,
            } => {
                let table = self.resolve(table);
                let view = self.table(&table).is_some_and(|entry| entry.kind == Kind::View);
                // A write through a view or a trigger may add rows to any table.
                if view || !self.triggers.is_empty() {
                    self.mark_all_filled();
                } else {
                    self.mark_filled(&table);
                }
            }
            StatementKind::AlterTable { table, parts, .. } => {
                for part in parts {
                    if let TableAction::AttachPartition { child, .. } = &part.action
                        && !self.is_empty_table(&self.resolve(child))
                    {
                        self.mark_filled(&self.resolve(table));
                    }
                }
            }
            // A function, or a statement that cannot be analyzed, may also add rows to any table.
            StatementKind::Query { calls, .. } if !calls.is_empty() => self.mark_all_filled(),
            StatementKind::Opaque { .. } | StatementKind::PsqlCommand(_) | StatementKind::Unparsed { .. } => {
                self.mark_all_filled()
            }
            _ => {}
        }
    }

    fn mark_filled(&mut self, table: &Name) {
        for name in self.descendants(table).iter().chain([table]) {
            if let Some(entry) = self.tables.get_mut(name) {
                entry.empty = false;
            }
        }
    }

    fn mark_all_filled(&mut self) {
        for table in self.tables.values_mut() {
            table.empty = false;
        }
    }
}
