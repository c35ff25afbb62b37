//! The default location of `node.toml`, and the defaults of the keys that both the agent and `pgctl` use.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

pub const CONFIG_FILE: &str = "/etc/pgctl/node.toml";
/// The agent requires `node.state_dir`. This is the value that `pgctl init` writes, and where to look if it is unknown.
pub const STATE_DIR: &str = "/var/lib/pgctl";
pub const SOCKET_DIR: &str = "/run/pgctl";
pub const SUPERUSER: &str = "postgres";

pub const PEER_PORT: u16 = 7432;
pub const HTTP_PORT: u16 = 8008;
pub const POSTGRES_PORT: u16 = 5432;

/// Returns the default of a `listen` key, given its default port.
#[must_use]
pub const fn listen(port: u16) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), port)
}
