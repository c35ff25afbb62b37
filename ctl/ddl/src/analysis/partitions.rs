//! Analyzes `ATTACH PARTITION` and `DETACH PARTITION` for the DDL linter.
//!
//! Nothing is executed. `lock` and `scan` record what the statement would do to a relation, and `danger` reports a
//! finding together with safer SQL. There are two lint rules (see `docs/ddl-rules.md`): `H56` for an attach that scans
//! a table while blocking it, and `H58` for a detach that blocks queries or cannot run concurrently.
//!
//! The returned `Effect` concerns the parent table. `Effect::brief` means that it is locked but neither scanned nor
//! rewritten.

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
        let default_partition = self
            .catalog
            .default_partition(table)
            .filter(|default_partition| *default_partition != child);
        let key = self.partition_key(table);
        // A CHECK constraint can prove a scan unnecessary in two ways: by its logic, which is compared with
        // `parsed_bound`, or by being the same condition as one of `bound_conditions`. Both need a single key.
        let parsed_bound = Bound::parse(bound);
        let single_key = key.first().filter(|_| key.len() == 1);

        // Express the bound as two SQL conditions: `within` for the new partition, and `outside` for the default
        // partition. This requires a single key that is a column rather than an expression.
        let bound_conditions = single_key
            .filter(|key| self.catalog.column(table, key).is_some())
            .and_then(|key| BoundConditions::from_bound(bound, key));
        // Tests whether a table has a CHECK constraint that equals `within` or `outside`. `condition` picks which.
        let has_matching_check = |check_conditions: &[&Expr], condition: fn(&BoundConditions) -> &str| {
            bound_conditions.as_ref().is_some_and(|bound_conditions| {
                check_conditions
                    .iter()
                    .any(|check| same_condition(&check.sql, condition(bound_conditions)))
            })
        };
        // The new partition needs no scan if its CHECK constraints prove that all its rows are inside the bound.
        let bound_is_implied = single_key.zip(parsed_bound.as_ref()).is_some_and(|(key, bound)| {
            let entry = self.catalog.table(&child);
            let not_null = entry.is_some_and(|entry| entry.is_not_null(key));
            bound.is_implied(
                key,
                self.type_of(&child, key),
                not_null,
                &self.check_conditions(&child),
            )
        }) || has_matching_check(&self.check_conditions(&child), |bound_conditions| {
            &bound_conditions.within
        });
        // The default partition is scanned unless its CHECK constraints prove that it has no row inside the bound.
        let default_scanned = default_partition.as_ref().is_some_and(|default_partition| {
            let check_conditions = self.check_conditions(default_partition);
            let excluded = single_key.zip(parsed_bound.as_ref()).is_some_and(|(key, bound)| {
                bound.is_excluded(key, self.type_of(default_partition, key), &check_conditions)
            });
            !(excluded || has_matching_check(&check_conditions, |bound_conditions| &bound_conditions.outside))
        });
        if let Some(default_partition) = &default_partition {
            self.lock(default_partition, AccessExclusive);
            if default_scanned {
                self.scan(default_partition);
            }
        }
        // The new partition is scanned unless its bound is implied, or it becomes a default partition without
        // siblings, which accepts every row.
        let attaches_as_default = bound.trim().eq_ignore_ascii_case("default");
        let child_scanned =
            !(bound_is_implied || attaches_as_default && self.catalog.descendants(table).is_empty());
        // Report the remaining scans. Scanning a table that the same migration file created (`is_new`) blocks nobody.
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
                if self.check_conditions(&child).is_empty() {
                    ""
                } else {
                    " (No existing CHECK constraint was found to imply the bound; `pgctl ddl plan` verifies this on a server.)"
                }
            );
            // Suggest SQL that avoids the scans with CHECK constraints. It is empty if the bound has no conditions.
            let safe_sql = bound_conditions.map_or_else(String::new, |bound_conditions| {
                let mut conditions = Vec::new();
                if child_scanned {
                    conditions.push((&child, bound_conditions.within));
                }
                if let Some(default_partition) = default_partition.as_ref().filter(|_| default_scanned) {
                    conditions.push((default_partition, bound_conditions.outside));
                }
                self.attach_with_checks(table, &child, bound, &conditions)
                    .join("\n")
            });
            if default_scanned || !self.catalog.is_new(&child) {
                self.danger(table, "H56", message, safe_sql);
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
        let key_list = clause
            .split_once('(')
            .map(|(_, rest)| rest.trim_end_matches(')'))
            .unwrap_or_default();
        key_list
            .split(',')
            .map(|key| {
                // A key that is an identifier yields the column's name. An expression is kept as text.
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
    fn check_conditions(&self, table: &Name) -> Vec<&Expr> {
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
    /// `concurrently` and `finalize` state whether the statement has those keywords.
    pub(super) fn detach(
        &mut self,
        table: &Name,
        child: &Name,
        concurrently: bool,
        finalize: bool,
    ) -> Effect {
        let child = self.catalog.resolve(child);
        let default_partition = self.catalog.default_partition(table);
        // CONCURRENTLY requires PostgreSQL 14 and is not allowed if there is a default partition.
        let supports_concurrently = default_partition.is_none() && self.context.version >= 14;
        let plain_detach =
            format!("SET lock_timeout = '100ms';\nALTER TABLE {table} DETACH PARTITION {child};");
        // These forms do not block queries on the parent. Report them only where they would fail.
        if concurrently || finalize {
            self.lock(&child, AccessExclusive);
            if concurrently && !supports_concurrently {
                let why = default_partition.map_or_else(
                    || "DETACH ... CONCURRENTLY requires PostgreSQL 14 or later".to_owned(),
                    |default_partition| {
                        format!(
                            "CONCURRENTLY cannot be used because default partition {default_partition} exists"
                        )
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
        if let Some(default_partition) = &default_partition {
            self.lock(default_partition, AccessExclusive);
        }
        // The plain form blocks queries. Suggest `CONCURRENTLY` if possible, and otherwise a short lock timeout.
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
        let concurrent_detach = SafeSql {
            actions: vec![format!("DETACH PARTITION {child} CONCURRENTLY")],
            ..SafeSql::default()
        };
        self.danger(
            table,
            "H58",
            message,
            self.statements(table, &concurrent_detach).join("\n"),
        );
        // An automatic fix must also work on `fix_version`, the oldest major version that has to accept it.
        let replacement = if self.context.fix_version >= 14 {
            Replacement::SafeSql(concurrent_detach)
        } else {
            Replacement::Unavailable("CONCURRENTLY requires PostgreSQL 14; specify the version with --pg")
        };
        Effect {
            replacement,
            ..Effect::brief(AccessExclusive)
        }
    }
}
