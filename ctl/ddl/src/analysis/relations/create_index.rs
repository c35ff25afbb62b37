//! Analyzes `CREATE INDEX`.

use crate::analysis::lock::LockMode::{Share, ShareUpdateExclusive};
use crate::analysis::{Analyzer, Severity};
use crate::model::{Expr, Name, Statement, StatementKind};
use crate::parse::{insert_concurrently, key_names, without_if_not_exists};

/// A `CREATE INDEX` statement whose names are resolved.
struct IndexBuild<'s> {
    sql: &'s str,
    /// `None` if the statement does not name the index.
    index: Option<Name>,
    table: Name,
    only: bool,
    if_not_exists: bool,
    /// A partitioned table does not support CONCURRENTLY, so its safer form builds one index per partition.
    per_partition_sql: String,
}

impl Analyzer<'_> {
    /// Reports an index build that blocks writes, a misuse of `CONCURRENTLY`, and a duplicate index.
    pub(in crate::analysis) fn create_index(&mut self, statement: &Statement) {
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
        let per_partition_sql = if self.catalog.partitioned(&table) && !only {
            self.per_partition_index_sql(index.as_deref(), &table, *unique, definition)
        } else {
            String::new()
        };
        let build = IndexBuild {
            sql: &statement.sql,
            index: index.as_deref().map(|index| table.in_same_schema(index)),
            table,
            only: *only,
            if_not_exists: *if_not_exists,
            per_partition_sql,
        };
        let index_exists = build
            .index
            .as_ref()
            .is_some_and(|index| self.catalog.indexes.contains_key(index));
        if *concurrently {
            self.concurrent_index_build(&build);
        } else if build.if_not_exists && index_exists {
            // The statement does nothing, but still takes the lock.
            self.lock(&build.table, Share);
            return;
        } else {
            self.blocking_index_build(&build);
        }
        self.check_duplicate_index(&build.table, keys, expressions, predicate.as_ref());
    }

    fn per_partition_index_sql(
        &mut self,
        index: Option<&str>,
        table: &Name,
        unique: bool,
        definition: &str,
    ) -> String {
        let keys = key_names(definition);
        let name = match index {
            Some(index) => index.to_owned(),
            None => self.catalog.choose_name(table, &keys, "idx", &self.names),
        };
        // Reserve the name, so that no partition's index gets the same one.
        self.names.assigned.push(name.clone());
        self.partitioned_index_sql(&name, table, unique, &keys, definition)
            .join("\n")
    }

    fn concurrent_index_build(&mut self, build: &IndexBuild<'_>) {
        let table = &build.table;
        self.lock(table, ShareUpdateExclusive);
        if self.context.in_transaction {
            self.report_transaction_block(table, "CREATE INDEX CONCURRENTLY");
        }
        if self.catalog.partitioned(table) {
            let message = format!(
                "{table} is partitioned and does not support CONCURRENTLY. Create the index ON ONLY the parent, which is \
                 instant, then build an index CONCURRENTLY on each partition and attach it."
            );
            self.danger(table, "H47", message, build.per_partition_sql.clone());
        }
        if build.if_not_exists {
            let message = "A failed CREATE INDEX CONCURRENTLY leaves an invalid index with this name, and IF NOT EXISTS \
                then skips the build. Check pg_index.indisvalid, and drop and rebuild an invalid index."
                .to_owned();
            let safe_sql = match &build.index {
                Some(index) => format!(
                    "DROP INDEX CONCURRENTLY IF EXISTS {index};\n{};",
                    without_if_not_exists(build.sql).unwrap_or_default()
                ),
                None => String::new(),
            };
            self.add_relation_finding(table, "H77", Severity::Warning, message, safe_sql);
        }
    }

    fn blocking_index_build(&mut self, build: &IndexBuild<'_>) {
        let table = &build.table;
        for relation in self.tree(table, build.only) {
            self.lock(&relation, Share);
            // A partitioned table has no rows to scan.
            if !self.catalog.partitioned(&relation) {
                self.scan(&relation);
            }
        }
        let message = format!(
            "Writes to {table} are blocked until the index is built. CONCURRENTLY takes longer but does not block \
             writes."
        );
        if self.catalog.partitioned(table) {
            // `ON ONLY` a partitioned table builds nothing, so it needs no finding.
            if !build.only {
                let fix_blocker = "CONCURRENTLY is not supported on a partitioned table";
                let safe_sql = build.per_partition_sql.clone();
                self.danger_with_fix(table, "H45", message, safe_sql, Some(fix_blocker));
            }
            return;
        }
        let sql = without_if_not_exists(build.sql).unwrap_or_else(|| build.sql.to_owned());
        let safe_sql = insert_concurrently(&sql, "index").map_or_else(String::new, |sql| format!("{sql};"));
        // Without a schema dump, the catalog is not `complete`, and it is unknown whether the index exists.
        let fix_blocker = (build.if_not_exists && !self.catalog.complete).then_some(
            "with IF NOT EXISTS, CONCURRENTLY would accept an existing invalid index (H77); use --schema to \
             check whether the index exists",
        );
        self.danger_with_fix(table, "H45", message, safe_sql, fix_blocker);
    }

    fn check_duplicate_index(
        &mut self,
        table: &Name,
        keys: &[Option<String>],
        expressions: &[Expr],
        predicate: Option<&Expr>,
    ) {
        if keys.is_empty() {
            return;
        }
        let duplicate = self
            .catalog
            .indexes_of(table)
            .find(|(_, other)| {
                other.keys == keys
                    && other.expressions == expressions
                    && other.predicate.as_ref() == predicate
            })
            .map(|(name, _)| name.clone());
        if let Some(other) = duplicate {
            let message =
                format!("Index {other} already has the same columns, and each index slows down writes.");
            self.add_relation_finding(table, "H80", Severity::Advice, message, String::new());
        }
    }
}
