//! Collects what `pgctl ddl` needs from the server in order to plan a schema change: a dump of the schema, the table
//! sizes, and `max_standby_streaming_delay`.

use super::sql::Db;
use agent_ports::{SchemaServer, SqlError, SqlRole};
use pg_client::{Row, RowError};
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
        "SELECT CASE WHEN n.nspname = 'public' THEN quote_ident(c.relname) \
         ELSE format('%I.%I', n.nspname, c.relname) END AS table_name, pg_table_size(c.oid) AS table_bytes, \
         pg_indexes_size(c.oid) AS index_bytes, greatest(c.reltuples, 0)::bigint AS estimated_rows, \
         EXISTS (SELECT FROM pg_stat_progress_vacuum v JOIN pg_stat_activity a ON a.pid = v.pid WHERE v.relid = c.oid \
         AND v.datname = current_database() AND a.query LIKE '%to prevent wraparound%') AS wraparound_vacuum \
         FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace WHERE c.relkind IN ('r', 'm', 'p') \
         AND n.nspname !~ '^pg_' AND n.nspname NOT IN ('information_schema', 'pgctl') ORDER BY 2 DESC LIMIT {MAX_TABLES}"
    );
    let tables = agent.rows(&sql).await?.read(table_facts)?;
    let standby_delay: String = agent
        .value("SELECT current_setting('max_standby_streaming_delay')")
        .await?;
    let dump = server.dump(database).await.map_err(|error| SqlError {
        code: None,
        message: error.to_string(),
    })?;
    let SessionDefaults { role, search_path } = session_defaults(server, database).await?;
    Ok(wire::SchemaReply {
        role,
        search_path,
        node,
        server_version: server.server_version(),
        dump: redact::schema_dump(&dump),
        tables: tables.into_iter().flatten().collect(),
        standby_delay,
    })
}

/// Returns `None` for a table that was dropped while the query ran, and therefore has no size.
fn table_facts(row: &Row) -> Result<Option<wire::TableFacts>, RowError> {
    let bytes: Option<u64> = row.get("table_bytes")?;
    let index_bytes: Option<u64> = row.get("index_bytes")?;
    let (Some(bytes), Some(index_bytes)) = (bytes, index_bytes) else {
        return Ok(None);
    };
    Ok(Some(wire::TableFacts {
        table: row.get("table_name")?,
        bytes,
        index_bytes,
        rows: row.get("estimated_rows")?,
        wraparound_vacuum: row.get("wraparound_vacuum")?,
    }))
}

/// The current role and the `search_path` with which a step's session starts.
pub(super) struct SessionDefaults {
    pub role: String,
    pub search_path: String,
}

pub(super) async fn session_defaults(
    server: &dyn SchemaServer,
    database: &str,
) -> Result<SessionDefaults, SqlError> {
    let reader = Db::open(server, database, SqlRole::RolloutReader, &[]).await?;
    let sql = "SELECT current_user AS role_name, pg_catalog.current_setting('search_path') AS search_path";
    let row = reader.rows(sql).await?.one()?;
    Ok(SessionDefaults {
        role: row.get("role_name")?,
        search_path: row.get("search_path")?,
    })
}
