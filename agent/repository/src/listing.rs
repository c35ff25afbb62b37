//! Builds an [`Inventory`] of only the WAL that one backup needs, at a cost that does not grow with the archive.

use crate::catalogue::Catalogue;
use crate::error::Error;
use crate::inventory::{Inventory, without_segments};
use crate::layout::Line;
use crate::repository::Repository;
use crate::wal_name::Segment;
use futures::{StreamExt, TryStreamExt, stream};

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
            .flat_map(|timeline| logs.clone().map(|log| line.wal_directory(*timeline, log)));
        let directories: Vec<String> = directories.collect();
        let list = |directory: String| async move { repository.list(&directory).await };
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
