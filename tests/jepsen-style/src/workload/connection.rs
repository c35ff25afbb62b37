//! A test client's connection to a server, and the routes by which a client finds that server.
//!
//! The workloads of a fault injection run send all their statements through `ClientConnection`, which applies a time
//! limit and tells a rejected statement from a broken connection.

use crate::checker::Nanos;
use anyhow::{Context, Result, bail};
use lab::Target;
use lab::libpq::Connection;
pub use lab::libpq::Rows;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::timeout;

/// The SQLSTATE with which a read-only server, such as a standby, rejects a write.
const READ_ONLY_SQL_TRANSACTION: &str = "25006";

/// How a client finds its server.
#[derive(Clone, Debug)]
pub enum Route {
    /// One fixed server, whatever its role. This client deliberately stays with an old primary.
    Direct { name: String, server: SocketAddr },
    /// A libpq host list with `target_session_attrs=read-write`.
    AnyOf(Vec<SocketAddr>),
    /// HAProxy.
    Proxy(SocketAddr),
    /// PgBouncer in transaction mode: the server can change while the connection stays open.
    Pooler(SocketAddr),
}

impl Route {
    /// Returns a name for messages.
    pub fn name(&self) -> &str {
        match self {
            Route::Direct { name, .. } => name,
            Route::AnyOf(_) => "hosts",
            Route::Proxy(_) => "proxy",
            Route::Pooler(_) => "pooler",
        }
    }

    /// Returns whether the route always leads to the same server.
    pub fn is_pinned(&self) -> bool {
        matches!(self, Route::Direct { .. })
    }

    /// Returns the server's name and address for a direct route.
    pub fn only_server(&self) -> Option<(String, SocketAddr)> {
        match self {
            Route::Direct { name, server } => Some((name.clone(), *server)),
            _ => None,
        }
    }

    /// Opens a connection.
    ///
    /// # Errors
    ///
    /// Fails if no server responds within `time_limit`, which applies per address, or if no server in a host list
    /// accepts writes.
    pub async fn connect(&self, time_limit: Duration) -> Result<ClientConnection> {
        let target = match self {
            Route::Direct { server, .. } | Route::Proxy(server) | Route::Pooler(server) => {
                Target::One(*server)
            }
            Route::AnyOf(servers) => Target::Hosts(servers.clone()),
        };
        ClientConnection::open(&target, time_limit).await
    }
}

/// The reason why a statement failed.
#[derive(Debug)]
pub enum StatementError {
    /// The server rejected the statement, and the connection is still usable.
    Refused(String),
    /// The client must not keep using the connection: the statement timed out or completed with a warning, the
    /// connection was lost, or the server is read-only or failing.
    Broken(String),
}

impl StatementError {
    pub fn message(&self) -> &str {
        match self {
            StatementError::Refused(why) | StatementError::Broken(why) => why,
        }
    }
}

/// The server's notices during a statement, with their arrival times.
pub type Notices = Vec<(Nanos, String)>;

/// An open connection.
pub struct ClientConnection {
    client: Connection,
    /// The server's own address, also behind a proxy.
    pub server: String,
    /// The server's system identifier, which tells one database cluster from another. This is not a database name.
    pub database: String,
}

impl ClientConnection {
    async fn open(target: &Target, time_limit: Duration) -> Result<ClientConnection> {
        let client = Connection::open(target, "jepsen", time_limit).await?;
        let identity_sql = format!("SELECT {SERVER}, system_identifier FROM pg_control_system()");
        let mut rows = timeout(time_limit, client.query(&identity_sql))
            .await
            .context("the first query timed out")??;
        let Some([Some(server), Some(database)]) = rows
            .pop()
            .and_then(|row| <[Option<String>; 2]>::try_from(row).ok())
        else {
            bail!("the server did not return its address and system identifier");
        };
        Ok(ClientConnection {
            client,
            server,
            database,
        })
    }

    /// Runs one statement. A success with a warning counts as a failure, because that is how a canceled wait for
    /// standbys ends.
    pub async fn run(&self, statement: &str, time_limit: Duration) -> Result<Rows, StatementError> {
        let result = timeout(time_limit, self.client.query(statement)).await;
        let rows = match result {
            Err(_) => return Err(StatementError::Broken("the statement timed out".to_owned())),
            Ok(Ok(rows)) => rows,
            Ok(Err(error)) => {
                // Give up the connection if the error has no SQLSTATE, if the server is read-only, or if the class
                // indicates that the server is closing the connection or shutting down: 57 (operator intervention),
                // 58 (system error), 53 (insufficient resources) or XX (internal error).
                let is_fatal = error.code.as_deref().is_none_or(|code| {
                    code == READ_ONLY_SQL_TRANSACTION
                        || matches!(code.get(..2), Some("57" | "58" | "53" | "XX"))
                });
                let why = error.to_string();
                return Err(if is_fatal {
                    StatementError::Broken(why)
                } else {
                    StatementError::Refused(why)
                });
            }
        };
        if self.client.warned() {
            return Err(StatementError::Broken("completed with a warning".to_owned()));
        }
        Ok(rows)
    }

    /// Returns the notices received since the last call, up to the first warning.
    pub fn take_notices(&self) -> Notices {
        let notices = self.client.take_notices().into_iter();
        notices.map(|(at, notice)| (at.nanos(), notice)).collect()
    }

    /// Returns whether the server is in recovery. Direct routes check this before a write, so that a standby's
    /// rejection is not recorded as an unknown outcome.
    pub async fn is_standby(&self, time_limit: Duration) -> Result<bool, StatementError> {
        let rows = self.run("SELECT pg_is_in_recovery()", time_limit).await?;
        Ok(first_row_field(&rows, 0) != Some("f"))
    }
}

/// Returns a column of the first row.
pub fn first_row_field(rows: &Rows, field: usize) -> Option<&str> {
    rows.first()?.get(field)?.as_deref()
}

/// An SQL expression for the timeline that the server is writing: the first eight hexadecimal digits of the current WAL
/// file's name.
pub const TIMELINE: &str = "substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8)";

/// An SQL expression for the server's own address, as `host:port`.
pub const SERVER: &str = "host(inet_server_addr()) || ':' || inet_server_port()";

/// Parses the result of [`TIMELINE`].
pub fn parse_timeline(hex: Option<&str>) -> Option<u32> {
    u32::from_str_radix(hex?, 16).ok()
}

/// An expression that writes a WAL message, so that an otherwise read-only transaction waits for the standbys.
pub const CONFIRM: &str = "pg_logical_emit_message(true, 'jepsen', '')";
