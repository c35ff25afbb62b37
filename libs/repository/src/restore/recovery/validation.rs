//! Checks a WAL segment before a restored server gets it. A segment is rejected in two cases:
//!
//! * It has a damaged record, and the recovery has no target. PostgreSQL would take the damage for the end of the WAL,
//!   and be promoted early.
//! * It creates a tablespace in a forbidden location, such as one that another server uses.
//!
//! `RecoveryPlan::scan` does the expensive work when the segment is prefetched. `RecoveryPlan::validate_segment`
//! decides when the server requests the segment. An *open record* is one that continues in the next segment.

use super::RecoveryPlan;
use crate::error::{Error, Refusal};
use crate::repository::Repository;
use crate::restore::recovery_reader::Content;
use crate::restore::tablespace_records::{
    CreatedTablespace, TablespaceScan, is_tablespace_creation, parse_split_record, scan_continuation,
    scan_segment,
};
use crate::restore::tablespaces;
use crate::wal::wal_check::{OpenRecord, WalDamage, check_and_visit_records, check_continuation};
use crate::wal::wal_name::{Segment, WalName};
use crate::wal::wal_records::RecordReader;
use pg_formats::{Lsn, TimelineId};
use std::path::Path;

/// A file in the data directory that holds the open record of the most recently served segment, with its timeline.
pub(in crate::restore) const OPEN_RECORD_FILE: &str = "pgctl.open-record";

/// The expensive part of [`RecoveryPlan::validate_segment`], which depends only on the segment and can be done in
/// advance.
pub(in crate::restore) struct SegmentScan {
    /// The tablespaces that the segment creates.
    tablespace_scan: TablespaceScan,
    /// The segment's open record, if any, or the damage found in the segment.
    pub(super) records: Result<Option<OpenRecord>, WalDamage>,
}

impl SegmentScan {
    pub(in crate::restore) fn is_intact(&self) -> bool {
        self.records.is_ok()
    }
}

impl RecoveryPlan {
    /// Finds the tablespaces that a segment creates, and checks its records without regard to the previous segment.
    pub(in crate::restore) fn scan(&self, segment: Segment, content: &[u8]) -> SegmentScan {
        let start = segment.start(self.segment_size());
        let mut has_creation = false;
        let records = check_and_visit_records(start, content, None, |header| {
            has_creation |= is_tablespace_creation(header);
        });
        // Parsing the tablespaces takes a second pass, which is rarely needed. Damage requires it too: the first pass
        // stops there, although the server may only read the WAL after it.
        let tablespace_scan = if has_creation || records.is_err() {
            scan_segment(content)
        } else {
            scan_continuation(&mut RecordReader::new(content))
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
    pub(in crate::restore) async fn validate_segment(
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
        let next = Segment::numbered(segment.timeline, self.number_of(segment) + 1, self.segment_size());
        let incarnation = self.incarnation_key();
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
    pub(super) fn reject_damage(
        &self,
        segment: Segment,
        content: &Content,
        records: Result<Option<OpenRecord>, WalDamage>,
        data_dir: &Path,
    ) -> Result<(), Error> {
        let number = self.number_of(segment);
        // The substitute for a segment with a timeline switch is exempt too, because its end was zeroed on purpose.
        let is_fork_segment = self.fork_copy.is_some_and(|copy| copy.number == number);
        if !self.to_the_end || is_fork_segment {
            return Ok(());
        }
        let path = data_dir.join(OPEN_RECORD_FILE);
        let open_record = self.load_open_record(&path, number);
        let read_head = |limit| {
            content
                .head(limit)
                .map_err(Error::file("read prefetched WAL in", data_dir))
        };
        match check_continuation(
            segment.start(self.segment_size()),
            read_head,
            open_record,
            records,
        )? {
            // The segment is intact, and no record continues in the next one.
            Ok(None) => Ok(()),
            Ok(Some(open)) => {
                // Store the unfinished record for the check of the next segment.
                let json = serde_json::json!((segment.timeline, open)).to_string();
                os_account::write(&path, json).map_err(Error::file("write", &path))
            }
            Err(damage) if self.is_unread(segment, damage.at) => Ok(()),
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
        let (_, reach_number) = self.reach;
        let is_last_segment = self.number_of(segment) >= reach_number;
        let is_after_fork = self
            .ends
            .iter()
            .any(|&(timeline, end)| timeline == segment.timeline && end <= at);
        is_last_segment && is_after_fork
    }
}
