//! Analyzes `CREATE TABLE`, `CREATE INDEX` and `DROP` for the DDL linter.
//!
//! Nothing is executed: `lock` and `scan` only record what the statement would do to a relation. The methods then
//! report findings with `danger` or `add_finding` and their variants. A finding has a lint rule ID such as `H45` (see
//! `docs/ddl-rules.md`), a message, and safer SQL to suggest, which is empty if there is none.
//!
//! `danger_with_fix` also offers that SQL as an automatic fix, which replaces the statement. Its last argument, the
//! blocker, is the reason why the statement cannot be replaced, if there is one.

use super::lock::LockMode::{AccessExclusive, AccessShare, Share, ShareRowExclusive, ShareUpdateExclusive};
use super::{Analyzer, Severity};
use crate::model::{ConstraintKind, DroppedKind, Name, Statement, StatementKind, identifier, quote};
use crate::parse::{insert_concurrently as with_concurrently, key_names, without_if_not_exists};

impl Analyzer<'_> {
    /// Analyzes the effect of `CREATE TABLE` on existing tables: its sources, its parents and the tables that it
    /// references.
    pub(super) fn create_table(&mut self, statement_kind: &StatementKind) {
        let StatementKind::CreateTable {
            table,
            columns,
            constraints,
            like,
            inherits,
            partition_of,
            reads,
            ..
        } = statement_kind
        else {
            return;
        };
        let new_table = self.catalog.qualify_new(table);
        // The tables in `LIKE` clauses and those that the statement queries are only read.
        for source in like {
            self.lock_relation(source, AccessShare);
        }
        self.lock_for_reading(reads);
        for parent in inherits {
            self.lock_relation(parent, ShareUpdateExclusive);
        }
        // A foreign key locks the table that it references (`parent`), unless that is the new table itself.
        let all_constraints = constraints
            .iter()
            .chain(columns.iter().flat_map(|column| &column.constraints));
        for constraint in all_constraints {
            if let ConstraintKind::ForeignKey { parent, .. } = &constraint.kind {
                let parent = self.catalog.resolve(parent);
                if parent == new_table {
                    continue;
                }
                self.lock(&parent, ShareRowExclusive);
                let message = format!(
                    "The new table's foreign key needs a brief SHARE ROW EXCLUSIVE lock on {parent}, and writes queue behind \
                     it while it waits for open write transactions."
                );
                let attribute = if constraint.not_enforced {
                    "NOT ENFORCED"
                } else {
                    "NOT VALID"
                };
                let name_clause = constraint
                    .name
                    .as_ref()
                    .map_or_else(String::new, |name| format!("CONSTRAINT {} ", quote(name)));
                let safe_sql = format!(
                    "-- create the table without the foreign key, then, with a lock_timeout:\nALTER TABLE {new_table} ADD {name_clause}{} {attribute};",
                    constraint.body
                );
                self.danger(&parent, "H61", message, safe_sql);
            }
        }
        // `PARTITION OF` locks the parent, and scans its default partition for rows that belong in the new one.
        if let Some(parent) = partition_of {
            let parent = self.catalog.resolve(parent);
            self.lock(&parent, AccessExclusive);
            let default_partition = self.catalog.default_partition(&parent);
            if let Some(default_partition) = &default_partition {
                self.lock(default_partition, AccessExclusive);
                self.scan(default_partition);
            }
            let message = match &default_partition {
                Some(default_partition) => format!(
                    "Default partition {default_partition} is scanned while reads and writes are blocked on all partitions of {parent}."
                ),
                None => format!(
                    "The statement needs a brief ACCESS EXCLUSIVE lock on {parent}, and queries on all partitions queue behind \
                     it. To avoid this lock, create a standalone table and attach it."
                ),
            };
            let bound = match statement_kind {
                StatementKind::CreateTable { bound, .. } => bound.as_str(),
                _ => "",
            };
            let safe_sql = format!(
                "CREATE TABLE {new_table} (LIKE {parent} INCLUDING DEFAULTS INCLUDING CONSTRAINTS);\n-- with a default \
                 partition: first give it a valid CHECK that excludes the bound\nALTER TABLE {parent} ATTACH PARTITION {new_table} \
                 {bound};"
            );
            let severity = if default_partition.is_some() {
                Severity::Danger
            } else {
                Severity::Warning
            };
            self.add_relation_finding(&parent, "H57", severity, message, safe_sql);
        }
    }

    /// Reports an index build that blocks writes, a misuse of `CONCURRENTLY`, and a duplicate index.
    pub(super) fn create_index(&mut self, statement: &Statement) {
        let StatementKind::CreateIndex {
            index,
            table,
            only,
            unique,
            concurrently,
            if_not_exists,
            keys,
            expressions,
            predicate,
            definition,
            ..
        } = &statement.kind
        else {
            return;
        };
        let table = self.catalog.resolve(table);
        let partitioned = self.catalog.partitioned(&table);
        // A partitioned table does not support CONCURRENTLY, so its safer form builds one index per partition.
        let per_partition_sql = if partitioned && !only {
            // Choose the index's name, and reserve it so that no partition's index gets the same one.
            let key_part_of_name = key_names(definition);
            let name = index.clone().unwrap_or_else(|| {
                self.catalog
                    .choose_name(&table, &key_part_of_name, "idx", &self.names)
            });
            self.names.assigned.push(name.clone());
            self.partitioned_index_sql(&name, &table, *unique, &key_part_of_name, definition)
                .join("\n")
        } else {
            String::new()
        };
        let index_exists = index.as_ref().is_some_and(|index| {
            self.catalog
                .indexes
                .contains_key(&table.in_same_schema(index.as_str()))
        });
        // There are three cases: a concurrent build, a statement without effect, and a build that blocks writes.
        if *concurrently {
            self.lock(&table, ShareUpdateExclusive);
            if self.context.in_transaction {
                self.report_transaction_block(&table, "CREATE INDEX CONCURRENTLY");
            }
            if partitioned {
                let message = format!(
                    "{table} is partitioned and does not support CONCURRENTLY. Create the index ON ONLY the parent, which is \
                     instant, then build an index CONCURRENTLY on each partition and attach it."
                );
                self.danger(&table, "H47", message, per_partition_sql);
            }
            if *if_not_exists {
                let message = "A failed CREATE INDEX CONCURRENTLY leaves an invalid index with this name, and IF NOT EXISTS \
                    then skips the build. Check pg_index.indisvalid, and drop and rebuild an invalid index."
                    .to_owned();
                let safe_sql = match index {
                    Some(index) => format!(
                        "DROP INDEX CONCURRENTLY IF EXISTS {};\n{};",
                        table.in_same_schema(index.clone()),
                        without_if_not_exists(&statement.sql).unwrap_or_default()
                    ),
                    None => String::new(),
                };
                self.add_relation_finding(&table, "H77", Severity::Warning, message, safe_sql);
            }
        } else if *if_not_exists && index_exists {
            // The statement does nothing, but still takes the lock.
            self.lock(&table, Share);
            return;
        } else {
            // The build covers the table and, without `ONLY`, its descendants. A partitioned table has no rows to scan.
            let indexed_relations = self.tree(&table, *only);
            for relation in &indexed_relations {
                self.lock(relation, Share);
                if !self.catalog.partitioned(relation) {
                    self.scan(relation);
                }
            }
            // `ON ONLY` a partitioned table builds nothing, so it needs no finding.
            if !(partitioned && *only) {
                let message = format!(
                    "Writes to {table} are blocked until the index is built. CONCURRENTLY takes longer but does not block \
                     writes."
                );
                if partitioned {
                    let fix_blocker = "CONCURRENTLY is not supported on a partitioned table";
                    self.danger_with_fix(&table, "H45", message, per_partition_sql, Some(fix_blocker));
                } else {
                    let sql = without_if_not_exists(&statement.sql).unwrap_or_else(|| statement.sql.clone());
                    let safe_sql =
                        with_concurrently(&sql, "index").map_or_else(String::new, |sql| format!("{sql};"));
                    // Without a schema dump, the catalog is not `complete`, and it is unknown whether the index exists.
                    let fix_blocker = "with IF NOT EXISTS, CONCURRENTLY would accept an existing invalid index (H77); use --schema to \
                        check whether the index exists";
                    let fix_blocker = (*if_not_exists && !self.catalog.complete).then_some(fix_blocker);
                    self.danger_with_fix(&table, "H45", message, safe_sql, fix_blocker);
                }
            }
        }
        // Finally, look for an existing index with the same definition.
        let duplicate = self
            .catalog
            .indexes_of(&table)
            .find(|(_, other)| {
                other.keys == *keys
                    && other.expressions == *expressions
                    && other.predicate == *predicate
                    && !keys.is_empty()
            })
            .map(|(name, _)| name.clone());
        if let Some(other) = duplicate {
            let message =
                format!("Index {other} already has the same columns, and each index slows down writes.");
            self.add_relation_finding(&table, "H80", Severity::Advice, message, String::new());
        }
    }

    /// Analyzes a `DROP` statement according to the kind of object that it drops.
    pub(super) fn drop(&mut self, statement: &Statement) {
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
                // The text after the word `DROP` describes the object.
                let what = statement
                    .sql
                    .split_whitespace()
                    .skip(1)
                    .collect::<Vec<_>>()
                    .join(" ");
                let message = format!(
                    "All columns (with their data), indexes, defaults and views that depend on {what} are also dropped, under \
                     locks that block reads and writes on their tables. Only the server can determine these objects."
                );
                self.add_finding("H65", Severity::Danger, message, String::new());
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
                DroppedKind::View => {
                    self.lock(&name, AccessExclusive);
                    let message = format!("Clients that still read {name} fail immediately.");
                    self.add_relation_finding(&name, "H68", Severity::Warning, message, String::new());
                }
                DroppedKind::Sequence => {
                    self.lock(&name, AccessExclusive);
                    if *cascade {
                        let message = format!(
                            "Column defaults that use sequence {name} are dropped, and applications that rely on them fail."
                        );
                        self.danger(&name, "H65", message, String::new());
                    }
                }
                DroppedKind::Type | DroppedKind::Domain => {
                    let message = format!(
                        "Type {name} is dropped immediately for all clients{}.",
                        if *cascade {
                            ", and so is every column of that type"
                        } else {
                            ""
                        }
                    );
                    self.danger(&name, "H65", message, String::new());
                }
                DroppedKind::Function if *cascade => {
                    let message = format!(
                        "All triggers, views and defaults that use {name} are also dropped, under locks that block reads and \
                         writes on their tables. Only the server can determine these objects."
                    );
                    self.add_finding("H55", Severity::Warning, message, String::new());
                }
                DroppedKind::Schema if *cascade => {
                    let message = format!(
                        "All objects in schema {name} are dropped, and all locks are held until the transaction ends."
                    );
                    // No other session can be using tables that the current file created.
                    let mut members = self.catalog.in_schema(&name.name).peekable();
                    let only_new_tables =
                        members.peek().is_some() && members.all(|table| self.catalog.is_new(table));
                    if !only_new_tables {
                        self.add_finding("H63", Severity::Danger, message, String::new());
                    }
                }
                // This leaves publications, and functions and schemas without `CASCADE`. They need no finding.
                _ => {}
            }
        }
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
        // Lock the table and its descendants (`false` means without `ONLY`).
        for relation in self.tree(table, false) {
            self.lock(&relation, AccessExclusive);
        }
        let entry = self.catalog.table(table).cloned();
        // Only a partition has a bound. An inheritance child has parents too, but no bound.
        let partition_of = entry
            .as_ref()
            .filter(|entry| entry.bound.is_some())
            .and_then(|entry| entry.parents.first().cloned());
        // The tables that its foreign keys reference are locked too.
        for constraint in entry.iter().flat_map(|entry| &entry.constraints) {
            if let ConstraintKind::ForeignKey { parent, .. } = &constraint.kind {
                self.lock(&parent.clone(), AccessExclusive);
            }
        }
        if cascade {
            let referencing_tables: Vec<Name> = self
                .catalog
                .referencing(table)
                .map(|(child, _)| child.clone())
                .collect();
            let views: Vec<Name> = self.catalog.views_of(table).cloned().collect();
            for other in referencing_tables.into_iter().chain(views) {
                self.lock(&other, AccessExclusive);
            }
        }
        // Dropping a partition also locks its parent and the default partition, and has a finding of its own.
        if let Some(parent) = partition_of {
            self.lock(&parent, AccessExclusive);
            let other_default_partition = self
                .catalog
                .default_partition(&parent)
                .filter(|other_default_partition| other_default_partition != table);
            if let Some(other_default_partition) = &other_default_partition {
                self.lock(other_default_partition, AccessExclusive);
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
            return;
        }
        let message = format!(
            "{table} and its data are dropped, and clients that still use it fail immediately. The statement also needs a \
             brief ACCESS EXCLUSIVE lock on each referenced table."
        );
        let safe_sql = format!(
            "-- rename the table first, and drop it once it has proved to be unused:\nALTER TABLE {table} RENAME TO {};",
            crate::model::Name::plain(identifier::with_suffix(&table.name, "_dropped"))
        );
        self.danger(table, "H63", message, safe_sql);
    }
}
