//! Copies user data in the tables of extensions, such as `pg_cron` jobs and the `pg_partman` configuration, between the
//! two clusters of a major upgrade.
//!
//! An extension declares these tables with `pg_extension_config_dump`. They cannot be replicated continuously, because
//! the extension would act on them in both clusters. So they are rewritten whenever clients are switched (at cutover
//! and rollback), with the rows that `pg_dump` would copy.
//!
//! Invariant: a cluster that never received an extension's rows is never their source, because the other cluster may
//! have the only copy.

use crate::upgrade::error::UpgradeError;
use crate::upgrade::primary::query_without_timeout;
use crate::upgrade::replication::query_text;
use crate::upgrade::replication::schema::UPGRADE_SCHEMA;
use agent_postgres::{Session, quote_name, sql_literal};
use std::collections::BTreeMap;

/// Describes the failed action in the error of a query.
const ACTION: &str = "read extension tables";
/// The row limit per table. It is low because clients are paused during the copy.
const MAX_ROWS: u32 = 10_000;

struct Table {
    name: String,
    /// A `WHERE` clause that selects the user's rows. Empty for all rows.
    condition: String,
    /// The columns that exist in both clusters.
    columns: String,
}

/// The tables of one extension that are copied.
#[derive(Default)]
struct ExtensionTables {
    /// In creation order.
    tables: Vec<Table>,
    /// A table of the application has a foreign key to one of them.
    is_referenced: bool,
    /// The statements that were last applied to the target. Usually nothing has changed by the time clients are paused.
    last_applied: String,
}

/// The extension tables of one database.
#[derive(Default)]
pub(in crate::upgrade) struct ExtensionRows {
    by_extension: BTreeMap<String, ExtensionTables>,
    /// The tables and extensions that are not copied, each with the reason.
    pub skipped: Vec<String>,
}

impl ExtensionRows {
    /// Finds the tables and copies them once, so that any rejection happens before clients are paused.
    pub async fn prepare(from: &Session, to: &Session) -> Result<ExtensionRows, UpgradeError> {
        let mut extension_rows = ExtensionRows::default();
        // Select the tables that exist in both clusters and are small enough to copy.
        for row in query_without_timeout(from, &config_tables_query()).await? {
            let [Some(extension), Some(name), Some(condition)] = row.as_slice() else {
                continue;
            };
            let (source_columns, target_columns) = (columns(from, name).await?, columns(to, name).await?);
            let common: Vec<String> = source_columns
                .iter()
                .filter(|column| target_columns.contains(column))
                .map(|column| quote_name(column))
                .collect();
            let over_limit_sql = format!("SELECT 1 FROM {name} {condition} OFFSET {MAX_ROWS} LIMIT 1");
            if common.is_empty() {
                extension_rows
                    .skipped
                    .push(format!("{name} (the other version has no such table)"));
            } else if query_text(from, ACTION, &over_limit_sql).await?.is_some() {
                extension_rows
                    .skipped
                    .push(format!("{name} (more than {MAX_ROWS} rows)"));
            } else {
                let extension_tables = extension_rows.by_extension.entry(extension.clone()).or_default();
                extension_tables.is_referenced |= is_referenced(to, name).await?;
                extension_tables.tables.push(Table {
                    name: name.clone(),
                    condition: condition.clone(),
                    columns: common.join(", "),
                });
            }
        }
        // Copy each extension's rows once, and skip the extensions whose rows the target rejects.
        let mut rejected = Vec::new();
        for (extension, extension_tables) in &mut extension_rows.by_extension {
            let copy = async {
                extension_tables.last_applied = extension_tables.replacement_sql(from).await?;
                query_without_timeout(to, &extension_tables.last_applied).await?;
                record_received(extension, to).await
            };
            if let Err(why) = copy.await {
                rejected.push((extension.clone(), why.to_string()));
            }
        }
        for (extension, why) in rejected {
            extension_rows.by_extension.remove(&extension);
            // Drop the error's detail, which quotes the whole row.
            let why = why.split(';').next().unwrap_or_default();
            extension_rows.skipped.push(format!(
                "{extension} (the other version rejected the rows: {why})"
            ));
        }
        Ok(extension_rows)
    }

    /// Makes the target's rows equal to the source's.
    pub async fn synchronize(&self, from: &Session, to: &Session) -> Result<(), UpgradeError> {
        for extension_tables in self.by_extension.values() {
            let sql = extension_tables.replacement_sql(from).await?;
            if sql != extension_tables.last_applied {
                query_without_timeout(to, &sql).await?;
            }
        }
        Ok(())
    }
}

impl ExtensionTables {
    /// Builds the SQL that replaces the target's rows. Sent as one string, the statements run in a single transaction.
    async fn replacement_sql(&self, from: &Session) -> Result<String, UpgradeError> {
        let mut sql = vec!["SET CONSTRAINTS ALL DEFERRED".to_owned()];
        if self.is_referenced {
            // Disable triggers, or the deletion would cascade to the application's rows. Without such a reference, the
            // extension's triggers must fire.
            sql.push("SET LOCAL session_replication_role = replica".to_owned());
        }
        let in_delete_order = self.tables.iter().rev();
        sql.extend(in_delete_order.map(|table| format!("DELETE FROM {} {}", table.name, table.condition)));
        for Table {
            name,
            condition,
            columns,
        } in &self.tables
        {
            let read = format!("SELECT json_agg(t.*) FROM (SELECT {columns} FROM {name} {condition}) t");
            if let Some(rows) = query_text(from, ACTION, &read).await? {
                let rows = sql_literal(&rows);
                sql.push(format!(
                    "INSERT INTO {name} ({columns}) OVERRIDING SYSTEM VALUE \
                     SELECT {columns} FROM json_populate_recordset(NULL::{name}, {rows})"
                ));
            }
        }
        Ok(sql.join("; "))
    }
}

/// Records that a cluster has received the rows of `extension`, and may be their source from now on. The list is stored
/// as the comment of pgctl's upgrade schema.
async fn record_received(extension: &str, session: &Session) -> Result<(), UpgradeError> {
    let received = query_text(session, ACTION, &format!("SELECT {RECEIVED_SQL}"))
        .await?
        .unwrap_or_default();
    if received.split('\n').any(|known| known == extension) {
        return Ok(());
    }
    let received = sql_literal(&format!("{received}\n{extension}"));
    let comment_sql = format!("COMMENT ON SCHEMA {UPGRADE_SCHEMA} IS {received}");
    query_without_timeout(session, &comment_sql).await.map(drop)
}

/// An SQL expression for the extensions whose rows this cluster has received, one per line.
const RECEIVED_SQL: &str = "coalesce(obj_description(to_regnamespace('pgctl_upgrade'), 'pg_namespace'), '')";

/// Returns the query for the tables that this cluster may be the source of. Each row has the extension, the table and
/// its `WHERE` clause.
///
/// The old cluster has always had all rows, so all of its tables qualify. It is recognized by the table `other_side` in
/// pgctl's upgrade schema. In the new cluster, only the extensions listed by `record_received` qualify.
fn config_tables_query() -> String {
    format!(
        "SELECT e.extname, format('%I.%I', n.nspname, c.relname), coalesce(kept.condition, '') \
         FROM pg_extension e CROSS JOIN LATERAL unnest(e.extconfig, e.extcondition) AS kept (id, condition) \
         JOIN pg_class c ON c.oid = kept.id JOIN pg_namespace n ON n.oid = c.relnamespace \
         WHERE c.relkind = 'r' AND (to_regclass('{UPGRADE_SCHEMA}.other_side') IS NOT NULL \
         OR e.extname = ANY (string_to_array({RECEIVED_SQL}, E'\\n'))) ORDER BY c.oid"
    )
}

/// Returns whether `table` is the target of a foreign key from outside its extension's tables.
async fn is_referenced(session: &Session, table: &str) -> Result<bool, UpgradeError> {
    let sql = format!(
        "SELECT 1 FROM pg_constraint WHERE contype = 'f' AND confrelid = to_regclass({}) \
         AND NOT EXISTS (SELECT FROM pg_extension WHERE conrelid = ANY (extconfig) AND confrelid = ANY (extconfig)) LIMIT 1",
        sql_literal(table)
    );
    Ok(query_text(session, ACTION, &sql).await?.is_some())
}

/// Returns the names of the table's columns, except generated ones. The list is empty if the table does not exist.
async fn columns(session: &Session, table: &str) -> Result<Vec<String>, UpgradeError> {
    let sql = format!(
        "SELECT attname FROM pg_attribute WHERE attrelid = to_regclass({}) AND attnum > 0 AND NOT attisdropped \
         AND attgenerated = '' ORDER BY attnum",
        sql_literal(table)
    );
    let rows = query_without_timeout(session, &sql).await?;
    Ok(rows
        .into_iter()
        .filter_map(|row| row.into_iter().next()?)
        .collect())
}
