//! Columns: added, and made NOT NULL.

use super::alter::Effect;
use super::lock::LockMode::{AccessExclusive, ShareRowExclusive};
use super::recipe::Instead;
use super::{Judge, Severity};
use crate::catalog::Table;
use crate::model::{Column, ConstraintKind, Expr, Generated, Name, TypeName, quote};

enum Default {
    Steady,
    Volatile,
    Unknown(String),
}

impl Judge<'_> {
    fn volatility(&self, expr: &Expr) -> Default {
        let mut unknown = None;
        for call in &expr.calls {
            match self.catalog.volatile(call) {
                Some(true) => return Default::Volatile,
                Some(false) => {}
                None => unknown = Some(call.clone()),
            }
        }
        unknown.map_or(Default::Steady, Default::Unknown)
    }

    pub(super) fn add_column(&mut self, table: &Name, column: &Column) -> Effect {
        let mut effect = Effect::brief(AccessExclusive);
        let name = &column.name;
        let ty = &column.ty;
        let mut fills = column.default.as_ref().is_some_and(|default| !default.is_null());
        let mut dangers: Vec<(&'static str, String)> = Vec::new();
        let mut costly_default = false;
        if let Some(default) = &column.default {
            let rewrite = match self.volatility(default) {
                Default::Steady => None,
                Default::Volatile => Some(format!(
                    "{} gives every row its own value, so the whole table and all its indexes are written anew while \
                     nobody can read or write it.",
                    default.sql
                )),
                Default::Unknown(function) => Some(format!(
                    "Whether {function}() is volatile is not known here. If it is (the default for functions), the \
                     whole table is written anew while nobody can read or write it."
                )),
            };
            if let Some(message) = rewrite {
                dangers.push(("H03", message));
                costly_default = true;
                effect = Effect::rewriting();
            }
        }
        match &column.generated {
            _ if ty.is_serial() || column.generated == Some(Generated::Identity) => {
                fills = true;
                let message = "Every row gets its number from a sequence, so the whole table is written anew while nobody can \
                     read or write it. A plain column with a default afterwards costs nothing.".to_string();
                dangers.push(("H04", message));
                effect = Effect::rewriting();
            }
            Some(Generated::Stored(_)) => {
                fills = true;
                let message = format!(
                    "The value of {name} is computed and stored for every row: the whole table is written anew while \
                     nobody can read or write it."
                );
                dangers.push(("H05", message));
                effect = Effect::rewriting();
            }
            Some(Generated::Virtual(_)) => fills = true,
            _ => {}
        }
        if let Some(domain) = self.catalog.domain_of(ty) {
            if domain.constrained {
                let message = format!(
                    "{ty} is a domain with constraints: PostgreSQL writes the whole table anew to check them, while \
                     nobody can read or write it."
                );
                dangers.push(("H11", message));
                effect = Effect::rewriting();
            }
        } else if !self.catalog.complete && !is_built_in(ty) && !ty.array {
            let message = format!(
                "{ty} is not known here. If it is a domain with a constraint, the whole table is written anew: --schema \
                 would tell."
            );
            self.find(table, "H11", Severity::Advice, message, String::new());
        }
        if ty.base == "json" {
            let message = "json has no equality: SELECT DISTINCT, GROUP BY and UNION over this table will fail. jsonb has."
                .to_owned();
            let safe = format!("ALTER TABLE {table} ADD COLUMN {} jsonb;", quote(name));
            self.find(table, "H12", Severity::Warning, message, safe);
        }
        for constraint in &column.constraints {
            match &constraint.kind {
                ConstraintKind::NotNull { .. }
                    if !fills || matches!(column.generated, Some(Generated::Virtual(_))) =>
                {
                    let message = format!(
                        "Every row is looked at under a lock that stops reads and writes, and the first one makes it \
                         fail: {name} has no default."
                    );
                    dangers.push(("H02", message));
                    effect.scan = true;
                }
                ConstraintKind::Check(_) => {
                    let message =
                        "The CHECK is tested on every row while nobody can read or write the table."
                            .to_owned();
                    dangers.push(("H07", message));
                    effect.scan = true;
                }
                ConstraintKind::Unique { .. } | ConstraintKind::PrimaryKey { .. } => {
                    let message = "Its index is built while nobody can read or write the table.".to_owned();
                    dangers.push(("H08", message));
                    effect.scan = true;
                }
                ConstraintKind::ForeignKey { parent, .. } => {
                    let parent = self.catalog.resolve(parent);
                    self.lock(&parent, ShareRowExclusive);
                    if fills {
                        let message = format!(
                            "Every row refers to {parent} at once: both tables are checked while nobody can read or \
                             write {table} or write {parent}."
                        );
                        dangers.push(("H10", message));
                        effect.scan = true;
                        self.scan_for_foreign_key(table, &parent);
                    } else {
                        let message = format!(
                            "It locks two tables, {table} and {parent}, and waits for the second while holding the \
                             first. Two changes that lock them in different orders deadlock."
                        );
                        self.find(table, "H09", Severity::Warning, message, String::new());
                    }
                    self.unindexed_key(table, std::slice::from_ref(name));
                }
                _ => {}
            }
        }
        if !dangers.is_empty() {
            let safe = self.column_in_steps(table, column, costly_default);
            for (rule, message) in dangers {
                self.danger(table, rule, message, safe.clone());
            }
        }
        if let Some(publication) = self.catalog.publication_of(table).map(str::to_owned) {
            let message = format!(
                "{table} is published by {publication}: until the subscriber has {name} too, its replication stops. Add \
                 the column there first."
            );
            self.find(table, "H79", Severity::Warning, message, String::new());
        }
        effect
    }

    pub(super) fn set_not_null(&mut self, table: &Name, column: &str) -> Effect {
        let known = self.catalog.table(table);
        let not_valid = known.is_some_and(|known| {
            known.constraints.iter().any(|constraint| {
                constraint.not_valid
                    && matches!(&constraint.kind, ConstraintKind::NotNull { column: named } if named == column)
            })
        });
        if known.is_some_and(|known| proves_not_null(known, column)) {
            return Effect::brief(AccessExclusive);
        }
        let mut effect = Effect::scanning(AccessExclusive);
        if not_valid && self.at.version >= 18 {
            let message = format!(
                "{column} has a NOT NULL that is not valid yet, and this validates it under a lock that stops reads \
                 and writes. VALIDATE does it under one that does not."
            );
            let name = known
                .and_then(|known| {
                    known
                        .constraints
                        .iter()
                        .find(|other| matches!(&other.kind, ConstraintKind::NotNull { column: named } if named == column))
                })
                .and_then(|constraint| constraint.name.clone())
                .unwrap_or_else(|| format!("{}_{column}_not_null", table.name));
            self.danger(
                table,
                "H19",
                message,
                self.alter(table, &[format!("VALIDATE CONSTRAINT {}", quote(&name))]),
            );
        } else {
            let message = format!(
                "Every row of {table} is read while nobody can read or write it, to see that {column} has no NULL."
            );
            let recipe = self.not_null(table, column);
            self.danger(table, "H17", message, self.statements(table, &recipe).join("\n"));
            effect.instead = Instead::Recipe(recipe);
        }
        effect
    }
}

fn proves_not_null(table: &Table, column: &str) -> bool {
    table.is_not_null(column)
        || table.constraints.iter().any(|constraint| {
            !constraint.not_valid
                && !constraint.not_enforced
                && matches!(&constraint.kind, ConstraintKind::Check(expr) if expr.is_not_null_test_of(column))
        })
}

fn is_built_in(ty: &TypeName) -> bool {
    const KNOWN: &[&str] = &[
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
    KNOWN.contains(&ty.base.as_str())
}
