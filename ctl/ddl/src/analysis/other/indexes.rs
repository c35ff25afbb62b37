//! Analyzes `ALTER INDEX` and `REINDEX` for the DDL linter. Strings such as `H49` are lint rule IDs (see
//! `docs/ddl-rules.md`).

use super::super::Analyzer;
use super::super::lock::LockMode::{AccessExclusive, AccessShare, Share, ShareUpdateExclusive};
use crate::model::{ConstraintKind, IndexAction, Name, ReindexTarget, Statement};
use crate::parse::insert_concurrently;

/// The table and the indexes that a `REINDEX` affects. They are not listed for a whole schema or database.
#[derive(Default)]
struct Reindexed {
    table: Option<Name>,
    indexes: Vec<Name>,
}

impl Analyzer<'_> {
    pub(super) fn alter_index(&mut self, index: &Name, what: &IndexAction) {
        let index = self.catalog.resolve(index);
        let table = self.catalog.indexes.get(&index).map(|entry| entry.table.clone());
        match what {
            IndexAction::Rename(_) | IndexAction::SetOptions | IndexAction::SetStatistics => {
                self.lock(&index, ShareUpdateExclusive)
            }
            IndexAction::Attach(child) => {
                let child = self.catalog.resolve(child);
                self.lock(&index, ShareUpdateExclusive);
                self.lock(&child, AccessExclusive);
                let tables = [
                    table,
                    self.catalog.indexes.get(&child).map(|entry| entry.table.clone()),
                ];
                for table in tables.into_iter().flatten() {
                    self.lock(&table, AccessShare);
                }
            }
            IndexAction::SetTablespace => {
                self.lock(&index, AccessExclusive);
                let message =
                    format!("Copying {index} blocks use of the index and query planning on its table.");
                let safe_sql = format!("REINDEX (CONCURRENTLY, TABLESPACE new_space) INDEX {index};");
                self.danger(&index, "H51", message, safe_sql);
                self.rewrite(&index);
            }
            IndexAction::Other => self.lock(&index, AccessExclusive),
        }
    }

    pub(super) fn reindex(
        &mut self,
        target: ReindexTarget,
        name: Option<&Name>,
        concurrently: bool,
        statement: &Statement,
    ) {
        let name = name.map(|name| self.catalog.resolve(name));
        let Reindexed { table, indexes } = self.reindexed_relations(target, name.as_ref());
        let subject = name.clone().unwrap_or_else(|| Name::plain("database"));
        if concurrently {
            for relation in table.iter().chain(&indexes) {
                self.lock(relation, ShareUpdateExclusive);
            }
            if self.context.in_transaction {
                self.report_transaction_block(&subject, "REINDEX CONCURRENTLY");
            }
            return;
        }
        if let Some(table) = &table {
            self.lock(table, Share);
            self.scan(table);
        }
        for index in &indexes {
            self.lock(index, AccessExclusive);
        }
        let message = format!(
            "Reindexing {subject} blocks writes to the table and the planning of queries that would use the index."
        );
        let keyword = target_keyword(target);
        let fix_blocker = self.concurrent_reindex_blocker(target, &subject, table.as_ref());
        // The safer form is the same statement with CONCURRENTLY inserted after the keyword.
        let safe_sql = match insert_concurrently(&statement.sql, keyword) {
            Some(sql) if fix_blocker.is_none() => format!("{sql};"),
            _ => String::new(),
        };
        self.danger_with_fix(&subject, "H49", message, safe_sql, fix_blocker);
        // No table is known, so record the scan under the name of the reindexed object.
        if table.is_none() && !self.catalog.is_new(&subject) {
            self.analysis.scans.insert(subject);
        }
    }

    fn reindexed_relations(&self, target: ReindexTarget, name: Option<&Name>) -> Reindexed {
        match (target, name) {
            (ReindexTarget::Index, Some(index)) => Reindexed {
                table: self.catalog.indexes.get(index).map(|entry| entry.table.clone()),
                indexes: vec![index.clone()],
            },
            (ReindexTarget::Table, Some(table)) => Reindexed {
                table: Some(table.clone()),
                indexes: self
                    .catalog
                    .indexes_of(table)
                    .map(|(name, _)| name.clone())
                    .collect(),
            },
            _ => Reindexed::default(),
        }
    }

    /// Returns why CONCURRENTLY cannot be added to `REINDEX` automatically.
    fn concurrent_reindex_blocker(
        &self,
        target: ReindexTarget,
        subject: &Name,
        table: Option<&Name>,
    ) -> Option<&'static str> {
        let has_exclusion_constraint = table
            .and_then(|table| self.catalog.table(table))
            .into_iter()
            .flat_map(|entry| &entry.constraints)
            .any(|constraint| matches!(constraint.kind, ConstraintKind::Exclude { .. }));
        // `fix_version` is the oldest major version that must accept the fix.
        if target == ReindexTarget::Database || subject.name.starts_with("pg_") {
            Some("CONCURRENTLY skips system catalogs")
        } else if has_exclusion_constraint {
            Some("CONCURRENTLY skips the index of an EXCLUDE constraint")
        } else if self.context.fix_version < 14 && table.is_some_and(|table| self.catalog.partitioned(table))
        {
            Some("CONCURRENTLY on a partitioned table requires PostgreSQL 14")
        } else {
            None
        }
    }
}

fn target_keyword(target: ReindexTarget) -> &'static str {
    match target {
        ReindexTarget::Index => "index",
        ReindexTarget::Table => "table",
        ReindexTarget::Schema => "schema",
        ReindexTarget::Database => "database",
    }
}
