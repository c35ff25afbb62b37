//! Finds user data that a major upgrade would lose because it is in an *undeclared* table: one that belongs to an
//! extension, which has not declared it with `pg_extension_config_dump`.
//!
//! Clients move from the source (`from`) to the target (`to`). Each such table is a `Difference`, which the operator
//! must accept.

use super::{columns, has_any_row};
use crate::cutover::reconcile::Difference;
use crate::error::UpgradeError;
use crate::query::{query_map, query_without_timeout};
use agent_postgres::{Session, sql_literal};

/// The size up to which an undeclared table is compared again while clients are paused.
const MAX_RECHECKED_BYTES: u32 = 1 << 20;

/// Selects the tables that an extension has not declared, each with the transactions that ran the extension's scripts.
const UNDECLARED_TABLES: &str = "SELECT c.oid::regclass AS name, \
    e.xmin::text || array(SELECT DISTINCT m.xmin::text FROM pg_depend m \
      WHERE (m.refclassid, m.refobjid, m.deptype) = (e.tableoid, e.oid, 'e')) AS scripts \
    FROM pg_extension e JOIN pg_depend d ON (refclassid, refobjid, deptype) = (e.tableoid, e.oid, 'e') \
    JOIN pg_class c ON (classid, objid) = (c.tableoid, c.oid) \
    WHERE relkind = 'r' AND relpersistence = 'p' AND c.oid <> ALL (coalesce(extconfig, '{}'))";

/// Returns the undeclared tables that were written after the extension's installation and differ on the target.
/// Neither `pg_dump` nor replication copies their rows.
pub(crate) async fn undeclared_tables(from: &Session, to: &Session) -> Result<Vec<Difference>, UpgradeError> {
    changed_tables(from, to, UNDECLARED_TABLES).await
}

/// Like [`undeclared_tables`], but skips large tables, because clients are paused.
pub(super) async fn small_undeclared_tables(
    from: &Session,
    to: &Session,
) -> Result<Vec<Difference>, UpgradeError> {
    let small_tables = format!("{UNDECLARED_TABLES} AND pg_relation_size(c.oid) <= {MAX_RECHECKED_BYTES}");
    changed_tables(from, to, &small_tables).await
}

/// Like [`undeclared_tables`], for the tables that `tables_sql` selects.
async fn changed_tables(
    from: &Session,
    to: &Session,
    tables_sql: &str,
) -> Result<Vec<Difference>, UpgradeError> {
    let mut losses = Vec::new();
    for (name, scripts) in query_map::<String, String>(from, tables_sql, "name", "scripts").await? {
        // `scripts` has the IDs of the transactions that ran the extension's scripts. Any other row is a user's.
        let written_later = format!("{name} WHERE xmin::text <> ALL ({})", sql_literal(&scripts));
        if !has_any_row(from, &written_later).await? {
            continue;
        }
        if differs_on_target(from, to, &name).await? {
            let detail =
                "has rows that are not copied, because its extension does not declare them as user data";
            losses.push(Difference::new(format!("extension-table:{name}"), detail));
        }
    }
    Ok(losses)
}

/// Returns whether `table`, which has rows on the source, is missing, empty or different on the target.
async fn differs_on_target(from: &Session, to: &Session, table: &str) -> Result<bool, UpgradeError> {
    let exists = !columns(to, table).await?.is_empty();
    if !exists || !has_any_row(to, table).await? {
        return Ok(true);
    }
    Ok(digest(from, table).await? != digest(to, table).await?)
}

/// Returns the sum of the hashes of the table's rows.
async fn digest(session: &Session, table: &str) -> Result<i128, UpgradeError> {
    let sql =
        format!("SELECT coalesce(sum(('x' || left(md5((t.*)::text), 16))::bit(64)::int8), 0) FROM {table} t");
    Ok(query_without_timeout(session, &sql).await?.value()?)
}
