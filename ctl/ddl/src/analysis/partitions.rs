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

/// A partition bound on a single key. A CHECK constraint can prove a scan unnecessary in two ways: by its logic, which
/// is compared with `parsed`, or by being the same as one of `conditions`.
struct SingleKeyBound {
    key: String,
    parsed: Option<Bound>,
    /// `None` if the key is an expression rather than a column.
    conditions: Option<BoundConditions>,
}

/// The tables that PostgreSQL scans to attach a partition.
struct AttachScans {
    child: bool,
    default_partition: Option<Name>,
}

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
        if let Some(default_partition) = &default_partition {
            self.lock(default_partition, AccessExclusive);
        }
        let key_bound = self.single_key_bound(table, bound);
        let accepts_every_row =
            bound.trim().eq_ignore_ascii_case("default") && self.catalog.descendants(table).is_empty();
        let is_implied = key_bound
            .as_ref()
            .is_some_and(|key_bound| self.checks_imply(&child, key_bound));
        let scans = AttachScans {
            child: !is_implied && !accepts_every_row,
            default_partition: default_partition.filter(|partition| {
                key_bound
                    .as_ref()
                    .is_none_or(|key_bound| !self.checks_exclude(partition, key_bound))
            }),
        };
        if let Some(default_partition) = &scans.default_partition {
            self.scan(default_partition);
        }
        if scans.child {
            self.scan(&child);
        }
        // Scanning a table that the same migration file created blocks no other session.
        let blocks_child = scans.child && !self.catalog.is_new(&child);
        if blocks_child || scans.default_partition.is_some() {
            let conditions = key_bound.and_then(|key_bound| key_bound.conditions);
            let message = self.attach_scan_message(&child, &scans, conditions.as_ref());
            let safe_sql = match &conditions {
                Some(conditions) => self.attach_with_checks(table, &child, bound, &scans, conditions),
                None => String::new(),
            };
            self.danger(table, "H56", message, safe_sql);
        }
        Effect::brief(ShareUpdateExclusive)
    }

    fn single_key_bound(&self, table: &Name, bound: &str) -> Option<SingleKeyBound> {
        let [key] = <[String; 1]>::try_from(self.partition_key(table)).ok()?;
        let key_column = self.catalog.column(table, &key);
        Some(SingleKeyBound {
            parsed: Bound::parse(bound),
            conditions: key_column.and_then(|_| BoundConditions::from_bound(bound, &key)),
            key,
        })
    }

    /// Returns whether the CHECK constraints of `table` prove that all its rows are inside the bound.
    fn checks_imply(&self, table: &Name, bound: &SingleKeyBound) -> bool {
        let (key, checks) = (&bound.key, self.check_conditions(table));
        let (key_type, not_null) = (self.type_of(table, key), self.is_not_null(table, key));
        bound
            .parsed
            .as_ref()
            .is_some_and(|parsed| parsed.is_implied(key, key_type, not_null, &checks))
            || bound
                .conditions
                .as_ref()
                .is_some_and(|conditions| has_condition(&checks, &conditions.within))
    }

    /// Returns whether the CHECK constraints of `table` prove that none of its rows is inside the bound.
    fn checks_exclude(&self, table: &Name, bound: &SingleKeyBound) -> bool {
        let (key, checks) = (&bound.key, self.check_conditions(table));
        let key_type = self.type_of(table, key);
        bound
            .parsed
            .as_ref()
            .is_some_and(|parsed| parsed.is_excluded(key, key_type, &checks))
            || bound
                .conditions
                .as_ref()
                .is_some_and(|conditions| has_condition(&checks, &conditions.outside))
    }

    fn attach_scan_message(
        &self,
        child: &Name,
        scans: &AttachScans,
        conditions: Option<&BoundConditions>,
    ) -> String {
        let scanned = if scans.child {
            child.to_string()
        } else {
            "the default partition".to_owned()
        };
        let also_scanned = if scans.child && scans.default_partition.is_some() {
            ", as is every row of the default partition"
        } else {
            ""
        };
        let advice = if conditions.is_some() {
            "A valid CHECK constraint that implies the bound avoids the scan."
        } else {
            "For a default, hash, expression or multicolumn bound, pgctl cannot suggest a CHECK constraint that avoids \
             the scan."
        };
        let existing_checks = if self.check_conditions(child).is_empty() {
            ""
        } else {
            " (No existing CHECK constraint was found to imply the bound; `pgctl ddl plan` verifies this on a server.)"
        };
        format!(
            "Every row of {scanned} is checked against the partition bound while reads and writes are \
             blocked{also_scanned}. {advice}{existing_checks}"
        )
    }

    /// Returns SQL that adds and validates a CHECK constraint on each scanned table, attaches the partition, and drops
    /// the constraints.
    fn attach_with_checks(
        &self,
        table: &Name,
        child: &Name,
        bound: &str,
        scans: &AttachScans,
        conditions: &BoundConditions,
    ) -> String {
        let mut checks = Vec::new();
        if scans.child {
            checks.push((child, &conditions.within));
        }
        if let Some(default_partition) = &scans.default_partition {
            checks.push((default_partition, &conditions.outside));
        }
        let (mut steps, mut cleanup) = (Vec::new(), Vec::new());
        for (relation, condition) in checks {
            let name = quote(&self.catalog.choose_name(relation, "bound", "check", &self.names));
            steps.push(format!(
                "ALTER TABLE {relation} ADD CONSTRAINT {name} CHECK ({condition}) NOT VALID;"
            ));
            steps.push(format!("ALTER TABLE {relation} VALIDATE CONSTRAINT {name};"));
            cleanup.push(format!("ALTER TABLE {relation} DROP CONSTRAINT {name};"));
        }
        steps.push(format!("ALTER TABLE {table} ATTACH PARTITION {child} {bound};"));
        steps.extend(cleanup);
        steps.join("\n")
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
        self.lock(&child, AccessExclusive);
        if concurrently {
            self.check_concurrent_detach(table, &child);
        }
        if concurrently || finalize {
            return Effect::brief(ShareUpdateExclusive);
        }
        self.blocking_detach(table, &child)
    }

    fn concurrent_detach_blocker(&self, table: &Name) -> Option<String> {
        if let Some(default_partition) = self.catalog.default_partition(table) {
            Some(format!(
                "CONCURRENTLY cannot be used because default partition {default_partition} exists"
            ))
        } else if self.context.version < 14 {
            Some("DETACH ... CONCURRENTLY requires PostgreSQL 14 or later".to_owned())
        } else {
            None
        }
    }

    /// A concurrent detach does not block queries on the parent, so it is reported only where it would fail.
    fn check_concurrent_detach(&mut self, table: &Name, child: &Name) {
        if let Some(why) = self.concurrent_detach_blocker(table) {
            let message = format!(
                "{why}. A plain DETACH needs a brief ACCESS EXCLUSIVE lock on {table}, so set a short lock_timeout."
            );
            self.danger(table, "H58", message, detach_with_timeout_sql(table, child));
        } else if self.context.in_transaction {
            self.report_transaction_block(table, "DETACH PARTITION ... CONCURRENTLY");
        }
    }

    /// Suggests `CONCURRENTLY` if possible, and otherwise a short lock timeout.
    fn blocking_detach(&mut self, table: &Name, child: &Name) -> Effect {
        if let Some(default_partition) = self.catalog.default_partition(table) {
            self.lock(&default_partition, AccessExclusive);
        }
        let mut message = format!(
            "The statement needs ACCESS EXCLUSIVE locks on {table} and {child}, and queries on all partitions queue behind it \
             while it waits for running queries."
        );
        if self.concurrent_detach_blocker(table).is_some() {
            self.danger(table, "H58", message, detach_with_timeout_sql(table, child));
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

fn has_condition(checks: &[&Expr], condition: &str) -> bool {
    checks.iter().any(|check| same_condition(&check.sql, condition))
}

fn detach_with_timeout_sql(table: &Name, child: &Name) -> String {
    format!("SET lock_timeout = '100ms';\nALTER TABLE {table} DETACH PARTITION {child};")
}
