//! Removes an upgrade's database objects and role from a cluster, and verifies that none remain.

use crate::error::UpgradeError;
use crate::primary::Primary;
use crate::replication::schema::UPGRADE_SCHEMA;
use crate::replication::{self, slots};
use agent_ports::SqlSession;
use agent_postgres::{Session, UPGRADE_ROLE, UPGRADE_SLOT_PREFIX};
use pg_client::catalog::{Database, VALID_DATABASE};
use std::time::Duration;

const SQL_TIMEOUT: Duration = Duration::from_secs(30);
/// The OID of the superuser that `initdb` creates.
const BOOTSTRAP_SUPERUSER: u32 = 10;
const ACTION: &str = "remove the upgrade's database objects";

/// Removes subscriptions, publications, slots, event triggers and tables of the upgrade from every database of `primary`.
pub(crate) async fn drop_objects(primary: &Primary, databases: &[Database]) -> Result<(), UpgradeError> {
    for database in databases {
        let session = primary.open(&database.name).await?;
        replication::unsubscribe(&session).await?;
        slots::drop_slot(&session, database).await?;
        let sql = format!(
            "DROP EVENT TRIGGER IF EXISTS pgctl_upgrade_change; DROP EVENT TRIGGER IF EXISTS pgctl_upgrade_drop; \
             DROP PUBLICATION IF EXISTS pgctl_upgrade; DROP SCHEMA IF EXISTS {UPGRADE_SCHEMA} CASCADE"
        );
        session.execute(ACTION, &sql, SQL_TIMEOUT).await?;
        // Objects that the upgrade's role created, as in an extension update, would prevent dropping it.
        let reassign = format!(
            "DO $$ BEGIN IF EXISTS (SELECT FROM pg_shdepend WHERE refobjid = '{UPGRADE_ROLE}'::regrole AND deptype = 'o') \
             THEN EXECUTE format('REASSIGN OWNED BY {UPGRADE_ROLE} TO %s', {BOOTSTRAP_SUPERUSER}::regrole); END IF; END $$"
        );
        session.execute(ACTION, &reassign, SQL_TIMEOUT).await?;
        if let Some(remaining) = find_leftover(&session).await? {
            return Err(UpgradeError::LeftoverObject {
                database: database.name.clone(),
                object: remaining,
            });
        }
    }
    Ok(())
}

async fn find_leftover(session: &Session) -> Result<Option<String>, UpgradeError> {
    let sql = format!(
        "SELECT 'the schema ' || nspname FROM pg_namespace WHERE nspname = '{UPGRADE_SCHEMA}' \
         UNION ALL SELECT 'the publication ' || pubname FROM pg_publication WHERE pubname = 'pgctl_upgrade' \
         UNION ALL SELECT 'the subscription ' || subname FROM pg_subscription WHERE subname = 'pgctl_upgrade' \
           AND subdbid = (SELECT oid FROM pg_database WHERE datname = current_database()) \
         UNION ALL SELECT 'the event trigger ' || evtname FROM pg_event_trigger WHERE evtname LIKE 'pgctl_upgrade%' \
         UNION ALL SELECT 'the slot ' || slot_name FROM pg_replication_slots \
           WHERE starts_with(slot_name, '{UPGRADE_SLOT_PREFIX}') AND database = current_database() LIMIT 1"
    );
    Ok(session.optional_value(ACTION, &sql, SQL_TIMEOUT).await?)
}

/// Returns whether the upgrade's role exists. It is dropped last, so other objects may remain while it does.
pub(crate) async fn role_exists(session: &dyn SqlSession) -> Result<bool, UpgradeError> {
    let sql = format!("SELECT 1 FROM pg_roles WHERE rolname = '{UPGRADE_ROLE}'");
    let rows = session.rows(&sql).await?;
    Ok(!rows.is_empty())
}

/// Drops the upgrade's role. `session` must belong to another role.
pub(crate) async fn drop_role(session: &dyn SqlSession) -> Result<(), UpgradeError> {
    // No session can drop the role's objects in an invalid database. That database will never be used again, so only
    // the records of the dependencies are removed, as its `DROP DATABASE` would.
    let sql = format!(
        "DELETE FROM pg_shdepend WHERE refclassid = 'pg_authid'::regclass AND refobjid = to_regrole('{UPGRADE_ROLE}') \
         AND dbid IN (SELECT oid FROM pg_database WHERE NOT ({VALID_DATABASE})); DROP ROLE IF EXISTS {UPGRADE_ROLE}"
    );
    session.rows(&sql).await?;
    Ok(())
}
