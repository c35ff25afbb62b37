//! Connections to the other agents: one cached HTTP/2 connection per address.

use agent_ports::connections::Connector;
use parking_lot::Mutex;
use proto::peer::peer_client::PeerClient;
use proto::peer::{HelloReply, HelloRequest};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use units::HumanDuration;

/// The maximum size of a message between agents.
pub const MAX_MESSAGE_BYTES: usize = 256 << 20;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// After a call times out, a connection without a reply for this long is dropped. TCP backs off its retransmissions
/// exponentially, while a new connection would get through immediately.
const MAX_SILENCE: Duration = Duration::from_secs(1);

/// The connection cache of one agent. Clones share it.
#[derive(Clone)]
pub struct PeerChannels {
    connector: Connector,
    cached: Arc<Mutex<BTreeMap<String, CachedChannel>>>,
}

struct CachedChannel {
    channel: Channel,
    /// When the connection was created or last delivered a reply.
    last_reply: Instant,
}

/// The reason why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The peer did not receive the request.
    #[error("could not connect to {address}: {detail}")]
    Unreachable { address: String, detail: String },
    /// The peer rejected the request.
    #[error("{address} rejected the request: {detail}")]
    Refused { address: String, detail: String },
    /// The peer may have received the request.
    #[error("{address} did not respond within {}", HumanDuration(*waited))]
    Timeout { address: String, waited: Duration },
    /// The peer may have received the request.
    #[error("connection to {address} was lost: {detail}")]
    Broken { address: String, detail: String },
}

impl PeerChannels {
    /// Creates an empty cache, whose connections `connector` opens on demand.
    #[must_use]
    pub fn new(connector: Connector) -> PeerChannels {
        PeerChannels {
            connector,
            cached: Arc::default(),
        }
    }

    /// Makes one call to the agent at `address` (`host:port`).
    ///
    /// # Errors
    /// Fails if the call is rejected or gets no reply within `deadline`. The variant shows whether the peer may have
    /// received it.
    pub async fn call<T, F>(
        &self,
        address: &str,
        deadline: Duration,
        call: impl FnOnce(PeerClient<Channel>) -> F,
    ) -> Result<T, CallError>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let client = self.client(address)?;
        match tokio::time::timeout(deadline, call(client)).await {
            Ok(Ok(answer)) => {
                self.record_reply(address);
                Ok(answer.into_inner())
            }
            Ok(Err(status)) => Err(to_call_error(address, &status)),
            Err(_) => {
                self.drop_if_silent(address);
                Err(CallError::Timeout {
                    address: address.to_owned(),
                    waited: deadline,
                })
            }
        }
    }

    /// Requests the identity of the agent at `address`.
    pub async fn hello(
        &self,
        address: &str,
        hello: HelloRequest,
        deadline: Duration,
    ) -> Result<HelloReply, CallError> {
        self.call(
            address,
            deadline,
            |mut peer| async move { peer.hello(hello).await },
        )
        .await
    }

    fn client(&self, address: &str) -> Result<PeerClient<Channel>, CallError> {
        let mut cached = self.cached.lock();
        let channel = match cached.get(address) {
            Some(cached) => cached.channel.clone(),
            None => {
                let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|error| {
                    CallError::Unreachable {
                        address: address.to_owned(),
                        detail: error.to_string(),
                    }
                })?;
                let channel = self
                    .connector
                    .connect_lazy(&endpoint.connect_timeout(CONNECT_TIMEOUT));
                cached.insert(
                    address.to_owned(),
                    CachedChannel {
                        channel: channel.clone(),
                        last_reply: Instant::now(),
                    },
                );
                channel
            }
        };
        Ok(PeerClient::new(channel)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES))
    }

    fn record_reply(&self, address: &str) {
        if let Some(cached) = self.cached.lock().get_mut(address) {
            cached.last_reply = Instant::now();
        }
    }

    fn drop_if_silent(&self, address: &str) {
        let mut cached = self.cached.lock();
        if cached
            .get(address)
            .is_some_and(|cached| cached.last_reply.elapsed() > MAX_SILENCE)
        {
            cached.remove(address);
        }
    }
}

fn to_call_error(address: &str, status: &Status) -> CallError {
    let address = address.to_owned();
    let mut causes = vec![status.message().to_owned()];
    let mut source = std::error::Error::source(status);
    let mut never_sent = false;
    while let Some(cause) = source {
        never_sent |= cause.is::<tonic::ConnectError>();
        causes.push(cause.to_string());
        source = cause.source();
    }
    causes.dedup();
    let detail = causes.join(": ");
    match status.code() {
        _ if never_sent => CallError::Unreachable { address, detail },
        // pgctl's handlers return these codes only if they have changed nothing.
        Code::FailedPrecondition | Code::InvalidArgument | Code::Unimplemented => {
            CallError::Refused { address, detail }
        }
        _ => CallError::Broken { address, detail },
    }
}
