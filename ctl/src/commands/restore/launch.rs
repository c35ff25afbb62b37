//! The port of a restored server, and the quoting for the printed commands that start it.

use super::request::ServerOptions;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::net::UnixStream;
use std::path::Path;

const DEFAULT_PORT: u16 = 5432;
/// The ports that are tried next. Those just above the default belong to other clusters and to major upgrades.
const OTHER_PORTS: std::ops::Range<u16> = 5499..5599;

pub(super) fn port(server: &ServerOptions) -> u16 {
    server.port.unwrap_or(DEFAULT_PORT)
}

/// Returns `server` with a free port, unless it specifies one. On a node, the cluster's own server has the default port.
pub(super) fn with_free_port(server: &ServerOptions) -> ServerOptions {
    let is_free = |port: &u16| {
        let bound = TcpListener::bind((Ipv4Addr::UNSPECIFIED, *port));
        !bound.is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
            && UnixStream::connect(server.socket_dir.join(format!(".s.PGSQL.{port}"))).is_err()
    };
    if let Some(port) = server.port.filter(|port| !is_free(port)) {
        eprintln!("warning: port {port} is in use on this machine, so the restored server may not start");
    }
    let port = server
        .port
        .or_else(|| [DEFAULT_PORT].into_iter().chain(OTHER_PORTS).find(is_free));
    ServerOptions {
        port,
        ..server.clone()
    }
}

/// Quotes `path` for a shell, if necessary.
pub(super) fn shell_word(path: &Path) -> String {
    crate::output::shell_word(&path.display().to_string())
}
