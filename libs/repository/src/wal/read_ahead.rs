//! Fetches the next WAL segments of a recovery while the server replays the current one.

use crate::error::Error;
use crate::repository::Repository;
use crate::restore::recovery::{RecoveryPlan, SegmentScan};
use crate::wal::FetchedWal;
use crate::wal::wal_name::{Segment, WalName};
use std::sync::Arc;
use tokio::task::JoinHandle;

/// Memory for segments that the server has not requested yet.
const MAX_PREFETCH_BYTES: u64 = 128 << 20;
const MAX_PREFETCH_SEGMENTS: u64 = 16;

/// A background task that fetches one segment, and may also scan it. It yields `None` after any failure, and the reader
/// then fetches the segment itself.
type Fetch = JoinHandle<Option<(FetchedWal, Option<SegmentScan>)>>;

/// Wraps [`RecoveryPlan::fetch`] with prefetching, for a reader that requests segments in order.
pub struct ReadAhead {
    /// The plan that determines which WAL the recovery may use, and the repository that holds it.
    source: Arc<(RecoveryPlan, Repository)>,
    /// The prefetches whose segments have not been requested yet.
    pending: Vec<(Segment, Fetch)>,
    /// Whether prefetched segments are also scanned in advance for damage and tablespace creations. `serve` sets this.
    scans_in_advance: bool,
}

impl ReadAhead {
    #[must_use]
    pub fn new(plan: RecoveryPlan, repository: Repository) -> ReadAhead {
        ReadAhead {
            source: Arc::new((plan, repository)),
            pending: Vec::new(),
            scans_in_advance: false,
        }
    }

    /// Starts to fetch the segments that follow `segment`, and cancels the others.
    pub fn advance(&mut self, segment: Segment) {
        let plan = &self.source.0;
        let count = (MAX_PREFETCH_BYTES / plan.segment_bytes.max(1)).clamp(1, MAX_PREFETCH_SEGMENTS);
        let next = plan.next_segments(segment, count as usize);
        // The server also probes timelines that the recovery does not use.
        if next.is_empty() {
            return;
        }
        // Cancel the prefetches that are no longer wanted.
        for (_, fetch) in self
            .pending
            .extract_if(.., |(pending, _)| !next.contains(pending))
        {
            fetch.abort();
        }
        // Start the missing ones. `source.0` is the plan, and `source.1` is the repository.
        for segment in next {
            if self.pending.iter().all(|(pending, _)| *pending != segment) {
                let (source, scans_in_advance) = (Arc::clone(&self.source), self.scans_in_advance);
                let fetch = async move {
                    let fetched = source
                        .0
                        .fetch(&source.1, WalName::Segment(segment))
                        .await
                        .ok()??;
                    let scanning = move || {
                        let scan = scans_in_advance.then(|| source.0.scan(segment, &fetched.content));
                        (fetched, scan)
                    };
                    tokio::task::spawn_blocking(scanning).await.ok()
                };
                self.pending.push((segment, tokio::spawn(fetch)));
            }
        }
    }

    /// Returns the file, prefetched if possible. If the prefetch failed, fetches it again.
    pub async fn fetch(&mut self, name: WalName) -> Result<Option<FetchedWal>, Error> {
        Ok(self.take(name).await?.map(|(fetched, _)| fetched))
    }

    /// Returns the file, with its scan if one was made in advance, and starts prefetching the following segments.
    async fn take(&mut self, name: WalName) -> Result<Option<(FetchedWal, Option<SegmentScan>)>, Error> {
        if let WalName::Segment(segment) = name {
            let position = self.pending.iter().position(|(pending, _)| *pending == segment);
            let started = position.map(|position| self.pending.remove(position).1);
            self.advance(segment);
            if let Some(fetch) = started
                && let Ok(Some(ready)) = fetch.await
            {
                return Ok(Some(ready));
            }
        }
        let fetched = self.source.0.fetch(&self.source.1, name).await?;
        Ok(fetched.map(|fetched| (fetched, None)))
    }

    /// Calls [`ReadAhead::fetch`] and then [`RecoveryPlan::validate_segment`], for the server on the data directory
    /// `data_dir`.
    pub async fn serve(
        &mut self,
        name: WalName,
        data_dir: &std::path::Path,
    ) -> Result<Option<FetchedWal>, Error> {
        self.scans_in_advance = true;
        let Some((fetched, scan)) = self.take(name).await? else {
            return Ok(None);
        };
        if let WalName::Segment(segment) = name {
            let (plan, repository) = &*self.source;
            let scan = scan.unwrap_or_else(|| plan.scan(segment, &fetched.content));
            plan.validate_scanned(repository, segment, &fetched.content, scan, data_dir)
                .await?;
        }
        Ok(Some(fetched))
    }
}

impl Drop for ReadAhead {
    fn drop(&mut self) {
        self.pending.iter().for_each(|(_, fetch)| fetch.abort());
    }
}
