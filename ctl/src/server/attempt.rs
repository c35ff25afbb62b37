//! One attempt at one address of a server, as libpq makes it, and what it means for those that come after.

use super::cause;
use nix::unistd::{Uid, User};
use pg_client::conninfo::{Host, InForce, Place, value};
use pg_client::tls::{Tls, TlsOptions};
use socket2::{SockRef, TcpKeepalive};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio_postgres::config::{ChannelBinding, SslMode, SslNegotiation};
use tokio_postgres::error::SqlState;
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use tokio_postgres::{Client, Config, NoTls};

/// A place where a server may listen.
#[derive(Debug, Clone)]
pub(super) enum Address {
    Tcp(SocketAddr),
    Socket(PathBuf),
}

/// Why there is no session, and who may be asked instead.
#[derive(Debug)]
pub(super) enum Denied {
    /// Nobody is there: the host's other addresses, then the other hosts.
    Unreachable(String),
    /// A server that takes no sessions now, or is not of the kind that is wanted: the other hosts.
    NotThis(String),
    /// A server has said no, and nobody else is asked: a wrong password is not tried on all of them.
    Refused(String),
}

/// Where a host is to be found.
pub(super) async fn addresses(host: &Host) -> io::Result<Vec<Address>> {
    match &host.place {
        Place::Socket(folder) => Ok(vec![Address::Socket(socket(folder, host.port))]),
        Place::Address(name) => {
            let found = tokio::net::lookup_host((name.as_str(), host.port)).await?;
            Ok(found.map(Address::Tcp).collect())
        }
    }
}

fn socket(folder: &Path, port: u16) -> PathBuf {
    let file = folder.join(format!(".s.PGSQL.{port}"));
    // An abstract socket, which has no file, begins with a NUL.
    match file.to_str().and_then(|file| file.strip_prefix('@')) {
        Some(name) => format!("\0{name}").into(),
        None => file,
    }
}

/// A session at that address, in the ways that `sslmode` allows, in its order.
pub(super) async fn attempt(
    options: &[InForce],
    tls: &TlsOptions,
    config: &Config,
    host: &Host,
    address: &Address,
) -> Result<Client, Denied> {
    let address = match address {
        Address::Socket(file) => return by_socket(options, config, file).await,
        Address::Tcp(address) => *address,
    };
    let sslmode = value(options, "sslmode").unwrap_or("prefer");
    let ways: &[SslMode] = match sslmode {
        "disable" => &[SslMode::Disable],
        "allow" => &[SslMode::Disable, SslMode::Require],
        "prefer" => &[SslMode::Prefer, SslMode::Disable],
        _ => &[SslMode::Require],
    };
    let mut denied = Denied::Unreachable("not tried".to_owned());
    for way in ways {
        let stream = connected(options, address).await;
        let stream = stream.map_err(|error| Denied::Unreachable(error.to_string()))?;
        let mut config = config.clone();
        config.ssl_mode(*way);
        let begun = match way {
            SslMode::Disable => session(&config, stream, NoTls).await,
            _ => match tls.tls(sslmode) {
                Ok(tls) => encrypted(&config, stream, &tls, &host.name).await,
                Err(error) => Err(Denied::Refused(error.to_string())),
            },
        };
        match begun {
            // One that refuses one way may take the other.
            Err(Denied::Refused(why)) => denied = Denied::Refused(why),
            decided => return decided,
        }
    }
    Err(denied)
}

async fn connected(options: &[InForce], address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let number = |name| value(options, name).and_then(|text| text.trim().parse::<i32>().ok());
    // Nought and less stand for the operating system's own.
    let positive = |name| {
        number(name)
            .and_then(|number| u32::try_from(number).ok())
            .filter(|number| *number > 0)
    };
    let seconds = |name| positive(name).map(|seconds| Duration::from_secs(u64::from(seconds)));
    let socket = SockRef::from(&stream);
    if number("keepalives") != Some(0) {
        let mut keepalive = TcpKeepalive::new();
        if let Some(idle) = seconds("keepalives_idle") {
            keepalive = keepalive.with_time(idle);
        }
        if let Some(interval) = seconds("keepalives_interval") {
            keepalive = keepalive.with_interval(interval);
        }
        if let Some(count) = positive("keepalives_count") {
            keepalive = keepalive.with_retries(count);
        }
        socket.set_tcp_keepalive(&keepalive)?;
    }
    if let Some(ms) = positive("tcp_user_timeout") {
        socket.set_tcp_user_timeout(Some(Duration::from_millis(u64::from(ms))))?;
    }
    Ok(stream)
}

async fn by_socket(options: &[InForce], config: &Config, file: &Path) -> Result<Client, Denied> {
    let stream = UnixStream::connect(file).await;
    let stream = stream.map_err(|error| Denied::Unreachable(error.to_string()))?;
    if let Some(wanted) = value(options, "requirepeer") {
        let peer = stream.peer_cred().map(|peer| Uid::from_raw(peer.uid()));
        let peer =
            peer.map_err(|error| Denied::Refused(format!("could not get peer credentials: {error}")))?;
        let known = User::from_uid(peer).ok().flatten();
        let name = known.map_or_else(|| peer.to_string(), |user| user.name);
        if name != wanted {
            return Err(Denied::Refused(format!(
                "requirepeer specifies \"{wanted}\", but actual peer user name is \"{name}\""
            )));
        }
    }
    let mut config = config.clone();
    config.ssl_mode(SslMode::Disable);
    session(&config, stream, NoTls).await
}

async fn encrypted(config: &Config, stream: TcpStream, tls: &Tls, host: &str) -> Result<Client, Denied> {
    let mut tls = tls.clone();
    let tls = MakeTlsConnect::<TcpStream>::make_tls_connect(&mut tls, host);
    let tls = tls.map_err(|error| Denied::Refused(error.to_string()))?;
    session(config, stream, tls).await
}

async fn session<S, T>(config: &Config, stream: S, tls: T) -> Result<Client, Denied>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    T: TlsConnect<S>,
    T::Stream: Send + 'static,
{
    match config.connect_raw(stream, tls).await {
        Ok((client, connection)) => {
            // It ends with the client; what goes wrong is told to whoever asks.
            tokio::spawn(async move { drop(connection.await) });
            Ok(client)
        }
        Err(error) if error.code() == Some(&SqlState::CANNOT_CONNECT_NOW) => {
            Err(Denied::NotThis(cause(&error)))
        }
        Err(error) => Err(Denied::Refused(cause(&error))),
    }
}

/// Whether a session is one that `target_session_attrs` asks for.
pub(super) async fn is_wanted(client: &Client, wanted: &str) -> Result<(), Denied> {
    const ASKED: &str =
        "SELECT pg_is_in_recovery(), current_setting('default_transaction_read_only')::boolean";
    if wanted == "any" {
        return Ok(());
    }
    let row = client.query_one(ASKED, &[]).await;
    let row = row.map_err(|error| Denied::Refused(cause(&error)))?;
    let (is_standby, is_read_only): (bool, bool) = (row.get(0), row.get(1));
    let why = match wanted {
        "read-write" if is_standby || is_read_only => "session is read-only",
        "read-only" if !is_standby && !is_read_only => "session is not read-only",
        "primary" if is_standby => "server is in hot standby mode",
        "standby" if !is_standby => "server is not in hot standby mode",
        _ => return Ok(()),
    };
    Err(Denied::NotThis(why.to_owned()))
}

/// What every attempt of a connection has in common.
pub(super) fn config(options: &[InForce]) -> Config {
    let mut config = Config::new();
    config
        .application_name(
            value(options, "application_name")
                .or_else(|| value(options, "fallback_application_name"))
                .unwrap_or("pgctl"),
        )
        .channel_binding(match value(options, "channel_binding") {
            Some("require") => ChannelBinding::Require,
            Some("disable") => ChannelBinding::Disable,
            _ => ChannelBinding::Prefer,
        });
    if value(options, "sslnegotiation") == Some("direct") {
        config.ssl_negotiation(SslNegotiation::Direct);
    }
    if let Some(settings) = value(options, "options") {
        config.options(settings);
    }
    config
}
