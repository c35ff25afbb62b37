//! Copies template databases as a whole at the cutover of a major upgrade. Replicating one would keep a session in it,
//! and `CREATE DATABASE` fails while its template has a session.

use super::database::OBJECTS;
use super::inventory::Inventory;
use super::{Difference, Direction};
use crate::endpoint::Endpoint;
use crate::error::UpgradeError;
use crate::query::{query_map, query_without_timeout};
use crate::replication::schema::SchemaCopy;
use agent_postgres::{Session, quote_name};
use pg_client::catalog::VALID_DATABASE;
use std::collections::BTreeMap;

/// The size limit of a template database, because its dump is held in memory.
pub(crate) const MAX_TEMPLATE_BYTES: u64 = 128 << 20;

/// Returns the size of each template database that allows connections, by name.
async fn templates(session: &Session) -> Result<BTreeMap<String, u64>, UpgradeError> {
    let sql = format!(
        "SELECT datname, pg_catalog.pg_database_size(oid) AS bytes FROM pg_catalog.pg_database \
         WHERE datistemplate AND datallowconn AND datname <> 'template0' AND {VALID_DATABASE}"
    );
    query_map(session, &sql, "datname", "bytes").await
}

/// At a cutover, copies each template database that has tables or sequences, or differs on the target. At a
/// rollback, only compares them. Returns the differences that remain.
pub(crate) async fn check_templates(
    from: Endpoint<'_>,
    to: Endpoint<'_>,
    direction: Direction,
    programs: &SchemaCopy<'_>,
) -> Result<Vec<Difference>, UpgradeError> {
    let mut remaining = Vec::new();
    for (name, bytes) in templates(&from.open("postgres").await?).await? {
        let comparison = compare(from, to, &name).await?;
        if comparison.is_current() {
            continue;
        }
        // An older server cannot load a newer version's dump. A missing database is reported with the globals.
        if direction == Direction::Rollback {
            let differences = comparison.differences.into_iter().flatten();
            remaining.extend(differences.map(|it| it.in_database(&name)));
        } else if bytes > MAX_TEMPLATE_BYTES {
            let detail = "is too large to copy; set IS_TEMPLATE to false to replicate it";
            remaining.push(Difference::new(format!("template:{name}"), detail));
        } else if let Err(why) = copy_template(from, to, programs, &name).await {
            let detail = format!("could not be copied: {why}");
            remaining.push(Difference::new(format!("template:{name}"), detail));
        }
    }
    Ok(remaining)
}

/// How a template database of the source relates to the target's.
struct Comparison {
    /// Whether the source's has tables or sequences, whose contents are not compared.
    has_data: bool,
    /// `None` if the database could not be opened on the target, for example because it is missing.
    differences: Option<Vec<Difference>>,
}

impl Comparison {
    /// Whether the target's database is known to be the same.
    fn is_current(&self) -> bool {
        !self.has_data && self.differences.as_ref().is_some_and(Vec::is_empty)
    }
}

async fn compare(from: Endpoint<'_>, to: Endpoint<'_>, name: &str) -> Result<Comparison, UpgradeError> {
    let source = from.open(name).await?;
    let source_inventory = Inventory::read(&source, OBJECTS).await?;
    // OIDs from 16384 upward belong to user objects.
    let any_table_sql =
        "SELECT 1 FROM pg_catalog.pg_class WHERE oid >= 16384 AND relkind IN ('r', 'S') LIMIT 1";
    let has_data = !query_without_timeout(&source, any_table_sql).await?.is_empty();
    drop(source);
    let differences = match to.open(name).await {
        Ok(target) => Some(source_inventory.differences(&Inventory::read(&target, OBJECTS).await?)),
        Err(_) => None,
    };
    Ok(Comparison {
        has_data,
        differences,
    })
}

/// Replaces the database `name` on the target with a dump from the source.
async fn copy_template(
    from: Endpoint<'_>,
    to: Endpoint<'_>,
    programs: &SchemaCopy<'_>,
    name: &str,
) -> Result<(), UpgradeError> {
    let dump = programs.dump_database(from, name).await?;
    let target = to.open("postgres").await?;
    let quoted = quote_name(name);
    // PostgreSQL refuses to drop a database that is marked as a template.
    if templates(&target).await?.contains_key(name) {
        query_without_timeout(&target, &format!("ALTER DATABASE {quoted} IS_TEMPLATE false")).await?;
    }
    query_without_timeout(&target, &format!("DROP DATABASE IF EXISTS {quoted}")).await?;
    programs.load(to, dump).await
}
