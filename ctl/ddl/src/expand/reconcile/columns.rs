//! Applies to the planned shadow columns the changes that their old columns have received since the expansion, such as
//! a new default. A *shadow column* has the new type, and replaces the old column in `pgctl ddl contract`.
//!
//! A shadow column's `up` expression converts an old value to the new type. Its `not_null` is the name of the CHECK
//! constraint that stands in for NOT NULL until then.

use crate::expand::facts::{ColumnFacts, TableFacts};
use crate::expand::validate::{identity_of, not_null_check_name};
use crate::expand::{Shadow, Table};

/// A later change to an old column whose meaning for the new column is unknown.
#[derive(Debug, thiserror::Error)]
enum Conflict {
    #[error("its type is no longer {0} with the same collation")]
    Type(String),
    #[error("its default is not {}", .0.as_deref().unwrap_or("NULL"))]
    Default(Option<String>),
    #[error("it is nullable, unlike the new column")]
    Nullable,
    #[error("it is NOT NULL, unlike the new column")]
    NotNull,
}

/// Updates each shadow column from its old column, and returns an error for each conflict.
pub(super) fn update_shadows(table: &mut Table, current: &TableFacts) -> Vec<String> {
    let mut errors = Vec::new();
    for column in &mut table.columns {
        let (Some(shadow), Some(now)) = (&mut column.shadow, current.column(&column.name)) else {
            continue;
        };
        if let Err(conflict) = update_shadow(shadow, now, &current.schema) {
            errors.push(format!(
                "{}: column {} was altered after the expansion, and {conflict}; restore that, contract, and \
                 repeat the migration",
                current.sql(),
                column.name
            ));
        }
    }
    errors
}

/// Applies to `shadow` the changes that its old column, described by `now`, has received since the expansion.
fn update_shadow(shadow: &mut Shadow, now: &ColumnFacts, schema: &str) -> Result<(), Conflict> {
    let was_identity = shadow.identity.is_some();
    shadow.source = now.clone();
    shadow.sequence = now.sequence.clone();
    shadow.identity = identity_of(now, schema);
    // The recorded default of an identity column is only the `nextval` call for the view.
    if was_identity {
        shadow.default = None;
    }
    // `original` has the old column's properties at the time of the expansion.
    let has_other_collation = shadow
        .original
        .as_ref()
        .is_some_and(|it| it.collation != now.collation);
    if now.ty != shadow.old_ty || has_other_collation {
        return Err(Conflict::Type(shadow.old_ty.clone()));
    }
    let Some(original) = &shadow.original else {
        return check_without_original(shadow, now);
    };
    if now.default != original.default {
        // The default could be meant in the old or in the new unit.
        if shadow.up.is_some() && now.default.is_some() {
            return Err(Conflict::Default(original.default.clone()));
        }
        shadow.default = now.default.clone();
    }
    if now.not_null != original.not_null {
        shadow.not_null = now.not_null.then(|| not_null_check_name(&shadow.name));
    }
    Ok(())
}

/// Checks a shadow column from an earlier release, which did not record whether a difference between the two columns
/// was requested. Any difference is therefore a conflict if the old column was `altered` after the expansion.
fn check_without_original(shadow: &Shadow, now: &ColumnFacts) -> Result<(), Conflict> {
    if !now.altered {
        return Ok(());
    }
    if now.default != shadow.default {
        return Err(Conflict::Default(shadow.default.clone()));
    }
    match &shadow.not_null {
        Some(_) if !now.not_null => Err(Conflict::Nullable),
        None if now.not_null => Err(Conflict::NotNull),
        _ => Ok(()),
    }
}
