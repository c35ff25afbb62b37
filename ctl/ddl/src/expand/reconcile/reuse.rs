//! Matches the replacements that `pgctl ddl contract` needs with those that already exist. A *replacement* is the copy
//! of an index or constraint for the column of the new type, and `twin` is its name.
//!
//! | Name       | Meaning                                                      |
//! |------------|--------------------------------------------------------------|
//! | `planned`  | a replacement that the current schema requires               |
//! | `existing` | a replacement that the server reports in the `current` table |
//! | `recorded` | the table as the expansion stored it                         |

use crate::expand::facts::{ConstraintFacts, IndexFacts, TableFacts};
use crate::expand::replacements::is_replacement;
use crate::expand::{Constraint, Index, Table};

/// Gives each planned index the name of an existing replacement that still matches. Returns the indexes that have none.
pub(super) fn reuse_indexes(table: &mut Table, recorded: Option<&Table>, current: &TableFacts) -> Vec<Index> {
    let mut unused: Vec<&IndexFacts> = current
        .indexes
        .iter()
        .filter(|it| is_replacement(&it.name) && it.valid)
        .collect();
    let mut missing = Vec::new();
    for planned in &mut table.indexes {
        let found = unused
            .iter()
            .position(|existing| index_matches(existing, planned, recorded));
        match found {
            Some(found) => planned.twin = unused.remove(found).name.clone(),
            None => missing.push(planned.clone()),
        }
    }
    missing
}

/// The server may print an existing replacement with other casts, so its recorded definition counts too.
fn index_matches(existing: &IndexFacts, planned: &Index, recorded: Option<&Table>) -> bool {
    let mut recorded_indexes = recorded.into_iter().flat_map(|table| &table.indexes);
    let has_same_definition = existing.definition == planned.definition
        || recorded_indexes.any(|it| it.twin == existing.name && it.definition == planned.definition);
    // `source` is the original index.
    has_same_definition
        && existing.unique == planned.unique
        && existing.tablespace == planned.source.tablespace
}

/// Gives each planned constraint the name of an existing replacement that still matches, if there is one.
pub(super) fn reuse_constraints(table: &mut Table, recorded: Option<&Table>, current: &TableFacts) {
    let mut unused: Vec<&ConstraintFacts> = current
        .constraints
        .iter()
        .filter(|it| is_replacement(&it.name))
        .collect();
    for planned in &mut table.constraints {
        let found = unused
            .iter()
            .position(|existing| constraint_matches(existing, planned, recorded));
        if let Some(found) = found {
            planned.twin = unused.remove(found).name.clone();
        }
    }
}

/// Like `index_matches`. A constraint can still be validated, but a validated one cannot become NOT VALID again.
fn constraint_matches(existing: &ConstraintFacts, planned: &Constraint, recorded: Option<&Table>) -> bool {
    let mut recorded_constraints = recorded.into_iter().flat_map(|table| &table.constraints);
    let has_same_definition = existing.bare_definition() == planned.definition
        || recorded_constraints.any(|it| it.twin == existing.name && it.definition == planned.definition);
    let is_wrongly_validated = existing.validated && !planned.validated;
    has_same_definition && !is_wrongly_validated
}
