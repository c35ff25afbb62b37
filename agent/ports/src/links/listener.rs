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
const ASKED_AT_ONCE: usize = 256;
/// The pause after a failed `accept`, typically because the process is out of file descriptors.
const PAUSE: Duration = Duration::from_millis(50);

/// An authenticated connection.
pub struct Guest {
    stream: trust::Stream,
    caller: Caller,
    from: SocketAddr,
}

/// The identity and address of a client, attached to each of its requests.
#[derive(Debug, Clone)]
pub struct Visitor {
    pub caller: Caller,
    pub from: SocketAddr,
}

impl Visitor {
    /// Whether the client that sent `request` has at least the `admin` role.
    pub fn is_admin<T>(request: &tonic::Request<T>) -> bool {
        let visitor = request.extensions().get::<Visitor>();
        visitor.is_some_and(|visitor| visitor.caller.role >= trust::Role::Admin)
    }
}

impl std::fmt::Display for Visitor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} at {}", self.caller, self.from.ip())
    }
}

/// Returns a stream of the authenticated connections on `listener`. A client that stalls its handshake does not delay
/// others.
pub fn let_in(listener: TcpListener, trust: Trust) -> impl Stream<Item = io::Result<Guest>> {
    let (guests, let_in) = mpsc::channel(16);
    tokio::spawn(async move {
        let mut asked = VecDeque::new();
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                () = guests.closed() => return,
            };
            let (stream, from) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "could not accept connection");
                    tokio::time::sleep(PAUSE).await;
                    continue;
                }
            };
            make_room(&mut asked);
            let (trust, guests) = (trust.clone(), guests.clone());
            let asking = tokio::spawn(async move {
                match ask(stream, from, &trust).await {
                    // Sending fails only if the server has stopped.
                    Ok(guest) => drop(guests.send(Ok(guest)).await),
                    Err(error) => tracing::debug!(%from, %error, "connection rejected"),
                }
            });
            asked.push_back(asking.abort_handle());
        }
    });
    ReceiverStream::new(let_in)
}

fn make_room(asked: &mut VecDeque<AbortHandle>) {
    asked.retain(|asking| !asking.is_finished());
    while asked.len() >= ASKED_AT_ONCE
        && let Some(longest) = asked.pop_front()
    {
        longest.abort();
    }
}

async fn ask(stream: TcpStream, from: SocketAddr, trust: &Trust) -> io::Result<Guest> {
    stream.set_nodelay(true)?;
    let (stream, caller) = trust.accept(stream).await?;
    Ok(Guest { stream, caller, from })
}

impl Connected for Guest {
    type ConnectInfo = Visitor;

    fn connect_info(&self) -> Visitor {
        Visitor {
            caller: self.caller.clone(),
            from: self.from,
        }
    }
}

impl AsyncRead for Guest {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Guest {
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
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
