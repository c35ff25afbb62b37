//! Builds an [`Inventory`] without listing all WAL, so that routine work does not grow with the archive.

use crate::catalogue::Catalogue;
use crate::error::Error;
use crate::inventory::{Inventory, without_segments};
use crate::layout::Line;
use crate::repository::Repository;
use crate::wal_name::Segment;
use agent_core::pg::TimelineId;
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::{BTreeSet, VecDeque};

/// Requests that are sent at once.
pub(crate) const CONCURRENCY: usize = 8;

/// The timelines and notes of `line`, and the segments in the directories that hold the WAL of `backup`.
///
/// # Errors
/// The store does not list, or a history cannot be read.
pub async fn inventory_for(
    repository: &Repository,
    line: &Line,
    backup: &Catalogue,
) -> Result<Inventory, Error> {
    let mut found = without_segments(repository, line, backup.segment_bytes).await?;
    found.add_segments_of(repository, line, backup).await?;
    Ok(found)
}

/// Like [`inventory_for`], with all later WAL.
///
/// # Errors
/// The store does not list, or a history cannot be read.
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

/// Repeated searches for gaps in one repository. A directory that was complete is listed again only in its turn.
#[derive(Debug, Default)]
pub struct GapSearch {
    /// In the order in which they were last listed.
    complete: VecDeque<Directory>,
}

impl GapSearch {
    /// Complete directories that each search lists again.
    const REFRESHED: usize = 64;

    /// Which segments exist. Their sizes and times are not all known.
    ///
    /// # Errors
    /// The store does not list, or a history cannot be read.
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
    /// Adds what [`Catalogue::lacks`] looks at.
    ///
    /// # Errors
    /// The store does not list.
    pub async fn add_segments_of(
        &mut self,
        repository: &Repository,
        line: &Line,
        backup: &Catalogue,
    ) -> Result<(), Error> {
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
        let directories = timelines
            .iter()
            .flat_map(|timeline| logs.clone().map(|log| (*timeline, log)));
        self.add_directories(repository, line, directories.collect())
            .await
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
