//! Collects what `pgctl ddl` needs from the server in order to plan a schema change: a dump of the schema, the table
//! sizes, and `max_standby_streaming_delay`.

use super::sql::{Db, field};
use agent_ports::{SchemaServer, SqlError, SqlRole};
use proto::rollout as wire;

/// The maximum number of tables to report, largest first.
const MAX_TABLES: u32 = 2_000;

/// Returns the schema and table sizes of a database on this node's server. `node` is this node's name for the reply.
pub(super) async fn collect(
    server: &dyn SchemaServer,
    database: &str,
    node: String,
) -> Result<wire::SchemaReply, SqlError> {
    let agent = Db::open(server, database, SqlRole::Agent, &[]).await?;
    let sql = format!(
        "SELECT CASE WHEN n.nspname = 'public' THEN quote_ident(c.relname) ELSE format('%I.%I', n.nspname, c.relname) END, \
         pg_table_size(c.oid), pg_indexes_size(c.oid), greatest(c.reltuples, 0)::bigint, \
         EXISTS (SELECT FROM pg_stat_progress_vacuum v JOIN pg_stat_activity a ON a.pid = v.pid WHERE v.relid = c.oid \
         AND v.datname = current_database() AND a.query LIKE '%to prevent wraparound%') \
         FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace WHERE c.relkind IN ('r', 'm', 'p') \
         AND n.nspname !~ '^pg_' AND n.nspname NOT IN ('information_schema', 'pgctl') ORDER BY 2 DESC LIMIT {MAX_TABLES}"
    );
    let tables = agent.rows(&sql).await?.into_iter().map(|row| wire::TableFacts {
        table: field(&row, 0).to_owned(),
        bytes: field(&row, 1).parse().unwrap_or_default(),
        index_bytes: field(&row, 2).parse().unwrap_or_default(),
        rows: field(&row, 3).parse().unwrap_or_default(),
        wraparound_vacuum: field(&row, 4) == "t",
    });
    let standby_delay = agent
        .query_text("SELECT current_setting('max_standby_streaming_delay')")
        .await?
        .unwrap_or_default();
    let dump = server.dump(database).await.map_err(|error| SqlError {
        code: None,
        message: error.to_string(),
    })?;
    let (role, search_path) = session_defaults(server, database).await?;
    Ok(wire::SchemaReply {
        role,
        search_path,
        node,
        server_version: server.server_version(),
        dump: redact::schema_dump(&dump),
        tables: tables.collect(),
        standby_delay,
    })
}

/// Returns the current role and the `search_path` with which a step's session starts.
pub(super) async fn session_defaults(
    server: &dyn SchemaServer,
    database: &str,
) -> Result<(String, String), SqlError> {
    let reader = Db::open(server, database, SqlRole::RolloutReader, &[]).await?;
    let row = reader
        .rows("SELECT current_user, pg_catalog.current_setting('search_path')")
        .await?
        .concat();
    Ok((field(&row, 0).to_owned(), field(&row, 1).to_owned()))
}
