//! Reads which migration files were applied to a database. There are two records: the *history*, which is pgctl's own
//! `pgctl.migrations`, and the *version table* of a migration tool, such as `flyway_schema_history`.
//!
//! `ddl::migrate` interprets both, and changes them through the steps of a rollout (a multi-step schema change).
//! `agent` is the agent's superuser session, and the *rollout role* is the role that executes schema changes.

use super::job::StepFailure;
use super::ledger;
use super::sql::{Db, literal, name};
use agent_core::cluster::{ClusterState, RolloutPhase};
use agent_ports::{SchemaServer, SqlError, SqlRole};
use proto::rollout as wire;

const CREATE: &str = include_str!("migrations.sql");
const HAS_HISTORY: &str = "SELECT to_regprocedure('pgctl.migration_history()') IS NOT NULL";
/// Checks that no less privileged role can change the code that the agent calls.
const OWNED_BY_SUPERUSER: &str = "SELECT bool_and(r.rolsuper) FROM pg_proc p \
    JOIN pg_namespace n ON n.oid = p.pronamespace JOIN pg_roles r ON r.oid IN (p.proowner, n.nspowner) \
    WHERE n.nspname = 'pgctl' AND p.proname IN ('migration_history', 'record_migrations')";

/// Returns whether a rollout could change the database between two states of the cluster. That includes a finished
/// rollout until it is verified on a new primary, because lost steps are repeated.
pub(super) fn is_changing(before: &ClusterState, after: &ClusterState) -> bool {
    let current = &after.rollouts.current;
    before.rollouts.current != *current
        || current.as_ref().is_some_and(|rollout| match rollout.phase {
            RolloutPhase::Running | RolloutPhase::Aborting { .. } => true,
            RolloutPhase::Aborted => false,
            RolloutPhase::Done | RolloutPhase::Paused | RolloutPhase::Failed => {
                rollout.verified != after.epoch
            }
        })
}

/// Creates the history if necessary, and lets the rollout role write it.
pub(super) async fn prepare(server: &dyn SchemaServer, database: &str) -> Result<(), StepFailure> {
    let agent = Db::open(server, database, SqlRole::Agent, &[]).await?;
    // Two clients may ask concurrently. The lock ends with the session.
    agent
        .rows("SELECT pg_advisory_lock(hashtextextended('pgctl.migrations', 0))")
        .await?;
    let roles = ledger::prepare(&agent, server, database).await?;
    if !agent.value::<bool>(HAS_HISTORY).await? {
        agent.rows(CREATE).await?;
    }
    for role in &roles {
        let has_access = format!(
            "SELECT has_function_privilege({}, 'pgctl.record_migrations(jsonb)', 'EXECUTE')",
            literal(role)
        );
        if !agent.value::<bool>(&has_access).await? {
            let grants = format!(
                "GRANT EXECUTE ON FUNCTION pgctl.record_migrations(jsonb), pgctl.migration_history() TO {0}; \
             GRANT SELECT ON pgctl.migrations TO {0}",
                name(role)
            );
            agent.rows(&grants).await?;
        }
    }
    Ok(())
}

/// Reads the history and the requested version tables.
pub(super) async fn collect(
    server: &dyn SchemaServer,
    request: &wire::MigrationsRequest,
) -> Result<wire::MigrationsReply, SqlError> {
    let agent = Db::open(server, &request.database, SqlRole::Agent, &[]).await?;
    // The rollout role reads the tables, because its search path applies and their owners are not trusted.
    let reader = Db::open(
        server,
        &request.database,
        SqlRole::RolloutReader,
        &["row_security=off", "bytea_output=hex"],
    )
    .await?;
    let mut advisory_locks = advisory_locks_in(&agent).await?;
    let mut tables = Vec::new();
    for table in &request.tables {
        tables.push(version_table(&reader, table).await?);
    }
    advisory_locks.extend(advisory_locks_in(&agent).await?);
    Ok(wire::MigrationsReply {
        history: history(&agent).await?,
        tables,
        advisory_locks,
        publishes_all_tables: agent
            .value::<bool>("SELECT EXISTS (SELECT FROM pg_publication WHERE puballtables)")
            .await?,
        ..Default::default()
    })
}

/// Returns the `bigint` keys of the advisory locks that are held in the database. They show a running migration tool.
async fn advisory_locks_in(agent: &Db) -> Result<Vec<i64>, SqlError> {
    let sql = "SELECT DISTINCT classid::int8 << 32 | objid::int8 FROM pg_locks WHERE locktype = 'advisory' AND granted \
               AND objsubid = 1 AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";
    agent.values(sql).await
}

/// Returns the history as JSON, or `None` if the database has none.
async fn history(agent: &Db) -> Result<Option<String>, SqlError> {
    if !agent.value::<bool>(HAS_HISTORY).await? {
        return Ok(None);
    }
    if agent.optional_value::<bool>(OWNED_BY_SUPERUSER).await? != Some(true) {
        return Err(SqlError {
            // insufficient_privilege
            code: Some("42501".to_owned()),
            message: "schema \"pgctl\" or one of its functions is not owned by a superuser".to_owned(),
        });
    }
    agent.optional_value("SELECT pgctl.migration_history()").await
}

/// Describes the version table with the SQL name `table`, which need not exist.
async fn version_table(reader: &Db, table: &str) -> Result<wire::VersionTable, SqlError> {
    // SQL expressions for the parts of the name, the name without its schema, and the table's OID.
    let table = literal(table);
    let parts = format!("pg_catalog.parse_ident({table})");
    let bare = format!("({parts})[cardinality({parts})]");
    let oid = format!("pg_catalog.to_regclass({table})");

    // A missing table gets the schema in which it would be created.
    let qualified_name_sql = format!(
        "SELECT coalesce((SELECT relnamespace::regnamespace::text FROM pg_class WHERE oid = {oid}), \
         quote_ident(coalesce(({parts})[cardinality({parts}) - 1], current_schema(), 'public'))) || '.' || quote_ident({bare})"
    );
    let name: String = reader.value(&qualified_name_sql).await?;

    let columns_sql = format!(
        "SELECT attname FROM pg_attribute WHERE attrelid = {oid} AND attnum > 0 AND NOT attisdropped"
    );
    let columns = reader.values::<String>(&columns_sql).await?;

    // The namesakes are the tables of the same name in other schemas.
    let namesakes_sql = format!(
        "SELECT format('%s.%I', relnamespace::regnamespace, relname) FROM pg_class \
         WHERE relname = {bare} AND relkind = 'r' AND oid IS DISTINCT FROM {oid} ORDER BY 1"
    );
    let namesakes = reader.values::<String>(&namesakes_sql).await?;

    let rows = rows_as_json(reader, &oid, &name).await?;
    Ok(wire::VersionTable {
        name,
        columns,
        rows,
        namesakes,
    })
}

/// Returns the rows of the table `name`, or `None` unless it exists and all of them are readable. `oid` is an SQL
/// expression for its OID.
async fn rows_as_json(reader: &Db, oid: &str, name: &str) -> Result<Option<String>, SqlError> {
    // This is NULL if the table does not exist.
    let is_readable =
        format!("SELECT has_table_privilege({oid}, 'SELECT') AND NOT row_security_active({oid})");
    if reader.optional_value::<bool>(&is_readable).await? != Some(true) {
        return Ok(None);
    }
    let as_json = format!("SELECT coalesce(jsonb_agg(t.* ORDER BY to_jsonb(t.*)), '[]') FROM {name} t");
    Ok(Some(reader.value::<String>(&as_json).await?))
}
