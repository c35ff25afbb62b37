//! Reads the state of expand-and-contract migrations, in which an old and a new schema version are served concurrently
//! until the old one is removed.
//!
//! The queries belong to `ddl::expand`, which turns their JSON results into steps. This module only runs them.

use super::sql::{Db, literal};
use agent_ports::{SchemaServer, SqlError, SqlRole};
use proto::rollout as wire;

/// Describes the given tables and the objects that depend on their columns. `:role` and `:tables` are placeholders.
const FACTS: &str = concat!(
    "WITH digests AS (",
    include_str!("../../../libs/core/src/rollout/column_digests.sql"),
    "),\n",
    include_str!("../../../libs/core/src/rollout/facts.sql")
);
/// Lists the schema versions that are still in use.
const VERSIONS: &str = include_str!("../../../libs/core/src/rollout/versions.sql");

/// Runs the queries in a database on this node's server.
pub(super) async fn collect(
    server: &dyn SchemaServer,
    database: &str,
    tables: &[String],
    node: String,
) -> Result<wire::VersionsReply, SqlError> {
    let agent = Db::open(server, database, SqlRole::Agent, &[]).await?;
    let names: Vec<String> = tables.iter().map(|table| literal(table)).collect();
    let role = literal(&super::schema::session_defaults(server, database).await?.role);
    let facts = FACTS
        .replace(":role", &role)
        .replace(":tables", &format!("ARRAY[{}]::text[]", names.join(", ")));
    let facts = agent.value::<String>(&facts).await?;
    let has_versions_table = "SELECT to_regclass('pgctl.versions') IS NOT NULL";
    let versions = if agent.value::<bool>(has_versions_table).await? {
        agent.value::<String>(VERSIONS).await?
    } else {
        "[]".to_owned()
    };
    Ok(wire::VersionsReply {
        node,
        facts,
        versions,
    })
}
