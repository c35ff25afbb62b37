//! Copies the WAL of one recovery into a local, unencrypted repository.
//!
//! A server that root restored runs under an account that has neither the repository's key nor its credentials. The
//! copy has the same repository ID, so the same [`RecoveryPlan`] applies: a missing segment still stops the recovery.

use crate::config::RepositoryConfig;
use crate::error::Error;
use crate::format::layout::{IncarnationKey, MARKER};
use crate::repository::Repository;
use crate::restore::recovery::RecoveryPlan;
use crate::restore::restore_plan::RecoveryTarget;
use crate::restore::target_search::stops_at_record;
use crate::store::Store;
use crate::wal::FetchedWal;
use crate::wal::inventory::Inventory;
use crate::wal::read_ahead::{ReadAhead, prefetched, read_ahead_depth};
use crate::wal::wal_name::{Segment, WalName};
use crate::wal::wal_records::RecordReader;
use pg_formats::{Lsn, TimelineId};
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::task::JoinHandle;

/// Number of segments that are written concurrently.
const CONCURRENCY: usize = 3;
/// Memory for segments that are fetched in advance.
const READ_AHEAD_BYTES: u64 = 128 << 20;
/// Number of segments that are copied after the one with the target. Records span segments, and the server reads ahead.
const MARGIN_SEGMENTS: usize = 2;

impl RecoveryPlan {
    /// Copies all timeline histories, and the segments up to `target`, into the empty directory of `destination`.
    /// `consistent_lsn` is the end of the base backup. Returns the number of segments.
    ///
    /// # Errors
    ///
    /// Fails if a required file is missing or damaged, or cannot be written.
    pub(crate) async fn stage(
        &self,
        source: &Repository,
        inventory: &Inventory,
        target: &RecoveryTarget,
        consistent_lsn: Lsn,
        destination: &RepositoryConfig,
    ) -> Result<u64, Error> {
        // Create the local repository with the source's marker, the object that holds the repository ID.
        let marker = source.store.get(MARKER).await?;
        let marker = marker.ok_or_else(|| source.damaged(MARKER, "the file was removed"))?;
        let directory = destination.path.clone().unwrap_or_default();
        let destination = destination.clone();
        let local_repository = join_task(spawn_as_account(&directory, async move {
            Store::connect(&destination).await?.create(MARKER, marker).await?;
            Repository::open(&destination).await
        }))
        .await?;
        let incarnation = IncarnationKey::from_parts(&self.cluster, &self.incarnation);

        // Copy the history files. Timeline 1 has none.
        let newest_timeline = inventory
            .histories
            .keys()
            .next_back()
            .map_or(1, |timeline| timeline.0);
        for timeline in (2..=newest_timeline).map(TimelineId) {
            let name = WalName::History(timeline);
            if let Some(file) = self.fetch(source, name).await? {
                let storing = store_file(
                    local_repository.clone(),
                    incarnation.history(timeline),
                    name,
                    Arc::new(file),
                );
                join_task(spawn_as_account(&directory, storing)).await?;
            }
        }

        // Copy the segments. `remaining` is `None` until the target is found, and then counts down the margin.
        let depth = read_ahead_depth(READ_AHEAD_BYTES, self.segment_bytes);
        let mut read_ahead = ReadAhead::<FetchedWal, Error>::default();
        let mut copied = 0;
        let mut remaining: Option<usize> = None;
        let mut storing = VecDeque::new();
        for segment in self.segments() {
            if remaining == Some(0) {
                break;
            }
            let started = read_ahead.take(WalName::Segment(segment));
            read_ahead.advance(&self.next_segments(segment, depth), |name| {
                let (plan, source) = (self.clone(), source.clone());
                async move { Ok(plan.fetch(&source, name).await?.map(Arc::new)) }
            });
            let fetched = match prefetched(started).await {
                None => self
                    .fetch(source, WalName::Segment(segment))
                    .await
                    .map(|file| file.map(Arc::new)),
                file => Ok(file),
            };
            let file = match fetched {
                Ok(Some(file)) => file,
                Ok(None) => continue,
                // Damage after the target must not prevent the restore.
                Err(Error::Missing { .. } | Error::Damaged { .. }) if remaining.is_some() => break,
                Err(error) => return Err(error),
            };
            let start = segment.start(self.segment_bytes.max(1));
            remaining = match remaining {
                Some(count) => Some(count - 1),
                None => {
                    contains_target(&file.content, start, target, consistent_lsn).then_some(MARGIN_SEGMENTS)
                }
            };
            let work = store_file(
                local_repository.clone(),
                incarnation.segment(segment),
                WalName::Segment(segment),
                file,
            );
            storing.push_back(spawn_as_account(&directory, work));
            if storing.len() > CONCURRENCY
                && let Some(oldest) = storing.pop_front()
            {
                join_task(oldest).await?;
            }
            copied += 1;
        }
        for task in storing {
            join_task(task).await?;
        }
        Ok(copied)
    }

    /// Returns every segment of the plan, in replay order.
    fn segments(&self) -> Vec<Segment> {
        let size = self.segment_bytes.max(1);
        // `reach` is the timeline and number of the last segment before any gap. The segment after it is included if
        // the next timeline has a copy of it (`copy`), unless there is a gap with more WAL behind it (`hole_beyond`).
        let last = self
            .copy
            .filter(|_| !self.hole_beyond)
            .map_or(self.reach.1, |copy| copy.number);
        let spans = self
            .spans
            .iter()
            .filter(|span| span.timeline <= self.reach.0 || self.copy.is_some());
        spans
            .flat_map(|span| {
                (span.first..=span.last.min(last))
                    .map(move |number| Segment::numbered(span.timeline, number, size))
            })
            .collect()
    }
}

/// Blocks until `work` has written to `directory` with the rights of the server's account, which owns it. The store
/// opens files on a runtime's threads, so `work` gets its own runtime, whose threads inherit those rights.
fn block_on_as_account<T: Send>(
    directory: &std::path::Path,
    work: impl Future<Output = Result<T, Error>> + Send,
) -> Result<T, Error> {
    let run = move || {
        os_account::scope(|| {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            let result = runtime.block_on(work);
            runtime.shutdown_background();
            Ok(result)
        })
    };
    std::thread::scope(|threads| threads.spawn(run).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        .map_err(Error::file("write to", directory))?
}

/// Starts `block_on_as_account` on a blocking thread.
fn spawn_as_account<T: Send + 'static>(
    directory: &std::path::Path,
    work: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> JoinHandle<Result<T, Error>> {
    let directory = directory.to_owned();
    tokio::task::spawn_blocking(move || block_on_as_account(&directory, work))
}

/// Awaits a task, and propagates its panic.
async fn join_task<T>(task: JoinHandle<T>) -> T {
    task.await
        .unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

async fn store_file(
    local: Repository,
    key: String,
    name: WalName,
    file: Arc<FetchedWal>,
) -> Result<(), Error> {
    /// Lets the write use the buffer without copying it.
    struct Shared(Arc<FetchedWal>);
    impl AsRef<[u8]> for Shared {
        fn as_ref(&self) -> &[u8] {
            &self.0.content
        }
    }
    let (kind, about) = (file.header.kind, file.header.about.clone());
    local
        .create(key, kind, &name.to_string(), about, Shared(file))
        .await
        .map(drop)
}

/// Whether the recovery is certain to stop by the end of the segment that begins at `start`.
fn contains_target(content: &[u8], start: Lsn, target: &RecoveryTarget, consistent_lsn: Lsn) -> bool {
    // The recovery cannot stop before the end of the base backup (`consistent_lsn`).
    if start.0 + (content.len() as u64) < consistent_lsn.0 {
        return false;
    }
    match target {
        RecoveryTarget::Latest => return false,
        RecoveryTarget::Immediate => return true,
        _ => {}
    }
    let mut reader = RecordReader::new(content);
    // Skip the end of a record that began in the previous segment.
    reader.leading_continuation();
    std::iter::from_fn(|| reader.next_record()).any(|record| {
        let at = Lsn(start.0 + record.offset as u64);
        at >= consistent_lsn
            && !record.is_truncated
            && stops_at_record(target, at, &record.bytes) == Some(true)
    })
}
