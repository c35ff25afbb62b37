//! Sessions with the temporary server of a restore drill (a test restore of a backup).

use crate::drill::error::{DrillError, QueryError};
use crate::drill::temp_server::{PORT, TempServer};
use agent_ports::BackupSource;
use pg_client::catalog::{DATABASES, Database};
use pg_client::settings::Group;
use pg_client::{Client, FromText, Rows, Target};
use pg_formats::Lsn;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const QUERY_TIMEOUT: Duration = Duration::from_secs(60);

/// A session on the temporary server.
pub(crate) struct TempServerClient(Client);

impl TempServerClient {
    pub(crate) async fn connect(
        temp_server: &TempServer,
        database: &str,
    ) -> Result<TempServerClient, QueryError> {
        let target = Target::socket(temp_server.sockets(), PORT, &temp_server.superuser)
            .with("dbname", database)
            .with("connect_timeout", QUERY_TIMEOUT.as_secs().to_string())
            // `drill_sql` is the user's.
            .keeping(
                temp_server.major,
                &[Group::SearchPath, Group::Input, Group::Output],
            );
        let connection = target
            .connect()
            .await
            .map_err(|error| QueryError::Connect(Box::new(error.last)))?;
        let client = Client::new(connection).await;
        let client = client.map_err(|error| QueryError::Connect(Box::new(error)))?;
        Ok(TempServerClient(client))
    }

    pub(crate) async fn rows(&self, query: &str) -> Result<Rows, QueryError> {
        Ok(self.0.rows(query).await?)
    }

    /// Runs the user's SQL with the `search_path` of the database.
    pub(crate) async fn user_rows(&self, query: &str) -> Result<Vec<String>, QueryError> {
        Ok(format_rows(&self.0.rows_with_user_path(query).await?))
    }

    /// Returns the value of a result with one row and one column.
    pub(crate) async fn value<T: FromText>(&self, query: &str) -> Result<T, QueryError> {
        let rows = tokio::time::timeout(QUERY_TIMEOUT, self.rows(query));
        let rows = rows.await.map_err(|_| QueryError::Timeout {
            query: query.to_owned(),
        })??;
        Ok(rows.value()?)
    }
}

fn format_rows(rows: &Rows) -> Vec<String> {
    let lines = rows.iter().map(|row| {
        let columns = row.cells().map(|(_, text)| text.unwrap_or("NULL"));
        columns.collect::<Vec<_>>().join(" | ")
    });
    lines.collect()
}

/// Starts the server again if it has exited because a limit was too low. Fails after any other exit.
fn keep_running(temp_server: &mut TempServer, source: &dyn BackupSource) -> Result<(), DrillError> {
    match temp_server.exit_error() {
        Some(_) if !temp_server.raised_limits().is_empty() => Ok(temp_server.start(source)?),
        Some(error) => Err(error.into()),
        None => Ok(()),
    }
}

/// Waits until the server has finished recovery, and connects to it.
pub(crate) async fn wait_for_recovery(
    temp_server: &mut TempServer,
    source: &dyn BackupSource,
) -> Result<TempServerClient, DrillError> {
    loop {
        keep_running(temp_server, source)?;
        if let Ok(server) = TempServerClient::connect(temp_server, "postgres").await
            && matches!(
                server.value::<bool>("SELECT pg_is_in_recovery()").await,
                Ok(false)
            )
        {
            disable_event_triggers(temp_server, &server).await?;
            return Ok(server);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The checks install extensions, which would fire the application's event triggers.
async fn disable_event_triggers(
    temp_server: &TempServer,
    server: &TempServerClient,
) -> Result<(), QueryError> {
    let mut databases = server.rows(DATABASES).await?.read(Database::from_row)?;
    databases.retain(|database| database.allows_connections);
    for database in databases {
        // The checks report a database that they cannot connect to.
        let Ok(session) = TempServerClient::connect(temp_server, &database.name).await else {
            continue;
        };
        session
            .rows("UPDATE pg_event_trigger SET evtenabled = 'D'")
            .await?;
    }
    Ok(())
}

/// The state of a recovery that is to pause at a target.
enum Recovery {
    Running,
    PausedEarly,
    PausedAtTarget,
    Ended,
}

impl FromText for Recovery {
    const EXPECTED: &'static str = "a state of recovery";

    fn from_text(text: &str) -> Option<Recovery> {
        match text {
            "running" => Some(Recovery::Running),
            "early" => Some(Recovery::PausedEarly),
            "reached" => Some(Recovery::PausedAtTarget),
            "ended" => Some(Recovery::Ended),
            _ => None,
        }
    }
}

/// Waits until recovery has paused after `lsn`, and connects to the server. Returns `None` if recovery has ended
/// instead, which happens if the server could not enter hot standby.
pub(crate) async fn wait_for_pause(
    temp_server: &mut TempServer,
    source: &dyn BackupSource,
    lsn: Lsn,
) -> Result<Option<TempServerClient>, DrillError> {
    let state = format!(
        "SELECT CASE WHEN NOT pg_is_in_recovery() THEN 'ended' WHEN NOT pg_is_wal_replay_paused() THEN 'running' \
         WHEN pg_last_wal_replay_lsn() > '{lsn}' THEN 'reached' ELSE 'early' END"
    );
    loop {
        keep_running(temp_server, source)?;
        if let Ok(server) = TempServerClient::connect(temp_server, "postgres").await {
            match server.value::<Recovery>(&state).await {
                Ok(Recovery::Ended) => return Ok(None),
                Ok(Recovery::PausedAtTarget) => return Ok(Some(server)),
                // A limit is lower than on the primary. Resuming makes the server exit.
                Ok(Recovery::PausedEarly) => drop(server.rows("SELECT pg_wal_replay_resume()").await),
                // The next round notices a server that has exited.
                Ok(Recovery::Running) | Err(_) => {}
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
