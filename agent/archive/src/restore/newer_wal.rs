//! Extends the WAL of a node that has survived the loss of the majority with newer WAL from the archive.
//!
//! `survey_repositories` reports how far each repository reaches, and `copy_newer_wal` copies from one to `pg_wal`.
//!
//! Invariant: only WAL of one timeline history that contains the survivor's end of WAL is copied, in order and in whole
//! files. An interrupted copy therefore leaves a valid data directory.
//!
//! `local_end` is where the survivor's own WAL ends, with its timeline history. An `Inventory` lists the archived WAL
//! of an *incarnation*, the part of a repository that belongs to one cluster name and system identifier. A *mark* in a
//! history file distinguishes a promotion by pgctl from a manual one.

use crate::Archive;
use crate::disk_space::free_bytes;
use crate::error::FileError;
use crate::restore::error::RestoreError;
use crate::wal::local_wal;
use agent_core::cluster::ClusterState;
use agent_core::cluster::recovery::RepositorySurvey;
use futures::future::join_all;
use pg_formats::{Lsn, Position, SystemId, TimelineHistory, TimelineId, WalEnd};
use repository::{
    IncarnationKey, Inventory, Repository, Segment, WalFileContent, WalName, inventory, latest_record,
};
use std::collections::BTreeMap;
use std::fs::{File, Permissions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;
use units::Size;

/// How long the listing of a repository may take.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(120);

/// A repository, opened for this cluster's incarnation.
struct WalSource {
    repository: Repository,
    incarnation: IncarnationKey,
}

impl WalSource {
    async fn fetch(&self, name: WalName) -> Result<Vec<u8>, RestoreError> {
        Ok(self.repository.get_wal(&self.incarnation, name).await?.content)
    }
}

/// A WAL segment in the archive.
#[derive(Clone, Copy)]
struct ArchivedSegment {
    timeline: TimelineId,
    number: u64,
}

impl ArchivedSegment {
    fn name(self, segment_bytes: u64) -> WalName {
        WalName::Segment(Segment::numbered(self.timeline, self.number, segment_bytes))
    }

    fn end(self, segment_bytes: u64) -> Position {
        Position {
            timeline: self.timeline,
            lsn: Lsn((self.number + 1) * segment_bytes),
        }
    }
}

impl Archive {
    /// Opens the repository `name` as its owner.
    async fn open_wal_source(&self, name: &str, system_id: SystemId) -> Result<WalSource, RestoreError> {
        let incarnation = IncarnationKey::new(&self.config.cluster, system_id);
        let names = self.config.repositories.iter().map(|it| it.name.clone());
        let others = names.filter(|other| other != name).collect();
        let (mut usable, error) = self.repository_set.usable_without(&incarnation, &others).await;
        match usable.pop() {
            Some(opened) => Ok(WalSource {
                repository: opened.plain,
                incarnation,
            }),
            None => Err(error.map_or(RestoreError::NoRepository, RestoreError::from)),
        }
    }

    /// Returns the survey of each repository, or its error message, by repository name.
    pub(super) async fn survey_repositories(
        &self,
        state: &ClusterState,
        local_end: Option<&WalEnd>,
    ) -> BTreeMap<String, Result<RepositorySurvey, String>> {
        let surveys = self.config.repositories.iter().map(|config| async {
            let survey = tokio::time::timeout(
                SURVEY_TIMEOUT,
                self.survey_repository(&config.name, state, local_end),
            );
            let survey = survey.await.unwrap_or(Err(RestoreError::ListingTimeout));
            (config.name.clone(), survey.map_err(|error| error.to_string()))
        });
        join_all(surveys).await.into_iter().collect()
    }

    async fn survey_repository(
        &self,
        name: &str,
        state: &ClusterState,
        local_end: Option<&WalEnd>,
    ) -> Result<RepositorySurvey, RestoreError> {
        let system_id = state.system_id.ok_or(RestoreError::NoRepository)?;
        let WalSource {
            repository,
            incarnation,
        } = self.open_wal_source(name, system_id).await?;
        let inventory = inventory(&repository, &incarnation).await?;
        let record = latest_record(&repository, &incarnation).await?.record;
        // An open handle does not notice that its directory was unmounted or its incarnation taken over.
        repository.check_still_owned().await?;
        let timelines = inventory.timelines().into_iter().collect();
        let inventory = without_manual_promotions(inventory, state);
        let last = local_end.and_then(|local_end| continuation(&inventory, local_end).pop());
        Ok(RepositorySurvey {
            timelines,
            marks: inventory.marks.clone(),
            end: archive_end(&inventory),
            reachable: last.map(|segment| segment.end(inventory.segment_bytes)),
            archived_ms: inventory.written_ms.values().copied().max(),
            record,
        })
    }

    /// Copies the WAL that continues `local_end`. The server must be stopped.
    pub(super) async fn copy_newer_wal(
        &self,
        name: &str,
        state: &ClusterState,
        local_end: &WalEnd,
    ) -> Result<(), RestoreError> {
        let system_id = state.system_id.ok_or(RestoreError::NoRepository)?;
        let source = self.open_wal_source(name, system_id).await?;
        let inventory = inventory(&source.repository, &source.incarnation).await?;
        let inventory = without_manual_promotions(inventory, state);
        let segments = continuation(&inventory, local_end);
        self.check_space_for_wal(segments.len() as u64 * inventory.segment_bytes)?;
        let mut previous_timeline = local_end.history.timeline;
        for segment in segments {
            self.copy_segment(&source, segment.name(inventory.segment_bytes), system_id)
                .await?;
            self.copy_history_files(&source, &inventory, previous_timeline, segment.timeline)
                .await?;
            previous_timeline = segment.timeline;
            agent_ports::failpoint::reach("recovery-segment-fetched");
        }
        Ok(())
    }

    fn check_space_for_wal(&self, needed: u64) -> Result<(), RestoreError> {
        let free = free_bytes(&self.config.data_dir.join("pg_wal"))?;
        if needed > free {
            return Err(RestoreError::NoSpaceForWal {
                needed: Size(needed),
                free: Size(free),
            });
        }
        Ok(())
    }

    /// Checks a segment before installing it, because it may replace the only other copy of its first records.
    async fn copy_segment(
        &self,
        source: &WalSource,
        name: WalName,
        system_id: SystemId,
    ) -> Result<(), RestoreError> {
        let content = source.fetch(name).await?;
        if let Some(damage) = WalFileContent::check(name, system_id, content.clone())?.damage() {
            return Err(damage.into());
        }
        self.install_wal(name, content).await?;
        Ok(())
    }

    /// Provides a history file for each timeline after `previous`, up to and including `new`. PostgreSQL probes
    /// consecutive history files, so a timeline outside the history of `new` needs a placeholder, and `new` comes last.
    async fn copy_history_files(
        &self,
        source: &WalSource,
        inventory: &Inventory,
        previous: TimelineId,
        new: TimelineId,
    ) -> Result<(), RestoreError> {
        let new_history = inventory.histories.get(&new);
        for timeline in (previous.0 + 1..=new.0).map(TimelineId) {
            let name = WalName::History(timeline);
            if new_history.is_some_and(|history| history.end_of(timeline).is_some()) {
                let content = source.fetch(name).await?;
                self.install_wal(name, content).await?;
            } else if local_wal::history(&self.config.data_dir, timeline).is_none() {
                self.install_wal(name, TimelineHistory::PLACEHOLDER.into())
                    .await?;
            }
        }
        Ok(())
    }

    /// Writes a file to `pg_wal` atomically and durably.
    async fn install_wal(&self, name: WalName, content: Vec<u8>) -> Result<(), FileError> {
        let directory = self.config.data_dir.join("pg_wal");
        let path = directory.join(name.to_string());
        let target = path.clone();
        let write = tokio::task::spawn_blocking(move || {
            // PostgreSQL removes leftover files with this prefix after a crash.
            let temporary = directory.join("xlogtemp.pgctl");
            let mut file = os_account::create(&temporary)?;
            file.set_permissions(Permissions::from_mode(0o600))?;
            file.write_all(&content)?;
            file.sync_all()?;
            os_account::rename(temporary, target)?;
            os_account::scope(|| File::open(directory.join("."))?.sync_all())
        });
        write
            .await
            .unwrap_or_else(|error| Err(error.into()))
            .map_err(FileError::at(&path))
    }
}

/// Removes what manually promoted servers have archived, which would otherwise pass for the newest timeline.
fn without_manual_promotions(mut inventory: Inventory, state: &ClusterState) -> Inventory {
    let granted = state.granted_among(inventory.timelines(), &inventory.marks);
    inventory
        .segments
        .retain(|timeline, _| granted.contains(timeline));
    inventory
        .histories
        .retain(|timeline, _| granted.contains(timeline));
    inventory
}

/// Returns the end of the last archived segment in the newest timeline's history.
fn archive_end(inventory: &Inventory) -> Option<Position> {
    let newest = inventory.newest_timeline()?;
    for (&timeline, numbers) in inventory.segments.iter().rev() {
        // The fork is where the newest history leaves `timeline`. Without a history file, no fork is known.
        let fork = match inventory.histories.get(&newest) {
            Some(history) => history.end_of(timeline),
            None => Some(Lsn(u64::MAX)),
        };
        // Skip a timeline that is not in that history.
        let Some(fork) = fork else { continue };
        // Only the segments that end before the fork count.
        let Some(last_before_fork) = inventory.segment_number(fork).checked_sub(1) else {
            continue;
        };
        if let Some(number) = numbers.range(0..=last_before_fork).next_back() {
            return Some(ArchivedSegment { timeline, number }.end(inventory.segment_bytes));
        }
    }
    None
}

/// Lists the segments that lead from `local_end` toward the newest timeline, up to the first gap.
fn continuation(inventory: &Inventory, local_end: &WalEnd) -> Vec<ArchivedSegment> {
    let from = local_end.history.timeline;
    // A manual promotion can have used the same timeline number at another position.
    let is_same_timeline = inventory
        .histories
        .get(&from)
        .is_none_or(|it| *it == local_end.history);
    if !is_same_timeline {
        return Vec::new();
    }
    let newest = inventory.newest_timeline();
    let ranges = newest.and_then(|to| inventory.recovery_ranges(from, local_end.lsn, to));
    let mut segments = Vec::new();
    for range in ranges.into_iter().flatten() {
        let timeline = range.timeline;
        for number in range.first..=range.last {
            if !inventory.has(timeline, number) {
                return segments;
            }
            segments.push(ArchivedSegment { timeline, number });
        }
    }
    segments
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: u64 = 16 << 20;

    /// Timeline 5 forks from timeline 1 in segment 3. The old primary also archived segments 3 and 4.
    fn archive(on_new_timeline: &[u64]) -> Inventory {
        let history = TimelineHistory::parse(TimelineId(5), "1\t0/3000100\tpromotion").unwrap();
        let new = (TimelineId(5), on_new_timeline.iter().copied().collect());
        Inventory {
            segment_bytes: SEGMENT,
            segments: [(TimelineId(1), [1, 2, 3, 4].into_iter().collect()), new].into(),
            histories: [(TimelineId(5), history)].into(),
            ..Inventory::default()
        }
    }

    #[test]
    fn continues_along_the_newest_history_up_to_a_gap() {
        for (timeline, history, lsn, expected) in [
            (1, "", 2 * SEGMENT + 8, &[(1, 2), (5, 3), (5, 4)][..]),
            (1, "", 3 * SEGMENT + 0x100, &[(5, 3), (5, 4)]),
            (1, "", 3 * SEGMENT + 0x108, &[]),
            (5, "1\t0/3000100", 4 * SEGMENT, &[(5, 4)]),
            (5, "1\t0/3000200", 4 * SEGMENT, &[]),
            (9, "1\t0/3000100", 4 * SEGMENT, &[]),
        ] {
            let local_end = WalEnd {
                history: TimelineHistory::parse(TimelineId(timeline), history).unwrap(),
                lsn: Lsn(lsn),
                last_crc: None,
            };
            let found = continuation(&archive(&[3, 4, 6]), &local_end);
            let found: Vec<_> = found
                .iter()
                .map(|segment| (segment.timeline.0, segment.number))
                .collect();
            assert_eq!(found, expected, "{local_end:?}");
        }
    }

    #[test]
    fn the_archive_ends_beyond_gaps_but_not_beyond_forks() {
        let end = |numbers| archive_end(&archive(numbers)).map(|it| (it.timeline.0, it.lsn.0 / SEGMENT));
        assert_eq!(end(&[3, 6]), Some((5, 7)));
        assert_eq!(end(&[]), Some((1, 3)));
    }
}
