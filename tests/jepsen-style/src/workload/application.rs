//! An application that connects as a production client does: over TCP with TLS, as an ordinary role with a SCRAM
//! password, through a libpq host list. It logs in again for every commit.

use anyhow::{Context, Result, ensure};
use lab::libpq::Connection;
use lab::{DEADLINE, sql, wait_until};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use tokio::time::timeout;

const PASSWORD: &str = "jepsen-password";

/// The timeout for a login on each server, and for each statement.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The application and its history.
#[derive(Debug)]
pub struct Application {
    servers: Vec<SocketAddr>,
    last_row: u64,
    /// The rows whose commit was acknowledged.
    pub acked: BTreeSet<u64>,
}

impl Application {
    pub const ROLE: &str = "jepsen_app";

    /// The only entry in `pg_hba.conf` that may match the role.
    pub const HBA_ENTRY: &str = "hostssl postgres jepsen_app all scram-sha-256";

    /// Creates the role, whose sessions load `library`, and its table.
    ///
    /// # Errors
    ///
    /// Fails unless the servers accept the password and reject a wrong one.
    pub async fn create(
        primary: SocketAddr,
        servers: Vec<SocketAddr>,
        library: &Path,
    ) -> Result<Application> {
        let (role, library) = (Application::ROLE, library.display());
        let schema = format!(
            "SET password_encryption = 'scram-sha-256';
             CREATE ROLE {role} LOGIN PASSWORD '{PASSWORD}';
             ALTER ROLE {role} SET session_preload_libraries = '{library}';
             CREATE TABLE jepsen_application (id bigint PRIMARY KEY);
             GRANT SELECT, INSERT ON jepsen_application TO {role}"
        );
        sql::query(primary, &schema).await?;
        let log_in = |password| Connection::open_as(&servers, role, password, TIMEOUT);
        wait_until("the application can log in", DEADLINE, || log_in(PASSWORD)).await?;
        ensure!(log_in("wrong").await.is_err(), "a wrong password was accepted");
        Ok(Application {
            servers,
            last_row: 0,
            acked: BTreeSet::new(),
        })
    }

    /// Logs in, commits a new row, and returns all rows.
    ///
    /// # Errors
    ///
    /// Fails if any of these steps fails or times out. The row may exist nevertheless.
    pub async fn commit(&mut self) -> Result<BTreeSet<u64>> {
        let connection = Connection::open_as(&self.servers, Application::ROLE, PASSWORD, TIMEOUT).await?;
        self.last_row += 1;
        let insert = format!("INSERT INTO jepsen_application VALUES ({})", self.last_row);
        let inserted = timeout(TIMEOUT, connection.query(&insert)).await;
        inserted.context("the commit timed out")??;
        // A canceled wait for the standbys succeeds with a warning.
        ensure!(!connection.warned(), "the commit completed with a warning");
        self.acked.insert(self.last_row);
        let rows = timeout(TIMEOUT, connection.query("TABLE jepsen_application")).await;
        let ids = rows
            .context("the query timed out")??
            .into_iter()
            .flatten()
            .flatten();
        ids.map(|id| id.parse().context("could not parse a row"))
            .collect()
    }
}
