//! Analyzes `ADD COLUMN` and `SET NOT NULL` for the DDL linter: their locks, whether they scan or rewrite the table,
//! and which safer SQL to suggest. Strings such as `H03` are lint rule IDs (see `docs/ddl-rules.md`).
//!
//! `self.catalog` models the schema, and is `complete` if it was loaded from a dump. `add_relation_finding` reports a
//! finding (a lint message), and `danger` reports one of the severity `Danger`. Their last argument is suggested SQL,
//! which may be empty. `Effect::brief` means that a subcommand takes its lock, but neither scans nor rewrites.

use super::alter::Effect;
use super::lock::LockMode::{AccessExclusive, ShareRowExclusive};
use super::safe_sql::Replacement;
use super::{Analyzer, Severity};
use crate::catalog::Table;
use crate::model::{Column, Constraint, ConstraintKind, Expr, Generated, Name, TypeName, quote};

/// Whether an expression calls a volatile function. A volatile column default forces a table rewrite.
enum Volatility {
    NonVolatile,
    Volatile,
    /// The expression calls the named function, whose volatility is unknown.
    Unknown(String),
}

/// The rule ID and message of a dangerous finding.
type Danger = (&'static str, String);

impl Analyzer<'_> {
    fn volatility(&self, expr: &Expr) -> Volatility {
        let mut unknown = None;
        for call in &expr.calls {
            match self.catalog.volatile(call) {
                Some(true) => return Volatility::Volatile,
                Some(false) => {}
                None => unknown = Some(call.clone()),
            }
        }
        unknown.map_or(Volatility::NonVolatile, Volatility::Unknown)
    }

    /// Reports the findings for `ADD COLUMN`, and returns its `Effect`: the lock that it takes, and whether it scans or
    /// rewrites the table.
    pub(super) fn add_column(&mut self, table: &Name, column: &Column) -> Effect {
        let name = &column.name;
        let default_rewrite = self.default_rewrite(column);
        let default_forces_rewrite = default_rewrite.is_some();
        let rewrites = [
            default_rewrite,
            generated_rewrite(column),
            self.domain_rewrite(&column.ty),
        ];
        let mut dangers: Vec<Danger> = rewrites.into_iter().flatten().collect();
        let mut effect = match dangers.is_empty() {
            true => Effect::brief(AccessExclusive),
            false => Effect::rewriting(),
        };
        self.check_new_column_type(table, column);
        for constraint in &column.constraints {
            if let Some(danger) = self.new_column_constraint(table, column, &constraint.kind) {
                dangers.push(danger);
                effect.scan = true;
            }
        }
        // The dangers share one suggestion: SQL that adds the column in safe steps.
        if !dangers.is_empty() {
            let safe_sql = self.column_in_steps(table, column, default_forces_rewrite);
            for (rule, message) in dangers {
                self.danger(table, rule, message, safe_sql.clone());
            }
        }
        if let Some(publication) = self.catalog.publication_of(table).map(str::to_owned) {
            let message = format!(
                "{table} is published by {publication}, and replication stops until the subscriber also has column {name}. Add \
                 the column on the subscriber first."
            );
            self.add_relation_finding(table, "H79", Severity::Warning, message, String::new());
        }
        effect
    }

    /// A volatile default is evaluated for each row, which rewrites the table.
    fn default_rewrite(&self, column: &Column) -> Option<Danger> {
        let default = column.default.as_ref()?;
        let message = match self.volatility(default) {
            Volatility::NonVolatile => return None,
            Volatility::Volatile => format!(
                "{} is evaluated for each row, so the table and all its indexes are rewritten while reads and writes \
                 are blocked.",
                default.sql
            ),
            Volatility::Unknown(function) => format!(
                "The volatility of {function}() is unknown. If it is volatile (the default for functions), the table \
                 is rewritten while reads and writes are blocked."
            ),
        };
        Some(("H03", message))
    }

    /// A domain with constraints rewrites the table.
    fn domain_rewrite(&self, ty: &TypeName) -> Option<Danger> {
        if !self.catalog.domain_of(ty)?.constrained {
            return None;
        }
        let message = format!(
            "{ty} is a domain with constraints, so PostgreSQL rewrites the table to check them while reads and writes \
             are blocked."
        );
        Some(("H11", message))
    }

    /// Reports `json`, and a type that may be a domain with constraints because the catalog is not complete.
    fn check_new_column_type(&mut self, table: &Name, column: &Column) {
        let ty = &column.ty;
        if self.catalog.domain_of(ty).is_none() && !self.catalog.complete && !is_built_in(ty) && !ty.array {
            let message = format!(
                "Type {ty} is unknown. If it is a domain with a constraint, the table is rewritten. Use --schema to \
                 check."
            );
            self.add_relation_finding(table, "H11", Severity::Advice, message, String::new());
        }
        if ty.base == "json" {
            let message = "Type json has no equality operator, so SELECT DISTINCT, GROUP BY and UNION on this column \
                           fail. Use jsonb.";
            let safe_sql = format!("ALTER TABLE {table} ADD COLUMN {} jsonb;", quote(&column.name));
            self.add_relation_finding(table, "H12", Severity::Warning, message.to_owned(), safe_sql);
        }
    }

    /// Analyzes a constraint of a new column. Returns a danger if the constraint makes PostgreSQL scan the table.
    fn new_column_constraint(
        &mut self,
        table: &Name,
        column: &Column,
        kind: &ConstraintKind,
    ) -> Option<Danger> {
        match kind {
            // Existing rows are checked if they get no value, or only a virtual one, which may be NULL.
            ConstraintKind::NotNull { .. }
                if !fills_existing_rows(column)
                    || matches!(column.generated, Some(Generated::Virtual(_))) =>
            {
                let message = format!(
                    "Column {} has no default, so the NOT NULL check, which blocks reads and writes, fails if the \
                     table has any rows.",
                    column.name
                );
                Some(("H02", message))
            }
            ConstraintKind::Check(_) => {
                let message =
                    "The CHECK constraint is validated against every row while reads and writes are blocked.";
                Some(("H07", message.to_owned()))
            }
            ConstraintKind::Unique { .. } | ConstraintKind::PrimaryKey { .. } => {
                let message = "The constraint's index is built while reads and writes are blocked.";
                Some(("H08", message.to_owned()))
            }
            ConstraintKind::ForeignKey { parent, .. } => self.new_column_foreign_key(table, column, parent),
            // This leaves NOT NULL on a column that gets a value, and exclusion constraints.
            _ => None,
        }
    }

    /// Analyzes the foreign key of a new column. It is validated only if existing rows get a value.
    fn new_column_foreign_key(&mut self, table: &Name, column: &Column, parent: &Name) -> Option<Danger> {
        let parent = self.catalog.resolve(parent);
        self.lock(&parent, ShareRowExclusive);
        let danger = if fills_existing_rows(column) {
            self.scan_for_foreign_key(table, &parent);
            let message = format!(
                "Every row immediately references {parent}, and validation blocks reads and writes on {table} and \
                 writes on {parent}."
            );
            Some(("H10", message))
        } else {
            let message = format!(
                "The statement holds a lock on {table} while waiting for {parent}. It can deadlock with a \
                 transaction that locks them in the opposite order."
            );
            self.add_relation_finding(table, "H09", Severity::Warning, message, String::new());
            None
        };
        self.check_foreign_key_index(table, std::slice::from_ref(&column.name));
        danger
    }

    /// Reports the table scan of `SET NOT NULL`, unless an existing constraint lets PostgreSQL skip it.
    pub(super) fn set_not_null(&mut self, table: &Name, column: &str) -> Effect {
        let known_table = self.catalog.table(table);
        if known_table.is_some_and(|known_table| proves_not_null(known_table, column)) {
            return Effect::brief(AccessExclusive);
        }
        let existing = known_table.map_or_else(Vec::new, |it| not_null_constraints(it, column));
        // From PostgreSQL 18 on, a NOT NULL constraint can be NOT VALID.
        if self.context.version >= 18 && existing.iter().any(|constraint| constraint.not_valid) {
            let name = existing.first().and_then(|constraint| constraint.name.clone());
            let name = name.unwrap_or_else(|| format!("{}_{column}_not_null", table.name));
            self.suggest_validating_not_null(table, column, &name);
            return Effect::scanning(AccessExclusive);
        }
        let message =
            format!("{table} is scanned for NULL values in {column} while reads and writes are blocked.");
        let safe_steps = self.not_null(table, column);
        let safe_sql = self.statements(table, &safe_steps).join("\n");
        self.danger(table, "H17", message, safe_sql);
        Effect {
            replacement: Replacement::SafeSql(safe_steps),
            ..Effect::scanning(AccessExclusive)
        }
    }

    fn suggest_validating_not_null(&mut self, table: &Name, column: &str, constraint_name: &str) {
        let message = format!(
            "The statement validates the existing NOT NULL constraint on {column} while reads and writes are blocked. \
             VALIDATE CONSTRAINT does not block them."
        );
        let safe_sql = self.alter(
            table,
            &[format!("VALIDATE CONSTRAINT {}", quote(constraint_name))],
        );
        self.danger(table, "H19", message, safe_sql);
    }
}

fn not_null_constraints<'t>(table: &'t Table, column: &str) -> Vec<&'t Constraint> {
    let constraints = table.constraints.iter();
    constraints
        .filter(|it| matches!(&it.kind, ConstraintKind::NotNull { column: named } if named == column))
        .collect()
}

/// Returns whether existing rows get a value other than NULL in a new column.
fn fills_existing_rows(column: &Column) -> bool {
    let has_default = column.default.as_ref().is_some_and(|default| !default.is_null());
    has_default || column.ty.is_serial() || column.generated.is_some()
}

/// Sequences and stored expressions rewrite the table, but virtual columns do not.
fn generated_rewrite(column: &Column) -> Option<Danger> {
    if column.ty.is_serial() || column.generated == Some(Generated::Identity) {
        let message = "Every row gets a value from a sequence, so the table is rewritten while reads and writes are \
            blocked. Adding a plain column and then setting a default avoids the rewrite.";
        return Some(("H04", message.to_owned()));
    }
    if let Some(Generated::Stored(_)) = &column.generated {
        let message = format!(
            "The value of {} is computed and stored for every row, so the table is rewritten while reads and \
             writes are blocked.",
            column.name
        );
        return Some(("H05", message));
    }
    None
}

/// Returns whether the column is already `NOT NULL` or has a valid, enforced `CHECK (column IS NOT NULL)`.
fn proves_not_null(table: &Table, column: &str) -> bool {
    table.is_not_null(column)
        || table.constraints.iter().any(|constraint| {
            !constraint.not_valid
                && !constraint.not_enforced
                && matches!(&constraint.kind, ConstraintKind::Check(expr) if expr.is_not_null_test_of(column))
        })
}

/// Returns whether the type is a well-known one and therefore not a domain. The empty name is the placeholder for a
/// column of a partition or typed table, whose type is defined elsewhere.
fn is_built_in(ty: &TypeName) -> bool {
    const BUILTIN_TYPES: &[&str] = &[
        "int2",
        "int4",
        "int8",
        "float4",
        "float8",
        "numeric",
        "bool",
        "text",
        "varchar",
        "bpchar",
        "bit",
        "varbit",
        "timestamp",
        "timestamptz",
        "time",
        "timetz",
        "date",
        "interval",
        "json",
        "jsonb",
        "uuid",
        "bytea",
        "inet",
        "cidr",
        "macaddr",
        "macaddr8",
        "money",
        "xml",
        "tsvector",
        "tsquery",
        "point",
        "line",
        "lseg",
        "box",
        "path",
        "polygon",
        "circle",
        "oid",
        "name",
        "citext",
        "hstore",
        "int4range",
        "int8range",
        "numrange",
        "tsrange",
        "tstzrange",
        "daterange",
        "serial",
        "bigserial",
        "smallserial",
        "pg_lsn",
        "regclass",
        "",
    ];
    BUILTIN_TYPES.contains(&ty.base.as_str())
}
