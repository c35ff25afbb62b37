//! Analyzes `DROP`.

use crate::analysis::lock::LockMode::{AccessExclusive, ShareUpdateExclusive};
use crate::analysis::{Analyzer, Severity};
use crate::model::{ConstraintKind, DroppedKind, Name, Statement, StatementKind, identifier};

impl Analyzer<'_> {
    /// Analyzes a `DROP` statement according to the kind of object that it drops.
    pub(in crate::analysis) fn drop(&mut self, statement: &Statement) {
        let StatementKind::Drop {
            kind,
            names,
            cascade,
            if_exists,
            concurrently,
        } = &statement.kind
        else {
            return;
        };
        // The indexes of a plain `DROP INDEX` are analyzed together, because they share one automatic fix.
        if *kind == DroppedKind::Index && !concurrently {
            let names: Vec<Name> = names.iter().map(|name| self.catalog.resolve(name)).collect();
            self.drop_indexes(&names, *if_exists, *cascade);
            return;
        }
        // For a kind of object that the linter does not model, only `CASCADE` is reported.
        if *kind == DroppedKind::Other {
            if *cascade {
                self.report_unknown_cascade(&statement.sql);
            }
            return;
        }
        for name in names {
            let name = match kind {
                DroppedKind::Type | DroppedKind::Domain => self.catalog.resolve_type(name),
                _ => self.catalog.resolve(name),
            };
            match kind {
                DroppedKind::Index => self.drop_index_concurrently(&name, *cascade),
                DroppedKind::Table | DroppedKind::ForeignTable | DroppedKind::MaterializedView => {
                    self.drop_table(&name, *cascade);
                }
                DroppedKind::View => self.drop_view(&name),
                DroppedKind::Sequence => self.drop_sequence(&name, *cascade),
                DroppedKind::Type | DroppedKind::Domain => self.drop_type(&name, *cascade),
                DroppedKind::Function if *cascade => self.drop_function_cascade(&name),
                DroppedKind::Schema if *cascade => self.drop_schema_cascade(&name),
                DroppedKind::Function
                | DroppedKind::Schema
                | DroppedKind::Publication
                | DroppedKind::Other => {}
            }
        }
    }

    fn report_unknown_cascade(&mut self, drop_sql: &str) {
        let words_after_drop: Vec<&str> = drop_sql.split_whitespace().skip(1).collect();
        let what = words_after_drop.join(" ");
        let message = format!(
            "All columns (with their data), indexes, defaults and views that depend on {what} are also dropped, under \
             locks that block reads and writes on their tables. Only the server can determine these objects."
        );
        self.add_finding("H65", Severity::Danger, message, String::new());
    }

    fn drop_view(&mut self, name: &Name) {
        self.lock(name, AccessExclusive);
        let message = format!("Clients that still read {name} fail immediately.");
        self.add_relation_finding(name, "H68", Severity::Warning, message, String::new());
    }

    fn drop_sequence(&mut self, name: &Name, cascade: bool) {
        self.lock(name, AccessExclusive);
        if cascade {
            let message = format!(
                "Column defaults that use sequence {name} are dropped, and applications that rely on them fail."
            );
            self.danger(name, "H65", message, String::new());
        }
    }

    fn drop_type(&mut self, name: &Name, cascade: bool) {
        let columns = if cascade {
            ", and so is every column of that type"
        } else {
            ""
        };
        let message = format!("Type {name} is dropped immediately for all clients{columns}.");
        self.danger(name, "H65", message, String::new());
    }

    fn drop_function_cascade(&mut self, name: &Name) {
        let message = format!(
            "All triggers, views and defaults that use {name} are also dropped, under locks that block reads and \
             writes on their tables. Only the server can determine these objects."
        );
        self.add_finding("H55", Severity::Warning, message, String::new());
    }

    fn drop_schema_cascade(&mut self, name: &Name) {
        // No other session can be using tables that the current file created.
        let members: Vec<&Name> = self.catalog.in_schema(&name.name).collect();
        if !members.is_empty() && members.iter().all(|table| self.catalog.is_new(table)) {
            return;
        }
        let message = format!(
            "All objects in schema {name} are dropped, and all locks are held until the transaction ends."
        );
        self.add_finding("H63", Severity::Danger, message, String::new());
    }

    fn drop_index_concurrently(&mut self, index: &Name, cascade: bool) {
        let table = self.catalog.indexes.get(index).map(|entry| entry.table.clone());
        if let Some(table) = &table {
            self.lock(table, ShareUpdateExclusive);
        }
        self.lock(index, ShareUpdateExclusive);
        if self.context.in_transaction {
            self.report_transaction_block(index, "DROP INDEX CONCURRENTLY");
        }
        if let Some(why) = self.concurrent_drop_blocker(table.as_ref(), cascade) {
            let message = format!("PostgreSQL rejects this statement: {why}.");
            let safe_sql = format!("SET lock_timeout = '100ms';\nDROP INDEX {index};");
            self.danger(index, "H48", message, safe_sql);
        }
    }

    /// Returns the reason why an index cannot be dropped CONCURRENTLY, if there is one.
    fn concurrent_drop_blocker(&self, table: Option<&Name>, cascade: bool) -> Option<&'static str> {
        if table.is_some_and(|table| self.catalog.partitioned(table)) {
            Some("the index of a partitioned table cannot be dropped CONCURRENTLY")
        } else if cascade {
            Some("CONCURRENTLY cannot be combined with CASCADE")
        } else {
            None
        }
    }

    /// Analyzes `DROP INDEX` without `CONCURRENTLY`. The automatic fix drops each index concurrently in a separate
    /// statement, and is offered only if every index can be dropped that way.
    fn drop_indexes(&mut self, indexes: &[Name], if_exists: bool, cascade: bool) {
        let mut combined_fix = Vec::new();
        let mut all_fixable = true;
        for index in indexes {
            let table = self.catalog.indexes.get(index).map(|entry| entry.table.clone());
            if let Some(table) = &table {
                self.lock(table, AccessExclusive);
            }
            self.lock(index, AccessExclusive);
            let table_name = table
                .as_ref()
                .map_or_else(|| "the index's table".to_owned(), ToString::to_string);
            let message = format!(
                "The statement needs an ACCESS EXCLUSIVE lock on {table_name}, and reads and writes queue behind it while it waits for \
                 running transactions. CONCURRENTLY does not block them."
            );
            let if_exists_clause = if if_exists { "IF EXISTS " } else { "" };
            let blocker = self.concurrent_drop_blocker(table.as_ref(), cascade);
            let safe_sql = if blocker.is_some() {
                let cascade = if cascade { " CASCADE" } else { "" };
                format!("SET lock_timeout = '100ms';\nDROP INDEX {if_exists_clause}{index}{cascade};")
            } else {
                format!("DROP INDEX CONCURRENTLY {if_exists_clause}{index};")
            };
            combined_fix.push(safe_sql.clone());
            self.danger_with_fix(index, "H48", message, safe_sql, blocker);
            // `danger_with_fix` stores the fix for this index alone. Remove it, and set the combined fix after the
            // loop.
            all_fixable &= self.analysis.fix.take().is_some();
        }
        if all_fixable {
            self.analysis.fix = Some(combined_fix);
        }
    }

    fn drop_table(&mut self, table: &Name, cascade: bool) {
        for relation in self.locked_by_table_drop(table, cascade) {
            self.lock(&relation, AccessExclusive);
        }
        // Only a partition has a bound. An inheritance child has parents too, but no bound.
        let partition = self.catalog.table(table).filter(|entry| entry.bound.is_some());
        if let Some(parent) = partition.and_then(|entry| entry.parents.first().cloned()) {
            self.drop_partition(table, &parent);
            return;
        }
        let message = format!(
            "{table} and its data are dropped, and clients that still use it fail immediately. The statement also needs a \
             brief ACCESS EXCLUSIVE lock on each referenced table."
        );
        let safe_sql = format!(
            "-- rename the table first, and drop it once it has proved to be unused:\nALTER TABLE {table} RENAME TO {};",
            Name::plain(identifier::with_suffix(&table.name, "_dropped"))
        );
        self.danger(table, "H63", message, safe_sql);
    }

    fn locked_by_table_drop(&self, table: &Name, cascade: bool) -> Vec<Name> {
        let mut locked = vec![table.clone()];
        locked.extend(self.catalog.descendants(table));
        for constraint in self
            .catalog
            .table(table)
            .into_iter()
            .flat_map(|entry| &entry.constraints)
        {
            if let ConstraintKind::ForeignKey { parent, .. } = &constraint.kind {
                locked.push(parent.clone());
            }
        }
        if cascade {
            locked.extend(self.catalog.referencing(table).map(|(child, _)| child.clone()));
            locked.extend(self.catalog.views_of(table).cloned());
        }
        locked
    }

    fn drop_partition(&mut self, table: &Name, parent: &Name) {
        self.lock(parent, AccessExclusive);
        let other_default_partition = self
            .catalog
            .default_partition(parent)
            .filter(|partition| partition != table);
        if let Some(partition) = &other_default_partition {
            self.lock(partition, AccessExclusive);
        }
        let message = format!(
            "Dropping partition {table} needs an ACCESS EXCLUSIVE lock on {parent}, which blocks queries on all \
             partitions. To avoid this, detach the partition first."
        );
        // A concurrent detach needs PostgreSQL 14, and is impossible while there is a default partition.
        let modifier = if other_default_partition.is_none() && self.context.version >= 14 {
            " CONCURRENTLY"
        } else {
            ""
        };
        let safe_sql =
            format!("ALTER TABLE {parent} DETACH PARTITION {table}{modifier};\nDROP TABLE {table};");
        self.danger(table, "H59", message, safe_sql);
    }
}
