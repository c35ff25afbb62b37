//! Reads the `listen` and `advertise` keys of `node.toml`: the address that a service binds, and the address at which
//! other hosts reach it. A function that rejects a value records the problem in the `Reader`.

use super::HostPort;
use super::model::{ClusterMember, Listener};
use super::reader::Reader;
use node_toml::defaults;
use std::net::SocketAddr;

/// Reads the addresses for connections from other agents. `own_member` is this node's entry in `cluster.members`, and
/// `is_unlisted` means that it is known to have none.
pub(super) fn peer(
    reader: &mut Reader,
    own_member: Option<&ClusterMember>,
    is_unlisted: bool,
) -> Option<Listener> {
    let listen = listen(reader, "peer.listen", defaults::PEER_PORT)?;
    let advertise = match (advertise(reader, "peer.advertise"), own_member) {
        (Advertise::Valid(given), _) => given,
        (Advertise::Invalid, _) => return None,
        (Advertise::Unset, Some(own_member)) => own_member.peer.clone(),
        (Advertise::Unset, None) => match address_unless_wildcard(listen) {
            Some(address) => address,
            None if !is_unlisted => return None,
            None => {
                reader.add_problem(
                    "peer.advertise",
                    "required key is missing; specify the host:port at which other agents reach this \
                     node, because it is not in cluster.members and listens on all addresses",
                );
                return None;
            }
        },
    };
    Some(Listener { listen, advertise })
}

pub(super) fn http(reader: &mut Reader, peer: Option<&Listener>) -> Option<Listener> {
    let listen = listen(reader, "http.listen", defaults::HTTP_PORT)?;
    let advertise = match advertise(reader, "http.advertise") {
        Advertise::Valid(given) => given,
        Advertise::Invalid => return None,
        Advertise::Unset => address_unless_wildcard(listen).or_else(|| {
            peer.map(|peer| HostPort {
                host: peer.advertise.host.clone(),
                port: listen.port(),
            })
        })?,
    };
    Some(Listener { listen, advertise })
}

/// Reads the address to listen on.
pub(super) fn listen(reader: &mut Reader, key: &str, default_port: u16) -> Option<SocketAddr> {
    let default = defaults::listen(default_port);
    if !reader.is_set(key) {
        return Some(default);
    }
    let text = reader.text(key)?;
    match text.parse::<SocketAddr>() {
        Ok(address) if address.port() > 0 => Some(address),
        _ => {
            reader.add_problem(
                key,
                format!("must be IP:port, such as {default} (0.0.0.0 for all addresses)"),
            );
            None
        }
    }
}

/// The value of an `advertise` key. For `Invalid`, the problem has already been recorded.
pub(super) enum Advertise {
    Valid(HostPort),
    Unset,
    Invalid,
}

pub(super) fn advertise(reader: &mut Reader, key: &str) -> Advertise {
    if !reader.is_set(key) {
        return Advertise::Unset;
    }
    let Some(text) = reader.text(key) else {
        return Advertise::Invalid;
    };
    match HostPort::parse(&text) {
        Some(given) if !matches!(given.host.as_str(), "0.0.0.0" | "::" | "*") => Advertise::Valid(given),
        _ => {
            reader.add_problem(
                key,
                "must be the host:port at which other hosts reach this node, such as 10.0.0.1:5432",
            );
            Advertise::Invalid
        }
    }
}

pub(super) fn address_unless_wildcard(listen: SocketAddr) -> Option<HostPort> {
    (!listen.ip().is_unspecified()).then(|| HostPort {
        host: listen.ip().to_string(),
        port: listen.port(),
    })
}
