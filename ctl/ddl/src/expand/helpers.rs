//! Generates the SQL that creates, calls and drops the functions in `helpers.sql`.
//!
//! The steps of `pgctl ddl expand` and `pgctl ddl contract` call these functions. They are created in the schema that
//! holds the new application's views (the *version*), and exist until the contraction ends the change. A *replacement*
//! (`twin`) is the copy of a constraint for a column of the new type, and the *backfill* fills that column in batches.

use super::{Constraint, Expansion, Table, literal};

const NAMES: [&str; 3] = ["pgctl_lock", "pgctl_fire_after", "pgctl_fires_nothing"];

/// Creates the functions. A contraction repeats this, because versions from earlier releases lack them.
pub fn create(expansion: &Expansion) -> Vec<String> {
    include_str!("helpers.sql")
        .split(";\n\n")
        .map(|sql| sql.trim_end().replace(":schema", &expansion.schema()))
        .collect()
}

pub fn drop(expansion: &Expansion) -> String {
    let names = NAMES.map(|name| format!("{}.{name}", expansion.schema()));
    format!("DROP FUNCTION IF EXISTS {}", names.join(", "))
}

/// Locks relations exclusively. A fixed order never succeeds against a busy application that uses the opposite one, so
/// after a timeout the function releases its locks and starts with the relation that it could not get.
pub fn lock(expansion: &Expansion, relations: &[String]) -> String {
    let names: Vec<String> = relations.iter().map(|name| literal(name)).collect();
    format!("SELECT {}.pgctl_lock({})", expansion.schema(), names.join(", "))
}

/// Makes a replacement foreign key act after the original, so that it finds nothing left to cascade or reject. Their
/// triggers fire in name order, and the names end in OIDs, of which 100000 sorts before 99999.
pub fn fire_after_original(expansion: &Expansion, table: &Table, foreign_key: &Constraint) -> String {
    format!(
        "SELECT {}.pgctl_fire_after({}, {}, {})",
        expansion.schema(),
        literal(&table.sql()),
        literal(&foreign_key.name),
        literal(&foreign_key.twin)
    )
}

/// Returns a condition that fails a backfill batch if it would fire a user's trigger: one that was enabled after
/// planning, or any trigger after a failover to an agent that cannot suppress them.
pub fn fires_nothing(expansion: &Expansion, table: &Table) -> String {
    format!(
        "(SELECT {}.pgctl_fires_nothing({}))",
        expansion.schema(),
        literal(&table.sql())
    )
}
