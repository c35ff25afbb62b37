//! Checks that another node's ports can be reached, before that node joins the cluster.
//!
//! An agent's UDP port answers a probe of fixed length with a different datagram of the same length. A forged probe
//! therefore cannot amplify traffic or make two agents answer each other forever.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, ToSocketAddrs, UdpSocket};
use std::time::Duration;

const PROBE: &[u8] = b"pgctl-reachable?";
const ANSWER: &[u8] = b"pgctl-reachable!";
const TIMEOUT: Duration = Duration::from_secs(3);
/// The number of UDP probes that are sent within `TIMEOUT`.
const ATTEMPTS: u32 = 6;

/// Returns the answer to `datagram`, or `None` if it is not a probe.
#[must_use]
pub fn answer(datagram: &[u8]) -> Option<&'static [u8]> {
    (datagram == PROBE).then_some(ANSWER)
}

/// Tries each `host:port`, and describes those that could not be reached. Blocks for up to 3 s per address.
#[must_use]
pub fn check(tcp: &[String], udp: &str) -> Vec<String> {
    let mut failures = Vec::new();
    for address in tcp {
        if let Err(error) = resolve(address).and_then(connect) {
            failures.push(format!("{address} (TCP): {error}"));
        }
    }
    if let Err(error) = resolve(udp).and_then(probe) {
        failures.push(format!("{udp} (UDP): {error}"));
    }
    failures
}

fn connect(address: SocketAddr) -> io::Result<()> {
    TcpStream::connect_timeout(&address, TIMEOUT).map(drop)
}

fn resolve(address: &str) -> io::Result<SocketAddr> {
    address
        .to_socket_addrs()?
        .next()
        .ok_or_else(|| io::ErrorKind::NotFound.into())
}

fn probe(address: SocketAddr) -> io::Result<()> {
    let socket = match address {
        SocketAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)),
        SocketAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)),
    }?;
    socket.set_read_timeout(Some(TIMEOUT / ATTEMPTS))?;
    let mut buffer = [0; 64];
    for _ in 0..ATTEMPTS {
        socket.send_to(PROBE, address)?;
        // A node that listens on all addresses may answer from another one.
        if socket
            .recv_from(&mut buffer)
            .is_ok_and(|(length, _)| &buffer[..length] == ANSWER)
        {
            return Ok(());
        }
    }
    Err(io::Error::new(io::ErrorKind::TimedOut, "no answer"))
}
