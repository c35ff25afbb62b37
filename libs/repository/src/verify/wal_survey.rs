//! Reports the missing WAL segments, and keeps the facts about the archive that the rest of a verification needs.

use super::{DefectKind, Findings};
use crate::backup::backup_metadata::BackupMetadata;
use crate::format::layout::IncarnationKey;
use crate::wal::inventory::Inventory;
use crate::wal::segment_set::SegmentSet;
use pg_formats::{TimelineHistory, TimelineId};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct WalSurvey {
    pub histories: Vec<TimelineHistory>,
    /// The number of each timeline's last archived segment.
    pub last_segments: BTreeMap<TimelineId, u64>,
    /// The keys of the missing segments that follow all archived WAL.
    pub awaited: BTreeSet<String>,
    /// The segments that the backups require. Only [`WalSurvey::of_chain`] lists them.
    pub chain_segment_names: BTreeSet<String>,
}

impl WalSurvey {
    /// Reports the missing segments that `backups` require, and the other gaps in the archive.
    pub(super) fn of_archive(
        incarnation: &IncarnationKey,
        archived: Inventory,
        backups: &[&BackupMetadata],
        found: &mut Findings,
    ) -> WalSurvey {
        let mut missing = MissingSegments::new(incarnation, &archived, found);
        missing.report_required(backups);
        missing.report_gaps(backups);
        WalSurvey::new(&archived, missing.awaited)
    }

    /// Reports only the missing segments that the backups of `chain` require.
    pub(super) fn of_chain(
        incarnation: &IncarnationKey,
        archived: Inventory,
        chain: &[&BackupMetadata],
        found: &mut Findings,
    ) -> WalSurvey {
        let mut missing = MissingSegments::new(incarnation, &archived, found);
        missing.report_required(chain);
        WalSurvey {
            chain_segment_names: required_wal_names(&archived, chain),
            ..WalSurvey::new(&archived, missing.awaited)
        }
    }

    fn new(archived: &Inventory, awaited: BTreeSet<String>) -> WalSurvey {
        WalSurvey {
            histories: archived.histories.values().cloned().collect(),
            last_segments: archived
                .segments
                .iter()
                .filter_map(|(timeline, numbers)| Some((*timeline, numbers.last()?)))
                .collect(),
            awaited,
            chain_segment_names: BTreeSet::new(),
        }
    }
}

struct MissingSegments<'a> {
    incarnation: &'a IncarnationKey,
    archived: &'a Inventory,
    last_archived: Option<u64>,
    found: &'a mut Findings,
    awaited: BTreeSet<String>,
}

impl<'a> MissingSegments<'a> {
    fn new(incarnation: &'a IncarnationKey, archived: &'a Inventory, found: &'a mut Findings) -> Self {
        MissingSegments {
            incarnation,
            archived,
            last_archived: archived.segments.values().filter_map(SegmentSet::last).max(),
            found,
            awaited: BTreeSet::new(),
        }
    }

    fn report_required(&mut self, backups: &[&BackupMetadata]) {
        let archived = self.archived;
        for backup in backups {
            let why = format!("required by backup \"{}\"", backup.id);
            let required = backup.required_wal(archived).into_iter();
            for gap in required.flat_map(|span| archived.missing_ranges(span)) {
                for number in gap.first..=gap.last {
                    self.report(gap.timeline, number, &why);
                }
            }
        }
    }

    fn report_gaps(&mut self, backups: &[&BackupMetadata]) {
        let archived = self.archived;
        for gap in archived.reportable_missing_ranges(backups.iter().copied()) {
            for number in gap.first..=gap.last {
                // A discard was already reported, and no node has the segment.
                if !archived.was_discarded(gap.timeline, number) {
                    self.report(gap.timeline, number, "gap between archived WAL segments");
                }
            }
        }
    }

    fn report(&mut self, timeline: TimelineId, number: u64, why: &str) {
        let key = self
            .incarnation
            .segment_key(&self.archived.segment_name(timeline, number));
        self.found.add(&key, DefectKind::Missing, why);
        if self.last_archived.is_none_or(|last| number > last) {
            self.awaited.insert(key);
        }
    }
}

/// Returns the names of all segments that the `selected` backups require.
fn required_wal_names(archived: &Inventory, selected: &[&BackupMetadata]) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for span in selected.iter().flat_map(|entry| entry.required_wal(archived)) {
        names.extend((span.first..=span.last).map(|number| archived.segment_name(span.timeline, number)));
    }
    names
}
