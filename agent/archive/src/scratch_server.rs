//! Sessions with the temporary server of a restore drill.

use super::scratch::{PORT, Scratch};
use pg_client::{Client, Rows, Target};
use std::time::Duration;

const POLL: Duration = Duration::from_millis(250);
const ANSWER: Duration = Duration::from_secs(60);

/// A session on the temporary server.
pub(super) struct Server(Client);

impl Server {
    pub(super) async fn connect(scratch: &Scratch, database: &str) -> Result<Server, String> {
        let target = Target::socket(scratch.sockets(), PORT, &scratch.superuser)
            .with("dbname", database)
            .with("connect_timeout", ANSWER.as_secs().to_string())
            .with_user_search_path();
        let connection = target.connect().await.map_err(|error| error.last.to_string())?;
        Client::new(connection)
            .await
            .map(Server)
            .map_err(|error| error.to_string())
    }

    pub(super) async fn rows(&self, query: &str) -> Result<Vec<String>, String> {
        lines(self.0.rows(query).await)
    }

    /// Runs the user's SQL with the `search_path` of the database.
    pub(super) async fn user_rows(&self, query: &str) -> Result<Vec<String>, String> {
        lines(self.0.rows_with_user_path(query).await)
    }

    pub(super) async fn value(&self, query: &str) -> Result<String, String> {
        let rows = tokio::time::timeout(ANSWER, self.rows(query));
        let rows = rows.await.map_err(|_| format!("query timed out: {query}"))??;
        rows.into_iter()
            .next()
            .ok_or_else(|| format!("query returned no rows: {query}"))
    }
}

fn lines(result: Result<Rows, tokio_postgres::Error>) -> Result<Vec<String>, String> {
    let rows = result.map_err(|error| in_full(&error))?;
    let lines = rows.iter().map(|row| {
        let columns = row.iter().map(|column| column.as_deref().unwrap_or("NULL"));
        columns.collect::<Vec<_>>().join(" | ")
    });
    Ok(lines.collect())
}

/// Returns the server's error message, which the library's `Display` omits.
fn in_full(error: &tokio_postgres::Error) -> String {
    error
        .as_db_error()
        .map_or_else(|| error.to_string(), ToString::to_string)
}

/// Waits until the server has finished recovery, and connects to it.
pub(super) async fn recovered(scratch: &mut Scratch) -> Result<Server, String> {
    loop {
        if let Some(said) = scratch.has_ended() {
            return Err(said);
        }
        if let Ok(server) = Server::connect(scratch, "postgres").await
            && server.value("SELECT pg_is_in_recovery()").await.as_deref() == Ok("f")
        {
            return Ok(server);
        }
        tokio::time::sleep(POLL).await;
    }
}
