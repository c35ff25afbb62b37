//! Updates extensions after `pg_upgrade`, which keeps their old versions. The rehearsal, the check before a cutover and
//! the real update all use this routine.

use super::reconcile::{Difference, rejection};
use crate::endpoint::Endpoint;
use crate::error::UpgradeError;
use crate::query::query_without_timeout;

/// Selects the outdated extensions, each after those that it requires.
const OUTDATED: &str = "WITH RECURSIVE requires (id, required, depth) AS (SELECT oid, oid, 0 FROM pg_extension \
      UNION SELECT id, refobjid, depth + 1 FROM requires JOIN pg_depend ON objid = required \
      WHERE classid = 'pg_extension'::regclass AND refclassid = classid AND depth < 100) \
    SELECT extname FROM requires JOIN pg_extension e ON e.oid = id JOIN pg_available_extensions ON name = extname \
    WHERE installed_version <> default_version GROUP BY extname ORDER BY max(depth), extname";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum UpdateMode {
    Commit,
    /// Rolls the updates back.
    Trial,
}

/// Updates the extensions of all databases. Returns a difference for each one that stays at its version.
pub(crate) async fn update(server: Endpoint<'_>, mode: UpdateMode) -> Result<Vec<Difference>, UpgradeError> {
    let mut failures = Vec::new();
    for database in server.all_databases().await? {
        let failed = update_database(server, &database, mode).await?.into_iter();
        failures.extend(failed.map(|it| it.in_database(&database)));
    }
    Ok(failures)
}

async fn update_database(
    server: Endpoint<'_>,
    database: &str,
    mode: UpdateMode,
) -> Result<Vec<Difference>, UpgradeError> {
    let session = server.open(database).await?;
    let outdated = query_without_timeout(&session, OUTDATED)
        .await?
        .values::<String>()?;
    // Run the updates as the bootstrap superuser (OID 10). An extension's new objects belong to the user that runs the
    // script, and PostgreSQL records that user in their privileges. A script may rely on triggers.
    query_without_timeout(
        &session,
        "SET session_replication_role = origin; \
         SELECT set_config('role', rolname, false) FROM pg_roles WHERE oid = 10; BEGIN",
    )
    .await?;
    let mut failures = Vec::new();
    for name in outdated {
        let quoted = agent_postgres::quote_name(&name);
        let sql =
            format!("SAVEPOINT attempt; ALTER EXTENSION {quoted} UPDATE; SET CONSTRAINTS ALL IMMEDIATE");
        if let Err(error) = server.run_long(&session, &sql).await {
            let detail = format!("fails: {}", rejection(error)?);
            failures.push(Difference::new(format!("extension-update:{name}"), detail));
            query_without_timeout(&session, "ROLLBACK TO attempt").await?;
        }
        // A trial stays in one transaction, because an update can depend on an earlier one.
        if mode == UpdateMode::Commit {
            query_without_timeout(&session, "COMMIT AND CHAIN").await?;
        }
    }
    query_without_timeout(&session, "ROLLBACK").await?;
    Ok(failures)
}
