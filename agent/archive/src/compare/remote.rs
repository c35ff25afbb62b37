//! Carries a comparison's request to the primary's agent, and the readings back. The messages are JSON.

use super::CompareError;
use super::messages::{Reading, Request};
use super::primary;
use crate::Archive;
use proto::archive::DigestMessage;
use proto::archive::archive_client::ArchiveClient;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tonic::transport::Endpoint;
use tonic::{Status, Streaming};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// The longest wait for the next message.
const REPLY_TIMEOUT: Duration = Duration::from_secs(300);

/// The readings of one request. Dropping this ends the primary's snapshots.
pub(crate) struct Readings(Streaming<DigestMessage>);

impl Readings {
    pub(crate) async fn request(archive: &Archive, request: Request) -> Result<Readings, CompareError> {
        let holder = (archive.view)().holder.ok_or(CompareError::NoPrimary)?;
        let endpoint = Endpoint::from_shared(format!("http://{holder}"))
            .map_err(|error| CompareError::Agent(error.to_string()))?
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL);
        let channel = archive.config.connector.connect(&endpoint).await;
        let channel = channel.map_err(|error| CompareError::Agent(error.to_string()))?;
        let json = serde_json::to_vec(&request)?;
        let mut client = ArchiveClient::new(channel);
        let reply = tokio::time::timeout(REPLY_TIMEOUT, client.read_digests(DigestMessage { json })).await;
        Ok(Readings(reply.map_err(|_| CompareError::NoReply)??.into_inner()))
    }

    /// Must not be called after [`Reading::Finished`].
    pub(crate) async fn next(&mut self) -> Result<Reading, CompareError> {
        let message = tokio::time::timeout(REPLY_TIMEOUT, self.0.message()).await;
        let message = message.map_err(|_| CompareError::NoReply)??;
        Ok(serde_json::from_slice(
            &message.ok_or(CompareError::NoReply)?.json,
        )?)
    }

    pub(crate) async fn collect(mut self) -> Result<Vec<Reading>, CompareError> {
        let mut all = Vec::new();
        while !matches!(all.last(), Some(Reading::Finished { .. })) {
            all.push(self.next().await?);
        }
        Ok(all)
    }
}

/// Answers a request on the primary, until the caller leaves.
pub(crate) async fn serve(
    archive: Arc<Archive>,
    request: Request,
    out: mpsc::Sender<Result<DigestMessage, Status>>,
) {
    let (sender, mut readings) = mpsc::channel(8);
    let forward = async {
        while let Some(reading) = readings.recv().await {
            let message = serde_json::to_vec(&reading).map(|json| DigestMessage { json });
            drop(
                out.send(message.map_err(|error| Status::internal(error.to_string())))
                    .await,
            );
        }
    };
    let work = async {
        if let (Err(error), ()) = tokio::join!(Box::pin(primary::read(&archive, request, sender)), forward) {
            drop(
                out.send(Err(Status::failed_precondition(error.to_string())))
                    .await,
            );
        }
    };
    tokio::select! {
        () = work => {}
        () = out.closed() => {}
    }
}
