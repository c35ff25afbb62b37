//! Handles `NOT VALID` check constraints, which old rows may violate. They are dropped on the new cluster before the
//! initial copy, and added again afterward.

use crate::upgrade::error::UpgradeError;
use crate::upgrade::primary::{query_pairs, query_without_timeout};
use agent_postgres::Session;

/// Selects the statements that drop and add each such constraint.
const CONSTRAINTS: &str = "SET LOCAL search_path = pg_catalog; \
    SELECT format('ALTER %s DROP CONSTRAINT %I', object, conname), \
      format('ALTER %s ADD CONSTRAINT %I %s; COMMENT ON CONSTRAINT %2$I ON %4$s IS %5$L', object, conname, \
        pg_get_constraintdef(oid), regexp_replace(object, '^TABLE ', ''), obj_description(oid, 'pg_constraint')) \
    FROM pg_constraint, coalesce('TABLE ' || nullif(conrelid, 0)::regclass, 'DOMAIN ' || contypid::regtype) object \
    WHERE contype = 'c' AND NOT convalidated AND coninhcount = 0 ORDER BY 1";

pub(in crate::upgrade) async fn remove(subscriber: &Session) -> Result<(), UpgradeError> {
    for drop in query_pairs(subscriber, CONSTRAINTS).await?.keys() {
        query_without_timeout(subscriber, drop).await?;
    }
    Ok(())
}

pub(in crate::upgrade) async fn restore(
    publisher: &Session,
    subscriber: &Session,
) -> Result<(), UpgradeError> {
    let present = query_pairs(subscriber, CONSTRAINTS).await?;
    for (drop, add) in query_pairs(publisher, CONSTRAINTS).await? {
        if !present.contains_key(&drop) {
            query_without_timeout(
                subscriber,
                &format!("SET LOCAL session_replication_role = replica; {add}"),
            )
            .await?;
        }
    }
    Ok(())
}
