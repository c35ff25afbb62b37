//! Analyzes `ATTACH PARTITION` and `DETACH PARTITION` for the DDL linter. `H56` and `H58` are lint rule IDs (see
//! `docs/ddl-rules.md`).

use super::Analyzer;
use super::alter::Effect;
use super::lock::LockMode::{AccessExclusive, ShareUpdateExclusive};
use super::partition_bound::{Bound, BoundConditions, same_condition};
use super::safe_sql::{Replacement, SafeSql};
use crate::model::{ConstraintKind, Expr, Name, TypeName, identifier, quote};

impl Analyzer<'_> {
    /// Analyzes attaching `child` to `table`. `bound` is the SQL of the partition bound.
    ///
    /// PostgreSQL scans the new partition to check that all its rows are inside the bound, and the default partition to
    /// check that none of its rows are. A suitable CHECK constraint avoids either scan.
    pub(super) fn attach(&mut self, table: &Name, child: &Name, bound: &str) -> Effect {
        let child = self.catalog.resolve(child);
        self.lock(&child, AccessExclusive);
        let default = self
            .catalog
            .default_partition(table)
            .filter(|default| *default != child);
        let key = self.partition_key(table);
        let parsed_bound = Bound::parse(bound);
        let single_key = key.first().filter(|_| key.len() == 1);
        // The key may be an expression rather than a column.
        let bound_conditions = single_key
            .filter(|key| self.catalog.column(table, key).is_some())
            .and_then(|key| BoundConditions::from_bound(bound, key));
        let has_check = |checks: &[&Expr], condition: fn(&BoundConditions) -> &str| {
            bound_conditions.as_ref().is_some_and(|bound_conditions| {
                checks
                    .iter()
                    .any(|check| same_condition(&check.sql, condition(bound_conditions)))
            })
        };
        // Decide which of the two scans the existing CHECK constraints avoid.
        let bound_is_implied =
            single_key.zip(parsed_bound.as_ref()).is_some_and(|(key, bound)| {
                let entry = self.catalog.table(&child);
                let not_null = entry.is_some_and(|entry| entry.is_not_null(key));
                bound.is_implied(key, self.type_of(&child, key), not_null, &self.checks(&child))
            }) || has_check(&self.checks(&child), |bound_conditions| &bound_conditions.within);
        let default_scanned = default.as_ref().is_some_and(|default| {
            let checks = self.checks(default);
            let excluded = single_key
                .zip(parsed_bound.as_ref())
                .is_some_and(|(key, bound)| bound.is_excluded(key, self.type_of(default, key), &checks));
            !(excluded || has_check(&checks, |bound_conditions| &bound_conditions.outside))
        });
        if let Some(default) = &default {
            self.lock(default, AccessExclusive);
            if default_scanned {
                self.scan(default);
            }
        }
        let is_default = bound.trim().eq_ignore_ascii_case("default");
        let child_scanned = !(bound_is_implied || is_default && self.catalog.descendants(table).is_empty());
        // Report the remaining scans, and suggest CHECK constraints that avoid them.
        if !self.catalog.is_new(&child) && child_scanned || default_scanned {
            if child_scanned {
                self.scan(&child);
            }
            let message = format!(
                "Every row of {} is checked against the partition bound while reads and writes are blocked{}. {}{}",
                if child_scanned {
                    child.to_string()
                } else {
                    "the default partition".to_owned()
                },
                if child_scanned && default_scanned {
                    ", as is every row of the default partition"
                } else {
                    ""
                },
                if bound_conditions.is_some() {
                    "A valid CHECK constraint that implies the bound avoids the scan."
                } else {
                    "For a default, hash, expression or multicolumn bound, pgctl cannot suggest a CHECK constraint that avoids \
                     the scan."
                },
                if self.checks(&child).is_empty() {
                    ""
                } else {
                    " (No existing CHECK constraint was found to imply the bound; `pgctl ddl plan` verifies this on a server.)"
                }
            );
            let safe = bound_conditions.map_or_else(String::new, |bound_conditions| {
                let mut conditions = Vec::new();
                if child_scanned {
                    conditions.push((&child, bound_conditions.within));
                }
                if let Some(default) = default.as_ref().filter(|_| default_scanned) {
                    conditions.push((default, bound_conditions.outside));
                }
                self.attach_with_checks(table, &child, bound, &conditions)
                    .join("\n")
            });
            if default_scanned || !self.catalog.is_new(&child) {
                self.danger(table, "H56", message, safe);
            }
        }
        Effect::brief(ShareUpdateExclusive)
    }

    /// Returns SQL that adds and validates a CHECK constraint for each condition, attaches the partition, and drops the
    /// constraints.
    fn attach_with_checks(
        &mut self,
        table: &Name,
        child: &Name,
        bound: &str,
        conditions: &[(&Name, String)],
    ) -> Vec<String> {
        let (mut steps, mut cleanup) = (Vec::new(), Vec::new());
        for (relation, condition) in conditions {
            let name = quote(&self.catalog.choose_name(relation, "bound", "check", &self.names));
            steps.push(format!(
                "ALTER TABLE {relation} ADD CONSTRAINT {name} CHECK ({condition}) NOT VALID;"
            ));
            steps.push(format!("ALTER TABLE {relation} VALIDATE CONSTRAINT {name};"));
            cleanup.push(format!("ALTER TABLE {relation} DROP CONSTRAINT {name};"));
        }
        steps.push(format!("ALTER TABLE {table} ATTACH PARTITION {child} {bound};"));
        steps.extend(cleanup);
        steps
    }

    /// Returns the key elements of a clause such as `PARTITION BY RANGE (a, b)`.
    fn partition_key(&self, table: &Name) -> Vec<String> {
        let clause = self
            .catalog
            .table(table)
            .and_then(|entry| entry.partition_by.clone())
            .unwrap_or_default();
        let inner = clause
            .split_once('(')
            .map(|(_, rest)| rest.trim_end_matches(')'))
            .unwrap_or_default();
        inner
            .split(',')
            .map(|key| {
                let (key, name) = (key.trim(), identifier::fold(key.trim()));
                if identifier::is_identifier_for(key, &name) {
                    name
                } else {
                    key.trim_matches('"').to_owned()
                }
            })
            .filter(|name| !name.is_empty())
            .collect()
    }

    /// Returns the table's valid, enforced CHECK conditions.
    fn checks(&self, table: &Name) -> Vec<&Expr> {
        let entry = self.catalog.table(table).into_iter();
        entry
            .flat_map(|entry| &entry.constraints)
            .filter(|constraint| !constraint.not_valid && !constraint.not_enforced)
            .filter_map(|constraint| match &constraint.kind {
                ConstraintKind::Check(condition) => Some(condition),
                _ => None,
            })
            .collect()
    }

    fn type_of(&self, table: &Name, column: &str) -> Option<&TypeName> {
        self.catalog.column(table, column).map(|column| &column.ty)
    }

    /// Analyzes detaching `child` from `table`, and suggests `CONCURRENTLY` where the server supports it.
    pub(super) fn detach(
        &mut self,
        table: &Name,
        child: &Name,
        concurrently: bool,
        finalize: bool,
    ) -> Effect {
        let child = self.catalog.resolve(child);
        let default = self.catalog.default_partition(table);
        // CONCURRENTLY requires PostgreSQL 14 and is not allowed if there is a default partition.
        let supports_concurrently = default.is_none() && self.context.version >= 14;
        let plain_detach =
            format!("SET lock_timeout = '100ms';\nALTER TABLE {table} DETACH PARTITION {child};");
        if concurrently || finalize {
            self.lock(&child, AccessExclusive);
            if concurrently && !supports_concurrently {
                let why = default.map_or_else(
                    || "DETACH ... CONCURRENTLY requires PostgreSQL 14 or later".to_owned(),
                    |default| {
                        format!("CONCURRENTLY cannot be used because default partition {default} exists")
                    },
                );
                let message = format!(
                    "{why}. A plain DETACH needs a brief ACCESS EXCLUSIVE lock on {table}, so set a short lock_timeout."
                );
                self.danger(table, "H58", message, plain_detach);
            } else if concurrently && self.context.in_transaction {
                self.report_transaction_block(table, "DETACH PARTITION ... CONCURRENTLY");
            }
            return Effect::brief(ShareUpdateExclusive);
        }
        self.lock(&child, AccessExclusive);
        if let Some(default) = &default {
            self.lock(default, AccessExclusive);
        }
        let mut message = format!(
            "The statement needs ACCESS EXCLUSIVE locks on {table} and {child}, and queries on all partitions queue behind it \
             while it waits for running queries."
        );
        if !supports_concurrently {
            self.danger(table, "H58", message, plain_detach);
            return Effect::brief(AccessExclusive);
        }
        message.push_str(
            " CONCURRENTLY does not block queries, and leaves the bound as a CHECK constraint on the detached table.",
        );
        let recipe = SafeSql {
            actions: vec![format!("DETACH PARTITION {child} CONCURRENTLY")],
            ..SafeSql::default()
        };
        self.danger(table, "H58", message, self.statements(table, &recipe).join("\n"));
        let replacement = if self.context.fix_version >= 14 {
            Replacement::SafeSql(recipe)
        } else {
            Replacement::Unavailable("CONCURRENTLY requires PostgreSQL 14; specify the version with --pg")
        };
        Effect {
            replacement,
            ..Effect::brief(AccessExclusive)
        }
    }
}
