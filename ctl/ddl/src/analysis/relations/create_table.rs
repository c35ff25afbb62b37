//! Analyzes `CREATE TABLE`.

use crate::analysis::lock::LockMode::{
    AccessExclusive, AccessShare, ShareRowExclusive, ShareUpdateExclusive,
};
use crate::analysis::{Analyzer, Severity};
use crate::model::{Constraint, ConstraintKind, Name, StatementKind, quote};

impl Analyzer<'_> {
    /// Analyzes the effect of `CREATE TABLE` on existing tables: its sources, its parents and the tables that it
    /// references.
    pub(in crate::analysis) fn create_table(&mut self, statement_kind: &StatementKind) {
        let StatementKind::CreateTable {
            table,
            columns,
            constraints,
            like,
            inherits,
            partition_of,
            bound,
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
        let all_constraints = constraints
            .iter()
            .chain(columns.iter().flat_map(|column| &column.constraints));
        for constraint in all_constraints {
            self.create_with_constraint(&new_table, constraint);
        }
        if let Some(parent) = partition_of {
            self.create_partition(&new_table, parent, bound);
        }
    }

    /// A foreign key locks the table that it references, unless that is the new table itself.
    fn create_with_constraint(&mut self, new_table: &Name, constraint: &Constraint) {
        let ConstraintKind::ForeignKey { parent, .. } = &constraint.kind else {
            return;
        };
        let parent = self.catalog.resolve(parent);
        if parent == *new_table {
            return;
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

    /// `PARTITION OF` locks the parent, and scans its default partition for rows that belong in the new one.
    fn create_partition(&mut self, new_table: &Name, parent: &Name, bound: &str) {
        let parent = self.catalog.resolve(parent);
        self.lock(&parent, AccessExclusive);
        let safe_sql = format!(
            "CREATE TABLE {new_table} (LIKE {parent} INCLUDING DEFAULTS INCLUDING CONSTRAINTS);\n-- with a default \
             partition: first give it a valid CHECK that excludes the bound\nALTER TABLE {parent} ATTACH PARTITION {new_table} \
             {bound};"
        );
        if let Some(default_partition) = self.catalog.default_partition(&parent) {
            self.lock(&default_partition, AccessExclusive);
            self.scan(&default_partition);
            let message = format!(
                "Default partition {default_partition} is scanned while reads and writes are blocked on all partitions of {parent}."
            );
            self.danger(&parent, "H57", message, safe_sql);
        } else {
            let message = format!(
                "The statement needs a brief ACCESS EXCLUSIVE lock on {parent}, and queries on all partitions queue behind \
                 it. To avoid this lock, create a standalone table and attach it."
            );
            self.add_relation_finding(&parent, "H57", Severity::Warning, message, safe_sql);
        }
    }
}
