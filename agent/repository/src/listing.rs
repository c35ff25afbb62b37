//! Builds an [`Inventory`] without listing all WAL, so that routine work does not grow with the archive.

use crate::catalogue::Catalogue;
use crate::error::Error;
use crate::inventory::{Inventory, Span, inventory, without_segments};
use crate::layout::Line;
use crate::repository::Repository;
use crate::wal_name::Segment;
use agent_core::pg::TimelineId;
use futures::{StreamExt, TryStreamExt, stream};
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
    line: &Line,
    backup: &Catalogue,
) -> Result<Inventory, Error> {
    let mut found = without_segments(repository, line, backup.segment_bytes).await?;
    found.add_segments_of(repository, line, backup).await?;
    Ok(found)
}

/// Like [`inventory_for`], for several backups.
pub async fn inventory_for_all(
    repository: &Repository,
    line: &Line,
    backups: &[Catalogue],
) -> Result<Inventory, Error> {
    let Some(newest) = backups.last() else {
        return Ok(Inventory::default());
    };
    let mut found = without_segments(repository, line, newest.segment_bytes).await?;
    let wanted: BTreeSet<Directory> = backups
        .iter()
        .flat_map(|backup| found.directories_of(backup))
        .collect();
    found
        .add_directories(repository, line, wanted.into_iter().collect())
        .await?;
    Ok(found)
}

/// Like [`inventory_for`], but includes all later WAL.
pub async fn inventory_from(
    repository: &Repository,
    line: &Line,
    backup: &Catalogue,
) -> Result<Inventory, Error> {
    let mut found = without_segments(repository, line, backup.segment_bytes).await?;
    let mut directories = directories(repository, line).await?;
    directories.retain(|(_, log)| *log >= backup.start.0 >> 32);
    found.add_directories(repository, line, directories).await?;
    Ok(found)
}

/// A directory with 4 GiB of WAL: the timeline, and the high half of the LSNs.
type Directory = (TimelineId, u64);

async fn directories(repository: &Repository, line: &Line) -> Result<Vec<Directory>, Error> {
    let number = |name: &String| u32::from_str_radix(name, 16).ok();
    let timelines: Vec<u32> = repository
        .store
        .folders(&line.wal())
        .await?
        .iter()
        .filter_map(number)
        .collect();
    let list = |timeline: u32| async move {
        let logs = repository
            .store
            .folders(&format!("{}/{timeline:08X}", line.wal()))
            .await?;
        let logs = logs.iter().filter_map(number);
        Ok::<Vec<Directory>, Error>(logs.map(|log| (TimelineId(timeline), log.into())).collect())
    };
    stream::iter(timelines)
        .map(list)
        .buffered(CONCURRENCY)
        .try_concat()
        .await
}

/// The WAL directories that a partial inventory has not listed.
#[derive(Debug, Default)]
pub(crate) struct Unlisted(BTreeSet<Directory>);

impl Unlisted {
    /// Lists the WAL of `backups`, and the end of each timeline.
    pub(crate) async fn outline(
        repository: &Repository,
        line: &Line,
        backups: &[Catalogue],
    ) -> Result<(Inventory, Unlisted), Error> {
        if backups.is_empty() {
            return Ok((inventory(repository, line).await?, Unlisted::default()));
        }
        let mut unlisted: BTreeSet<Directory> = directories(repository, line).await?.into_iter().collect();
        let mut found = inventory_for_all(repository, line, backups).await?;
        // A file system keeps empty directories, so search backward until one has segments.
        let mut ended = None;
        for (timeline, log) in unlisted.clone().into_iter().rev() {
            if ended != Some(timeline) {
                found
                    .add_directories(repository, line, vec![(timeline, log)])
                    .await?;
                unlisted.remove(&(timeline, log));
                ended = found.has_any_in((timeline, log)).then_some(timeline);
            }
        }
        for directory in backups.iter().flat_map(|backup| found.directories_of(backup)) {
            unlisted.remove(&directory);
        }
        Ok((found, Unlisted(unlisted)))
    }

    /// Lists every directory that can hold a segment outside `spans`.
    pub(crate) async fn list_outside(
        &mut self,
        repository: &Repository,
        line: &Line,
        spans: &[Span],
        found: &mut Inventory,
    ) -> Result<(), Error> {
        let is_covered = |directory: &Directory| found.span_of(*directory).without(spans).is_empty();
        let (covered, outside): (BTreeSet<_>, BTreeSet<_>) = self.0.iter().copied().partition(is_covered);
        self.0 = covered;
        found
            .add_directories(repository, line, outside.into_iter().collect())
            .await
    }

    /// Whether the segment may exist although `found` does not have it.
    pub(crate) fn may_have(&self, found: &Inventory, timeline: TimelineId, number: u64) -> bool {
        self.0
            .contains(&(timeline, number.saturating_mul(found.segment_bytes) >> 32))
    }
}

/// The state of repeated gap searches in one repository. Directories that were found complete are cached, and only a
/// few are listed again in each search.
#[derive(Debug, Default)]
pub struct GapSearch {
    /// The complete directories, in the order in which they were last listed.
    complete: VecDeque<Directory>,
}

impl GapSearch {
    /// The number of complete directories that each search lists again.
    const REFRESHED: usize = 64;

    /// Returns an inventory of all segments. It does not have every segment's size and time.
    ///
    /// # Errors
    /// Fails if the listing fails or a history file cannot be read.
    pub async fn inventory(
        &mut self,
        repository: &Repository,
        line: &Line,
        segment_bytes: u64,
    ) -> Result<Inventory, Error> {
        let mut found = without_segments(repository, line, segment_bytes).await?;
        let all: BTreeSet<Directory> = directories(repository, line).await?.into_iter().collect();
        self.complete.retain(|directory| all.contains(directory));
        self.complete.drain(..self.complete.len().min(Self::REFRESHED));
        let known: BTreeSet<Directory> = self.complete.iter().copied().collect();
        let numbers = |log: u64| (log << 32) / segment_bytes..((log + 1) << 32) / segment_bytes;
        for (timeline, log) in &known {
            found.segments.entry(*timeline).or_default().extend(numbers(*log));
        }
        let unknown: Vec<Directory> = all.difference(&known).copied().collect();
        for batch in unknown.chunks(Self::REFRESHED) {
            found.written_ms.clear();
            found.sizes.clear();
            found.add_directories(repository, line, batch.to_vec()).await?;
        }
        self.complete
            .extend(unknown.into_iter().filter(|(timeline, log)| {
                let there = found.segments.get(timeline);
                there.is_some_and(|there| numbers(*log).all(|number| there.contains(&number)))
            }));
        Ok(found)
    }
}

impl Inventory {
    /// Adds the segments that [`Catalogue::lacks`] checks for `backup`.
    pub async fn add_segments_of(
        &mut self,
        repository: &Repository,
        line: &Line,
        backup: &Catalogue,
    ) -> Result<(), Error> {
        self.add_directories(repository, line, self.directories_of(backup))
            .await
    }

    fn span_of(&self, (timeline, log): Directory) -> Span {
        let segments = (1 << 32) / self.segment_bytes;
        Span {
            timeline,
            first: log * segments,
            last: (log + 1) * segments - 1,
        }
    }

    fn has_any_in(&self, directory: Directory) -> bool {
        let span = self.span_of(directory);
        let numbers = self.segments.get(&span.timeline);
        numbers.is_some_and(|numbers| numbers.range(span.first..=span.last).next().is_some())
    }

    fn directories_of(&self, backup: &Catalogue) -> Vec<Directory> {
        let origin = backup.origin(self);
        // A timeline begins with a copy of the segment in which its parent ended.
        let begun_in_time = self.histories.values().filter(|history| {
            let begin = history.switches.last().map(|switch| self.number_of(switch.end));
            history.timeline > origin && begin <= Some(self.number_of(backup.stop))
        });
        let mut timelines: Vec<_> = begun_in_time.map(|history| history.timeline).collect();
        timelines.extend([origin, backup.timeline]);
        timelines.sort();
        timelines.dedup();
        let logs = backup.start.0 >> 32..=backup.stop.0 >> 32;
        timelines
            .iter()
            .flat_map(|timeline| logs.clone().map(|log| (*timeline, log)))
            .collect()
    }

    async fn add_directories(
        &mut self,
        repository: &Repository,
        line: &Line,
        directories: Vec<Directory>,
    ) -> Result<(), Error> {
        let list = |(timeline, log): Directory| async move {
            repository.list(&line.wal_directory(timeline, log)).await
        };
        let listed: Vec<_> = stream::iter(directories)
            .map(list)
            .buffered(CONCURRENCY)
            .try_collect()
            .await?;
        for object in listed.into_iter().flatten() {
            if let Some(segment) = object.key.rsplit('/').next().and_then(Segment::parse) {
                self.insert(segment, object.modified_ms, object.bytes);
            }
        }
        Ok(())
    }
}
