//! Opens a TCP or Unix-domain socket, with libpq's options for keepalives, timeouts and the peer's user.
//!
//! `self.get` reads a connection option. `self.positive` and `self.seconds` read one that counts only if it is greater
//! than zero.

use crate::{Error, Target};
use nix::unistd::{Uid, User};
use socket2::{SockRef, TcpKeepalive};
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use tokio::net::{TcpStream, UnixStream};

impl Target {
    pub(super) async fn open_tcp(&self, address: SocketAddr) -> Result<TcpStream, Error> {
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

    pub(super) async fn open_socket(&self, path: &Path) -> Result<UnixStream, Error> {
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
