//! Defines `Db`, the database session through which a rollout (a multi-step schema change) runs its SQL, and helpers
//! for quoting and for reading results. All values are exchanged as text.

use agent_ports::{SchemaServer, SqlError, SqlRole, SqlRows, SqlSession};
pub(super) use pg_quote::{identifier as name, literal};
use std::time::Duration;
use units::HumanDuration;

/// The timeout for a short query. Exceeding it means that the server is hung or that an unexpected lock blocks the
/// query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(15);

/// Lets a session wait for locks and run statements without a time limit.
pub(super) const DISABLE_TIMEOUTS: &str = "SET lock_timeout = 0; SET statement_timeout = 0";

/// A session connected to the rollout's database.
pub(super) struct Db {
    session: Box<dyn SqlSession>,
    /// The backend's process ID.
    pub pid: i32,
}

impl Db {
    pub async fn open(
        server: &dyn SchemaServer,
        database: &str,
        role: SqlRole,
        settings: &[&str],
    ) -> Result<Db, SqlError> {
        let session = server.open(database, role, settings).await?;
        let mut db = Db { session, pid: 0 };
        db.pid = db.query_number("SELECT pg_catalog.pg_backend_pid()").await?;
        Ok(db)
    }

    /// Runs statements without a timeout.
    pub async fn run(&self, sql: &str) -> Result<SqlRows, SqlError> {
        self.session.rows(sql).await
    }

    /// Runs a short query with a timeout.
    pub async fn rows(&self, sql: &str) -> Result<SqlRows, SqlError> {
        match tokio::time::timeout(QUERY_TIMEOUT, self.session.rows(sql)).await {
            Ok(result) => result,
            Err(_) => Err(SqlError {
                code: None,
                message: format!(
                    "the server did not respond within {}",
                    HumanDuration(QUERY_TIMEOUT)
                ),
            }),
        }
    }

    /// Returns the first column of the first row.
    pub async fn query_text(&self, sql: &str) -> Result<Option<String>, SqlError> {
        Ok(first_value(self.rows(sql).await?))
    }

    pub async fn query_bool(&self, sql: &str) -> Result<bool, SqlError> {
        Ok(self.query_text(sql).await?.as_deref() == Some("t"))
    }

    /// Returns the result as a number, or the default value if it is missing or invalid.
    pub async fn query_number<N: std::str::FromStr + Default>(&self, sql: &str) -> Result<N, SqlError> {
        let value = self.query_text(sql).await?;
        Ok(value.and_then(|value| value.parse().ok()).unwrap_or_default())
    }

    pub fn take_notices(&mut self) -> Vec<String> {
        self.session.take_notices()
    }
}

/// Returns the first column of the first row.
pub(super) fn first_value(rows: SqlRows) -> Option<String> {
    rows.into_iter().next()?.into_iter().next()?
}

/// Returns a column's value, or an empty string for NULL.
pub(super) fn field(row: &[Option<String>], column: usize) -> &str {
    row.get(column).and_then(Option::as_deref).unwrap_or_default()
}

/// Returns an SQL expression for the OID of a relation named in a script. It tries the session's search path, then
/// `public`, which scripts and plans omit.
pub(super) fn regclass_sql(relation_name: &str) -> String {
    let by_search_path = format!("pg_catalog.to_regclass({})", literal(relation_name));
    if relation_name.contains('.') {
        return by_search_path;
    }
    format!(
        "coalesce({by_search_path}, pg_catalog.to_regclass({}))",
        literal(&format!("public.{relation_name}"))
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoting_prevents_sql_injection() {
        assert_eq!(literal("it's"), "'it''s'");
        assert_eq!(literal("a\\'b"), "E'a\\\\''b'");
        assert_eq!(name("a\"b"), "\"a\"\"b\"");
        assert_eq!(
            regclass_sql("\"T\""),
            "coalesce(pg_catalog.to_regclass('\"T\"'), pg_catalog.to_regclass('public.\"T\"'))"
        );
        assert_eq!(regclass_sql("s.t"), "pg_catalog.to_regclass('s.t')");
    }
}
