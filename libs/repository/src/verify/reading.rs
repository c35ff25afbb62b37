//! Reads the objects that a verification has selected, and collects their defects.
//!
//! `Verifier::run` first checks each object that can be checked alone (submodule `object`), and the records of each WAL
//! segment. It then checks each selected backup as a whole (submodule `backup`), which reads the backup's *parts*, the
//! numbered objects that hold its content.
//!
//! The defect `Unsound` means that an object is stored as written, but is not valid.

mod backup;
mod content;
mod object;

pub(super) use object::classify_error;

use super::selection::Selection;
use super::{DefectKind, Findings, VerifyReport};
use crate::backup::backup_metadata::BackupMetadata;
use crate::backup::chains::Chains;
use crate::error::Error;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::wal::wal_check::{OpenRecord, WalDamage, check_records};
use crate::wal::wal_name::Segment;
use futures::StreamExt;
use object::{CheckedObject, check_object};
use pg_formats::{Lsn, TimelineHistory, TimelineId};
use std::collections::BTreeMap;

/// The number of objects read concurrently.
const CONCURRENCY: usize = 3;

/// A WAL record that continues in the next segment of `timeline`.
struct ContinuedRecord {
    timeline: TimelineId,
    record: OpenRecord,
}

/// The state of one verification run.
pub(super) struct Verifier<'a, P> {
    pub repository: &'a Repository,
    pub incarnation: &'a IncarnationKey,
    /// The total number of stored bytes to read.
    pub total_bytes: u64,
    /// Called after each object with the stored bytes read so far and `total_bytes`.
    pub progress: P,
    pub report: VerifyReport,
    /// The defects found so far, which become part of `report` at the end.
    pub found: Findings,
    /// Used to recognize the last segment of a timeline, which is incomplete.
    pub histories: Vec<TimelineHistory>,
    /// The number of each timeline's last archived segment.
    pub last_segments: BTreeMap<TimelineId, u64>,
    pub chains: Chains<'a>,
}

impl<P: FnMut(u64, u64)> Verifier<'_, P> {
    /// Verifies `chosen_objects`. Those that are parts of `backups` are verified together with the rest of their
    /// backup.
    pub(super) async fn run(
        mut self,
        chosen_objects: &Selection,
        backups: &[&BackupMetadata],
    ) -> Result<VerifyReport, Error> {
        // Separate the parts of those backups from the objects that are checked alone.
        let (repository, incarnation) = (self.repository, self.incarnation);
        let parts_of = |id: &str| format!("{}/parts", incarnation.backup_dir(id));
        let standalone = chosen_objects.objects_outside(backups.iter().map(|it| parts_of(&it.id)).collect());
        // The keys are owned, so that the caller can run this future in a spawned task.
        let reads = standalone.map(|(key, bytes)| async move {
            let result = check_object(repository, incarnation, &key).await;
            (key, bytes, result)
        });
        // Process the results in order, because a WAL record can continue in the next segment.
        let mut reads = futures::stream::iter(reads).buffered(CONCURRENCY);
        let mut open_record = None;
        while let Some((key, bytes, result)) = reads.next().await {
            self.report_progress(bytes);
            match result? {
                CheckedObject::Segment(segment, content) => {
                    open_record = self.check_wal(&key, segment, &content, open_record)
                }
                CheckedObject::NothingToReport => {}
                CheckedObject::Defective(defect, why) => self.found.add(&key, defect, why),
            }
        }
        for backup in backups {
            let sizes = chosen_objects.objects_in(&parts_of(&backup.id));
            self.verify_archive(backup, &sizes).await?;
        }
        self.report.findings = self.found.found.into_values().collect();
        Ok(self.report)
    }

    /// Checks the records of a segment, including the one that continues from the previous segment. Returns the record
    /// that continues in the next segment, if any.
    fn check_wal(
        &mut self,
        key: &str,
        segment: Segment,
        content: &[u8],
        previous: Option<ContinuedRecord>,
    ) -> Option<ContinuedRecord> {
        let (timeline, segment_bytes) = (segment.timeline, content.len() as u64);
        let previous = previous.filter(|it| it.timeline == timeline).map(|it| it.record);
        match check_records(segment.start(segment_bytes), content, previous) {
            Ok(open) => open.map(|record| ContinuedRecord { timeline, record }),
            // A timeline's last segment is expected to be invalid after the point where the timeline ended.
            Err(damage) if self.is_after_timeline_end(segment, segment_bytes, damage.at) => None,
            Err(damage) => {
                self.report_invalid_record(key, segment, segment_bytes, damage);
                None
            }
        }
    }

    fn is_after_timeline_end(&self, segment: Segment, segment_bytes: u64, at: Lsn) -> bool {
        let is_last_segment =
            self.last_segments.get(&segment.timeline) <= Some(&segment.number(segment_bytes));
        let mut switches = self.histories.iter().flat_map(|history| &history.switches);
        is_last_segment && switches.any(|switch| switch.timeline == segment.timeline && switch.end <= at)
    }

    fn report_invalid_record(&mut self, key: &str, segment: Segment, segment_bytes: u64, damage: WalDamage) {
        self.found.add(key, DefectKind::Unsound, damage.to_string());
        let spanned_keys: Vec<String> = (damage.at.0 / segment_bytes..=segment.number(segment_bytes))
            .map(|number| Segment::numbered(segment.timeline, number, segment_bytes))
            .map(|spanned| self.incarnation.segment(spanned))
            .collect();
        self.report
            .invalid_records
            .insert(key.to_owned(), (damage.at, spanned_keys));
    }

    /// Counts one object of `bytes` stored bytes as read, and calls the `progress` callback.
    fn report_progress(&mut self, bytes: u64) {
        self.report.objects += 1;
        self.report.stored_bytes += bytes;
        (self.progress)(self.report.stored_bytes, self.total_bytes);
    }
}
