//! The publication through which one database is replicated to the other cluster of a major upgrade.

use super::{UPGRADE_OBJECT_NAME, execute_sql, has_rows, query_optional};
use crate::error::UpgradeError;
use crate::query::query_without_timeout;
use agent_postgres::Session;

/// Selects the replicated tables: all logged tables that belong neither to an extension nor to pgctl.
const REPLICATED_TABLES: &str = "FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
    WHERE c.relkind = 'r' AND c.relpersistence = 'p' AND n.nspname !~ '^pg_' \
    AND n.nspname NOT IN ('information_schema', 'pgctl') \
    AND (n.nspname, c.relname) <> ('pgctl_upgrade', 'other_side') \
    AND NOT EXISTS (SELECT FROM pg_depend d WHERE d.classid = 'pg_class'::regclass AND d.objid = c.oid AND d.deptype = 'e')";

/// Returns the replicated tables as a list for a statement, or `None` if there are none.
pub(super) async fn replicated_tables(
    session: &Session,
    action: &'static str,
) -> Result<Option<String>, UpgradeError> {
    let list = "string_agg(format('%I.%I', n.nspname, c.relname), ', ' ORDER BY c.oid)";
    query_optional(session, action, &format!("SELECT {list} {REPLICATED_TABLES}")).await
}

pub(super) async fn is_published(session: &Session) -> Result<bool, UpgradeError> {
    let sql = format!("SELECT 1 FROM pg_publication WHERE pubname = '{UPGRADE_OBJECT_NAME}'");
    has_rows(session, "check the publication", &sql).await
}

/// Returns the tables that exist on both clusters and should be replicated, but are not in the publication of `from`.
pub(crate) async fn unpublished_tables(from: &Session, to: &Session) -> Result<Vec<String>, UpgradeError> {
    let names = format!("SELECT format('%I.%I', n.nspname, c.relname) {REPLICATED_TABLES}");
    let unpublished = format!(
        "{names} AND NOT EXISTS (SELECT FROM pg_publication_rel r JOIN pg_publication p ON p.oid = r.prpubid \
         WHERE r.prrelid = c.oid AND p.pubname = '{UPGRADE_OBJECT_NAME}')"
    );
    let mut tables = query_without_timeout(from, &unpublished)
        .await?
        .values::<String>()?;
    if !tables.is_empty() {
        let on_target = query_without_timeout(to, &names).await?.values::<String>()?;
        tables.retain(|table| on_target.contains(table));
    }
    Ok(tables)
}

/// Creates the publication of all replicated tables, unless it exists.
pub(crate) async fn publish(session: &Session) -> Result<(), UpgradeError> {
    let action = "publish the tables";
    if is_published(session).await? {
        return Ok(());
    }
    let tables = replicated_tables(session, action).await?;
    let tables = tables
        .map(|tables| format!("FOR TABLE {tables}"))
        .unwrap_or_default();
    execute_sql(
        session,
        action,
        &format!("CREATE PUBLICATION {UPGRADE_OBJECT_NAME} {tables}"),
    )
    .await
}
