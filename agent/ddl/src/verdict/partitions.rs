//! Analyzes ATTACH PARTITION and DETACH PARTITION.

use super::Judge;
use super::alter::Effect;
use super::bound::{Bound, Rows, same_condition};
use super::lock::LockMode::{AccessExclusive, ShareUpdateExclusive};
use super::recipe::{Instead, Recipe};
use crate::model::{ConstraintKind, Expr, Name, TypeName, identifier, quote};

impl Judge<'_> {
    pub(super) fn attach(&mut self, table: &Name, child: &Name, bound: &str) -> Effect {
        let child = self.catalog.resolve(child);
        self.lock(&child, AccessExclusive);
        let default = self
            .catalog
            .default_partition(table)
            .filter(|default| *default != child);
        let key = self.partition_key(table);
        let said = Bound::read(bound);
        let one_key = key.first().filter(|_| key.len() == 1);
        // The key may be an expression rather than a column.
        let rows = one_key
            .filter(|key| self.catalog.column(table, key).is_some())
            .and_then(|key| Rows::of(bound, key));
        let told = |checks: &[&Expr], condition: fn(&Rows) -> &str| {
            rows.as_ref().is_some_and(|rows| {
                checks
                    .iter()
                    .any(|check| same_condition(&check.sql, condition(rows)))
            })
        };
        let proving = one_key.zip(said.as_ref()).is_some_and(|(key, bound)| {
            let known = self.catalog.table(&child);
            let not_null = known.is_some_and(|known| known.is_not_null(key));
            bound.is_implied(key, self.type_of(&child, key), not_null, &self.checks(&child))
        }) || told(&self.checks(&child), |rows| &rows.within);
        let default_scanned = default.as_ref().is_some_and(|default| {
            let checks = self.checks(default);
            let excluded = one_key
                .zip(said.as_ref())
                .is_some_and(|(key, bound)| bound.is_excluded(key, self.type_of(default, key), &checks));
            !(excluded || told(&checks, |rows| &rows.outside))
        });
        if let Some(default) = &default {
            self.lock(default, AccessExclusive);
            if default_scanned {
                self.scan(default);
            }
        }
        let is_default = bound.trim().eq_ignore_ascii_case("default");
        let must_scan = !(proving || is_default && self.catalog.descendants(table).is_empty());
        if !self.catalog.fresh(&child) && must_scan || default_scanned {
            if must_scan {
                self.scan(&child);
            }
            let message = format!(
                "Every row of {} is checked against the partition bound while reads and writes are blocked{}. {}{}",
                if must_scan {
                    child.to_string()
                } else {
                    "the default partition".to_owned()
                },
                if must_scan && default_scanned {
                    ", as is every row of the default partition"
                } else {
                    ""
                },
                if rows.is_some() {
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
            let safe = rows.map_or_else(String::new, |rows| {
                let mut proofs = Vec::new();
                if must_scan {
                    proofs.push((&child, rows.within));
                }
                if let Some(default) = default.as_ref().filter(|_| default_scanned) {
                    proofs.push((default, rows.outside));
                }
                self.attach_with_proofs(table, &child, bound, &proofs).join("\n")
            });
            if default_scanned || !self.catalog.fresh(&child) {
                self.danger(table, "H56", message, safe);
            }
        }
        Effect::brief(ShareUpdateExclusive)
    }

    /// Returns SQL that adds and validates a CHECK constraint for each condition, attaches the partition, and drops the
    /// constraints.
    fn attach_with_proofs(
        &mut self,
        table: &Name,
        child: &Name,
        bound: &str,
        proofs: &[(&Name, String)],
    ) -> Vec<String> {
        let (mut steps, mut last) = (Vec::new(), Vec::new());
        for (of, condition) in proofs {
            let name = quote(&self.catalog.free_name(of, "bound", "check", &self.names));
            steps.push(format!(
                "ALTER TABLE {of} ADD CONSTRAINT {name} CHECK ({condition}) NOT VALID;"
            ));
            steps.push(format!("ALTER TABLE {of} VALIDATE CONSTRAINT {name};"));
            last.push(format!("ALTER TABLE {of} DROP CONSTRAINT {name};"));
        }
        steps.push(format!("ALTER TABLE {table} ATTACH PARTITION {child} {bound};"));
        steps.extend(last);
        steps
    }

    /// Returns the key elements of a clause such as `PARTITION BY RANGE (a, b)`.
    fn partition_key(&self, table: &Name) -> Vec<String> {
        let by = self
            .catalog
            .table(table)
            .and_then(|known| known.partition_by.clone())
            .unwrap_or_default();
        let inner = by
            .split_once('(')
            .map(|(_, rest)| rest.trim_end_matches(')'))
            .unwrap_or_default();
        inner
            .split(',')
            .map(|key| {
                let (key, name) = (key.trim(), identifier::fold(key.trim()));
                if identifier::names(key, &name) {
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
        let known = self.catalog.table(table).into_iter();
        known
            .flat_map(|known| &known.constraints)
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
        let possible = default.is_none() && self.at.version >= 14;
        let at_once = format!("SET lock_timeout = '100ms';\nALTER TABLE {table} DETACH PARTITION {child};");
        if concurrently || finalize {
            self.lock(&child, AccessExclusive);
            if concurrently && !possible {
                let why = default.map_or_else(
                    || "DETACH ... CONCURRENTLY requires PostgreSQL 14 or later".to_owned(),
                    |default| {
                        format!("CONCURRENTLY cannot be used because default partition {default} exists")
                    },
                );
                let message = format!(
                    "{why}. A plain DETACH needs a brief ACCESS EXCLUSIVE lock on {table}, so set a short lock_timeout."
                );
                self.danger(table, "H58", message, at_once);
            } else if concurrently && self.at.in_transaction {
                self.not_in_transaction(table, "DETACH PARTITION ... CONCURRENTLY");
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
        if !possible {
            self.danger(table, "H58", message, at_once);
            return Effect::brief(AccessExclusive);
        }
        message.push_str(
            " CONCURRENTLY does not block queries, and leaves the bound as a CHECK constraint on the detached table.",
        );
        let recipe = Recipe {
            actions: vec![format!("DETACH PARTITION {child} CONCURRENTLY")],
            ..Recipe::default()
        };
        self.danger(table, "H58", message, self.statements(table, &recipe).join("\n"));
        let instead = if self.at.fix_version >= 14 {
            Instead::Recipe(recipe)
        } else {
            Instead::Nothing("CONCURRENTLY requires PostgreSQL 14; specify the version with --pg")
        };
        Effect {
            instead,
            ..Effect::brief(AccessExclusive)
        }
    }
}
