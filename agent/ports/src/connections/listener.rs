//! Accepts connections on the agent's port and authenticates them concurrently.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::Connected;
use trust::{Caller, Trust};

/// The maximum number of concurrent handshakes. A further one aborts the oldest, since a legitimate client finishes
/// long before that.
const MAX_PENDING_HANDSHAKES: usize = 256;
/// The pause after a failed `accept`, typically because the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// An authenticated connection.
pub struct AuthenticatedStream {
    stream: trust::Stream,
    caller: Caller,
    from: SocketAddr,
}

/// The identity and address of a client, attached to each of its requests.
#[derive(Debug, Clone)]
pub struct ClientIdentity {
    pub caller: Caller,
    pub from: SocketAddr,
}

impl ClientIdentity {
    /// Whether the client that sent `request` has at least the `admin` role.
    pub fn is_admin<T>(request: &tonic::Request<T>) -> bool {
        let client = request.extensions().get::<ClientIdentity>();
        client.is_some_and(|client| client.caller.role >= trust::Role::Admin)
    }
}

impl std::fmt::Display for ClientIdentity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} at {}", self.caller, self.from.ip())
    }
}

/// Returns a stream of the authenticated connections on `listener`. A client that stalls its handshake does not delay
/// others.
pub fn accept_authenticated(
    listener: TcpListener,
    trust: Trust,
) -> impl Stream<Item = io::Result<AuthenticatedStream>> {
    let (sender, receiver) = mpsc::channel(16);
    tokio::spawn(async move {
        let mut handshakes = VecDeque::new();
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                () = sender.closed() => return,
            };
            let (stream, from) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "could not accept connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };
            evict_oldest(&mut handshakes);
            let (trust, sender) = (trust.clone(), sender.clone());
            let handshake = tokio::spawn(async move {
                match authenticate(stream, from, &trust).await {
                    // Sending fails only if the server has stopped.
                    Ok(connection) => drop(sender.send(Ok(connection)).await),
                    Err(error) => tracing::debug!(%from, %error, "connection rejected"),
                }
            });
            handshakes.push_back(handshake.abort_handle());
        }
    });
    ReceiverStream::new(receiver)
}

fn evict_oldest(handshakes: &mut VecDeque<AbortHandle>) {
    handshakes.retain(|handshake| !handshake.is_finished());
    while handshakes.len() >= MAX_PENDING_HANDSHAKES
        && let Some(oldest) = handshakes.pop_front()
    {
        oldest.abort();
    }
}

async fn authenticate(stream: TcpStream, from: SocketAddr, trust: &Trust) -> io::Result<AuthenticatedStream> {
    stream.set_nodelay(true)?;
    let (stream, caller) = trust.accept(stream).await?;
    Ok(AuthenticatedStream { stream, caller, from })
}

impl Connected for AuthenticatedStream {
    type ConnectInfo = ClientIdentity;

    fn connect_info(&self) -> ClientIdentity {
        ClientIdentity {
            caller: self.caller.clone(),
            from: self.from,
        }
    }
}

impl AsyncRead for AuthenticatedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for AuthenticatedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
