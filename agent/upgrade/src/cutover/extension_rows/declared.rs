//! Lists the tables that extensions declare as user data with `pg_extension_config_dump`, and decides whether a major
//! upgrade can copy each from the source (`from`) to the target (`to`) when it switches clients.
//!
//! Each cluster records the extensions whose rows it has *received*. If it never has, it is never their source,
//! because the other cluster may have the only copy.

use super::{ACTION, columns, has_more_rows};
use crate::cutover::reconcile::Direction;
use crate::error::UpgradeError;
use crate::query::query_without_timeout;
use crate::replication::query_value;
use crate::replication::schema::UPGRADE_SCHEMA;
use agent_postgres::{Session, sql_literal};
use pg_client::{Row, RowError};

/// The row limit per table. It is low because clients are paused during the copy.
const MAX_ROWS: u32 = 10_000;

/// A table that its extension declares as user data. See [`config_tables_query`].
pub(super) struct DeclaredTable {
    pub extension: String,
    pub name: String,
    /// A `WHERE` clause that selects the user's rows. Empty for all rows.
    pub condition: String,
    /// Whether the cluster has received the extension's rows.
    is_received: bool,
}

impl DeclaredTable {
    /// Lists the tables of the session's database, in creation order.
    pub async fn list(session: &Session) -> Result<Vec<DeclaredTable>, UpgradeError> {
        let rows = query_without_timeout(session, &config_tables_query()).await?;
        Ok(rows.read(DeclaredTable::from_row)?)
    }

    fn from_row(row: &Row) -> Result<DeclaredTable, RowError> {
        Ok(DeclaredTable {
            extension: row.get("extname")?,
            name: row.get("name")?,
            condition: row.get("condition")?,
            is_received: row.get("is_received")?,
        })
    }

    /// Returns the `FROM` clause that selects the user's rows.
    pub fn selection(&self) -> String {
        format!("{} {}", self.name, self.condition)
    }

    /// Returns why the table cannot be copied, or `None` if it can. The text continues the table's name.
    pub async fn find_obstacle(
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

/// Records that a cluster has received the rows of `extension`, and may be their source from now on. The list is stored
/// as the comment of pgctl's upgrade schema.
pub(super) async fn record_received(extension: &str, session: &Session) -> Result<(), UpgradeError> {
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
