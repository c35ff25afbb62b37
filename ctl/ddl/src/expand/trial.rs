//! Checks early whether the indexes and CHECK constraints of a column fit its new type in `pgctl ddl expand`.
//!
//! The *trial* creates their replacements on an empty copy of the table that has the new columns. One that does not
//! fit then fails the rollout before anything has changed.

use super::create_version::add_columns;
use super::{Expansion, Table, literal};
use crate::model::quote;

/// The statement that creates one replacement on the copy.
struct Trial {
    /// The original object, for the error message.
    original: String,
    sql: String,
}

/// Returns the `DO` block that runs the trials, if there is anything to try.
pub fn try_replacements(expansion: &Expansion, table: &Table) -> Option<String> {
    let copy = format!("{}.pgctl_trial", expansion.schema());
    let trials = trials(table, &copy);
    if trials.is_empty() || table.only_widens_integers() {
        return None;
    }
    let statements: Vec<String> = trials
        .iter()
        .map(|trial| {
            format!(
                "original := {}; EXECUTE {};",
                literal(&trial.original),
                literal(&trial.sql)
            )
        })
        .collect();
    Some(pg_quote::do_block(&format!(
        "DECLARE original text; BEGIN CREATE TABLE {copy} (LIKE {}); {}; BEGIN {} EXCEPTION WHEN \
         syntax_error_or_access_rule_violation OR data_exception THEN RAISE EXCEPTION '% does not fit the new \
         type: %; run `pgctl ddl abort`, drop it, and expand again', original, SQLERRM USING ERRCODE = \
         SQLSTATE; END; DROP TABLE {copy}; END",
        table.sql(),
        add_columns(&copy, table),
        statements.join(" ")
    )))
}

fn trials(table: &Table, copy: &str) -> Vec<Trial> {
    let mut trials = Vec::new();
    for index in &table.indexes {
        trials.push(Trial {
            original: format!("index {}", quote(&index.name)),
            sql: format!("CREATE INDEX ON {copy} {}", index.definition),
        });
    }
    // A constraint with a `parent` is a foreign key.
    for check in table.constraints.iter().filter(|it| it.parent.is_none()) {
        trials.push(Trial {
            original: format!("constraint {}", quote(&check.name)),
            sql: format!("ALTER TABLE {copy} ADD {}", check.definition),
        });
    }
    // A reference to the whole row has another type in the copy.
    trials.retain(|trial| !trial.sql.contains(".*"));
    trials
}
