//! Finds the archived WAL that continues a survivor's own after a lost majority, and copies it to `pg_wal`.
//!
//! Invariant: only WAL of one timeline history that contains the survivor's end of WAL is copied, in order and in whole
//! files. An interrupted copy therefore leaves a valid data directory.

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

impl Archive {
    /// Opens the repository `name` as its owner.
    async fn open_named(
        &self,
        name: &str,
        system_id: SystemId,
    ) -> Result<(Repository, IncarnationKey), RestoreError> {
        let incarnation = IncarnationKey::new(&self.config.cluster, system_id);
        let names = self.config.repositories.iter().map(|it| it.name.clone());
        let others = names.filter(|other| other != name).collect();
        let (mut usable, error) = self.repository_set.usable_without(&incarnation, &others).await;
        match usable.pop() {
            Some(opened) => Ok((opened.plain, incarnation)),
            None => Err(error.map_or(RestoreError::NoRepository, RestoreError::from)),
        }
    }

    pub(super) async fn survey_repositories(
        &self,
        state: &ClusterState,
        own: Option<&WalEnd>,
    ) -> BTreeMap<String, Result<RepositorySurvey, String>> {
        let surveys = self.config.repositories.iter().map(|config| async {
            let survey = tokio::time::timeout(SURVEY_TIMEOUT, self.survey_one(&config.name, state, own));
            let survey = survey.await.unwrap_or(Err(RestoreError::ListingTimeout));
            (config.name.clone(), survey.map_err(|error| error.to_string()))
        });
        join_all(surveys).await.into_iter().collect()
    }

    async fn survey_one(
        &self,
        name: &str,
        state: &ClusterState,
        own: Option<&WalEnd>,
    ) -> Result<RepositorySurvey, RestoreError> {
        let system_id = state.system_id.ok_or(RestoreError::NoRepository)?;
        let (repository, incarnation) = self.open_named(name, system_id).await?;
        let inventory = inventory(&repository, &incarnation).await?;
        let record = latest_record(&repository, &incarnation).await?.record;
        // An open handle does not notice that its directory was unmounted or its incarnation taken over.
        repository.check_still_owned().await?;
        let timelines = inventory.timelines().into_iter().collect();
        let inventory = granted_part(inventory, state);
        let last = own.and_then(|own| continuation(&inventory, own).pop());
        Ok(RepositorySurvey {
            timelines,
            marks: inventory.marks.clone(),
            end: archive_end(&inventory),
            reachable: last.map(|(timeline, number)| segment_end(&inventory, timeline, number)),
            archived_ms: inventory.written_ms.values().copied().max(),
            record,
        })
    }

    /// Copies the WAL that continues `own`. The server must be stopped.
    pub(super) async fn copy_newer_wal(
        &self,
        name: &str,
        state: &ClusterState,
        own: &WalEnd,
    ) -> Result<(), RestoreError> {
        let system_id = state.system_id.ok_or(RestoreError::NoRepository)?;
        let (repository, incarnation) = self.open_named(name, system_id).await?;
        let inventory = granted_part(inventory(&repository, &incarnation).await?, state);
        let segments = continuation(&inventory, own);
        let needed = segments.len() as u64 * inventory.segment_bytes;
        let free = free_bytes(&self.config.data_dir.join("pg_wal"))?;
        if needed > free {
            return Err(RestoreError::NoSpaceForWal {
                needed: Size(needed),
                free: Size(free),
            });
        }
        let mut reached = own.history.timeline;
        for (timeline, number) in segments {
            let name = WalName::Segment(Segment::numbered(timeline, number, inventory.segment_bytes));
            let content = repository.get_wal(&incarnation, name).await?.content;
            // The file may replace the only other copy of its first records.
            if let Some(damage) = WalFileContent::check(name, system_id, content.clone())?.damage() {
                return Err(damage.into());
            }
            self.install_wal(name, content).await?;
            // PostgreSQL probes consecutive history files, so the new timeline's comes last.
            for between in (reached.0 + 1..=timeline.0).map(TimelineId) {
                let name = WalName::History(between);
                if inventory
                    .histories
                    .get(&timeline)
                    .is_some_and(|it| it.end_of(between).is_some())
                {
                    self.install_wal(name, repository.get_wal(&incarnation, name).await?.content)
                        .await?;
                } else if local_wal::history(&self.config.data_dir, between).is_none() {
                    self.install_wal(name, TimelineHistory::PLACEHOLDER.into())
                        .await?;
                }
            }
            reached = timeline;
            agent_ports::failpoint::reach("recovery-segment-fetched");
        }
        Ok(())
    }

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
fn granted_part(mut inventory: Inventory, state: &ClusterState) -> Inventory {
    let granted = state.granted_among(inventory.timelines(), &inventory.marks);
    inventory
        .segments
        .retain(|timeline, _| granted.contains(timeline));
    inventory
        .histories
        .retain(|timeline, _| granted.contains(timeline));
    inventory
}

fn segment_end(inventory: &Inventory, timeline: TimelineId, number: u64) -> Position {
    let lsn = Lsn((number + 1) * inventory.segment_bytes);
    Position { timeline, lsn }
}

/// Returns the end of the last archived segment in the newest timeline's history.
fn archive_end(inventory: &Inventory) -> Option<Position> {
    let newest = inventory.newest_timeline()?;
    inventory.segments.iter().rev().find_map(|(&timeline, numbers)| {
        let fork = match inventory.histories.get(&newest) {
            Some(history) => history.end_of(timeline)?,
            None => Lsn(u64::MAX),
        };
        let last = numbers
            .range(0..=inventory.segment_number(fork).checked_sub(1)?)
            .next_back()?;
        Some(segment_end(inventory, timeline, last))
    })
}

/// Lists the segments that lead from `own` toward the newest timeline, up to the first gap.
fn continuation(inventory: &Inventory, own: &WalEnd) -> Vec<(TimelineId, u64)> {
    let from = own.history.timeline;
    // A manual promotion can have used the same timeline number at another position.
    let is_same_timeline = inventory.histories.get(&from).is_none_or(|it| *it == own.history);
    let newest = inventory.newest_timeline().filter(|_| is_same_timeline);
    let ranges = newest.and_then(|to| inventory.recovery_ranges(from, own.lsn, to));
    ranges
        .into_iter()
        .flatten()
        .flat_map(|range| (range.first..=range.last).map(move |number| (range.timeline, number)))
        .take_while(|(timeline, number)| inventory.has(*timeline, *number))
        .collect()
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
            let own = WalEnd {
                history: TimelineHistory::parse(TimelineId(timeline), history).unwrap(),
                lsn: Lsn(lsn),
                last_crc: None,
            };
            let found = continuation(&archive(&[3, 4, 6]), &own);
            let found: Vec<_> = found
                .iter()
                .map(|(timeline, number)| (timeline.0, *number))
                .collect();
            assert_eq!(found, expected, "{own:?}");
        }
    }

    #[test]
    fn the_archive_ends_beyond_gaps_but_not_beyond_forks() {
        let end = |numbers| archive_end(&archive(numbers)).map(|it| (it.timeline.0, it.lsn.0 / SEGMENT));
        assert_eq!(end(&[3, 6]), Some((5, 7)));
        assert_eq!(end(&[]), Some((1, 3)));
    }
}
