//! Opens a connection to a `Target` (a parsed connection string), trying the alternatives in libpq's order.
//!
//! `connect` tries each host, `try_host` each of its addresses, and `negotiate_encryption` the encryption methods that
//! `sslmode` allows. `try_address` then checks the session against `target_session_attrs`. `self.get` reads a
//! connection option, and `self.positive` reads a numeric one that counts only if it is greater than zero.

use crate::connection::explain_eof;
use crate::conninfo::{Host, HostLocation};
use crate::tls::Handshake;
use crate::{ConnectError, Connection, Error, Target, login};
use bytes::BytesMut;
use nix::unistd::{Uid, User};
use postgres_protocol::message::frontend;
use socket2::{SockRef, TcpKeepalive};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};

/// The SQLSTATE for a connection that `pg_hba.conf` rejects.
const NOT_AUTHORIZED: &str = "28000";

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

    /// Authenticates over TCP. With `sslmode` `allow` or `prefer`, a rejected attempt is repeated with the opposite
    /// choice of encryption.
    async fn negotiate_encryption(
        &self,
        host: &Host,
        address: SocketAddr,
        goal: Goal<'_>,
    ) -> Result<Connection, Error> {
        let mode = self.sslmode();
        let mut stream = self.open_tcp(address).await?;
        // The first attempt uses TLS if the mode prefers or requires it and the server agrees.
        let encrypted = !matches!(mode, "disable" | "allow") && self.request_tls(&mut stream).await?;
        if !encrypted && !matches!(mode, "disable" | "allow" | "prefer") {
            return Err(Error::Tls(
                "server does not support TLS, but sslmode requires it".to_owned(),
            ));
        }
        let may_retry = mode == "allow" || (mode == "prefer" && encrypted);
        let first_error = match self.log_in_over_tcp(stream, encrypted, host, goal).await {
            Err(error) if may_retry && may_depend_on_encryption(&error) => error,
            result => return result,
        };
        // The second attempt uses a new socket, with TLS if the first was unencrypted, and vice versa.
        if let why @ (Error::Tls(_) | Error::HandshakeAborted(_)) = &first_error {
            (self.warn)(&format!(
                "could not use TLS with host \"{}\", trying without encryption: {why}",
                host.name
            ));
        }
        let mut stream = self.open_tcp(address).await?;
        if !encrypted && !self.request_tls(&mut stream).await? {
            return Err(first_error);
        }
        match self.log_in_over_tcp(stream, !encrypted, host, goal).await {
            // A missing pg_hba.conf entry for the second method must not hide a wrong password.
            Err(second_error)
                if first_error.sqlstate().is_some() && second_error.sqlstate() == Some(NOT_AUTHORIZED) =>
            {
                Err(first_error)
            }
            result => result,
        }
    }

    /// Requests TLS, and returns whether the handshake can begin. The read is unbuffered, so that no plaintext can be
    /// mistaken for encrypted data.
    async fn request_tls(&self, stream: &mut TcpStream) -> Result<bool, Error> {
        if self.get("sslnegotiation") == Some("direct") {
            return Ok(true);
        }
        let mut request = BytesMut::new();
        frontend::ssl_request(&mut request);
        stream.write_all(&request).await?;
        match stream.read_u8().await.map_err(explain_eof)? {
            b'S' => Ok(true),
            b'N' => Ok(false),
            // The text is not authenticated, so libpq does not show it either.
            b'E' => Err(io::Error::other(
                "the server sent an error before TLS; it may be unable to start a process",
            )
            .into()),
            other => Err(Error::unexpected(other)),
        }
    }

    /// Performs the TLS handshake if `encrypted` is set, and then logs in as far as `goal` requires.
    async fn log_in_over_tcp(
        &self,
        stream: TcpStream,
        encrypted: bool,
        host: &Host,
        goal: Goal<'_>,
    ) -> Result<Connection, Error> {
        if !encrypted {
            return self
                .send_startup_and_log_in(Connection::new(stream), Handshake::default(), host, goal)
                .await;
        }
        let tls = self.tls().map_err(|error| Error::Tls(error.to_string()))?;
        let (stream, handshake) = Box::pin(tls.handshake(&host.name, stream))
            .await
            .map_err(|error| match error.kind() {
                io::ErrorKind::TimedOut => Error::Io(error),
                _ if is_abort(&error) => Error::HandshakeAborted(error),
                _ => Error::Tls(format!("TLS handshake failed: {error}")),
            })?;
        if self.get("sslnegotiation") == Some("direct") && stream.get_ref().1.alpn_protocol().is_none() {
            return Err(Error::Tls(
                "direct TLS connection was established without ALPN".to_owned(),
            ));
        }
        self.send_startup_and_log_in(Connection::new(stream), handshake, host, goal)
            .await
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

    async fn open_tcp(&self, address: SocketAddr) -> Result<TcpStream, Error> {
        // libpq sets `tcp_user_timeout` before it connects, so that also limits the handshake.
        let limit = self
            .positive("tcp_user_timeout")
            .map_or(Duration::MAX, |ms| Duration::from_millis(ms.into()));
        let connected = tokio::time::timeout(limit, TcpStream::connect(address)).await;
        let stream = connected
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
            .map_err(Error::Unreachable)?;
        self.set_tcp_options(&stream).map_err(Error::Unreachable)?;
        Ok(stream)
    }

    fn set_tcp_options(&self, stream: &TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let socket = SockRef::from(stream);
        if self.get("keepalives").map(str::trim) != Some("0") {
            let mut keepalive = TcpKeepalive::new();
            if let Some(idle) = self.seconds("keepalives_idle") {
                keepalive = keepalive.with_time(idle);
            }
            if let Some(interval) = self.seconds("keepalives_interval") {
                keepalive = keepalive.with_interval(interval);
            }
            if let Some(count) = self.positive("keepalives_count") {
                keepalive = keepalive.with_retries(count);
            }
            socket.set_tcp_keepalive(&keepalive)?;
        }
        if let Some(ms) = self.positive("tcp_user_timeout") {
            socket.set_tcp_user_timeout(Some(Duration::from_millis(ms.into())))?;
        }
        Ok(())
    }

    async fn open_socket(&self, path: &Path) -> Result<UnixStream, Error> {
        let stream = UnixStream::connect(path).await.map_err(Error::Unreachable)?;
        if let Some(required) = self.get("requirepeer") {
            let peer = Uid::from_raw(stream.peer_cred()?.uid());
            let peer_user = User::from_uid(peer).ok().flatten();
            let name = peer_user.map_or_else(|| peer.to_string(), |user| user.name);
            if name != required {
                return Err(Error::Authentication(format!(
                    "requirepeer specifies \"{required}\", but actual peer user name is \"{name}\""
                )));
            }
        }
        Ok(stream)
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

/// Returns whether a login that failed with `error` could succeed with the opposite choice of encryption.
fn may_depend_on_encryption(error: &Error) -> bool {
    matches!(
        error,
        Error::Tls(_) | Error::HandshakeAborted(_) | Error::Server(_)
    ) && !error.is_not_ready()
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

/// Returns whether the server has ended a TLS handshake without objecting to anything that this client offered.
fn is_abort(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    match error.get_ref().and_then(|it| it.downcast_ref()) {
        // A backend that fails before its handshake sends a PostgreSQL error instead.
        Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)) => true,
        Some(rustls::Error::AlertReceived(alert)) => *alert == rustls::AlertDescription::InternalError,
        _ => matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe),
    }
}
