//! A database session with helpers for short queries.

use agent_core::units::Span;
use agent_ports::{SchemaServer, SqlError, SqlRole, SqlRows, SqlSession};
pub(super) use pg_quote::{identifier as name, literal};
use std::time::Duration;

/// The timeout for a short query. Exceeding it means that the server is hung or that an unexpected lock blocks the
/// query.
const QUESTION_WITHIN: Duration = Duration::from_secs(15);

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
        db.pid = db.number("SELECT pg_catalog.pg_backend_pid()").await?;
        Ok(db)
    }

    /// Runs statements without a timeout.
    pub async fn run(&self, sql: &str) -> Result<SqlRows, SqlError> {
        self.session.rows(sql).await
    }

    /// Runs a short query with a timeout.
    pub async fn rows(&self, sql: &str) -> Result<SqlRows, SqlError> {
        match tokio::time::timeout(QUESTION_WITHIN, self.session.rows(sql)).await {
            Ok(answer) => answer,
            Err(_) => Err(SqlError {
                code: None,
                message: format!("the server did not respond within {}", Span(QUESTION_WITHIN)),
            }),
        }
    }

    /// Returns the first column of the first row.
    pub async fn text(&self, sql: &str) -> Result<Option<String>, SqlError> {
        Ok(first(self.rows(sql).await?))
    }

    pub async fn truth(&self, sql: &str) -> Result<bool, SqlError> {
        Ok(self.text(sql).await?.as_deref() == Some("t"))
    }

    /// Returns the result as a number, or the default value if it is missing or invalid.
    pub async fn number<N: std::str::FromStr + Default>(&self, sql: &str) -> Result<N, SqlError> {
        let text = self.text(sql).await?;
        Ok(text.and_then(|text| text.parse().ok()).unwrap_or_default())
    }

    pub fn take_notices(&mut self) -> Vec<String> {
        self.session.take_notices()
    }
}

/// Returns the first column of the first row.
pub(super) fn first(rows: SqlRows) -> Option<String> {
    rows.into_iter().next()?.into_iter().next()?
}

/// Returns a column's value, or an empty string for NULL.
pub(super) fn field(row: &[Option<String>], column: usize) -> &str {
    row.get(column).and_then(Option::as_deref).unwrap_or_default()
}

/// Returns an SQL expression for the OID of a relation named in a script. It tries the session's search path, then
/// `public`, which scripts and plans omit.
pub(super) fn relation(written: &str) -> String {
    let here = format!("pg_catalog.to_regclass({})", literal(written));
    if written.contains('.') {
        return here;
    }
    format!(
        "coalesce({here}, pg_catalog.to_regclass({}))",
        literal(&format!("public.{written}"))
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_and_names_cannot_be_broken_out_of() {
        assert_eq!(literal("it's"), "'it''s'");
        assert_eq!(literal("a\\'b"), "E'a\\\\''b'");
        assert_eq!(name("a\"b"), "\"a\"\"b\"");
        assert_eq!(
            relation("\"T\""),
            "coalesce(pg_catalog.to_regclass('\"T\"'), pg_catalog.to_regclass('public.\"T\"'))"
        );
        assert_eq!(relation("s.t"), "pg_catalog.to_regclass('s.t')");
    }
}
