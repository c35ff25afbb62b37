//! What is said to a scratch server and what it asks: a session with it, and the WAL that it recovers with.

use super::scratch::{PORT, Scratch};
use pg_client::{Client, Rows, Target};
use repository::{Error, ReadAhead, RecoveryOrder, Repository, WalName};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Mutex;

const POLL: Duration = Duration::from_millis(250);
const ANSWER: Duration = Duration::from_secs(60);
/// For how long a repository that cannot be reached is asked again.
const FETCH: Duration = Duration::from_secs(60);

/// Gives the scratch server its WAL, by the rules of a restore: what must be there and is not stops it.
pub(super) struct Wal(tokio::task::JoinHandle<()>);

impl Drop for Wal {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Wal {
    pub(super) fn serve(
        scratch: &Scratch,
        order: RecoveryOrder,
        repository: Repository,
    ) -> Result<Wal, String> {
        let path = scratch.sockets().join("wal");
        let listener = os_account::scope(|| UnixListener::bind(&path))
            .map_err(|error| format!("{}: {error}", path.display()))?;
        let shared = Arc::new((Mutex::new(ReadAhead::new(order, repository)), scratch.data()));
        Ok(Wal(tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let shared = Arc::clone(&shared);
                tokio::spawn(async move {
                    // Whoever asked may be gone.
                    let _ = answer(stream, &shared.0, &shared.1).await;
                });
            }
        })))
    }
}

async fn answer(stream: UnixStream, wal: &Mutex<ReadAhead>, data: &Path) -> std::io::Result<()> {
    let (reader, mut writer) = stream.into_split();
    let mut question = String::new();
    BufReader::new(reader).read_line(&mut question).await?;
    let name = question.trim_end().strip_prefix("get ").and_then(WalName::parse);
    let begun = Instant::now();
    let mut pause = Duration::from_millis(500);
    let said = loop {
        let Some(name) = name else {
            break "absent".to_owned();
        };
        let fetched = wal.lock().await.serve(name, data).await;
        match fetched {
            Ok(Some(fetched)) => {
                let head = format!("content {}\n", fetched.content.len());
                writer.write_all(head.as_bytes()).await?;
                writer.write_all(&fetched.content).await?;
                return writer.shutdown().await;
            }
            Ok(None) => break "absent".to_owned(),
            // To ask again helps against an outage only.
            Err(
                error @ (Error::Missing { .. }
                | Error::Damaged { .. }
                | Error::Key { .. }
                | Error::Refused { .. }),
            ) => {
                break error.to_string();
            }
            Err(error) if begun.elapsed() >= FETCH => break error.to_string(),
            Err(error) => tracing::warn!(%error, "could not fetch WAL for the restore drill; retrying"),
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(Duration::from_secs(5));
    };
    writer
        .write_all(format!("{}\n", said.replace('\n', " ")).as_bytes())
        .await?;
    writer.shutdown().await
}

/// A session with the scratch server.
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

/// With what the server said, which the library keeps apart.
fn in_full(error: &tokio_postgres::Error) -> String {
    error
        .as_db_error()
        .map_or_else(|| error.to_string(), ToString::to_string)
}

/// Waits until the server is out of recovery.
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
