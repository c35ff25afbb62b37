//! Copies the WAL of one recovery into a local, unencrypted repository.
//!
//! A server that root restored runs under an account that has neither the repository's key nor its credentials. The
//! copy has the same repository ID, so the same [`RecoveryPlan`] applies: a missing segment still stops the recovery.
//!
//! In that plan, `reach` is the last segment before any gap. The fork segment (`fork_copy`) directly follows it,
//! contains a timeline switch, and is read from the other timeline.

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
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::task::JoinHandle;

/// Number of segments that are written concurrently.
const CONCURRENCY: usize = 3;
/// Memory for segments that are fetched in advance.
const READ_AHEAD_BYTES: u64 = 128 << 20;
/// Number of segments that are copied after the one with the target. Records span segments, and the server reads ahead.
const MARGIN_SEGMENTS: usize = 2;

/// How far the copying of segments has come.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    BeforeTarget,
    /// The segment with the target has been found, and this many segments remain to be copied.
    Margin(usize),
}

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
        let incarnation = IncarnationKey::from_parts(&self.cluster, &self.incarnation);
        let local = LocalCopy::create(source, destination, incarnation).await?;
        self.stage_histories(source, inventory, &local).await?;
        self.stage_segments(source, target, consistent_lsn, &local).await
    }

    async fn stage_histories(
        &self,
        source: &Repository,
        inventory: &Inventory,
        local: &LocalCopy,
    ) -> Result<(), Error> {
        let newest_timeline = inventory
            .histories
            .keys()
            .next_back()
            .map_or(1, |timeline| timeline.0);
        // Timeline 1 has no history file.
        for timeline in (2..=newest_timeline).map(TimelineId) {
            let name = WalName::History(timeline);
            if let Some(file) = self.fetch(source, name).await? {
                let key = local.incarnation.history(timeline);
                join_task(local.spawn_store(key, name, Arc::new(file))).await?;
            }
        }
        Ok(())
    }

    /// Returns the number of segments that were copied.
    async fn stage_segments(
        &self,
        source: &Repository,
        target: &RecoveryTarget,
        consistent_lsn: Lsn,
        local: &LocalCopy,
    ) -> Result<u64, Error> {
        let mut read_ahead = ReadAhead::<FetchedWal, Error>::default();
        let mut copied = 0;
        let mut phase = Phase::BeforeTarget;
        let mut storing = VecDeque::new();
        for segment in self.segments() {
            if phase == Phase::Margin(0) {
                break;
            }
            let file = match self.fetch_reading_ahead(source, segment, &mut read_ahead).await {
                Ok(Some(file)) => file,
                Ok(None) => continue,
                // Damage after the target must not prevent the restore.
                Err(Error::Missing { .. } | Error::Damaged { .. }) if phase != Phase::BeforeTarget => break,
                Err(error) => return Err(error),
            };
            let start = segment.start(self.segment_bytes.max(1));
            phase = match phase {
                Phase::Margin(remaining) => Phase::Margin(remaining - 1),
                Phase::BeforeTarget if contains_target(&file.content, start, target, consistent_lsn) => {
                    Phase::Margin(MARGIN_SEGMENTS)
                }
                Phase::BeforeTarget => Phase::BeforeTarget,
            };
            let key = local.incarnation.segment(segment);
            storing.push_back(local.spawn_store(key, WalName::Segment(segment), file));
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

    /// Returns `segment` like [`RecoveryPlan::fetch`], and starts to fetch the segments after it.
    async fn fetch_reading_ahead(
        &self,
        source: &Repository,
        segment: Segment,
        read_ahead: &mut ReadAhead<FetchedWal, Error>,
    ) -> Result<Option<Arc<FetchedWal>>, Error> {
        let depth = read_ahead_depth(READ_AHEAD_BYTES, self.segment_bytes);
        let started = read_ahead.take(WalName::Segment(segment));
        read_ahead.advance(&self.next_segments(segment, depth), |name| {
            let (plan, source) = (self.clone(), source.clone());
            async move { Ok(plan.fetch(&source, name).await?.map(Arc::new)) }
        });
        if let Some(file) = prefetched(started).await {
            return Ok(Some(file));
        }
        let fetched = self.fetch(source, WalName::Segment(segment)).await?;
        Ok(fetched.map(Arc::new))
    }

    /// Returns the segments before any gap in replay order, and the fork segment if the archive ends with it.
    fn segments(&self) -> Vec<Segment> {
        let size = self.segment_bytes.max(1);
        let (reach_timeline, reach_number) = self.reach;
        let last = match self.fork_copy {
            Some(fork_copy) if !self.has_wal_after_gap => fork_copy.number,
            _ => reach_number,
        };
        // The fork segment can be the first one of a timeline that has nothing archived.
        let spans = self
            .spans
            .iter()
            .filter(|span| span.timeline <= reach_timeline || self.fork_copy.is_some());
        spans
            .flat_map(|span| {
                (span.first..=span.last.min(last))
                    .map(move |number| Segment::numbered(span.timeline, number, size))
            })
            .collect()
    }
}

/// The local repository, whose directory belongs to the server's account.
struct LocalCopy {
    repository: Repository,
    incarnation: IncarnationKey,
    directory: PathBuf,
}

impl LocalCopy {
    /// Creates it with the source's marker, the object that holds the repository ID.
    async fn create(
        source: &Repository,
        config: &RepositoryConfig,
        incarnation: IncarnationKey,
    ) -> Result<LocalCopy, Error> {
        let marker = source.store.get(MARKER).await?;
        let marker = marker.ok_or_else(|| source.damaged(MARKER, "the file was removed"))?;
        let directory = config.path.clone().unwrap_or_default();
        let config = config.clone();
        let repository = join_task(spawn_as_account(&directory, async move {
            Store::connect(&config).await?.create(MARKER, marker).await?;
            Repository::open(&config).await
        }))
        .await?;
        Ok(LocalCopy {
            repository,
            incarnation,
            directory,
        })
    }

    fn spawn_store(
        &self,
        key: String,
        name: WalName,
        file: Arc<FetchedWal>,
    ) -> JoinHandle<Result<(), Error>> {
        spawn_as_account(
            &self.directory,
            store_file(self.repository.clone(), key, name, file),
        )
    }
}

/// Blocks until `work` has written to `directory` with the rights of the server's account, which owns it. The store
/// opens files on a runtime's threads, so `work` gets its own runtime, whose threads inherit those rights.
fn block_on_as_account<T: Send>(
    directory: &Path,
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
    directory: &Path,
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::restore::recovery::ForkSegment;
    use crate::restore::recovery::tests::sample_plan;

    #[test]
    fn the_fork_segment_is_staged_only_at_the_end_of_the_archive() {
        let mut plan = sample_plan();
        let size = plan.segment_bytes;
        let segment = |timeline, number| Segment::numbered(TimelineId(timeline), number, size);
        assert_eq!(plan.segments().first(), Some(&segment(1, 4)));
        assert_eq!(plan.segments().last(), Some(&segment(3, 12)));
        plan.reach = (TimelineId(1), 9);
        assert_eq!(plan.segments().last(), Some(&segment(1, 9)));
        plan.fork_copy = Some(ForkSegment {
            number: 10,
            timeline: TimelineId(1),
            end: Lsn(10 * size + 500),
        });
        assert_eq!(plan.segments().last(), Some(&segment(3, 10)));
        plan.has_wal_after_gap = true;
        assert_eq!(plan.segments().last(), Some(&segment(1, 9)));
    }
}
