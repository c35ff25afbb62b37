//! Opens a connection to a `Target` (a parsed connection string), trying the alternatives in libpq's order.
//!
//! `connect` tries each host, `try_host` each of its addresses, and the submodule `encryption` the methods that
//! `sslmode` allows. `try_address` then checks the session against `target_session_attrs`. `self.get` reads a
//! connection option, and `self.positive` reads a numeric one that counts only if it is greater than zero.

mod encryption;
mod socket;

use crate::conninfo::{Host, HostLocation};
use crate::tls::Handshake;
use crate::{ConnectError, Connection, Error, Target, login};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The results of libpq's `PQping`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ping {
    Accepting,
    Rejecting,
    NoResponse,
}

enum Address {
    Tcp(SocketAddr),
    Socket(PathBuf),
}

/// How far a connection attempt proceeds.
#[derive(Clone, Copy)]
enum Goal<'a> {
    /// Stop at the first authentication request.
    Ping,
    /// A session with this value of `target_session_attrs`.
    Session(&'a str),
}

impl Target {
    /// Logs in to the first suitable host. Dropping the future closes the socket.
    ///
    /// # Errors
    /// If no host is suitable, or one rejects the login: a wrong password is not tried on the remaining hosts.
    pub async fn connect(&self) -> Result<Connection, ConnectError> {
        // Each round tries all hosts. `prefer-standby` needs two: first for a standby, and then for any server.
        let rounds = match self.get("target_session_attrs").unwrap_or("any") {
            "prefer-standby" => vec!["standby", "any"],
            required_attrs => vec![required_attrs],
        };
        let hosts = self.shuffle_if_load_balanced(self.hosts.clone());
        let (mut last_error, mut host_errors) = (no_address(), Vec::new());
        'rounds: for required_attrs in rounds {
            host_errors.clear();
            for host in &hosts {
                last_error = match self.try_host(host, Goal::Session(required_attrs)).await {
                    Ok(connection) => return Ok(connection),
                    Err(error) => error.for_database(self.get("dbname").unwrap_or_default()),
                };
                host_errors.push(format!("{}: {last_error}", describe_host(host)));
                if !allows_next_host(&last_error) {
                    break 'rounds;
                }
            }
        }
        Err(ConnectError {
            last: last_error,
            log: host_errors,
        })
    }

    /// Returns `Accepting` if any host accepts connections, and otherwise the result of the last host. Sends no
    /// password.
    pub async fn ping(&self) -> Ping {
        let mut result = Ping::NoResponse;
        for host in &self.hosts {
            result = match self.try_host(host, Goal::Ping).await {
                Err(error) if error.is_not_ready() => Ping::Rejecting,
                // Any other error from the server, such as an unknown user, still shows that it accepts connections.
                Ok(_) | Err(Error::Server(_)) => return Ping::Accepting,
                Err(_) => Ping::NoResponse,
            };
        }
        result
    }

    /// Shuffles `all` if `load_balance_hosts` is `random`.
    fn shuffle_if_load_balanced<T>(&self, mut all: Vec<T>) -> Vec<T> {
        if self.get("load_balance_hosts") == Some("random") {
            // Each new `RandomState` hashes differently, which gives every element a random sort key.
            all.sort_by_cached_key(|_| RandomState::new().hash_one(0_u8));
        }
        all
    }

    /// Reads the option `name` as a number of seconds. Returns `None` unless it is positive.
    fn seconds(&self, name: &str) -> Option<Duration> {
        self.positive(name)
            .map(|seconds| Duration::from_secs(seconds.into()))
    }

    /// Tries each address of `host`, until one is reachable.
    async fn try_host(&self, host: &Host, goal: Goal<'_>) -> Result<Connection, Error> {
        let mut last_error = no_address();
        let addresses = self.within_timeout(addresses(host)).await?;
        for address in self.shuffle_if_load_balanced(addresses) {
            match self
                .within_timeout(Box::pin(self.try_address(host, &address, goal)))
                .await
            {
                Err(error @ Error::Unreachable(_)) => last_error = error,
                result => return result,
            }
        }
        Err(last_error)
    }

    /// Applies `connect_timeout` to `step`. A timeout counts as an unreachable server.
    async fn within_timeout<T>(&self, step: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let Some(timeout) = self.seconds("connect_timeout") else {
            return step.await;
        };
        let result = tokio::time::timeout(timeout, step).await;
        result.map_err(|_| Error::Unreachable(io::Error::other("connection timed out")))?
    }

    async fn try_address(&self, host: &Host, address: &Address, goal: Goal<'_>) -> Result<Connection, Error> {
        let mut connection = match address {
            Address::Tcp(address) => self.negotiate_encryption(host, *address, goal).await?,
            Address::Socket(path) => {
                let connection = Connection::new(self.open_socket(path).await?);
                self.send_startup_and_log_in(connection, Handshake::default(), host, goal)
                    .await?
            }
        };
        let Goal::Session(required) = goal else {
            return Ok(connection);
        };
        loop {
            // Skip `BackendKeyData` (K), and wait for `ReadyForQuery` (Z).
            match connection.receive().await? {
                b'K' => {}
                b'Z' => break,
                other => return Err(Error::unexpected(other)),
            }
        }
        if let Some(why) = role_mismatch(&mut connection, required).await? {
            connection.close().await;
            return Err(Error::WrongRole(why));
        }
        Ok(connection)
    }

    /// Sends the startup packet, and authenticates unless `goal` is a ping. `handshake` describes the TLS session, and
    /// is the default value on an unencrypted connection.
    async fn send_startup_and_log_in(
        &self,
        mut connection: Connection,
        handshake: Handshake,
        host: &Host,
        goal: Goal<'_>,
    ) -> Result<Connection, Error> {
        connection.send(&self.startup_packet()?).await?;
        match goal {
            // Any authentication request from the server is enough for a ping.
            Goal::Ping => drop(login::request(&mut connection).await?),
            Goal::Session(_) => login::authenticate(&mut connection, self, host, handshake).await?,
        }
        Ok(connection)
    }
}

fn no_address() -> Error {
    Error::Unreachable(io::Error::other("host name resolves to no address"))
}

/// Returns the address or the socket of `host`, for error messages.
fn describe_host(host: &Host) -> String {
    match &host.location {
        HostLocation::Address(address) => format!("{address}:{}", host.port),
        // The name of an abstract socket starts with `@`.
        HostLocation::Socket(_) if host.name.starts_with('@') => host.name.clone(),
        HostLocation::Socket(directory) => socket_path(directory, host.port).display().to_string(),
    }
}

/// The next host is tried only if this one is starting or stopping, is unreachable, or has the wrong role.
fn allows_next_host(error: &Error) -> bool {
    error.is_not_ready() || matches!(error, Error::Unreachable(_) | Error::WrongRole(_))
}

async fn addresses(host: &Host) -> Result<Vec<Address>, Error> {
    match &host.location {
        HostLocation::Socket(directory) => Ok(vec![Address::Socket(socket_path(directory, host.port))]),
        HostLocation::Address(name) => {
            let found = tokio::net::lookup_host((name.clone(), host.port)).await;
            Ok(found.map_err(Error::Unreachable)?.map(Address::Tcp).collect())
        }
    }
}

fn socket_path(directory: &Path, port: u16) -> PathBuf {
    let file = directory.join(format!(".s.PGSQL.{port}"));
    // The name of an abstract socket begins with a NUL.
    match file.to_str().and_then(|file| file.strip_prefix('@')) {
        Some(name) => format!("\0{name}").into(),
        None => file,
    }
}

/// Returns why the session does not match `target_session_attrs`, if it does not.
async fn role_mismatch(connection: &mut Connection, required: &str) -> Result<Option<&'static str>, Error> {
    Ok(match required {
        "any" => None,
        "primary" | "standby" => match (required, is_standby(connection).await?) {
            ("primary", true) => Some("server is in hot standby mode"),
            ("standby", false) => Some("server is not in hot standby mode"),
            _ => None,
        },
        _ => match (required, is_read_only(connection).await?) {
            ("read-write", true) => Some("session is read-only"),
            ("read-only", false) => Some("session is not read-only"),
            _ => None,
        },
    })
}

/// PostgreSQL 14 and later report `in_hot_standby` at login, so only older servers need a query.
async fn is_standby(connection: &mut Connection) -> Result<bool, Error> {
    match connection.reported("in_hot_standby") {
        Some(standby) => Ok(standby),
        None => connection.value("SELECT pg_catalog.pg_is_in_recovery()").await,
    }
}

/// PostgreSQL 14 and later report both settings at login, so only older servers need a query.
async fn is_read_only(connection: &mut Connection) -> Result<bool, Error> {
    let standby = connection.reported("in_hot_standby");
    let read_only = connection.reported("default_transaction_read_only");
    match (standby, read_only) {
        (Some(standby), Some(read_only)) => Ok(standby || read_only),
        _ => connection.value("SHOW transaction_read_only").await,
    }
}
