//! Handles `NOT VALID` check constraints in a major upgrade. Old rows may violate them, so they are dropped on the new
//! cluster (the subscriber) before logical replication makes its initial copy, and added again afterward.

use crate::error::UpgradeError;
use crate::query::{query_map, query_without_timeout};
use agent_postgres::Session;
use std::collections::BTreeMap;

/// Selects the statements that drop and add each such constraint.
const CONSTRAINTS: &str = "SET LOCAL search_path = pg_catalog; \
    SELECT format('ALTER %s DROP CONSTRAINT %I', object, conname) AS drop_sql, \
      format('ALTER %s ADD CONSTRAINT %I %s; COMMENT ON CONSTRAINT %2$I ON %4$s IS %5$L', object, conname, \
        pg_get_constraintdef(oid), regexp_replace(object, '^TABLE ', ''), obj_description(oid, 'pg_constraint')) \
      AS add_sql \
    FROM pg_constraint, coalesce('TABLE ' || nullif(conrelid, 0)::regclass, 'DOMAIN ' || contypid::regtype) object \
    WHERE contype = 'c' AND NOT convalidated AND coninhcount = 0 ORDER BY 1";

/// Maps the statement that drops each such constraint to the one that adds it.
async fn statements(session: &Session) -> Result<BTreeMap<String, String>, UpgradeError> {
    query_map(session, CONSTRAINTS, "drop_sql", "add_sql").await
}

pub(crate) async fn remove(subscriber: &Session) -> Result<(), UpgradeError> {
    for drop_sql in statements(subscriber).await?.keys() {
        query_without_timeout(subscriber, drop_sql).await?;
    }
    Ok(())
}

/// Adds each such constraint of the publisher that the subscriber lacks.
pub(crate) async fn restore(publisher: &Session, subscriber: &Session) -> Result<(), UpgradeError> {
    let present = statements(subscriber).await?;
    for (drop_sql, add_sql) in statements(publisher).await? {
        if !present.contains_key(&drop_sql) {
            query_without_timeout(subscriber, &add_sql).await?;
        }
    }
    Ok(())
}
