//! Validates the type change of one column for `pgctl ddl expand`, and describes its *shadow column*: a second column
//! of the new type that triggers keep in sync with the old one.
//!
//! The old application uses the old column. The new application uses the shadow column, normally through a view. The
//! `up` conversion (the `USING` clause) computes a new value from an old one, and `down` does the reverse.

use super::TableValidator;
use crate::expand::change::ColumnChange;
use crate::expand::facts::{ColumnFacts, TableFacts};
use crate::expand::rename_columns::rename_columns;
use crate::expand::replacements::{PREFIX, replacement_name};
use crate::expand::{Identity, Original, Shadow, literal};
use crate::model::{identifier, quote};

impl TableValidator<'_> {
    /// Validates a column's type change and describes its shadow column. `used_names` lists the columns in use.
    pub(super) fn shadow(
        &mut self,
        column: &ColumnFacts,
        change: &ColumnChange,
        used_names: &mut Vec<String>,
    ) -> Shadow {
        let name = &column.name;
        let ty = change.ty.clone().unwrap_or_default();
        if column.generated {
            self.reject(format!(
                "{name} is a generated column; change its expression with `pgctl ddl apply`"
            ));
        }
        self.check_time_zone(column, change);
        let identity = self.identity(column, change);
        let default = self.shadow_default(column, change);
        let not_null = change.not_null.unwrap_or(column.not_null);
        self.check_nulls(column, change);
        self.check_conversions(name, change);
        let shadow = replacement_name(name, used_names);
        Shadow {
            original: Some(Original {
                default: column.default.clone(),
                not_null: column.not_null,
                collation: column.collation.clone(),
                storage: column.storage.clone(),
                sequence_grants: column.sequence_grants.clone(),
            }),
            source: column.clone(),
            not_null: not_null.then(|| not_null_check_name(&shadow)),
            name: shadow,
            ty,
            old_ty: column.ty.clone(),
            up: change.up.clone(),
            down: change.down.clone(),
            default,
            sequence: column.sequence.clone(),
            identity,
            comment: column.comment.clone(),
            // The default statistics target is -1, or NULL from PostgreSQL 17 on.
            statistics: column.statistics.filter(|target| *target >= 0),
        }
    }

    /// Returns the default of the new column. Rejects a change that converts the values but keeps the old default.
    fn shadow_default(&mut self, column: &ColumnFacts, change: &ColumnChange) -> Option<String> {
        if !column.identity.is_empty() {
            // The new application draws values from the same sequence.
            let sequence = column.sequence.as_ref()?;
            return Some(format!(
                "pg_catalog.nextval({}::pg_catalog.regclass)",
                literal(sequence)
            ));
        }
        // `requested` is `None` for DROP DEFAULT.
        if let Some(requested) = &change.default {
            return requested.clone();
        }
        if column.default.is_some() && change.up.is_some() {
            let name = &column.name;
            self.reject(format!(
                "column {name} has a default, and its values are converted; specify the new default with ALTER COLUMN {name} SET DEFAULT ..."
            ));
            return None;
        }
        column.default.clone()
    }

    /// A NULL that one version allows must have a valid counterpart in the other.
    fn check_nulls(&mut self, column: &ColumnFacts, change: &ColumnChange) {
        let name = &column.name;
        let old_is_nullable = !column.not_null;
        let new_is_nullable = !change.not_null.unwrap_or(column.not_null);
        // The trigger cannot tell an explicit NULL that comes through the view from an omitted value.
        let null_becomes_default = column.default.is_some() && new_is_nullable && !self.without_view;
        if null_becomes_default && !self.overrides.null_becomes_default {
            self.reject(format!(
                "column {name} is nullable and has a default, so an explicit NULL inserted by the new application is treated \
                 as omitted and becomes the default; use --null-becomes-default if no application inserts NULL, or drop the \
                 default first"
            ));
        }
        if old_is_nullable && !new_is_nullable && change.up.is_none() {
            self.reject(format!(
                "column {name} is nullable only in the old version; specify a replacement for NULL with USING coalesce({name}, \
                 ...)"
            ));
        }
        if !old_is_nullable && new_is_nullable && change.down.is_none() {
            self.reject(format!(
                "column {name} is nullable only in the new version; specify a replacement for NULL with -- pgctl:down {name} = \
                 coalesce({name}, ...)"
            ));
        }
    }

    /// Validates the change of an identity column.
    fn identity(&mut self, column: &ColumnFacts, change: &ColumnChange) -> Option<Identity> {
        if column.identity.is_empty() {
            return None;
        }
        let converts_values = change.up.is_some() || change.down.is_some();
        let drops_not_null = change.not_null == Some(false);
        if converts_values || drops_not_null || change.default.is_some() {
            self.reject(format!(
                "{} is an identity column: only a change to a larger type is supported, without conversions or a default",
                column.name
            ));
        }
        identity_of(column, &self.table.schema)
    }

    /// Rejects conversions that use another column. The triggers detect the writing version from which column of the
    /// pair changed, so a change to a third column would be ambiguous.
    fn check_conversions(&mut self, name: &str, change: &ColumnChange) {
        let new_name = change.rename.as_deref().unwrap_or(name);
        self.check_conversion("USING", change.up.as_deref(), name, name);
        self.check_conversion("pgctl:down", change.down.as_deref(), name, new_name);
    }

    /// Rejects each column other than `allowed` in the `expression` that converts the column `name`.
    fn check_conversion(&mut self, clause: &str, expression: Option<&str>, name: &str, allowed: &str) {
        let mut others = used_columns(expression.unwrap_or_default(), self.table);
        others.retain(|column| column.as_str() != allowed);
        for other in others {
            self.reject(format!(
                "{clause} of {name} uses {other}, but may use only {allowed}: pgctl detects which version wrote a row from the changed columns"
            ));
        }
    }
}

/// Lists each occurrence of a column of `table` in the SQL `expression`.
fn used_columns(expression: &str, table: &TableFacts) -> Vec<String> {
    let mut used = Vec::new();
    // Nothing is renamed. The call only visits each column name in the expression.
    let _unchanged = rename_columns(expression, |word| {
        if table.column(word).is_some() {
            used.push(word.to_owned());
        }
        None
    });
    used
}

/// Describes the column's identity, if it has one. In `column.identity`, `a` stands for ALWAYS. The sequence is
/// always in the table's `schema`.
pub(in crate::expand) fn identity_of(column: &ColumnFacts, schema: &str) -> Option<Identity> {
    if column.identity.is_empty() {
        return None;
    }
    let sequence = bare_name(column.sequence.as_deref().unwrap_or_default(), schema);
    let generated = if column.identity == "a" {
        "ALWAYS"
    } else {
        "BY DEFAULT"
    };
    Some(Identity {
        generated: generated.to_owned(),
        twin: identifier::truncate(&format!("{PREFIX}{sequence}")).to_owned(),
        sequence,
        options: column.sequence_options.clone().unwrap_or_default(),
    })
}

/// Removes the schema and the quotes from the SQL name of an object in `schema`.
fn bare_name(qualified: &str, schema: &str) -> String {
    let schema_prefix = format!("{}.", quote(schema));
    let name = qualified.strip_prefix(&schema_prefix).unwrap_or(qualified);
    match name.strip_prefix('"').and_then(|name| name.strip_suffix('"')) {
        Some(quoted) => quoted.replace("\"\"", "\""),
        None => name.to_owned(),
    }
}

/// Returns the name of the CHECK constraint that forbids NULL in a shadow column.
pub(in crate::expand) fn not_null_check_name(shadow: &str) -> String {
    format!("pgctl_nn_{}", shadow.strip_prefix(PREFIX).unwrap_or(shadow))
}
