//! Reproduces the names that PostgreSQL generates for unnamed constraints and indexes.

use super::Catalog;
use crate::model::{Constraint, ConstraintKind, Expr, Name, identifier};
use crate::parse::{key_names, key_parts};

/// Names that the current statement assigns or frees, and that are not yet reflected in the catalog.
#[derive(Debug, Clone, Default)]
pub struct PendingNames {
    /// Names that are already chosen for new objects and must not be chosen again.
    pub assigned: Vec<String>,
    /// Names of constraints that the statement drops, which may be reused.
    pub dropped: Vec<String>,
    /// Columns that the statement adds.
    pub columns: Vec<String>,
}

impl PendingNames {
    fn is_taken(&self, name: &str, catalog: &Catalog, table: &Name) -> bool {
        if self.assigned.iter().any(|given| given == name) {
            return true;
        }
        let qualified = table.in_same_schema(name);
        (catalog.is_constraint(&qualified) || catalog.is_relation(&qualified))
            && !self.dropped.iter().any(|dropped| dropped == name)
    }
}

impl Catalog {
    /// Generates a name of the form `table_middle_label`, with a numeric suffix if that name is taken. `middle` holds
    /// the column names or is empty, and `label` is a suffix such as `idx` or `pkey`.
    #[must_use]
    pub fn choose_name(&self, table: &Name, middle: &str, label: &str, names: &PendingNames) -> String {
        let plain = object_name(&table.name, middle, label);
        if !names.is_taken(&plain, self, table) {
            return plain;
        }
        (1_u64..)
            .map(|number| object_name(&table.name, middle, &format!("{label}{number}")))
            .find(|name| !names.is_taken(name, self, table))
            .unwrap_or(plain)
    }

    /// Generates the name of an unnamed index. `definition` is the text after the table name.
    #[must_use]
    pub fn index_name(&self, table: &Name, definition: &str) -> String {
        self.choose_name(table, &key_names(definition), "idx", &PendingNames::default())
    }

    /// Returns the constraint's explicit name, or the name that the server would generate.
    #[must_use]
    pub fn constraint_name(&self, table: &Name, constraint: &Constraint, names: &PendingNames) -> String {
        if let Some(name) = &constraint.name {
            return name.clone();
        }
        let (middle, label) = match &constraint.kind {
            ConstraintKind::NotNull { column } => (column.clone(), "not_null"),
            ConstraintKind::Check(expr) => {
                (self.check_column(table, expr, names).unwrap_or_default(), "check")
            }
            ConstraintKind::Unique {
                index: Some(index), ..
            }
            | ConstraintKind::PrimaryKey {
                index: Some(index), ..
            } => return index.clone(),
            ConstraintKind::Unique { columns, .. } => {
                let columns =
                    key_parts(&constraint.body).map_or_else(|| columns.clone(), |parts| parts.columns);
                (columns.join("_"), "key")
            }
            ConstraintKind::PrimaryKey { .. } => (String::new(), "pkey"),
            ConstraintKind::ForeignKey { columns, .. } => (columns.join("_"), "fkey"),
            ConstraintKind::Exclude { columns } => (columns.join("_"), "excl"),
        };
        self.choose_name(table, &middle, label, names)
    }

    /// Returns the column after which a CHECK constraint is named. The server names one only if the condition uses no
    /// other column.
    fn check_column(&self, table: &Name, condition: &Expr, names: &PendingNames) -> Option<String> {
        // A name in the condition may be an SQL keyword. If the table is known, count only its columns.
        if self.table(table).is_none() {
            return condition.names.iter().min().cloned();
        }
        let is_column = |name: &&String| self.column(table, name).is_some() || names.columns.contains(name);
        let mut columns = condition.names.iter().filter(is_column);
        let first = columns.next()?;
        columns.all(|other| other == first).then(|| first.clone())
    }
}

/// Joins the parts with `_`, truncating the longer of the first two until the name fits.
pub(super) fn object_name(first: &str, middle: &str, label: &str) -> String {
    let separators = if middle.is_empty() { 1 } else { 2 };
    let available = identifier::MAX_BYTES.saturating_sub(label.len() + separators);
    let (mut first_len, mut middle_len) = (first.len(), middle.len());
    while first_len + middle_len > available {
        if first_len > middle_len {
            first_len -= 1;
        } else {
            middle_len -= 1;
        }
    }
    let (first, middle) = (
        identifier::clip(first, first_len),
        identifier::clip(middle, middle_len),
    );
    if middle.is_empty() {
        format!("{first}_{label}")
    } else {
        format!("{first}_{middle}_{label}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncates_names_like_postgres() {
        assert_eq!(object_name("t", "a", "check"), "t_a_check");
        assert_eq!(object_name("t", "", "pkey"), "t_pkey");
        let long = object_name(&"t".repeat(60), &"c".repeat(40), "key");
        assert_eq!(long, format!("{}_{}_key", "t".repeat(29), "c".repeat(29)));
        assert_eq!(
            object_name(&"é".repeat(40), "", "key").len(),
            62,
            "truncation must not split a character"
        );
    }
}
