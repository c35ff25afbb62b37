//! Connects to the other agents' `Supervision` gRPC service, through which agents exchange status reports and prepare a
//! failover. Connections are cached, and every call has a deadline.

use agent_core::cluster::ClusterState;
use agent_core::ids::NodeId;
use agent_ports::connections::Connector;
use parking_lot::Mutex;
use proto::supervision::Envelope;
use proto::supervision::supervision_client::SupervisionClient;
use std::collections::BTreeMap;
use std::time::Duration;
use tonic::transport::{Channel, Endpoint};
use units::HumanDuration;

/// The reason why a request to another agent had no result.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerError {
    #[error("the node's address is unknown")]
    UnknownAddress,
    #[error("{}", .0.message())]
    Status(tonic::Status),
    #[error("no response within {}", HumanDuration(*.0))]
    TimedOut(Duration),
    /// A JSON field of the request or the reply is invalid.
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("the report omits details that this node does not have")]
    UnknownDetails,
    #[error("empty response")]
    EmptyReply,
    /// The other agent replied with this error message.
    #[error("{0}")]
    Reported(String),
}

/// A cache of one connection to each agent.
pub(crate) struct Peers {
    connector: Connector,
    /// Each channel with the address it was opened for, so that it is replaced when the member's address changes.
    channels: Mutex<BTreeMap<NodeId, (String, Channel)>>,
}

const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

impl Peers {
    pub(crate) fn new(connector: &Connector) -> Peers {
        Peers {
            connector: connector.clone(),
            channels: Mutex::default(),
        }
    }

    /// Returns a lazily connecting client for the agent of `node`, or `None` if its address is unknown or invalid.
    pub(super) fn client(&self, state: &ClusterState, node: NodeId) -> Option<SupervisionClient<Channel>> {
        self.channel(state, node).map(SupervisionClient::new)
    }

    /// Like [`Peers::client`], for another service.
    pub(crate) fn channel(&self, state: &ClusterState, node: NodeId) -> Option<Channel> {
        let peer = &state.members.get(&node)?.peer;
        let mut channels = self.channels.lock();
        let cached = channels
            .get(&node)
            .filter(|(address, _)| address == peer)
            .map(|(_, channel)| channel.clone());
        let channel = match cached {
            Some(channel) => channel,
            None => {
                let endpoint = Endpoint::from_shared(format!("http://{peer}"))
                    .ok()?
                    .connect_timeout(CONNECT_TIMEOUT)
                    .tcp_nodelay(true)
                    .http2_keep_alive_interval(Duration::from_secs(1))
                    .keep_alive_timeout(Duration::from_secs(2))
                    .keep_alive_while_idle(true);
                let channel = self.connector.connect_lazy(&endpoint);
                channels.insert(node, (peer.clone(), channel.clone()));
                channel
            }
        };
        drop(channels);
        Some(channel)
    }
}

/// Builds the header that identifies a message's cluster, sender and recipient.
pub(super) fn envelope(state: &ClusterState, from: NodeId, to: NodeId) -> Envelope {
    Envelope {
        cluster_id: state.cluster_id.clone(),
        from: from.0,
        to: to.0,
    }
}

/// Awaits a gRPC call for at most `deadline`.
pub(crate) async fn call_with_timeout<T>(
    deadline: Duration,
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, PeerError> {
    match tokio::time::timeout(deadline, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(PeerError::Status(status)),
        Err(_) => Err(PeerError::TimedOut(deadline)),
    }
}
