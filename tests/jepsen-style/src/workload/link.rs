//! A client's connection to a server.

use crate::checker::Nanos;
use anyhow::{Context, Result, bail};
use lab::Target;
use lab::libpq::Connection;
pub use lab::libpq::Rows;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::timeout;

const READ_ONLY_SQL_TRANSACTION: &str = "25006";

/// How a client finds its server.
#[derive(Clone, Debug)]
pub enum Route {
    /// One server, whatever it is by now. Such a client stays with an old primary on purpose.
    Direct { name: String, server: SocketAddr },
    /// A libpq host list with `target_session_attrs=read-write`.
    AnyOf(Vec<SocketAddr>),
    /// HAProxy.
    Proxy(SocketAddr),
    /// PgBouncer in transaction mode: the server can change while the connection stays open.
    Pooler(SocketAddr),
}

impl Route {
    /// For messages.
    pub fn name(&self) -> &str {
        match self {
            Route::Direct { name, .. } => name,
            Route::AnyOf(_) => "hosts",
            Route::Proxy(_) => "proxy",
            Route::Pooler(_) => "pooler",
        }
    }

    /// Whether it leads to one server only.
    pub fn is_loyal(&self) -> bool {
        matches!(self, Route::Direct { .. })
    }

    /// The one server that it leads to, and its name.
    pub fn only_server(&self) -> Option<(String, SocketAddr)> {
        match self {
            Route::Direct { name, server } => Some((name.clone(), *server)),
            _ => None,
        }
    }

    /// Connects.
    ///
    /// # Errors
    /// No server answers within `patience` (each), or none of several takes writes.
    pub async fn connect(&self, patience: Duration) -> Result<Link> {
        let target = match self {
            Route::Direct { server, .. } | Route::Proxy(server) | Route::Pooler(server) => {
                Target::One(*server)
            }
            Route::AnyOf(servers) => Target::Hosts(servers.clone()),
        };
        Link::open(&target, patience).await
    }
}

/// Why a statement has no result.
#[derive(Debug)]
pub enum Failed {
    /// The server refused it, and the connection goes on: for messages.
    Refused(String),
    /// No answer in time, or no connection any more.
    Broken(String),
}

impl Failed {
    /// What happened.
    pub fn why(&self) -> &str {
        match self {
            Failed::Refused(why) | Failed::Broken(why) => why,
        }
    }
}

/// What the server said while a statement ran, and when it arrived.
pub type Notices = Vec<(Nanos, String)>;

/// An open connection.
pub struct Link {
    client: Connection,
    /// The server's own address, also behind a proxy.
    pub server: String,
    /// The identity of its database.
    pub database: String,
}

impl Link {
    async fn open(target: &Target, patience: Duration) -> Result<Link> {
        let client = Connection::open(target, "jepsen", patience).await?;
        let about = format!("SELECT {SERVER}, system_identifier FROM pg_control_system()");
        let mut rows = timeout(patience, client.query(&about))
            .await
            .context("the first query timed out")??;
        let Some([Some(server), Some(database)]) = rows
            .pop()
            .and_then(|row| <[Option<String>; 2]>::try_from(row).ok())
        else {
            bail!("the server does not say who it is");
        };
        Ok(Link {
            client,
            server,
            database,
        })
    }

    /// Runs one statement. A success that came with a warning is none: a wait for standbys that was cancelled ends so.
    ///
    /// # Errors
    /// See [`Failed`].
    pub async fn run(&self, statement: &str, patience: Duration) -> Result<Rows, Failed> {
        let answer = timeout(patience, self.client.query(statement)).await;
        let rows = match answer {
            Err(_) => return Err(Failed::Broken("no answer in time".to_owned())),
            Ok(Ok(rows)) => rows,
            Ok(Err(error)) => {
                // The classes that end the connection, or come from a server that is going down.
                let ends = error.code.as_deref().is_none_or(|code| {
                    code == READ_ONLY_SQL_TRANSACTION
                        || matches!(code.get(..2), Some("57" | "58" | "53" | "XX"))
                });
                let why = error.to_string();
                return Err(if ends {
                    Failed::Broken(why)
                } else {
                    Failed::Refused(why)
                });
            }
        };
        if self.client.warned() {
            return Err(Failed::Broken("answered, but with a warning".to_owned()));
        }
        Ok(rows)
    }

    /// What the server has said since this was last asked, up to the first warning.
    pub fn heard(&self) -> Notices {
        let notices = self.client.take_notices().into_iter();
        notices.map(|(at, text)| (at.nanos(), text)).collect()
    }

    /// Whether this server takes no writes. To be asked before a write on a route that leads to standbys too, so that
    /// what they refuse does not count as unknown.
    ///
    /// # Errors
    /// See [`Failed`].
    pub async fn is_standby(&self, patience: Duration) -> Result<bool, Failed> {
        let rows = self.run("SELECT pg_is_in_recovery()", patience).await?;
        Ok(text(&rows, 0) != Some("f"))
    }
}

/// A field of the first row.
pub fn text(rows: &Rows, field: usize) -> Option<&str> {
    rows.first()?.get(field)?.as_deref()
}

/// What a query adds to its row so that its client knows the timeline that it wrote.
pub const TIMELINE: &str = "substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8)";

/// An expression for the server's own address.
pub const SERVER: &str = "host(inet_server_addr()) || ':' || inet_server_port()";

/// Reads [`TIMELINE`].
pub fn timeline(text: Option<&str>) -> Option<u32> {
    u32::from_str_radix(text?, 16).ok()
}

/// Makes a transaction that only read wait for the standbys too: it writes this to the WAL and nothing else.
pub const CONFIRM: &str = "pg_logical_emit_message(true, 'jepsen', '')";
