//! Binds the agent's TCP listeners.

use socket2::{Domain, Protocol, Socket, Type};
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::time::{Duration, Instant};

/// How many connections may wait to be accepted.
const BACKLOG: i32 = 1024;

/// Failure to bind a listening address.
#[derive(Debug, thiserror::Error)]
#[error(
    "{key}: could not listen on {address}: {source}; check what uses the port with \"ss -ltnp\", or \
     choose another address or port"
)]
pub struct BindError {
    /// The configuration key that sets the address.
    pub key: &'static str,
    pub address: SocketAddr,
    pub source: std::io::Error,
}

/// Listens on `address`. `key` is its configuration key, for the error message. Connections that linger from a previous
/// agent do not block the port, but a live listener does.
///
/// # Errors
///
/// Fails if the port is in use or the address does not belong to this host.
pub fn listen(key: &'static str, address: SocketAddr) -> Result<TcpListener, BindError> {
    let open = || {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
        socket.set_reuse_address(true)?;
        socket.bind(&address.into())?;
        socket.listen(BACKLOG)?;
        socket.set_nonblocking(true)?;
        Ok(TcpListener::from(socket))
    };
    open().map_err(|source| BindError { key, address, source })
}

/// How long [`take_over`] keeps retrying.
const TAKE_OVER_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Like [`listen`], but retries briefly if the port is in use. Used for the first port that an agent opens: a killed
/// agent may appear dead, yet keeps its ports until its last thread has returned from disk I/O.
///
/// # Errors
///
/// As for [`listen`].
pub fn take_over(key: &'static str, address: SocketAddr) -> Result<TcpListener, BindError> {
    let started = Instant::now();
    loop {
        match listen(key, address) {
            Err(error)
                if error.source.kind() == ErrorKind::AddrInUse && started.elapsed() < TAKE_OVER_TIMEOUT =>
            {
                std::thread::sleep(RETRY_INTERVAL);
            }
            outcome => return outcome,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn takes_over_port_once_it_is_released() {
        let first = listen("peer.listen", "127.0.0.1:0".parse().expect("an address")).expect("a free port");
        let address = first.local_addr().expect("bound");
        let last_thread = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(100));
            drop(first);
        });
        let second = take_over("peer.listen", address).expect("taken over");
        assert_eq!(second.local_addr().expect("bound"), address);
        last_thread.join().expect("the thread exits");
    }

    #[test]
    fn bind_error_names_key_and_address() {
        let first = listen("http.listen", "127.0.0.1:0".parse().expect("an address")).expect("a free port");
        let taken = first.local_addr().expect("bound");
        let error = listen("http.listen", taken).expect_err("the port is in use");
        assert_eq!(
            (error.key, error.address, error.source.kind()),
            ("http.listen", taken, ErrorKind::AddrInUse)
        );
    }
}
