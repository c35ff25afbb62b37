//! Builds an [`Inventory`] of archived WAL without listing all of it, so that routine work does not grow with the
//! archive.
//!
//! The archive of an incarnation (one cluster name and system identifier) has one directory per timeline and 4 GiB of
//! WAL. Such a directory's number, called `log`, is the upper 32 bits of its LSNs, as in the middle
//! eight digits of a segment's name.
//!
//! Each function starts from an inventory without segments, called `partial`, and adds only the directories that it
//! needs.

use crate::backup::backup_metadata::BackupMetadata;
use crate::error::Error;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::wal::inventory::{Inventory, SegmentRange, inventory, without_segments};
use crate::wal::wal_name::Segment;
use futures::{StreamExt, TryStreamExt, stream};
use pg_formats::{Lsn, TimelineId};
use std::collections::{BTreeSet, VecDeque};

/// The number of concurrent requests.
pub(crate) const CONCURRENCY: usize = 8;

/// Returns an inventory with the histories and deletion records of an incarnation, and only the WAL directories that
/// `backup` needs.
///
/// # Errors
/// Fails if the listing fails or a history file cannot be read.
pub async fn inventory_for(
    repository: &Repository,
    incarnation: &IncarnationKey,
    backup: &BackupMetadata,
) -> Result<Inventory, Error> {
    let mut partial = without_segments(repository, incarnation, backup.segment_bytes).await?;
    partial.add_segments_of(repository, incarnation, backup).await?;
    Ok(partial)
}

/// Like [`inventory_for`], for several backups.
pub async fn inventory_for_all(
    repository: &Repository,
    incarnation: &IncarnationKey,
    backups: &[BackupMetadata],
) -> Result<Inventory, Error> {
    let Some(newest) = backups.last() else {
        return Ok(Inventory::default());
    };
    let mut partial = without_segments(repository, incarnation, newest.segment_bytes).await?;
    let wanted: BTreeSet<WalDirectory> = backups
        .iter()
        .flat_map(|backup| partial.directories_of(backup))
        .collect();
    partial
        .add_directories(repository, incarnation, wanted.into_iter().collect())
        .await?;
    Ok(partial)
}

/// Like [`inventory_for`], but includes all later WAL.
pub async fn inventory_from(
    repository: &Repository,
    incarnation: &IncarnationKey,
    backup: &BackupMetadata,
) -> Result<Inventory, Error> {
    let mut partial = without_segments(repository, incarnation, backup.segment_bytes).await?;
    let mut directories = directories(repository, incarnation).await?;
    directories.retain(|(_, log)| *log >= log_of(backup.start));
    partial
        .add_directories(repository, incarnation, directories)
        .await?;
    Ok(partial)
}

/// A directory with 4 GiB of WAL, identified by its timeline and the upper 32 bits of its LSNs.
type WalDirectory = (TimelineId, u64);

/// Returns the number of the directory that holds the WAL at `lsn`.
fn log_of(lsn: Lsn) -> u64 {
    lsn.0 >> 32
}

/// Lists the WAL directories that exist, without their content.
async fn directories(
    repository: &Repository,
    incarnation: &IncarnationKey,
) -> Result<Vec<WalDirectory>, Error> {
    let parse_hex = |name: &String| u32::from_str_radix(name, 16).ok();
    let timelines: Vec<u32> = repository
        .store
        .list_dirs(&incarnation.wal())
        .await?
        .iter()
        .filter_map(parse_hex)
        .collect();
    let list = |timeline: u32| async move {
        let logs = repository
            .store
            .list_dirs(&format!("{}/{timeline:08X}", incarnation.wal()))
            .await?;
        let logs = logs.iter().filter_map(parse_hex);
        Ok::<Vec<WalDirectory>, Error>(logs.map(|log| (TimelineId(timeline), log.into())).collect())
    };
    stream::iter(timelines)
        .map(list)
        .buffered(CONCURRENCY)
        .try_concat()
        .await
}

/// The WAL directories that a partial inventory has not listed.
#[derive(Debug, Default)]
pub(crate) struct UnlistedDirectories(BTreeSet<WalDirectory>);

impl UnlistedDirectories {
    /// Lists the WAL of `backups` and the end of each timeline, and also returns the directories that were left out.
    /// Without backups, everything is listed.
    pub(crate) async fn partial_inventory(
        repository: &Repository,
        incarnation: &IncarnationKey,
        backups: &[BackupMetadata],
    ) -> Result<(Inventory, UnlistedDirectories), Error> {
        if backups.is_empty() {
            return Ok((
                inventory(repository, incarnation).await?,
                UnlistedDirectories::default(),
            ));
        }
        let mut unlisted: BTreeSet<WalDirectory> =
            directories(repository, incarnation).await?.into_iter().collect();
        let mut partial = inventory_for_all(repository, incarnation, backups).await?;
        // Find the end of each timeline. A file system keeps empty directories, so go through the timeline's
        // directories backward until one has segments, and skip its earlier ones.
        let mut finished_timeline = None;
        for (timeline, log) in unlisted.clone().into_iter().rev() {
            if finished_timeline != Some(timeline) {
                partial
                    .add_directories(repository, incarnation, vec![(timeline, log)])
                    .await?;
                unlisted.remove(&(timeline, log));
                finished_timeline = partial.has_segment_in((timeline, log)).then_some(timeline);
            }
        }
        // `inventory_for_all` has already listed the directories of the backups.
        for directory in backups.iter().flat_map(|backup| partial.directories_of(backup)) {
            unlisted.remove(&directory);
        }
        Ok((partial, UnlistedDirectories(unlisted)))
    }

    /// Lists every unlisted directory that can hold a segment outside `spans`, and adds its segments to `partial`. Only
    /// the directories that lie entirely within `spans` remain unlisted.
    pub(crate) async fn list_outside(
        &mut self,
        repository: &Repository,
        incarnation: &IncarnationKey,
        spans: &[SegmentRange],
        partial: &mut Inventory,
    ) -> Result<(), Error> {
        let is_covered =
            |directory: &WalDirectory| partial.segment_range_of(*directory).without(spans).is_empty();
        let (covered, outside): (BTreeSet<_>, BTreeSet<_>) = self.0.iter().copied().partition(is_covered);
        self.0 = covered;
        partial
            .add_directories(repository, incarnation, outside.into_iter().collect())
            .await
    }

    /// Whether the segment may exist although the inventory `partial` does not have it.
    pub(crate) fn may_have(&self, partial: &Inventory, timeline: TimelineId, number: u64) -> bool {
        let start = Lsn(number.saturating_mul(partial.segment_bytes));
        self.0.contains(&(timeline, log_of(start)))
    }
}

/// The state of repeated gap searches in one repository. Directories that were found complete are cached, and only a
/// few are listed again in each search.
#[derive(Debug, Default)]
pub struct GapSearch {
    /// The complete directories, in the order in which they were last listed.
    complete: VecDeque<WalDirectory>,
}

impl GapSearch {
    /// The number of complete directories that each search lists again.
    const REFRESH_BATCH: usize = 64;

    /// Returns an inventory of all segments. It does not have every segment's size and time.
    ///
    /// # Errors
    /// Fails if the listing fails or a history file cannot be read.
    pub async fn inventory(
        &mut self,
        repository: &Repository,
        incarnation: &IncarnationKey,
        segment_bytes: u64,
    ) -> Result<Inventory, Error> {
        let mut partial = without_segments(repository, incarnation, segment_bytes).await?;
        let all: BTreeSet<WalDirectory> = directories(repository, incarnation).await?.into_iter().collect();
        // Forget the directories that no longer exist, and the batch that was listed longest ago, which is then listed
        // again.
        self.complete.retain(|directory| all.contains(directory));
        self.complete
            .drain(..self.complete.len().min(Self::REFRESH_BATCH));
        // Assume that the cached directories still have all their segments, and list only the others.
        let cached: BTreeSet<WalDirectory> = self.complete.iter().copied().collect();
        for directory in &cached {
            let span = partial.segment_range_of(*directory);
            let archived = partial.segments.entry(span.timeline).or_default();
            archived.insert_range(span.first..=span.last);
        }
        let to_list: Vec<WalDirectory> = all.difference(&cached).copied().collect();
        // Drop the sizes and times before each batch, so that they do not accumulate for the whole archive.
        for batch in to_list.chunks(Self::REFRESH_BATCH) {
            partial.written_ms.clear();
            partial.sizes.clear();
            partial
                .add_directories(repository, incarnation, batch.to_vec())
                .await?;
        }
        for directory in to_list {
            if partial.has_all_segments_in(directory) {
                self.complete.push_back(directory);
            }
        }
        Ok(partial)
    }
}

impl Inventory {
    /// Adds the segments that [`BackupMetadata::missing_wal`] checks for `backup`.
    pub async fn add_segments_of(
        &mut self,
        repository: &Repository,
        incarnation: &IncarnationKey,
        backup: &BackupMetadata,
    ) -> Result<(), Error> {
        self.add_directories(repository, incarnation, self.directories_of(backup))
            .await
    }

    /// Returns the range of segments that belong in a directory.
    fn segment_range_of(&self, (timeline, log): WalDirectory) -> SegmentRange {
        // This is the number of segments in one directory of 4 GiB.
        let segments = (1 << 32) / self.segment_bytes;
        SegmentRange {
            timeline,
            first: log * segments,
            last: (log + 1) * segments - 1,
        }
    }

    fn has_all_segments_in(&self, directory: WalDirectory) -> bool {
        let span = self.segment_range_of(directory);
        let Some(archived) = self.segments.get(&span.timeline) else {
            return false;
        };
        // `runs` yields the ranges of consecutive segments.
        let first_run = archived.runs(span.first..=span.last).next();
        first_run == Some(span.first..=span.last)
    }

    fn has_segment_in(&self, directory: WalDirectory) -> bool {
        let span = self.segment_range_of(directory);
        let numbers = self.segments.get(&span.timeline);
        numbers.is_some_and(|numbers| numbers.runs(span.first..=span.last).next().is_some())
    }

    /// Returns the directories that may hold the WAL between the backup's start and end.
    fn directories_of(&self, backup: &BackupMetadata) -> Vec<WalDirectory> {
        let start_timeline = backup.start_timeline(self);
        // Include later timelines that began by the backup's last segment, because a timeline begins with a copy of the
        // segment in which its parent ended.
        let begun_before_stop = self.histories.values().filter(|history| {
            let first_segment = history
                .switches
                .last()
                .map(|switch| self.segment_number(switch.end));
            history.timeline > start_timeline && first_segment <= Some(self.segment_number(backup.stop))
        });
        let mut timelines: Vec<_> = begun_before_stop.map(|history| history.timeline).collect();
        timelines.extend([start_timeline, backup.timeline]);
        timelines.sort();
        timelines.dedup();
        let logs = log_of(backup.start)..=log_of(backup.stop);
        timelines
            .iter()
            .flat_map(|timeline| logs.clone().map(|log| (*timeline, log)))
            .collect()
    }

    /// Lists `directories` in the store, and adds their segments to this inventory.
    async fn add_directories(
        &mut self,
        repository: &Repository,
        incarnation: &IncarnationKey,
        directories: Vec<WalDirectory>,
    ) -> Result<(), Error> {
        let list = |(timeline, log): WalDirectory| async move {
            repository.list(&incarnation.wal_directory(timeline, log)).await
        };
        let mut listings = stream::iter(directories).map(list).buffered(CONCURRENCY);
        while let Some(listed) = listings.try_next().await? {
            for object in listed {
                if let Some(segment) = object.key.rsplit('/').next().and_then(Segment::parse) {
                    self.insert(segment, object.modified_ms, object.bytes);
                }
            }
        }
        Ok(())
    }
}
