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
//! operator must accept. A *selection* is the text of a `FROM` clause.
//!
//! `declared` decides which tables can be copied. `undeclared` checks an extension's other tables for losses.

mod declared;
mod undeclared;

pub(crate) use undeclared::undeclared_tables;

use super::reconcile::{Difference, Direction, rejection};
use crate::error::UpgradeError;
use crate::query::query_without_timeout;
use crate::replication::{has_rows, query_optional};
use agent_postgres::{Session, quote_name, sql_literal};
use declared::{DeclaredTable, record_received};
use std::collections::BTreeMap;

/// Describes the failed action in the error of a query.
const ACTION: &str = "read extension tables";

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

/// Data that would be lost if clients wrote any.
struct PossibleLoss {
    /// The `FROM` clause that selects it.
    selection: String,
    loss: Difference,
}

/// The extension tables of one database.
#[derive(Default)]
pub(crate) struct ExtensionRows {
    by_extension: BTreeMap<String, ExtensionTables>,
    /// The rows and values that are not copied.
    pub losses: Vec<Difference>,
    /// What cannot be copied, but was empty during `prepare`.
    possible_losses: Vec<PossibleLoss>,
}

impl ExtensionRows {
    /// Finds the tables and copies them once, so that every loss is known before clients are paused.
    pub async fn prepare(
        from: &Session,
        to: &Session,
        direction: Direction,
    ) -> Result<ExtensionRows, UpgradeError> {
        let mut rows = ExtensionRows::default();
        for table in DeclaredTable::list(from).await? {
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
        match has_any_row(from, &selection).await? {
            true => self.losses.push(loss),
            false => self.possible_losses.push(PossibleLoss { selection, loss }),
        }
        Ok(())
    }

    /// Returns the losses that clients have caused since `prepare`. Clients are paused, so it reads no large table.
    pub async fn late_losses(&self, from: &Session, to: &Session) -> Result<Vec<Difference>, UpgradeError> {
        let mut losses = undeclared::small_undeclared_tables(from, to).await?;
        for PossibleLoss { selection, loss } in &self.possible_losses {
            if has_any_row(from, selection).await? {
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
        if !self.is_referenced {
            // The extension's triggers must fire, unless the deletion would cascade to the application's rows.
            sql.push("SET LOCAL session_replication_role = origin".to_owned());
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

async fn has_any_row(session: &Session, selection: &str) -> Result<bool, UpgradeError> {
    has_more_rows(session, selection, 0).await
}

/// Returns whether `SELECT FROM selection` yields more than `count` rows.
async fn has_more_rows(session: &Session, selection: &str, count: u32) -> Result<bool, UpgradeError> {
    let sql = format!("SELECT 1 FROM (SELECT FROM {selection}) selection OFFSET {count} LIMIT 1");
    Ok(!query_without_timeout(session, &sql).await?.is_empty())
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
