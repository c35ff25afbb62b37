//! Generates the SQL that the DDL linter suggests in place of a table rewrite. The SQL adds a column and backfills it
//! (sets its value in existing rows, in batches) without blocking other sessions for long.

use super::Analyzer;
use super::safe_sql::{EXPAND_HINT, Replacement};
use crate::model::{Column, Constraint, ConstraintKind, Expr, Generated, Name, TypeName, identifier, quote};

/// The comment that precedes an UPDATE of all rows.
const IN_BATCHES: &str = "-- in batches, each committed:";

/// The source of a new column's values.
#[derive(Clone, Copy)]
enum ValueSource<'c> {
    Sequence,
    Stored(&'c Expr),
    Virtual(&'c Expr),
    VolatileDefault(&'c Expr),
    /// Applies to the existing rows immediately, so NOT NULL can be part of the same statement.
    ConstantDefault(&'c Expr),
    NoDefault,
}

impl<'c> ValueSource<'c> {
    fn of(column: &'c Column, default_forces_rewrite: bool) -> ValueSource<'c> {
        if column.ty.is_serial() {
            return ValueSource::Sequence;
        }
        let default = column.default.as_ref().filter(|default| !default.is_null());
        match (&column.generated, default) {
            (Some(Generated::Identity), _) => ValueSource::Sequence,
            (Some(Generated::Stored(value)), _) => ValueSource::Stored(value),
            (Some(Generated::Virtual(value)), _) => ValueSource::Virtual(value),
            (None, Some(default)) if default_forces_rewrite => ValueSource::VolatileDefault(default),
            (None, Some(default)) => ValueSource::ConstantDefault(default),
            (None, None) => ValueSource::NoDefault,
        }
    }
}

impl Analyzer<'_> {
    /// Returns SQL that adds the column with its default and constraints, in steps that each hold locks only briefly:
    /// add the column, fill it, make it NOT NULL, and add the other constraints.
    ///
    /// `default_forces_rewrite` is whether the default may be volatile, which would force a table rewrite.
    pub(super) fn column_in_steps(
        &mut self,
        table: &Name,
        column: &Column,
        default_forces_rewrite: bool,
    ) -> String {
        self.names.columns.push(column.name.clone());
        // A domain with constraints would force a table rewrite, so the column gets the domain's base type instead.
        let domain = self
            .catalog
            .domain_of(&column.ty)
            .filter(|domain| domain.constrained);
        let ty = domain.map_or_else(
            || column.ty.without_serial().to_owned(),
            |domain| domain.base.to_string(),
        );
        let source = ValueSource::of(column, default_forces_rewrite);
        let mut steps = self.add_and_fill_sql(table, column, &ty, source);
        if domain.is_some() {
            steps
                .push("-- add the domain's constraint as a CHECK ... NOT VALID, then VALIDATE it".to_owned());
        }
        if needs_not_null_step(column, source) {
            let safe_form = self.not_null(table, &column.name);
            steps.extend(self.statements(table, &safe_form));
        }
        for constraint in &column.constraints {
            steps.extend(self.nonblocking_constraint_sql(table, constraint));
        }
        steps.join("\n")
    }

    /// Returns SQL that adds the column with the type `ty`, and gives it a value in all rows.
    fn add_and_fill_sql(
        &self,
        table: &Name,
        column: &Column,
        ty: &str,
        source: ValueSource<'_>,
    ) -> Vec<String> {
        let name = quote(&column.name);
        let collation = column
            .collation
            .as_ref()
            .map_or_else(String::new, |collation| format!(" COLLATE {collation}"));
        let add_column =
            |clauses: &str| self.alter(table, &[format!("ADD COLUMN {name} {ty}{collation}{clauses}")]);
        let set_default =
            |value: &str| self.alter(table, &[format!("ALTER COLUMN {name} SET DEFAULT {value}")]);
        match source {
            ValueSource::Sequence => {
                let sequence =
                    table.in_same_schema(self.catalog.choose_name(table, &column.name, "seq", &self.names));
                let next_value = format!("nextval({})", pg_quote::literal(&sequence.to_string()));
                vec![
                    format!("CREATE SEQUENCE {sequence} AS {ty};"),
                    add_column(""),
                    format!("ALTER SEQUENCE {sequence} OWNED BY {table}.{name};"),
                    set_default(&next_value),
                    backfill_sql(table, &name, &next_value),
                ]
            }
            ValueSource::Stored(value) => {
                let mut steps = vec![add_column("")];
                steps.extend(self.sync_trigger_sql(table, &column.name, &value.sql));
                steps.push(backfill_sql(table, &name, &value.sql));
                steps
            }
            ValueSource::Virtual(value) => {
                vec![add_column(&format!(
                    " GENERATED ALWAYS AS ({}) VIRTUAL",
                    value.sql
                ))]
            }
            ValueSource::VolatileDefault(default) => vec![
                add_column(""),
                set_default(&default.sql),
                backfill_sql(table, &name, &default.sql),
            ],
            ValueSource::ConstantDefault(default) => {
                let not_null = if declares_not_null(column) {
                    " NOT NULL"
                } else {
                    ""
                };
                vec![add_column(&format!(" DEFAULT {}{not_null}", default.sql))]
            }
            ValueSource::NoDefault if declares_not_null(column) => vec![
                add_column(""),
                "-- backfill in batches, each committed; then:".to_owned(),
            ],
            ValueSource::NoDefault => vec![add_column("")],
        }
    }

    fn nonblocking_constraint_sql(&mut self, table: &Name, constraint: &Constraint) -> Vec<String> {
        match &constraint.kind {
            ConstraintKind::Check(_) | ConstraintKind::ForeignKey { .. } => {
                let safe_form = self.not_valid_first(table, constraint);
                self.statements(table, &safe_form)
            }
            ConstraintKind::Unique { .. } | ConstraintKind::PrimaryKey { .. } => {
                match self.key_with_concurrent_index(table, constraint) {
                    Replacement::SafeSql(safe_form) => self.statements(table, &safe_form),
                    Replacement::Unchanged | Replacement::Unavailable(_) => {
                        self.partitioned_key_sql(table, constraint)
                    }
                }
            }
            ConstraintKind::NotNull { .. } | ConstraintKind::Exclude { .. } => Vec::new(),
        }
    }

    /// Returns SQL for a trigger that sets the column on every write.
    fn sync_trigger_sql(&self, table: &Name, column: &str, value: &str) -> Vec<String> {
        let function = table.in_same_schema(format!("{}_{column}", table.name));
        vec![
            sync_function_sql("CREATE", &function, table, column, value),
            format!(
                "CREATE TRIGGER {} BEFORE INSERT OR UPDATE ON {table} FOR EACH ROW EXECUTE FUNCTION {function}();",
                quote(column)
            ),
        ]
    }

    /// Returns SQL that changes a column's type through a shadow column: a second column of the new type, which is
    /// synchronized by a trigger, backfilled in batches, and then swapped in.
    pub(super) fn shadow_column(
        &self,
        table: &Name,
        column: &str,
        ty: &TypeName,
        collation: Option<&str>,
        using: Option<&Expr>,
    ) -> String {
        let value = using.map_or_else(
            || format!("{}::{}", quote(column), ty.without_serial()),
            |expr| expr.sql.clone(),
        );
        let new = identifier::with_suffix(column, "_new");
        let collation = collation.map_or_else(String::new, |collation| format!(" COLLATE {collation}"));
        let mut steps = vec![
            EXPAND_HINT.to_owned(),
            "-- Manually:".to_owned(),
            self.alter(
                table,
                &[format!(
                    "ADD COLUMN {} {}{collation}",
                    quote(&new),
                    ty.without_serial()
                )],
            ),
        ];
        steps.extend(self.sync_trigger_sql(table, &new, &value));
        steps.push(backfill_sql(table, &quote(&new), &value));
        steps.extend(self.swap_columns_sql(table, column, &new));
        steps.push(format!("DROP TRIGGER {} ON {table};", quote(&new)));
        steps.join("\n")
    }

    /// Returns SQL that replaces a generated column with a plain column maintained by a trigger. The result is empty if
    /// the column's type is unknown.
    pub(super) fn replace_generated_column(&self, table: &Name, column: &str, value: &Expr) -> String {
        let Some(ty) = self
            .catalog
            .column(table, column)
            .map(|entry| entry.ty.to_string())
        else {
            return String::new();
        };
        let new = identifier::with_suffix(column, "_new");
        let mut steps = vec![self.alter(table, &[format!("ADD COLUMN {} {ty}", quote(&new))])];
        steps.extend(self.sync_trigger_sql(table, &new, &value.sql));
        steps.push(backfill_sql(table, &quote(&new), &value.sql));
        steps.extend(self.swap_columns_sql(table, column, &new));
        // After the swap the new column has the original name, so redefine the trigger's function to set that name.
        let function = table.in_same_schema(format!("{}_{new}", table.name));
        steps.push(sync_function_sql(
            "CREATE OR REPLACE",
            &function,
            table,
            column,
            &value.sql,
        ));
        steps.join("\n")
    }

    /// Returns SQL that renames `column` by appending `_old`, and gives its name to the column `new`.
    fn swap_columns_sql(&self, table: &Name, column: &str, new: &str) -> Vec<String> {
        let (old, column) = (quote(&identifier::with_suffix(column, "_old")), quote(column));
        vec![
            "-- in one short transaction, with a lock_timeout:".to_owned(),
            format!("ALTER TABLE {table} RENAME COLUMN {column} TO {old};"),
            format!("ALTER TABLE {table} RENAME COLUMN {} TO {column};", quote(new)),
        ]
    }
}

fn declares_not_null(column: &Column) -> bool {
    column
        .constraints
        .iter()
        .any(|constraint| matches!(constraint.kind, ConstraintKind::NotNull { .. }))
}

/// Returns whether NOT NULL must be added separately, after the column is filled.
fn needs_not_null_step(column: &Column, source: ValueSource<'_>) -> bool {
    let is_primary_key = column
        .constraints
        .iter()
        .any(|constraint| matches!(constraint.kind, ConstraintKind::PrimaryKey { .. }));
    // The steps for a primary key already make its column NOT NULL.
    if is_primary_key {
        return false;
    }
    match source {
        ValueSource::Sequence => true,
        ValueSource::ConstantDefault(_) => false,
        _ => declares_not_null(column),
    }
}

fn backfill_sql(table: &Name, column: &str, value: &str) -> String {
    format!("{IN_BATCHES}\nUPDATE {table} SET {column} = {value} WHERE {column} IS NULL;")
}

/// Returns the SQL that defines the trigger function. `create` is `CREATE` or `CREATE OR REPLACE`. The function aliases
/// `NEW` to the table's name, so that column references in the expression still resolve.
fn sync_function_sql(create: &str, function: &Name, table: &Name, column: &str, value: &str) -> String {
    let delimiter = if value.contains("$$") { "$keep$" } else { "$$" };
    format!(
        "{create} FUNCTION {function}() RETURNS trigger LANGUAGE plpgsql AS {delimiter} BEGIN NEW.{} := (SELECT {value} FROM \
         (SELECT NEW.*) AS {}); RETURN NEW; END {delimiter};",
        quote(column),
        quote(&table.name)
    )
}
