//! Fetches the next WAL segments of a recovery while the server replays the current one.

use crate::error::Error;
use crate::recovery::RecoveryOrder;
use crate::repository::Repository;
use crate::wal::Fetched;
use crate::wal_name::{Segment, WalName};
use std::sync::Arc;
use tokio::task::JoinHandle;

/// Memory for segments that the server has not requested yet.
const AHEAD_BYTES: u64 = 128 << 20;
const AHEAD_SEGMENTS: u64 = 16;

type Fetch = JoinHandle<Result<Option<Fetched>, Error>>;

/// [`RecoveryOrder::fetch`] for a sequential reader.
pub struct ReadAhead {
    source: Arc<(RecoveryOrder, Repository)>,
    pending: Vec<(Segment, Fetch)>,
}

impl ReadAhead {
    #[must_use]
    pub fn new(order: RecoveryOrder, repository: Repository) -> ReadAhead {
        ReadAhead {
            source: Arc::new((order, repository)),
            pending: Vec::new(),
        }
    }

    /// Starts to fetch the segments that follow `segment`, and cancels the others.
    pub fn advance(&mut self, segment: Segment) {
        let order = &self.source.0;
        let count = (AHEAD_BYTES / order.segment_bytes.max(1)).clamp(1, AHEAD_SEGMENTS);
        let next = order.after(segment, count as usize);
        // The server also probes timelines that the recovery does not use.
        if next.is_empty() {
            return;
        }
        for (_, fetch) in self
            .pending
            .extract_if(.., |(pending, _)| !next.contains(pending))
        {
            fetch.abort();
        }
        for segment in next {
            if self.pending.iter().all(|(pending, _)| *pending != segment) {
                let source = Arc::clone(&self.source);
                let fetch = async move { source.0.fetch(&source.1, WalName::Segment(segment)).await };
                self.pending.push((segment, tokio::spawn(fetch)));
            }
        }
    }

    /// Returns the file. An earlier failure to fetch it ahead is ignored.
    ///
    /// # Errors
    /// As [`RecoveryOrder::fetch`].
    pub async fn fetch(&mut self, name: WalName) -> Result<Option<Fetched>, Error> {
        if let WalName::Segment(segment) = name {
            let position = self.pending.iter().position(|(pending, _)| *pending == segment);
            let started = position.map(|position| self.pending.remove(position).1);
            self.advance(segment);
            if let Some(fetch) = started
                && let Ok(Ok(Some(fetched))) = fetch.await
            {
                return Ok(Some(fetched));
            }
        }
        self.source.0.fetch(&self.source.1, name).await
    }

    /// [`ReadAhead::fetch`] and then [`RecoveryOrder::guard`], for the server on the data directory `data`.
    ///
    /// # Errors
    /// As those two.
    pub async fn serve(&mut self, name: WalName, data: &std::path::Path) -> Result<Option<Fetched>, Error> {
        let fetched = self.fetch(name).await?;
        if let (WalName::Segment(segment), Some(fetched)) = (name, &fetched) {
            self.source
                .0
                .guard(&self.source.1, segment, &fetched.content, data)
                .await?;
        }
        Ok(fetched)
    }
}

impl Drop for ReadAhead {
    fn drop(&mut self) {
        self.pending.iter().for_each(|(_, fetch)| fetch.abort());
    }
}
