//! Analyzes adding, validating, altering and dropping constraints for the DDL linter.
//!
//! Each subcommand of `ALTER TABLE` reports its findings and returns an `Effect`: its lock mode, whether it scans the
//! table while it blocks others (`scanning`) or not (`brief`), and a safer replacement if there is one. `danger`
//! reports a finding of the severity `Danger`. A finding has a lint rule ID such as `H33` (see `docs/ddl-rules.md`), a
//! message, and suggested SQL, which may be empty.
//!
//! `context.version` is the server's major version, and `context.fix_version` the oldest version that must accept the
//! suggested SQL.

use super::alter::Effect;
use super::lock::LockMode::{AccessExclusive, RowShare, ShareRowExclusive, ShareUpdateExclusive};
use super::safe_sql::{Replacement, SafeSql};
use super::{Analyzer, Severity};
use crate::model::{Constraint, ConstraintKind, Name, identifier, quote, quote_list};

impl Analyzer<'_> {
    /// Analyzes `ADD CONSTRAINT`. Most kinds scan the table under a blocking lock, unless they are `NOT VALID`.
    pub(super) fn add_constraint(&mut self, table: &Name, constraint: &Constraint) -> Effect {
        match &constraint.kind {
            ConstraintKind::Check(_) => self.add_check_constraint(table, constraint),
            ConstraintKind::NotNull { column } => self.add_not_null_constraint(table, constraint, column),
            ConstraintKind::ForeignKey { columns, parent, .. } => {
                self.add_foreign_key(table, constraint, columns, parent)
            }
            // `USING INDEX` adopts an existing index, so nothing is built.
            ConstraintKind::Unique { index: Some(_), .. } => Effect::brief(AccessExclusive),
            ConstraintKind::Unique { .. } => self.add_key_with_new_index(table, constraint),
            ConstraintKind::PrimaryKey { index, .. } => match index {
                Some(index) => self.add_primary_key_using_index(table, index),
                None => self.add_key_with_new_index(table, constraint),
            },
            ConstraintKind::Exclude { .. } => self.add_exclusion_constraint(table),
        }
    }

    fn add_check_constraint(&mut self, table: &Name, constraint: &Constraint) -> Effect {
        if constraint.not_enforced {
            let message =
                        "A NOT ENFORCED constraint checks nothing, and such a CHECK constraint cannot be validated later."
                            .to_owned();
            self.add_relation_finding(table, "H34", Severity::Advice, message, String::new());
            return Effect::brief(AccessExclusive);
        }
        if constraint.not_valid {
            return Effect::brief(AccessExclusive);
        }
        let message = format!("Every row of {table} is checked while reads and writes are blocked.");
        Effect {
            replacement: self.report_blocking_validation(table, "H33", message, constraint),
            ..Effect::scanning(AccessExclusive)
        }
    }

    fn add_not_null_constraint(&mut self, table: &Name, constraint: &Constraint, column: &str) -> Effect {
        // No scan is needed if the column is already known to be NOT NULL.
        let known_not_null = self
            .catalog
            .table(table)
            .is_some_and(|entry| entry.is_not_null(column));
        if constraint.not_valid || known_not_null {
            return Effect::brief(AccessExclusive);
        }
        let message =
            format!("{table} is scanned for NULL values in {column} while reads and writes are blocked.");
        let mut safer_form = self.report_blocking_validation(table, "H21", message, constraint);
        if self.context.version < 18 {
            safer_form = Replacement::Unavailable("ADD CONSTRAINT ... NOT NULL requires PostgreSQL 18");
        }
        Effect {
            replacement: safer_form,
            ..Effect::scanning(AccessExclusive)
        }
    }

    fn add_foreign_key(
        &mut self,
        table: &Name,
        constraint: &Constraint,
        columns: &[String],
        parent: &Name,
    ) -> Effect {
        let parent = self.catalog.resolve(parent);
        self.lock(&parent, ShareRowExclusive);
        self.check_foreign_key_index(table, columns);
        // Before PostgreSQL 18, a partitioned table cannot have a NOT VALID foreign key.
        let per_partition = self.catalog.partitioned(table) && self.context.fix_version < 18;
        if constraint.not_valid || constraint.not_enforced {
            if per_partition && constraint.not_valid && self.context.version < 18 {
                let message = format!(
                    "{table} is partitioned and does not support NOT VALID foreign keys before PostgreSQL 18. Add the \
                             key to each partition as NOT VALID, validate it, then add it to the parent."
                );
                let suggested_sql = self.partitioned_foreign_key_sql(table, constraint).join("\n");
                self.danger(table, "H37", message, suggested_sql);
            }
            return Effect::brief(ShareRowExclusive);
        }
        let message = format!(
            "Every row of {table} is checked against {parent} while writes to both tables are blocked; both locks \
                     first wait for open transactions."
        );
        self.scan_for_foreign_key(table, &parent);
        let safer_form = if per_partition {
            let suggested_sql = self.partitioned_foreign_key_sql(table, constraint).join("\n");
            self.danger(table, "H36", message, suggested_sql);
            Replacement::Unavailable(
                "partitioned tables do not support NOT VALID foreign keys before PostgreSQL 18",
            )
        } else {
            self.report_blocking_validation(table, "H36", message, constraint)
        };
        Effect {
            replacement: safer_form,
            ..Effect::scanning(ShareRowExclusive)
        }
    }

    fn add_exclusion_constraint(&mut self, table: &Name) -> Effect {
        let message = format!(
            "The index of an exclusion constraint cannot be built concurrently, so the build blocks reads and writes \
                     on {table}. Use a new table with the constraint, or a trigger."
        );
        let suggested_sql = format!(
            "CREATE TABLE {} (LIKE {table} INCLUDING ALL); -- add the constraint, fill in batches, then swap the tables",
            table.in_same_schema(identifier::with_suffix(&table.name, "_new"))
        );
        self.danger(table, "H44", message, suggested_sql);
        Effect::scanning(AccessExclusive)
    }

    /// Reports a constraint that is validated immediately, and returns the NOT VALID alternative.
    fn report_blocking_validation(
        &mut self,
        table: &Name,
        rule: &'static str,
        message: String,
        constraint: &Constraint,
    ) -> Replacement {
        let recipe = self.not_valid_first(table, constraint);
        let suggested_sql = self.statements(table, &recipe).join("\n");
        self.danger(table, rule, message, suggested_sql);
        Replacement::SafeSql(recipe)
    }

    /// Analyzes a UNIQUE or PRIMARY KEY constraint that builds its own index.
    fn add_key_with_new_index(&mut self, table: &Name, constraint: &Constraint) -> Effect {
        let message = format!("Building the constraint's index blocks reads and writes on {table}.");
        let safer_form = self.key_with_concurrent_index(table, constraint);
        let suggested_statements = match &safer_form {
            Replacement::SafeSql(safe_form) => self.statements(table, safe_form),
            _ if self.catalog.partitioned(table) => self.partitioned_key_sql(table, constraint),
            _ => Vec::new(),
        };
        self.danger(table, "H41", message, suggested_statements.join("\n"));
        Effect {
            replacement: safer_form,
            ..Effect::scanning(AccessExclusive)
        }
    }

    /// Analyzes `ADD PRIMARY KEY USING INDEX`, which scans the table if a key column may be NULL.
    fn add_primary_key_using_index(&mut self, table: &Name, index: &str) -> Effect {
        let entry = self.catalog.table(table);
        let keys = self
            .catalog
            .indexes
            .get(&table.in_same_schema(index))
            .map(|index| index.keys.clone());
        let (Some(entry), Some(keys)) = (entry, keys) else {
            let message =
                "If an indexed column is nullable, the table is scanned while reads and writes are blocked. Make the columns \
                 NOT NULL first, or use --schema to check."
                    .to_owned();
            self.add_relation_finding(table, "H43", Severity::Warning, message, String::new());
            return Effect::brief(AccessExclusive);
        };
        let nullable: Vec<String> = keys
            .into_iter()
            .flatten()
            .filter(|column| !entry.is_not_null(column))
            .collect();
        if nullable.is_empty() {
            return Effect::brief(AccessExclusive);
        }
        let message = format!(
            "{} may be NULL, so the table is scanned while reads and writes are blocked.",
            nullable.join(", ")
        );
        let mut suggested_statements = Vec::new();
        for column in &nullable {
            let recipe = self.not_null(table, column);
            suggested_statements.extend(self.statements(table, &recipe));
        }
        suggested_statements.push(format!(
            "ALTER TABLE {table} ADD PRIMARY KEY USING INDEX {};",
            quote(index)
        ));
        self.danger(table, "H43", message, suggested_statements.join("\n"));
        Effect::scanning(AccessExclusive)
    }

    /// Reports a foreign key without an index, which makes each DELETE in the referenced table scan the referencing
    /// table. Reports nothing unless the whole schema is known (`catalog.complete`).
    pub(super) fn check_foreign_key_index(&mut self, table: &Name, columns: &[String]) {
        if !self.catalog.complete {
            return;
        }
        // Look for an index that is not partial and begins with the foreign key's columns.
        let indexed = self.catalog.indexes_of(table).any(|(_, index)| {
            index.predicate.is_none()
                && columns
                    .iter()
                    .zip(&index.keys)
                    .all(|(column, key)| key.as_ref() == Some(column))
                && index.keys.len() >= columns.len()
        });
        if !indexed {
            let list = columns.join(", ");
            let message = format!(
                "No index begins with {list}, so each DELETE or key update in the referenced table scans {table}."
            );
            let suggested_sql = if self.catalog.partitioned(table) {
                let name = self
                    .catalog
                    .choose_name(table, &columns.join("_"), "idx", &self.names);
                let definition = format!("({})", quote_list(columns));
                let unique = false;
                self.partitioned_index_sql(&name, table, unique, &columns.join("_"), &definition)
                    .join("\n")
            } else {
                format!("CREATE INDEX CONCURRENTLY ON {table} ({});", quote_list(columns))
            };
            self.add_relation_finding(table, "H80", Severity::Advice, message, suggested_sql);
        }
    }

    /// Analyzes `VALIDATE CONSTRAINT`.
    pub(super) fn validate(&mut self, table: &Name, name: &str) -> Effect {
        if let Some(parent) = self.referenced_table(table, name) {
            self.lock(&parent, RowShare);
        }
        // Validation scans the table, but blocks neither reads nor writes.
        Effect::brief(ShareUpdateExclusive)
    }

    /// Analyzes `DROP CONSTRAINT`. Dropping a foreign key also locks the referenced table.
    pub(super) fn drop_constraint(&mut self, table: &Name, name: &str) -> Effect {
        let is_unknown = self.catalog.constraint(table, name).is_none();
        let looks_like_foreign_key = is_unknown && (name.ends_with("_fkey") || name.starts_with("fk_"));
        if let Some(parent) = self.referenced_table(table, name) {
            self.lock(&parent, AccessExclusive);
            let message = format!(
                "The statement needs ACCESS EXCLUSIVE locks on {table} and {parent}, and blocks reads and writes on both while \
                 it waits for or holds them."
            );
            let suggested_sql = format!(
                "SET lock_timeout = '100ms';\nBEGIN;\nLOCK TABLE {parent} IN ACCESS EXCLUSIVE MODE;\nALTER TABLE {table} \
                 DROP CONSTRAINT {};\nCOMMIT;",
                quote(name)
            );
            self.danger(table, "H39", message, suggested_sql);
        } else if looks_like_foreign_key {
            let message = format!(
                "{name} looks like a foreign key, and dropping one also takes an ACCESS EXCLUSIVE lock on the referenced \
                 table. Use --schema to identify that table."
            );
            self.add_relation_finding(table, "H39", Severity::Warning, message, String::new());
        }
        Effect::brief(AccessExclusive)
    }

    /// Analyzes `ALTER CONSTRAINT`. `enforced` is `None` if the subcommand specifies neither `ENFORCED` nor `NOT
    /// ENFORCED`.
    pub(super) fn alter_constraint(&mut self, table: &Name, name: &str, enforced: Option<bool>) -> Effect {
        match enforced {
            Some(true) => self.enforce_constraint(table, name),
            Some(false) => self.stop_enforcing_constraint(table, name),
            None => Effect::brief(AccessExclusive),
        }
    }

    fn enforce_constraint(&mut self, table: &Name, name: &str) -> Effect {
        let message = format!(
            "Enforcing {name} again checks every row of {table} while reads and writes are blocked. To avoid this, add \
                     a new constraint as NOT VALID and then validate it."
        );
        let existing = self.catalog.constraint(table, name).cloned();
        let suggested_sql = existing.map_or_else(String::new, |existing| {
            let recipe = self.recreate_constraint(table, &existing);
            self.statements(table, &recipe).join("\n")
        });
        self.danger(table, "H40", message, suggested_sql);
        if let Some(parent) = self.referenced_table(table, name) {
            self.lock(&parent, ShareRowExclusive);
            self.scan_for_foreign_key(table, &parent);
        }
        Effect::scanning(AccessExclusive)
    }

    fn stop_enforcing_constraint(&mut self, table: &Name, name: &str) -> Effect {
        if let Some(parent) = self.referenced_table(table, name) {
            self.lock(&parent, AccessExclusive);
        }
        let message =
            format!("Constraint {name} is no longer checked, and enforcing it again requires a table scan.");
        self.add_relation_finding(table, "H40", Severity::Warning, message, String::new());
        Effect::brief(AccessExclusive)
    }

    /// Returns `None` unless the constraint is a known foreign key.
    fn referenced_table(&self, table: &Name, constraint_name: &str) -> Option<Name> {
        match &self.catalog.constraint(table, constraint_name)?.kind {
            ConstraintKind::ForeignKey { parent, .. } => Some(parent.clone()),
            _ => None,
        }
    }

    /// Returns SQL that drops a constraint and adds it again as NOT VALID in one statement, and then validates it
    /// without blocking.
    pub(super) fn recreate_constraint(&mut self, table: &Name, constraint: &Constraint) -> SafeSql {
        let mut recipe = self.not_valid_first(table, constraint);
        let name = self.catalog.constraint_name(table, constraint, &self.names);
        recipe
            .actions
            .insert(0, format!("DROP CONSTRAINT {}", quote(&name)));
        recipe
    }

    /// Reports that the command `what` cannot run inside a transaction block.
    pub(super) fn report_transaction_block(&mut self, relation: &Name, what: &str) {
        let message = format!(
            "{what} cannot run inside a transaction block. Run it separately, outside BEGIN and COMMIT.{}",
            self.context.tool_hint
        );
        let severity = if self.context.tool_version_dependent {
            Severity::Warning
        } else {
            Severity::Danger
        };
        self.add_relation_finding(relation, "H77", severity, message, String::new());
    }
}
