//! Serves archived WAL to a restored server according to its recovery plan, which is stored in its data directory. The
//! server's `restore_command` uses this module through `recovery_reader`.
//!
//! `RecoveryPlan::fetch` reads a file from the repository, and decides what it means if the file is missing.
//! `RecoveryPlan::validate_segment` then checks a segment for damaged records and forbidden tablespace locations.
//!
//! Invariant: a file is reported as missing only if the plan allows it. PostgreSQL takes a missing file for the end of
//! the archive, and would be promoted without the rest of its WAL.
//!
//! Segments are identified by timeline and number. The plan's `reach` is such a pair: the last segment that recovery
//! can reach without a gap (a hole) in the archive. The serialized names of `RecoveryPlan` are a stored format.

use crate::error::{Error, Refusal};
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::restore::recovery_reader::Content;
use crate::restore::restore_plan::{RecoveryTarget, RestorePlan};
use crate::restore::tablespace_records::{
    CreatedTablespace, TablespaceScan, is_tablespace_creation, parse_split_record, scan_continuation,
    scan_segment,
};
use crate::restore::tablespaces;
use crate::wal::FetchedWal;
use crate::wal::inventory::{Inventory, SegmentRange};
use crate::wal::wal_check::{OpenRecord, WalDamage, check_and_visit_records, check_continuation};
use crate::wal::wal_name::{Segment, WalName};
use crate::wal::wal_records::RecordReader;
use pg_formats::{Lsn, TimelineId};
use serde::{Deserialize, Serialize};
use std::path::Path;

/// A file in the data directory that remembers the record at the end of the most recently served segment, if that
/// record continues in the next segment.
pub(super) const OPEN_RECORD_FILE: &str = "pgctl.open-record";

/// The expensive part of [`RecoveryPlan::validate_segment`], which depends only on the segment and can be done in
/// advance.
pub(super) struct SegmentScan {
    /// The tablespaces that the segment creates.
    tablespace_scan: TablespaceScan,
    /// The record that continues in the next segment, if any, or the damage found in the segment.
    records: Result<Option<OpenRecord>, WalDamage>,
}

impl SegmentScan {
    pub(super) fn is_intact(&self) -> bool {
        self.records.is_ok()
    }
}

/// The part of a restore plan that determines which WAL a recovering server gets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryPlan {
    /// The ID of the repository that the restore was planned with.
    pub repository_id: String,
    pub cluster: String,
    /// The system identifier under which the repository stores this cluster's WAL.
    pub incarnation: String,
    pub segment_bytes: u64,
    /// The timeline to recover along and its ancestors, if their history files were archived.
    pub timelines: Vec<TimelineId>,
    /// The WAL ranges to replay, oldest first.
    pub spans: Vec<SegmentRange>,
    /// The timeline and number of the last segment before any gap. All segments up to this one were archived when the
    /// plan was made.
    pub reach: (TimelineId, u64),
    /// Whether the archive has a gap after `reach`, followed by more WAL.
    #[serde(rename = "hole_beyond")]
    pub has_wal_after_gap: bool,
    /// Set if the segment after `reach` must be taken from another timeline.
    #[serde(rename = "copy", default, skip_serializing_if = "Option::is_none")]
    pub fork_copy: Option<ForkSegment>,
    /// Whether the restore is temporary, as in a restore drill. It must then write nothing outside its own directory.
    #[serde(default)]
    pub throw_away: bool,
    /// Whether there is no recovery target. The server would then mistake damaged WAL for the end of the archive, and
    /// start accepting writes.
    #[serde(default)]
    pub to_the_end: bool,
    /// The backup's start. Earlier WAL is not read.
    #[serde(default)]
    pub start: Option<Lsn>,
    /// The LSN at which each ended timeline was left for a new one. The segment that contains that LSN is incomplete.
    #[serde(default)]
    pub ends: Vec<(TimelineId, Lsn)>,
}

/// Locates a segment that contains a fork on the fork's other timeline. Both are the same up to the fork.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForkSegment {
    pub number: u64,
    pub timeline: TimelineId,
    /// The fork position. WAL from here on belongs to the other timeline.
    pub end: Lsn,
}

impl ForkSegment {
    /// Finds a substitute for the first segment that `plan` cannot reach, if that belongs to the target timeline. That
    /// timeline may have no archived segment at all.
    fn after_reach(plan: &RestorePlan, inventory: &Inventory) -> Option<ForkSegment> {
        let number = plan.reach_at.1 + 1;
        if !plan.spans.iter().any(|span| span.contains(plan.timeline, number)) {
            return None;
        }
        let in_parent = match plan.target {
            RecoveryTarget::Latest => inventory.parent_of_first_segment(plan.timeline, number),
            _ => None,
        };
        let (timeline, end) = inventory.fork_segment_copy(plan.timeline, number).or(in_parent)?;
        Some(ForkSegment {
            number,
            timeline,
            end,
        })
    }
}

/// The meaning of a missing file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Absence {
    /// The file must exist, so its absence is an error.
    Unexpected,
    /// The file may be absent, because the archive ends before it.
    EndOfArchive,
    /// The file is not in this recovery's timeline history, so it is not even looked up.
    OutsideHistory,
}

impl RecoveryPlan {
    /// Derives the recovery plan from a restore plan.
    #[must_use]
    pub fn from_plan(
        plan: &RestorePlan,
        repository: &Repository,
        incarnation: &IncarnationKey,
        inventory: &Inventory,
    ) -> RecoveryPlan {
        let ancestors = inventory
            .histories
            .get(&plan.timeline)
            .map(|history| history.switches.iter().map(|switch| switch.timeline));
        let timelines = ancestors.into_iter().flatten().chain([plan.timeline]);
        // Timelines can predate the archive. The server needs no ancestor's history file.
        let timelines = timelines.filter(|timeline| inventory.histories.contains_key(timeline));
        let switches = inventory.histories.values().flat_map(|history| &history.switches);
        RecoveryPlan {
            repository_id: repository.id().to_owned(),
            cluster: incarnation.cluster().to_owned(),
            incarnation: incarnation.incarnation().to_owned(),
            segment_bytes: inventory.segment_bytes,
            timelines: timelines.collect(),
            spans: plan.spans.clone(),
            reach: plan.reach_at,
            has_wal_after_gap: !plan.holes.is_empty(),
            fork_copy: ForkSegment::after_reach(plan, inventory),
            throw_away: false,
            to_the_end: plan.target == RecoveryTarget::Latest,
            start: Some(plan.start),
            ends: switches.map(|switch| (switch.timeline, switch.end)).collect(),
        }
    }

    /// Fetches a file. Returns `None` only if the server may safely treat it as nonexistent. A segment must pass
    /// `validate_segment` before it is given to the server.
    ///
    /// # Errors
    /// After any error, recovery must fail instead of ending normally.
    pub async fn fetch(&self, repository: &Repository, name: WalName) -> Result<Option<FetchedWal>, Error> {
        if repository.id() != self.repository_id {
            return Err(Error::WrongRepository {
                repository: repository.name().to_owned(),
                why: "this restore was planned with a different repository".to_owned(),
            });
        }
        let absence = self.absence(name);
        if absence == Absence::OutsideHistory {
            return Ok(None);
        }
        let incarnation = IncarnationKey::from_parts(&self.cluster, &self.incarnation);
        match repository.get_wal(&incarnation, name).await {
            Ok(fetched) => Ok(Some(fetched)),
            Err(error) if error.is_missing() && absence == Absence::EndOfArchive => {
                self.fetch_fork_segment(repository, &incarnation, name).await
            }
            // The plan has a substitute for a segment that was known to be damaged.
            Err(error @ Error::Damaged { .. }) => {
                let substitute = self.fetch_fork_segment(repository, &incarnation, name).await?;
                substitute.map(Some).ok_or(error)
            }
            Err(error) => Err(error),
        }
    }

    /// Fetches the fork segment from the other timeline, and zeroes everything after the fork.
    async fn fetch_fork_segment(
        &self,
        repository: &Repository,
        incarnation: &IncarnationKey,
        name: WalName,
    ) -> Result<Option<FetchedWal>, Error> {
        let segment_bytes = self.segment_bytes.max(1);
        let (WalName::Segment(segment), Some(copy)) = (name, self.fork_copy) else {
            return Ok(None);
        };
        // Only the segment after `reach`, on the target timeline, has such a copy.
        let target_timeline = self.spans.last().map(|span| span.timeline);
        if Some(segment.timeline) != target_timeline || segment.number(segment_bytes) != copy.number {
            return Ok(None);
        }
        let other_segment = Segment::numbered(copy.timeline, copy.number, segment_bytes);
        let mut fetched = repository
            .get_wal(incarnation, WalName::Segment(other_segment))
            .await?;
        let valid_bytes = usize::try_from(copy.end.0 % segment_bytes).unwrap_or(usize::MAX);
        fetched
            .content
            .iter_mut()
            .skip(valid_bytes)
            .for_each(|byte| *byte = 0);
        Ok(Some(fetched))
    }

    /// Finds the tablespaces that a segment creates, and checks its records without regard to the previous segment.
    pub(super) fn scan(&self, segment: Segment, content: &[u8]) -> SegmentScan {
        let (start, mut has_creation) = (segment.start(self.segment_bytes.max(1)), false);
        let records = check_and_visit_records(start, content, None, |header| {
            has_creation |= is_tablespace_creation(header);
        });
        // A second pass is rare. It is also needed after damage, which ends the first but may precede the WAL in use.
        let tablespace_scan = match has_creation || records.is_err() {
            true => scan_segment(content),
            false => scan_continuation(&mut RecordReader::new(content)),
        };
        SegmentScan {
            tablespace_scan,
            records,
        }
    }

    /// Rejects a segment whose replay in the data directory `data_dir` would create a tablespace in a forbidden
    /// location. Call this only when the server requests the segment, because earlier WAL can change the result.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] if the location is forbidden, or if damaged WAL would end the recovery early.
    pub(super) async fn validate_segment(
        &self,
        repository: &Repository,
        segment: Segment,
        content: &Content,
        scan: &SegmentScan,
        data_dir: &Path,
    ) -> Result<(), Error> {
        self.reject_damage(segment, content, scan.records.clone(), data_dir)?;
        let mut created = scan.tablespace_scan.created.clone();
        if let Some(beginning) = &scan.tablespace_scan.cut_off {
            created.extend(self.read_split_creation(repository, segment, beginning).await?);
        }
        for tablespace in created {
            tablespaces::check_replayed_creation(
                data_dir,
                tablespace.oid,
                &tablespace.location,
                self.throw_away,
            )
            .map_err(|why| Error::refused(segment, why))?;
        }
        Ok(())
    }

    /// Parses a tablespace creation that has its `beginning` in `segment`, and its end in the next one.
    async fn read_split_creation(
        &self,
        repository: &Repository,
        segment: Segment,
        beginning: &[u8],
    ) -> Result<Option<CreatedTablespace>, Error> {
        let segment_bytes = self.segment_bytes.max(1);
        let next = Segment::numbered(segment.timeline, segment.number(segment_bytes) + 1, segment_bytes);
        let incarnation = IncarnationKey::from_parts(&self.cluster, &self.incarnation);
        match repository.get_wal(&incarnation, WalName::Segment(next)).await {
            Ok(next) => Ok(parse_split_record(beginning, &next.content)),
            // Either recovery never reaches the end of the record, or the next segment was not archived and comes from
            // the old data directory, whose tablespaces were set aside together with it.
            Err(error) if error.is_missing() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Rejects a segment with damaged records in a recovery without a target. With a target, PostgreSQL itself fails if
    /// the WAL ends before it.
    fn reject_damage(
        &self,
        segment: Segment,
        content: &Content,
        records: Result<Option<OpenRecord>, WalDamage>,
        data_dir: &Path,
    ) -> Result<(), Error> {
        let segment_bytes = self.segment_bytes.max(1);
        let number = segment.number(segment_bytes);
        // A fork segment is exempt too, because its end was zeroed on purpose.
        if !self.to_the_end || self.fork_copy.is_some_and(|copy| copy.number == number) {
            return Ok(());
        }
        let path = data_dir.join(OPEN_RECORD_FILE);
        let open_record = self.load_open_record(&path, number);
        let head = |limit| {
            content
                .head(limit)
                .map_err(Error::file("read prefetched WAL in", data_dir))
        };
        match check_continuation(segment.start(segment_bytes), head, open_record, records)? {
            // The segment is intact, and no record continues in the next one.
            Ok(None) => Ok(()),
            Err(damage) if self.is_unread(segment, damage.at) => Ok(()),
            Ok(Some(open)) => {
                // Store the unfinished record for the check of the next segment.
                let json = serde_json::json!((segment.timeline, open)).to_string();
                os_account::write(&path, json).map_err(Error::file("write", &path))
            }
            Err(damage) => Err(Error::refused(segment, Refusal::DamagedWal(damage))),
        }
    }

    /// Returns the unfinished record from the file `path`, if the plan reads the segment before `number` from that
    /// record's timeline.
    fn load_open_record(&self, path: &Path, number: u64) -> Option<OpenRecord> {
        let json = os_account::read(path).ok()?;
        let (timeline, open) = serde_json::from_slice::<(TimelineId, OpenRecord)>(&json).ok()?;
        self.replays(timeline, number.saturating_sub(1)).then_some(open)
    }

    /// Returns whether the server does not read `segment` at `at`: before the backup's start, or after the timeline's
    /// end.
    fn is_unread(&self, segment: Segment, at: Lsn) -> bool {
        if self.start.is_some_and(|start| at < start) {
            return true;
        }
        // A fork counts only in the last segment, because a timeline can continue after a fork, for example after an
        // in-place restore.
        let is_last = segment.number(self.segment_bytes.max(1)) >= self.reach.1;
        is_last
            && self
                .ends
                .iter()
                .any(|&(timeline, end)| timeline == segment.timeline && end <= at)
    }

    fn replays(&self, timeline: TimelineId, number: u64) -> bool {
        self.spans.iter().any(|span| span.contains(timeline, number))
    }

    /// Returns whether a missing `segment` marks the regular end of this recovery.
    #[must_use]
    pub fn ends_before(&self, segment: Segment) -> bool {
        segment.timeline == self.reach.0 && self.absence_of_segment(segment) == Absence::EndOfArchive
    }

    /// Returns up to `limit` segments that recovery will request after `segment`, among those archived when the plan
    /// was made.
    #[must_use]
    pub fn next_segments(&self, segment: Segment, limit: usize) -> Vec<Segment> {
        let (reach_timeline, reach_number) = self.reach;
        let number = segment.number(self.segment_bytes.max(1));
        let contains_segment = |span: &SegmentRange| span.contains(segment.timeline, number);
        let Some(current_span) = self.spans.iter().position(contains_segment) else {
            return Vec::new();
        };
        // List the segments from the span of `segment` up to `reach`, without `segment` and those before it.
        let last_span = self
            .spans
            .iter()
            .position(|span| span.contains(reach_timeline, reach_number));
        let reachable_spans = self.spans.iter().take(last_span.map_or(0, |last| last + 1));
        reachable_spans
            .skip(current_span)
            .flat_map(|span| {
                let last = if span.timeline == reach_timeline {
                    reach_number
                } else {
                    span.last
                };
                (span.first..=last).map(|next| (span.timeline, next))
            })
            .filter(|(next_timeline, next)| *next_timeline != segment.timeline || *next > number)
            .take(limit)
            .map(|(next_timeline, next)| Segment::numbered(next_timeline, next, self.segment_bytes.max(1)))
            .collect()
    }

    /// Returns what it means if the repository does not have the file `name`.
    fn absence(&self, name: WalName) -> Absence {
        match name {
            WalName::Segment(segment) => self.absence_of_segment(segment),
            // Timeline 1 has no history file. The timelines in this recovery's history must have one. The server probes
            // later ones only to find a free number.
            WalName::History(TimelineId(1)) => Absence::EndOfArchive,
            WalName::History(timeline) if self.timelines.contains(&timeline) => Absence::Unexpected,
            WalName::History(_) | WalName::Label(..) => Absence::EndOfArchive,
            WalName::Partial(_) => Absence::OutsideHistory,
        }
    }

    fn absence_of_segment(&self, segment: Segment) -> Absence {
        let number = segment.number(self.segment_bytes.max(1));
        if !self.replays(segment.timeline, number) {
            return Absence::OutsideHistory;
        }
        let (reach_timeline, reach_number) = self.reach;
        if number <= reach_number {
            Absence::Unexpected
        } else if segment.timeline < reach_timeline || self.has_wal_after_gap {
            // More WAL follows, so ending here would lose it.
            Absence::Unexpected
        } else {
            Absence::EndOfArchive
        }
    }
}

#[cfg(test)]
pub(super) mod tests;
