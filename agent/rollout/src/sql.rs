//! Defines `Db`, the database session through which a rollout (a multi-step schema change) runs its SQL, and helpers
//! for quoting.

use agent_ports::{SchemaServer, SqlError, SqlRole, SqlSession};
use pg_client::{FromText, Row, Rows};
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
        db.pid = db.value("SELECT pg_catalog.pg_backend_pid()").await?;
        Ok(db)
    }

    /// Runs statements without a timeout.
    pub async fn run(&self, sql: &str) -> Result<Rows, SqlError> {
        self.session.rows(sql).await
    }

    /// Runs a short query with a timeout.
    pub async fn rows(&self, sql: &str) -> Result<Rows, SqlError> {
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

    /// Returns the value of a short query with exactly one row and one column.
    pub async fn value<T: FromText>(&self, sql: &str) -> Result<T, SqlError> {
        Ok(self.rows(sql).await?.value()?)
    }

    /// Returns the value of a short query with one column, or `None` if there is no row or the value is NULL.
    pub async fn optional_value<T: FromText>(&self, sql: &str) -> Result<Option<T>, SqlError> {
        Ok(self.rows(sql).await?.optional_value()?)
    }

    /// Returns the values of a short query with one column.
    pub async fn values<T: FromText>(&self, sql: &str) -> Result<Vec<T>, SqlError> {
        Ok(self.rows(sql).await?.values()?)
    }

    /// Returns the row of a short query that has at most one.
    pub async fn optional_row(&self, sql: &str) -> Result<Option<Row>, SqlError> {
        Ok(self.rows(sql).await?.optional()?)
    }

    /// Returns the OID of a relation named in a script, or `None` if it does not exist.
    pub async fn relation_oid(&self, relation_name: &str) -> Result<Option<u32>, SqlError> {
        let sql = format!("SELECT {}::oid", regclass_sql(relation_name));
        self.optional_value(&sql).await
    }

    pub fn take_notices(&mut self) -> Vec<String> {
        self.session.take_notices()
    }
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
    use futures::future::BoxFuture;

    /// Answers every query with one value.
    struct Answering(Option<&'static str>);

    impl SqlSession for Answering {
        fn rows<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Result<Rows, SqlError>> {
            Box::pin(std::future::ready(Ok(Rows::from_text(&["n"], &[&[self.0]]))))
        }

        fn take_notices(&mut self) -> Vec<String> {
            Vec::new()
        }
    }

    fn answering(value: Option<&'static str>) -> Db {
        Db {
            session: Box::new(Answering(value)),
            pid: 1,
        }
    }

    #[tokio::test]
    async fn an_invalid_number_is_an_error() {
        for value in [None, Some(""), Some("-1"), Some("many")] {
            assert!(answering(value).value::<u64>("").await.is_err(), "{value:?}");
        }
        assert!(answering(Some("many")).relation_oid("t").await.is_err());
        assert_eq!(answering(None).relation_oid("t").await.unwrap(), None);
        assert_eq!(answering(Some("7")).relation_oid("t").await.unwrap(), Some(7));
    }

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
