//! The only way to open a gRPC channel to an agent, for `pgctl` and for other agents.
//!
//! Tonic's own connect methods skip TLS and authentication, so `clippy.toml` disallows them.

use crate::{Stream, Trust};
use hyper_util::rt::TokioIo;
use std::task::{Context, Poll};
use std::{fmt, io};
use tokio::net::TcpStream;
use tonic::codegen::{BoxFuture, Service, http::Uri};
use tonic::transport::{Channel, Endpoint, Error};

/// Resolves `host:port` and opens a TCP connection to it.
pub trait Dial: Clone + Send + Sync + 'static {
    fn dial(&self, address: &str) -> impl Future<Output = io::Result<TcpStream>> + Send;
}

/// Asks the operating system's resolver for every connection.
#[derive(Clone, Default)]
pub struct SystemResolver;

impl Dial for SystemResolver {
    async fn dial(&self, address: &str) -> io::Result<TcpStream> {
        TcpStream::connect(address).await
    }
}

/// Opens channels on which both ends are authenticated as `trust` requires.
#[derive(Clone, Default)]
pub struct Connector<D = SystemResolver> {
    pub dialer: D,
    pub trust: Trust,
}

impl Connector {
    /// Creates a connector that uses the operating system's resolver.
    #[must_use]
    pub fn new(trust: Trust) -> Connector {
        Connector {
            dialer: SystemResolver,
            trust,
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "this is the authenticating wrapper")]
impl<D: Dial> Connector<D> {
    /// Connects to an agent.
    ///
    /// # Errors
    /// The agent is unreachable or fails authentication.
    pub async fn connect(&self, endpoint: &Endpoint) -> Result<Channel, Error> {
        endpoint.connect_with_connector(self.clone()).await
    }

    /// Connects to the agent at `host:port` without timeouts or keepalives.
    ///
    /// # Errors
    /// The address is invalid, or [`Connector::connect`] fails.
    pub async fn connect_to(&self, address: impl fmt::Display) -> Result<Channel, Error> {
        self.connect(&Endpoint::from_shared(format!("http://{address}"))?)
            .await
    }

    /// Returns a channel that connects on first use.
    pub fn connect_lazy(&self, endpoint: &Endpoint) -> Channel {
        endpoint.connect_with_connector_lazy(self.clone())
    }
}

impl<D> fmt::Debug for Connector<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Connector")
    }
}

impl<D: Dial> Service<Uri> for Connector<D> {
    type Response = TokioIo<Stream>;
    type Error = io::Error;
    type Future = BoxFuture<Self::Response, io::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let Connector {
            dialer: tcp_dialer,
            trust,
        } = self.clone();
        Box::pin(async move {
            let address = uri.authority().map_or("", |authority| authority.as_str());
            let dial = || async {
                let stream = tcp_dialer.dial(address).await?;
                stream.set_nodelay(true)?;
                Ok(stream)
            };
            trust.connect(dial).await.map(TokioIo::new)
        })
    }
}
