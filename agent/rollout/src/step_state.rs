//! Determines from the system catalogs how far a non-transactional step of a schema change got, such as `CREATE INDEX
//! CONCURRENTLY`, so that an interrupted step can be resumed. An object's name alone is never taken as proof.
//!
//! `worker` is the session that runs the step.

use super::job::StepFailure;
use super::sql::{Db, field, first_value, literal, regclass_sql};
use agent_core::cluster::StepClass;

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
    // The columns are the index's quoted name (0), whether it is usable (1), whether it is unique (2), and its
    // definition (3).
    let find_index = format!(
        "SELECT i.indexrelid::pg_catalog.regclass::text, i.indisvalid AND i.indisready AND i.indislive, i.indisunique, \
         pg_catalog.pg_get_indexdef(i.indexrelid) FROM pg_catalog.pg_index i JOIN pg_catalog.pg_class c ON c.oid = i.indexrelid \
         WHERE i.indrelid = {}::oid AND pg_catalog.quote_ident(c.relname) = \
         (SELECT pg_catalog.quote_ident((pg_catalog.parse_ident({}))[1]))",
        regclass_sql(table),
        literal(index)
    );
    let rows = worker.rows(&find_index).await?;
    let Some(row) = rows.first() else {
        return Ok(IndexState::Absent);
    };
    if field(row, 1) != "t" {
        return Ok(IndexState::Invalid(field(row, 0).to_owned()));
    }
    // Build the wanted index on a temporary *twin* of the table, read its definition, and roll back.
    let kind = if *unique { "UNIQUE INDEX" } else { "INDEX" };
    let twin = format!(
        "BEGIN; CREATE TEMPORARY TABLE pgctl_twin ON COMMIT DROP AS SELECT * FROM {table} WITH NO DATA; \
         CREATE {kind} pgctl_twin_index ON pg_temp.pgctl_twin {definition}"
    );
    let read_twin_definition = async {
        worker.rows(&twin).await?;
        let sql = "SELECT pg_catalog.pg_get_indexdef('pg_temp.pgctl_twin_index'::pg_catalog.regclass)";
        Ok::<_, StepFailure>(first_value(worker.rows(sql).await?).unwrap_or_default())
    };
    // Roll back before returning any error, so that the session does not stay in the transaction.
    let twin = read_twin_definition.await;
    worker.rows("ROLLBACK").await?;
    let (existing_definition, twin) = (field(row, 3), twin?);
    let matches_step = definition_suffix(existing_definition) == definition_suffix(&twin)
        && (field(row, 2) == "t") == *unique;
    Ok(if matches_step {
        IndexState::Done
    } else {
        IndexState::Conflicting(existing_definition.to_owned())
    })
}

/// Returns the part of an index definition that follows the table name.
fn definition_suffix(definition: &str) -> &str {
    definition
        .find(" USING ")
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
    let rows = worker.rows(&sql).await?;
    Ok(rows.iter().map(|row| field(row, 0).to_owned()).collect())
}

/// Returns whether the partition's detach is pending, or `None` if the partition is not attached.
pub(super) async fn detach_pending(
    worker: &Db,
    parent: &str,
    child: &str,
) -> Result<Option<bool>, StepFailure> {
    let sql = format!(
        "SELECT inhdetachpending FROM pg_catalog.pg_inherits WHERE inhparent = {}::oid AND inhrelid = {}::oid",
        regclass_sql(parent),
        regclass_sql(child)
    );
    Ok(worker.query_text(&sql).await?.map(|pending| pending == "t"))
}

/// Returns whether an index is valid, or `None` if it does not exist. An interrupted drop leaves the index invalid.
pub(super) async fn index_is_valid(worker: &Db, index: &str) -> Result<Option<bool>, StepFailure> {
    let sql = format!(
        "SELECT indisvalid AND indisready AND indislive FROM pg_catalog.pg_index WHERE indexrelid = {}::oid",
        regclass_sql(index)
    );
    Ok(worker.query_text(&sql).await?.map(|is_valid| is_valid == "t"))
}

/// Returns whether a relation with this name exists.
pub(super) async fn exists(worker: &Db, relation_name: &str) -> Result<bool, StepFailure> {
    Ok(worker
        .query_bool(&format!("SELECT {} IS NOT NULL", regclass_sql(relation_name)))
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
        assert!(definition_suffix(real).ends_with("USING btree (x) WHERE (y > 0)"));
    }
}
