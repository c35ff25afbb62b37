//! Fetches WAL from the other agents. They are closer than any store, and also have WAL that is not archived yet.

use crate::cluster_view::ArchiveView;
use agent_ports::connections::Connector;
use parking_lot::Mutex;
use pg_formats::SystemId;
use proto::archive::archive_client::ArchiveClient;
use proto::archive::{ArchiveStatus, FetchWalRequest, StatusRequest};
use repository::{WalFileContent, WalName};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tonic::Code;
use tonic::transport::{Channel, Endpoint};
use units::Size;

const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// The time that one peer may take to send one file.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a peer is skipped after a failed request.
const FAILURE_BACKOFF: Duration = Duration::from_secs(10);
/// The maximum file size accepted, which is the largest possible segment size.
const LENGTH_MAX: u64 = 1 << 30;

/// Why a peer did not deliver a file.
#[derive(Debug, thiserror::Error)]
enum PeerError {
    #[error(transparent)]
    InvalidAddress(#[from] tonic::transport::Error),
    #[error("{}", .0.message())]
    Request(#[from] tonic::Status),
    #[error("request timed out")]
    Timeout,
    #[error("WAL file from peer exceeds {}", Size(LENGTH_MAX))]
    TooLarge,
    #[error(transparent)]
    InvalidContent(#[from] repository::Error),
    #[error("WAL file \"{0}\" was damaged in transit")]
    Damaged(WalName),
}

/// Connections to the agents of the other nodes.
pub(crate) struct Peers {
    connector: Connector,
    channels: Mutex<BTreeMap<String, Channel>>,
    failed_at: Mutex<BTreeMap<String, Instant>>,
}

impl Peers {
    pub(crate) fn new(connector: Connector) -> Peers {
        Peers {
            connector,
            channels: Mutex::default(),
            failed_at: Mutex::default(),
        }
    }

    /// Returns the file from the first peer that has it. `None` does not prove that no peer has it.
    pub(crate) async fn fetch(
        &self,
        view: &ArchiveView,
        name: WalName,
        system_id: SystemId,
    ) -> Option<Vec<u8>> {
        for peer in &view.peers {
            if self.is_backing_off(peer) {
                continue;
            }
            let request = self.fetch_from(peer, &view.cluster_id, name, system_id);
            match tokio::time::timeout(REQUEST_TIMEOUT, request).await {
                Ok(Ok(Some(content))) => return Some(content),
                Ok(Ok(None)) => {}
                Ok(Err(why)) => self.record_failure(peer, &why),
                Err(_) => self.record_failure(peer, &PeerError::Timeout),
            }
        }
        None
    }

    /// Returns whether a reachable peer is writing backup `id`.
    pub(crate) async fn is_writing(&self, view: &ArchiveView, id: &str) -> bool {
        let statuses = futures::future::join_all(view.peers.iter().map(|peer| self.status(peer))).await;
        statuses
            .into_iter()
            .flatten()
            .flatten()
            .any(|status| status.running_backup == id)
    }

    /// Returns a peer's reply to a status request, or `None` if there is none in time.
    pub(crate) async fn status(&self, peer: &str) -> Option<Result<ArchiveStatus, tonic::Status>> {
        let mut client = ArchiveClient::new(self.channel(peer).ok()?);
        let reply = tokio::time::timeout(REQUEST_TIMEOUT, client.status(StatusRequest {})).await;
        Some(reply.ok()?.map(tonic::Response::into_inner))
    }

    async fn fetch_from(
        &self,
        peer: &str,
        cluster_id: &str,
        name: WalName,
        system_id: SystemId,
    ) -> Result<Option<Vec<u8>>, PeerError> {
        let channel = self.channel(peer)?;
        let request = FetchWalRequest {
            cluster_id: cluster_id.to_owned(),
            name: name.to_string(),
        };
        let mut chunks = match ArchiveClient::new(channel).fetch_wal(request).await {
            Ok(reply) => reply.into_inner(),
            // The peer lacks the file, runs an older version, or does not archive.
            Err(status)
                if matches!(
                    status.code(),
                    Code::NotFound | Code::Unimplemented | Code::FailedPrecondition
                ) =>
            {
                return Ok(None);
            }
            Err(status) => return Err(status.into()),
        };
        let (mut content, mut hash) = (Vec::new(), String::new());
        while let Some(chunk) = chunks.message().await? {
            if content.len() as u64 + chunk.content.len() as u64 > LENGTH_MAX {
                return Err(PeerError::TooLarge);
            }
            content.extend_from_slice(&chunk.content);
            if !chunk.hash.is_empty() {
                hash = chunk.hash;
            }
        }
        let file = WalFileContent::check(name, system_id, content.clone())?;
        if file.hash() != hash {
            return Err(PeerError::Damaged(name));
        }
        Ok(Some(content))
    }

    fn channel(&self, peer: &str) -> Result<Channel, PeerError> {
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(peer) {
            return Ok(channel.clone());
        }
        let endpoint = Endpoint::from_shared(format!("http://{peer}"))?;
        let endpoint = endpoint.connect_timeout(CONNECT_TIMEOUT);
        let channel = self.connector.connect_lazy(&endpoint);
        channels.insert(peer.to_owned(), channel.clone());
        Ok(channel)
    }

    fn is_backing_off(&self, peer: &str) -> bool {
        let failed_at = self.failed_at.lock();
        failed_at
            .get(peer)
            .is_some_and(|since| since.elapsed() < FAILURE_BACKOFF)
    }

    fn record_failure(&self, peer: &str, why: &PeerError) {
        tracing::debug!(peer, %why, "could not fetch WAL from peer");
        let mut failed_at = self.failed_at.lock();
        failed_at.insert(peer.to_owned(), Instant::now());
    }
}
