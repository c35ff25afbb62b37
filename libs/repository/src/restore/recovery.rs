//! Decides which archived WAL files a restored server gets, and fetches them. The decisions come from a
//! `RecoveryPlan`, which the restore stores in the data directory. The server's `restore_command` uses this module
//! through `recovery_reader`. The submodule `validation` checks each fetched segment before the server gets it.
//!
//! Invariant: a file is reported as missing only if the plan allows it. PostgreSQL takes a missing file for the end of
//! the archive, and would be promoted without the rest of its WAL.
//!
//! Terms:
//! * A segment is identified by its timeline and its *number*, which is its start LSN divided by the segment size.
//! * The plan's *reach* is the last segment that recovery can reach without a gap in the archive.
//! * A *fork segment* contains a timeline switch. The old and the new timeline each have a copy, and the copies are
//!   equal up to the switch. If the copy that recovery needs is missing or damaged, the other one is served instead.
//!
//! The serialized names of `RecoveryPlan` are a stored format.

mod validation;

use crate::error::Error;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::restore::restore_plan::{RecoveryTarget, RestorePlan};
use crate::wal::FetchedWal;
use crate::wal::inventory::{Inventory, SegmentRange};
use crate::wal::wal_name::{Segment, WalName};
use pg_formats::{Lsn, TimelineId};
use serde::{Deserialize, Serialize};

pub(super) use validation::{OPEN_RECORD_FILE, SegmentScan};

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

/// The copy of a fork segment on another timeline, which replaces the copy on the target timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForkSegment {
    pub number: u64,
    /// The timeline that has archived the copy.
    pub timeline: TimelineId,
    /// The fork position. WAL from here on belongs to the other timeline.
    pub end: Lsn,
}

impl ForkSegment {
    /// Finds a substitute for the first segment that `plan` cannot reach, if that belongs to the target timeline. That
    /// timeline may have no archived segment at all.
    fn after_reach(plan: &RestorePlan, inventory: &Inventory) -> Option<ForkSegment> {
        let (_, reach_number) = plan.reach_at;
        let number = reach_number + 1;
        if !plan.spans.iter().any(|span| span.contains(plan.timeline, number)) {
            return None;
        }
        let in_child = inventory.fork_segment_copy(plan.timeline, number);
        let in_parent = match plan.target {
            RecoveryTarget::Latest => inventory.parent_of_first_segment(plan.timeline, number),
            _ => None,
        };
        let (timeline, end) = in_child.or(in_parent)?;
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
        let mut timelines = Vec::new();
        if let Some(history) = inventory.histories.get(&plan.timeline) {
            timelines.extend(history.switches.iter().map(|switch| switch.timeline));
        }
        timelines.push(plan.timeline);
        // Timelines can predate the archive. The server needs no ancestor's history file.
        timelines.retain(|timeline| inventory.histories.contains_key(timeline));
        let switches = inventory.histories.values().flat_map(|history| &history.switches);
        RecoveryPlan {
            repository_id: repository.id().to_owned(),
            cluster: incarnation.cluster().to_owned(),
            incarnation: incarnation.incarnation().to_owned(),
            segment_bytes: inventory.segment_bytes,
            timelines,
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
        let incarnation = self.incarnation_key();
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

    /// Fetches the other timeline's copy of the fork segment `name`, and zeroes everything after the fork. Returns
    /// `None` if the plan has no such copy for `name`.
    async fn fetch_fork_segment(
        &self,
        repository: &Repository,
        incarnation: &IncarnationKey,
        name: WalName,
    ) -> Result<Option<FetchedWal>, Error> {
        let segment_bytes = self.segment_size();
        let (WalName::Segment(segment), Some(copy)) = (name, self.fork_copy) else {
            return Ok(None);
        };
        // Only the segment after `reach`, on the target timeline, has such a copy.
        let target_timeline = self.spans.last().map(|span| span.timeline);
        if Some(segment.timeline) != target_timeline || self.number_of(segment) != copy.number {
            return Ok(None);
        }
        let other_segment = Segment::numbered(copy.timeline, copy.number, segment_bytes);
        let mut fetched = repository
            .get_wal(incarnation, WalName::Segment(other_segment))
            .await?;
        let valid_bytes = usize::try_from(copy.end.0 % segment_bytes).unwrap_or(usize::MAX);
        if let Some(after_fork) = fetched.content.get_mut(valid_bytes..) {
            after_fork.fill(0);
        }
        Ok(Some(fetched))
    }

    fn incarnation_key(&self) -> IncarnationKey {
        IncarnationKey::from_parts(&self.cluster, &self.incarnation)
    }

    fn segment_size(&self) -> u64 {
        self.segment_bytes.max(1)
    }

    fn number_of(&self, segment: Segment) -> u64 {
        segment.number(self.segment_size())
    }

    /// Returns whether the segment is in one of the ranges to replay.
    fn replays(&self, timeline: TimelineId, number: u64) -> bool {
        self.spans.iter().any(|span| span.contains(timeline, number))
    }

    /// Returns whether a missing `segment` marks the regular end of this recovery.
    #[must_use]
    pub fn ends_before(&self, segment: Segment) -> bool {
        let (reach_timeline, _) = self.reach;
        segment.timeline == reach_timeline && self.absence_of_segment(segment) == Absence::EndOfArchive
    }

    /// Returns up to `limit` segments that recovery will request after `segment`, among those archived when the plan
    /// was made.
    #[must_use]
    pub fn next_segments(&self, segment: Segment, limit: usize) -> Vec<Segment> {
        let (reach_timeline, reach_number) = self.reach;
        let number = self.number_of(segment);
        let (Some(current_span), Some(reach_span)) = (
            self.span_index(segment.timeline, number),
            self.span_index(reach_timeline, reach_number),
        ) else {
            return Vec::new();
        };
        let mut segments = Vec::new();
        for span in self.spans.iter().take(reach_span + 1).skip(current_span) {
            let mut remaining = *span;
            if span.timeline == segment.timeline {
                remaining.first = span.first.max(number.saturating_add(1));
            }
            if span.timeline == reach_timeline {
                remaining.last = reach_number;
            }
            for next in (remaining.first..=remaining.last).take(limit - segments.len()) {
                segments.push(Segment::numbered(span.timeline, next, self.segment_size()));
            }
        }
        segments
    }

    /// Returns the position in `spans` of the range that contains the segment.
    fn span_index(&self, timeline: TimelineId, number: u64) -> Option<usize> {
        self.spans.iter().position(|span| span.contains(timeline, number))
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
        let number = self.number_of(segment);
        if !self.replays(segment.timeline, number) {
            return Absence::OutsideHistory;
        }
        let (reach_timeline, reach_number) = self.reach;
        let was_archived = number <= reach_number;
        // Ending the recovery here would lose that WAL.
        let more_wal_follows = segment.timeline < reach_timeline || self.has_wal_after_gap;
        if was_archived || more_wal_follows {
            Absence::Unexpected
        } else {
            Absence::EndOfArchive
        }
    }
}

#[cfg(test)]
pub(super) mod tests;
