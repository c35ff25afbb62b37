//! Determines from the system catalogs how far a non-transactional step of a schema change got, such as `CREATE INDEX
//! CONCURRENTLY`, so that an interrupted step can be resumed. An object's name alone is never taken as proof.
//!
//! `worker` is the session that runs the step.

use super::job::StepFailure;
use super::sql::{Db, literal, regclass_sql};
use agent_core::cluster::StepClass;
use pg_client::{Row, RowError};

/// The state of the index that a step builds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum IndexState {
    Absent,
    /// The index is valid and matches the step's definition.
    Done,
    /// An interrupted attempt left an invalid index. Holds its quoted name.
    Invalid(String),
    /// A different index has the same name. Holds its definition.
    Conflicting(String),
}

/// An index as the system catalogs describe it.
struct ExistingIndex {
    /// Quoted, and with its schema if necessary.
    name: String,
    is_usable: bool,
    is_unique: bool,
    /// `None` if the index was dropped while the query ran.
    definition: Option<String>,
}

impl ExistingIndex {
    /// Looks up an index of `table`. Both names are SQL names.
    async fn find(worker: &Db, table: &str, index: &str) -> Result<Option<ExistingIndex>, StepFailure> {
        let sql = format!(
            "SELECT i.indexrelid::pg_catalog.regclass AS index_name, i.indisunique, \
             i.indisvalid AND i.indisready AND i.indislive AS is_usable, \
             pg_catalog.pg_get_indexdef(i.indexrelid) AS index_definition \
             FROM pg_catalog.pg_index i JOIN pg_catalog.pg_class c ON c.oid = i.indexrelid \
             WHERE i.indrelid = {}::oid AND pg_catalog.quote_ident(c.relname) = \
             (SELECT pg_catalog.quote_ident((pg_catalog.parse_ident({}))[1]))",
            regclass_sql(table),
            literal(index)
        );
        let row = worker.optional_row(&sql).await?;
        Ok(row.as_ref().map(ExistingIndex::from_row).transpose()?)
    }

    fn from_row(row: &Row) -> Result<ExistingIndex, RowError> {
        Ok(ExistingIndex {
            name: row.get("index_name")?,
            is_usable: row.get("is_usable")?,
            is_unique: row.get("indisunique")?,
            definition: row.get("index_definition")?,
        })
    }
}

/// Returns the state of the index that a step builds, or `Absent` if it builds none. To compare definitions in the
/// server's normalized form, this builds the same index on an empty temporary copy of the table.
pub(super) async fn index_state(worker: &Db, class: &StepClass) -> Result<IndexState, StepFailure> {
    let StepClass::CreateIndex {
        table,
        index,
        unique,
        definition,
        ..
    } = class
    else {
        return Ok(IndexState::Absent);
    };
    let Some(existing) = ExistingIndex::find(worker, table, index).await? else {
        return Ok(IndexState::Absent);
    };
    if !existing.is_usable {
        return Ok(IndexState::Invalid(existing.name));
    }
    let Some(existing_definition) = existing.definition else {
        return Ok(IndexState::Absent);
    };
    // Build the wanted index on a temporary *twin* of the table, read its definition, and roll back.
    let kind = if *unique { "UNIQUE INDEX" } else { "INDEX" };
    let twin = format!(
        "BEGIN; CREATE TEMPORARY TABLE pgctl_twin ON COMMIT DROP AS SELECT * FROM {table} WITH NO DATA; \
         CREATE {kind} pgctl_twin_index ON pg_temp.pgctl_twin {definition}"
    );
    let read_twin_definition = async {
        worker.rows(&twin).await?;
        let sql = "SELECT pg_catalog.pg_get_indexdef('pg_temp.pgctl_twin_index'::pg_catalog.regclass)";
        Ok::<_, StepFailure>(worker.value::<String>(sql).await?)
    };
    // Roll back before returning any error, so that the session does not stay in the transaction.
    let twin = read_twin_definition.await;
    worker.rows("ROLLBACK").await?;
    let twin = twin?;
    let matches_step =
        definition_suffix(&existing_definition) == definition_suffix(&twin) && existing.is_unique == *unique;
    Ok(if matches_step {
        IndexState::Done
    } else {
        IndexState::Conflicting(existing_definition)
    })
}

/// Returns the part of an index definition that follows the table name.
fn definition_suffix(definition: &str) -> &str {
    let is_outside_quotes = |at: &usize| definition[..*at].matches('"').count().is_multiple_of(2);
    let mut positions = definition.match_indices(" USING ").map(|(at, _)| at);
    positions
        .find(is_outside_quotes)
        .map_or(definition, |at| &definition[at..])
}

/// Returns the quoted names of the invalid indexes that `REINDEX CONCURRENTLY` left on a table or its TOAST table. If
/// given an index, checks the index's table.
pub(super) async fn reindex_leftovers(worker: &Db, relation_name: &str) -> Result<Vec<String>, StepFailure> {
    let oid = format!("{}::oid", regclass_sql(relation_name));
    // In the query, `it` is the table. PostgreSQL gives the transient indexes the suffixes `_ccnew` and `_ccold`.
    let sql = format!(
        "WITH it AS (SELECT t.oid, t.reltoastrelid FROM pg_catalog.pg_class t WHERE t.oid IN \
         (SELECT {oid} UNION SELECT x.indrelid FROM pg_catalog.pg_index x WHERE x.indexrelid = {oid})) \
         SELECT pg_catalog.format('%I.%I', n.nspname, c.relname) FROM pg_catalog.pg_index i \
         JOIN pg_catalog.pg_class c ON c.oid = i.indexrelid JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
         WHERE NOT i.indisvalid AND c.relname ~ '_cc(new|old)[0-9]*$' AND c.relkind = 'i' \
         AND i.indrelid IN (SELECT oid FROM it UNION SELECT reltoastrelid FROM it)"
    );
    Ok(worker.values::<String>(&sql).await?)
}

/// How far the removal of an index or of a partition has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Removal {
    NotBegun,
    /// An interrupted attempt has left the index invalid, or the detach pending.
    Pending,
    /// The index does not exist, or the partition is not attached.
    Done,
}

pub(super) async fn partition_removal(
    worker: &Db,
    parent: &str,
    child: &str,
) -> Result<Removal, StepFailure> {
    let sql = format!(
        "SELECT inhdetachpending FROM pg_catalog.pg_inherits WHERE inhparent = {}::oid AND inhrelid = {}::oid",
        regclass_sql(parent),
        regclass_sql(child)
    );
    let is_detach_pending = worker.optional_value::<bool>(&sql).await?;
    Ok(match is_detach_pending {
        Some(false) => Removal::NotBegun,
        Some(true) => Removal::Pending,
        None => Removal::Done,
    })
}

pub(super) async fn index_removal(worker: &Db, index: &str) -> Result<Removal, StepFailure> {
    let sql = format!(
        "SELECT indisvalid AND indisready AND indislive FROM pg_catalog.pg_index WHERE indexrelid = {}::oid",
        regclass_sql(index)
    );
    let is_valid = worker.optional_value::<bool>(&sql).await?;
    Ok(match is_valid {
        Some(true) => Removal::NotBegun,
        Some(false) => Removal::Pending,
        None => Removal::Done,
    })
}

/// Returns whether a relation with this name exists.
pub(super) async fn exists(worker: &Db, relation_name: &str) -> Result<bool, StepFailure> {
    Ok(worker
        .value::<bool>(&format!("SELECT {} IS NOT NULL", regclass_sql(relation_name)))
        .await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn definition_suffix_omits_table_name() {
        let real = "CREATE UNIQUE INDEX i ON public.\"a USING b\" USING btree (x) WHERE (y > 0)";
        assert_eq!(
            definition_suffix("CREATE INDEX i ON s.t USING btree (x)"),
            " USING btree (x)"
        );
        assert_eq!(definition_suffix(real), " USING btree (x) WHERE (y > 0)");
    }
}
