//! Predicts what the cutover of a major upgrade would lose, such as slots, unlogged rows and settings. Each loss is a
//! `Difference`, which blocks the cutover unless the operator accepts it by name.
//!
//! These are the losses that a comparison of the two clusters cannot show, or that must be known before the new cluster
//! has any data. `pgctl upgrade plan` and the cutover use the same queries. The *offline method* runs `pg_upgrade` on
//! the stopped primary. A *trial* refreshes a copy of a materialized view in a transaction that is rolled back.

use super::reconcile::{Difference, query_differences, rejection};
use crate::endpoint::Endpoint;
use crate::error::UpgradeError;
use crate::query::{query_map, query_without_timeout};
use agent_postgres::{Session, UPGRADE_SLOT_PREFIX};

/// From this major version on, a materialized view is refreshed with a restricted search path.
pub(crate) const RESTRICTED_REFRESH_VERSION: u32 = 17;

/// `pg_upgrade` keeps subscriptions and logical slots only from PostgreSQL 17 on.
const REPLICATION_STATE: &str = "SELECT * FROM (SELECT format('subscription:%s:%s', datname, subname) AS name, \
      'is disabled by pg_upgrade, and loses its position and its list of tables' AS detail \
    FROM pg_subscription JOIN pg_database d ON d.oid = subdbid \
    UNION ALL SELECT 'logical-slot:' || slot_name, 'is dropped by pg_upgrade, with the changes that its consumer has not read' \
    FROM pg_replication_slots WHERE slot_type = 'logical' AND NOT temporary) lost \
    WHERE current_setting('server_version_num')::int < 170000";

/// The converted server starts in recovery, which resets unlogged relations. A sequence of an unlogged table is named
/// only if the table is not.
const UNLOGGED: &str = "WITH tables AS (SELECT oid FROM pg_class WHERE relkind = 'r' AND relpersistence = 'u' AND pg_relation_size(oid) > 0) \
    SELECT 'unlogged-table:' || oid::regclass AS name, 'has rows, and will be emptied' AS detail FROM tables \
    UNION ALL SELECT 'unlogged-sequence:' || c.oid::regclass, 'will start again' FROM pg_class c \
    WHERE CASE WHEN relkind = 'S' AND relpersistence = 'u' THEN pg_is_in_recovery() OR pg_sequence_last_value(c.oid) IS NOT NULL END \
    AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, refclassid) = (c.tableoid, c.oid, c.tableoid) AND refobjid IN (TABLE tables))";

/// Returns the losses that are specific to the offline method.
pub(crate) async fn by_pg_upgrade(old: Endpoint<'_>) -> Result<Vec<Difference>, UpgradeError> {
    let mut losses = query_differences(&old.open("postgres").await?, REPLICATION_STATE).await?;
    for database in old.all_databases().await? {
        let unlogged = query_differences(&old.open(&database).await?, UNLOGGED).await?;
        losses.extend(unlogged.into_iter().map(|it| it.in_database(&database)));
    }
    Ok(losses)
}

/// On a standby, returns every unlogged table, because only the primary knows which have rows.
pub(crate) async fn unlogged_on_standby(session: &Session) -> Result<Vec<Difference>, UpgradeError> {
    let sql = "SELECT 'unlogged-table:' || oid::regclass AS name, \
               'loses any rows that it has on the primary' AS detail \
               FROM pg_class WHERE relkind = 'r' AND relpersistence = 'u' AND pg_is_in_recovery()";
    query_differences(session, sql).await
}

/// Returns the losses of every method: the physical slots of other programs, and the parameters that the operator has
/// changed and the new version lacks.
pub(crate) async fn by_new_version(old: &Session, new: &Session) -> Result<Vec<Difference>, UpgradeError> {
    let slots = format!(
        "SELECT 'physical-slot:' || slot_name AS name, \
         'has a receiver that cannot follow another major version' AS detail \
         FROM pg_replication_slots WHERE slot_type = 'physical' AND NOT temporary \
         AND NOT starts_with(slot_name, 'pgctl_') AND NOT starts_with(slot_name, '{UPGRADE_SLOT_PREFIX}')"
    );
    let mut losses = query_differences(old, &slots).await?;
    // A name with a dot belongs to a library that may not be loaded. Debian sets `stats_temp_directory`, which is
    // unnecessary since the statistics are in shared memory.
    let changed = "SELECT lower(name) FROM pg_settings WHERE source = 'configuration file' \
        AND reset_val IS DISTINCT FROM boot_val AND name NOT LIKE '%.%' AND name <> 'stats_temp_directory' ORDER BY 1";
    for name in query_without_timeout(old, changed).await?.values::<String>()? {
        // Unlike `pg_settings`, this function also knows the former names of renamed parameters.
        let known = format!(
            "SELECT 1 WHERE current_setting({}, true) IS NOT NULL",
            agent_postgres::sql_literal(&name)
        );
        if query_without_timeout(new, &known).await?.is_empty() {
            losses.push(Difference::new(
                format!("setting:{name}"),
                "does not exist in the new version",
            ));
        }
    }
    Ok(losses)
}

/// How much of a materialized view's query a trial runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RefreshTrial {
    /// Only plans the query, for a server without rows. Omits views of foreign tables, which can start programs.
    Plan,
    /// Executes the query, which also reaches the functions that the planner does not inline.
    Execute,
}

/// Selects each materialized view that uses a function or operator that is not built in, directly or through views,
/// with the statements of its trial. A second view takes no exclusive lock on the real one, and `REFRESH` runs the
/// functions with only the owner's privileges.
///
/// `$EXECUTES` is true for [`RefreshTrial::Execute`]. It also becomes the `LIMIT`, so that the query otherwise never
/// runs.
const REFRESH_TRIALS: &str = "WITH RECURSIVE uses (view, classid, objid) AS ( \
      SELECT oid, tableoid, oid FROM pg_class WHERE relkind = 'm' \
      UNION SELECT view, d.refclassid, d.refobjid FROM uses u \
      JOIN pg_class c ON (c.tableoid, c.oid) = (u.classid, u.objid) AND (relkind = 'v' OR c.oid = view) \
      JOIN pg_rewrite r ON ev_class = c.oid AND ev_type = '1' JOIN pg_depend d ON (d.classid, d.objid) = (r.tableoid, r.oid)) \
    SELECT oid::regclass AS name, \
      format('CREATE MATERIALIZED VIEW %1$s AS SELECT count(t.*) FROM (%2$s) t LIMIT %3$s WITH NO DATA; \
        ALTER MATERIALIZED VIEW %1$s OWNER TO %4$s; REFRESH MATERIALIZED VIEW %1$s', \
      relnamespace::regnamespace || '.pgctl_upgrade_trial', rtrim(pg_get_viewdef(oid), ';'), $EXECUTES::int, relowner::regrole) \
      AS trial \
    FROM pg_class WHERE oid IN (SELECT view FROM uses WHERE classid IN ('pg_proc'::regclass, 'pg_operator'::regclass)) \
    AND CASE WHEN $EXECUTES THEN relispopulated ELSE oid NOT IN \
      (SELECT view FROM uses JOIN pg_foreign_table ON classid = 'pg_class'::regclass AND objid = ftrelid) END";

/// Returns the materialized views that cannot be refreshed with a restricted search path. Commits nothing.
pub(crate) async fn unrefreshable_views(
    server: Endpoint<'_>,
    trial: RefreshTrial,
) -> Result<Vec<Difference>, UpgradeError> {
    let executes = trial == RefreshTrial::Execute;
    let trials = REFRESH_TRIALS.replace("$EXECUTES", &executes.to_string());
    let mut views = Vec::new();
    for database in server.all_databases().await? {
        let session = server.open(&database).await?;
        query_without_timeout(&session, "SET search_path = pg_catalog, pg_temp").await?;
        for (view, sql) in query_map::<String, String>(&session, &trials, "name", "trial").await? {
            let result = server.run_long(&session, &format!("BEGIN; {sql}")).await;
            query_without_timeout(&session, "ROLLBACK").await?;
            let Err(error) = result else { continue };
            // Other errors on a server without rows prove nothing.
            if executes || is_unresolved_name(&error) {
                let detail = format!("cannot be refreshed without a search path: {}", rejection(error)?);
                views.push(Difference::new(
                    format!("materialized-view:{database}:{view}"),
                    detail,
                ));
            }
        }
    }
    Ok(views)
}

/// Whether a table, a function or another object was not found.
fn is_unresolved_name(error: &UpgradeError) -> bool {
    const UNDEFINED_TABLE: &str = "42P01";
    const UNDEFINED_FUNCTION: &str = "42883";
    const UNDEFINED_OBJECT: &str = "42704";
    let UpgradeError::Sql(error) = error else {
        return false;
    };
    matches!(
        error.code.as_deref(),
        Some(UNDEFINED_TABLE | UNDEFINED_FUNCTION | UNDEFINED_OBJECT)
    )
}
