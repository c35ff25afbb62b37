//! Copies user data in the tables of extensions, such as `pg_cron` jobs and the `pg_partman` configuration, between the
//! two clusters of a major upgrade.
//!
//! An extension declares these tables with `pg_extension_config_dump`. They cannot be replicated continuously, because
//! the extension would act on them in both clusters. So they are rewritten whenever clients are switched (at cutover
//! and rollback), with the rows that `pg_dump` would copy.
//!
//! Invariant: a cluster that never received an extension's rows is never their source, because the other cluster may
//! have the only copy.
//!
//! Clients move from the source (`from`) to the target (`to`). `ExtensionRows::prepare` copies the rows while clients
//! are active, and `synchronize` repeats that while they are paused. A *loss* is data that cannot be copied, which the
//! operator must accept. A *selection* is the text of a `FROM` clause. An *undeclared* table belongs to an extension
//! that has not declared it, so it is only checked for losses.

use super::reconcile::{Difference, Direction, rejection};
use crate::error::UpgradeError;
use crate::primary::{query_map, query_without_timeout};
use crate::replication::schema::UPGRADE_SCHEMA;
use crate::replication::{has_rows, query_optional, query_value};
use agent_postgres::{Session, quote_name, sql_literal};
use pg_client::{Row, RowError};
use std::collections::BTreeMap;

/// Describes the failed action in the error of a query.
const ACTION: &str = "read extension tables";
/// The row limit per table. It is low because clients are paused during the copy.
const MAX_ROWS: u32 = 10_000;
/// The size up to which an undeclared table is compared again while clients are paused.
const MAX_RECHECKED_BYTES: u32 = 1 << 20;

/// A table that its extension declares as user data. See [`config_tables_query`].
struct DeclaredTable {
    extension: String,
    name: String,
    /// A `WHERE` clause that selects the user's rows. Empty for all rows.
    condition: String,
    /// Whether the cluster has received the extension's rows.
    is_received: bool,
}

impl DeclaredTable {
    fn from_row(row: &Row) -> Result<DeclaredTable, RowError> {
        Ok(DeclaredTable {
            extension: row.get("extname")?,
            name: row.get("name")?,
            condition: row.get("condition")?,
            is_received: row.get("is_received")?,
        })
    }

    /// Returns the `FROM` clause that selects the user's rows.
    fn selection(&self) -> String {
        format!("{} {}", self.name, self.condition)
    }

    /// Returns why the table cannot be copied, or `None` if it can. The text continues the table's name.
    async fn find_obstacle(
        &self,
        from: &Session,
        to: &Session,
        direction: Direction,
    ) -> Result<Option<String>, UpgradeError> {
        if columns(to, &self.name).await?.is_empty() {
            return Ok(Some(
                "has rows, but the other version has no such table".to_owned(),
            ));
        }
        if has_more_rows(from, &self.selection(), MAX_ROWS).await? {
            let consequence = match direction {
                Direction::Cutover => "it keeps only those of the initial file copy, if any",
                Direction::Rollback => "it loses its changes since the cutover",
            };
            return Ok(Some(format!("has more than {MAX_ROWS} rows: {consequence}")));
        }
        if direction == Direction::Rollback && self.was_skipped_at_cutover(to).await? {
            let obstacle = "was not synchronized at the cutover, so it loses its changes since then";
            return Ok(Some(obstacle.to_owned()));
        }
        Ok(None)
    }

    /// For a rollback: whether the new cluster never received the rows, or the `old` one has too many to copy.
    async fn was_skipped_at_cutover(&self, old: &Session) -> Result<bool, UpgradeError> {
        Ok(!self.is_received || has_more_rows(old, &self.selection(), MAX_ROWS).await?)
    }
}

/// A table that is copied.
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
pub(crate) struct ExtensionRows {
    by_extension: BTreeMap<String, ExtensionTables>,
    /// The rows and values that are not copied.
    pub losses: Vec<Difference>,
    /// The selections (`FROM` clauses) that cannot be copied but were empty, each with the loss that a row would be.
    empty_selections: Vec<(String, Difference)>,
}

impl ExtensionRows {
    /// Finds the tables and copies them once, so that every loss is known before clients are paused.
    pub async fn prepare(
        from: &Session,
        to: &Session,
        direction: Direction,
    ) -> Result<ExtensionRows, UpgradeError> {
        let mut rows = ExtensionRows::default();
        let declared = query_without_timeout(from, &config_tables_query()).await?;
        for table in declared.read(DeclaredTable::from_row)? {
            match table.find_obstacle(from, to, direction).await? {
                None => rows.add_table(from, to, &table).await?,
                Some(obstacle) => {
                    let loss = Difference::new(format!("extension-table:{}", table.name), obstacle);
                    rows.omit(from, table.selection(), loss).await?;
                }
            }
        }
        rows.copy_first(from, to).await?;
        Ok(rows)
    }

    /// Selects the columns that both versions have for copying. Values in any other column are a loss.
    async fn add_table(
        &mut self,
        from: &Session,
        to: &Session,
        table: &DeclaredTable,
    ) -> Result<(), UpgradeError> {
        let (name, condition) = (table.name.as_str(), table.condition.as_str());
        let target_columns = columns(to, name).await?;
        let mut common = Vec::new();
        for column in columns(from, name).await? {
            let quoted = quote_name(&column);
            let values =
                format!("(SELECT {quoted} FROM {name} {condition}) t WHERE num_nonnulls({quoted}) > 0");
            if target_columns.contains(&column) {
                common.push(quoted);
            } else {
                let detail = "has values, but the other version has no such column";
                let loss = Difference::new(format!("extension-column:{name}.{column}"), detail);
                self.omit(from, values, loss).await?;
            }
        }
        let tables = self.by_extension.entry(table.extension.clone()).or_default();
        tables.is_referenced |= is_referenced(to, name).await?;
        tables.tables.push(Table {
            name: name.to_owned(),
            condition: condition.to_owned(),
            columns: common.join(", "),
        });
        Ok(())
    }

    /// Records that `selection` is not copied, which is a `loss` if it has rows.
    async fn omit(
        &mut self,
        from: &Session,
        selection: String,
        loss: Difference,
    ) -> Result<(), UpgradeError> {
        match has_more_rows(from, &selection, 0).await? {
            true => self.losses.push(loss),
            false => self.empty_selections.push((selection, loss)),
        }
        Ok(())
    }

    /// Returns the losses that clients have caused since `prepare`. Clients are paused, so it reads no large table.
    pub async fn late_losses(&self, from: &Session, to: &Session) -> Result<Vec<Difference>, UpgradeError> {
        let small_tables =
            format!("{UNDECLARED_TABLES} AND pg_relation_size(c.oid) <= {MAX_RECHECKED_BYTES}");
        let mut losses = changed_tables(from, to, &small_tables).await?;
        for (selection, loss) in &self.empty_selections {
            if has_more_rows(from, selection, 0).await? {
                losses.push(loss.clone());
            }
        }
        Ok(losses)
    }

    /// Copies each extension's rows, and removes the extensions whose rows the target rejects.
    async fn copy_first(&mut self, from: &Session, to: &Session) -> Result<(), UpgradeError> {
        for (extension, mut tables) in std::mem::take(&mut self.by_extension) {
            tables.last_applied = tables.replacement_sql(from).await?;
            match query_without_timeout(to, &tables.last_applied).await {
                Ok(_) => {
                    self.by_extension.insert(extension, tables);
                }
                Err(error) => {
                    // Drop the error's detail, which quotes the whole row.
                    let why = rejection(error)?;
                    let detail = format!(
                        "are rejected by the other version: {}",
                        why.split(';').next().unwrap_or_default()
                    );
                    // This loss comes first, because a message shows only a few.
                    self.losses
                        .insert(0, Difference::new(format!("extension-rows:{extension}"), detail));
                }
            }
        }
        Ok(())
    }

    /// Records on the target which extensions it has received.
    pub async fn record_on(&self, to: &Session) -> Result<(), UpgradeError> {
        for extension in self.by_extension.keys() {
            record_received(extension, to).await?;
        }
        Ok(())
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
            if let Some(rows) = query_optional::<String>(from, ACTION, &read).await? {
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
    let received: String = query_value(session, ACTION, &format!("SELECT {RECEIVED_SQL}")).await?;
    if received.split('\n').any(|known| known == extension) {
        return Ok(());
    }
    let received = sql_literal(&format!("{received}\n{extension}"));
    let comment_sql = format!("COMMENT ON SCHEMA {UPGRADE_SCHEMA} IS {received}");
    query_without_timeout(session, &comment_sql).await.map(drop)
}

/// An SQL expression for the extensions whose rows this cluster has received, one per line.
const RECEIVED_SQL: &str = "coalesce(obj_description(to_regnamespace('pgctl_upgrade'), 'pg_namespace'), '')";

/// Returns the query for each [`DeclaredTable`].
///
/// The old cluster and a file copy of it have always had all rows. They are recognized by the view `other_side`.
fn config_tables_query() -> String {
    format!(
        "SELECT e.extname, format('%I.%I', n.nspname, c.relname) AS name, coalesce(kept.condition, '') AS condition, \
         to_regclass('{UPGRADE_SCHEMA}.other_side') IS NOT NULL OR e.extname = ANY (string_to_array({RECEIVED_SQL}, E'\\n')) \
         AS is_received \
         FROM pg_extension e CROSS JOIN LATERAL unnest(e.extconfig, e.extcondition) AS kept (id, condition) \
         JOIN pg_class c ON c.oid = kept.id JOIN pg_namespace n ON n.oid = c.relnamespace \
         WHERE c.relkind = 'r' ORDER BY c.oid"
    )
}

/// Returns whether `SELECT FROM selection` yields more than `count` rows.
async fn has_more_rows(session: &Session, selection: &str, count: u32) -> Result<bool, UpgradeError> {
    let sql = format!("SELECT 1 FROM (SELECT FROM {selection}) selection OFFSET {count} LIMIT 1");
    Ok(!query_without_timeout(session, &sql).await?.is_empty())
}

/// Selects the tables that an extension has not declared, each with the transactions that ran the extension's scripts.
const UNDECLARED_TABLES: &str = "SELECT c.oid::regclass AS name, \
    e.xmin::text || array(SELECT DISTINCT m.xmin::text FROM pg_depend m \
      WHERE (m.refclassid, m.refobjid, m.deptype) = (e.tableoid, e.oid, 'e')) AS scripts \
    FROM pg_extension e JOIN pg_depend d ON (refclassid, refobjid, deptype) = (e.tableoid, e.oid, 'e') \
    JOIN pg_class c ON (classid, objid) = (c.tableoid, c.oid) \
    WHERE relkind = 'r' AND relpersistence = 'p' AND c.oid <> ALL (coalesce(extconfig, '{}'))";

/// Returns the undeclared tables that were written after the extension's installation and differ on the target.
/// Neither `pg_dump` nor replication copies their rows.
pub(crate) async fn undeclared_tables(from: &Session, to: &Session) -> Result<Vec<Difference>, UpgradeError> {
    changed_tables(from, to, UNDECLARED_TABLES).await
}

/// Like [`undeclared_tables`], for the tables that `tables_sql` selects.
async fn changed_tables(
    from: &Session,
    to: &Session,
    tables_sql: &str,
) -> Result<Vec<Difference>, UpgradeError> {
    let mut losses = Vec::new();
    for (name, scripts) in query_map::<String, String>(from, tables_sql, "name", "scripts").await? {
        // `scripts` has the IDs of the transactions that ran the extension's scripts. Any other row is a user's.
        let written_later = format!("{name} WHERE xmin::text <> ALL ({})", sql_literal(&scripts));
        if !has_more_rows(from, &written_later, 0).await? {
            continue;
        }
        if differs_on_target(from, to, &name).await? {
            let detail =
                "has rows that are not copied, because its extension does not declare them as user data";
            losses.push(Difference::new(format!("extension-table:{name}"), detail));
        }
    }
    Ok(losses)
}

/// Returns whether `table`, which has rows on the source, is missing, empty or different on the target.
async fn differs_on_target(from: &Session, to: &Session, table: &str) -> Result<bool, UpgradeError> {
    let exists = !columns(to, table).await?.is_empty();
    if !exists || !has_more_rows(to, table, 0).await? {
        return Ok(true);
    }
    Ok(digest(from, table).await? != digest(to, table).await?)
}

/// Returns the sum of the hashes of the table's rows.
async fn digest(session: &Session, table: &str) -> Result<i128, UpgradeError> {
    let sql =
        format!("SELECT coalesce(sum(('x' || left(md5((t.*)::text), 16))::bit(64)::int8), 0) FROM {table} t");
    Ok(query_without_timeout(session, &sql).await?.value()?)
}

/// Returns whether `table` is the target of a foreign key from outside its extension's tables.
async fn is_referenced(session: &Session, table: &str) -> Result<bool, UpgradeError> {
    let sql = format!(
        "SELECT 1 FROM pg_constraint WHERE contype = 'f' AND confrelid = to_regclass({}) \
         AND NOT EXISTS (SELECT FROM pg_extension WHERE conrelid = ANY (extconfig) AND confrelid = ANY (extconfig)) LIMIT 1",
        sql_literal(table)
    );
    has_rows(session, ACTION, &sql).await
}

/// Returns the names of the table's columns, except generated ones. The list is empty if the table does not exist.
async fn columns(session: &Session, table: &str) -> Result<Vec<String>, UpgradeError> {
    let sql = format!(
        "SELECT attname FROM pg_attribute WHERE attrelid = to_regclass({}) AND attnum > 0 AND NOT attisdropped \
         AND attgenerated = '' ORDER BY attnum",
        sql_literal(table)
    );
    Ok(query_without_timeout(session, &sql).await?.values()?)
}
