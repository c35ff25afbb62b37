//! Detects a template database that changed during a backup, after `CREATE DATABASE` had copied its files.
//!
//! The `FILE_COPY` strategy of `CREATE DATABASE`, the only one before PostgreSQL 15, does not write the copied contents
//! to the WAL. Replay copies the template again, in the later state that the backup has. The new database would then be
//! restored with changes that it never had.

use crate::backup::manifest::WalRange;
use crate::error::Error;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::wal::page_header::check_segment;
use crate::wal::wal_name::{Segment, WalName};
use crate::wal::wal_records::{changed_relation, main_data, record_type, xid};
use crate::wal::wal_scan::find_record;
use futures::FutureExt;
use pg_formats::{Lsn, SystemId};
use std::collections::BTreeMap;
use std::path::Path;

/// The resource manager of databases, and its record type `XLOG_DBASE_CREATE_FILE_COPY`.
const RM_DBASE_ID: u8 = 4;
const CREATE_FILE_COPY: u8 = 0;
/// The positions of two OIDs in that record's data. The other records of `RM_DBASE_ID` also begin with the database.
const DATABASE_FIELD: usize = 0;
const TEMPLATE_FIELD: usize = 2;
/// `RM_XLOG_ID` and `XLOG_FPI_FOR_HINT`. A query that only reads can write this record, so it is no change.
const HINT_IMAGE: (u8, u8) = (0, 0xa0);

/// The WAL of a backup that has just stopped.
pub struct BackupWal<'a> {
    pub ranges: &'a [WalRange],
    /// The server's `pg_wal`, which has the segments that are not archived yet.
    pub directory: &'a Path,
    pub system_id: SystemId,
    pub segment_bytes: u64,
    pub server_version: u32,
}

impl BackupWal<'_> {
    /// Returns the OID of a template that was changed or dropped after it had been copied.
    ///
    /// # Errors
    /// Fails if neither the server nor the repository supplies a segment.
    pub async fn changed_template(
        &self,
        repository: &Repository,
        incarnation: &IncarnationKey,
    ) -> Result<Option<u32>, Error> {
        let read = |segment: Segment| self.read_segment(repository, incarnation, segment).boxed();
        let mut copies = DatabaseCopies::default();
        for (index, range) in self.ranges.iter().enumerate() {
            let visit = |at: Lsn, record: &[u8]| {
                if !(range.start..range.stop).contains(&at) {
                    return None;
                }
                copies.visit(record, self.server_version)
            };
            let found = find_record(
                &read,
                self.segments_of_range(index),
                self.segment_bytes.max(1),
                visit,
            );
            if let Some(oid) = found.await? {
                return Ok(Some(oid));
            }
        }
        Ok(None)
    }

    /// Returns the segments that hold `ranges[index]`.
    fn segments_of_range(&self, index: usize) -> Vec<Segment> {
        let range = &self.ranges[index];
        let segment_bytes = self.segment_bytes.max(1);
        let mut segments = Vec::new();
        for number in range.start.0 / segment_bytes..range.stop.0.div_ceil(segment_bytes) {
            // A segment in which a timeline ends is complete only on the timeline that continues it.
            let last_begun = self.ranges[index..]
                .iter()
                .rfind(|later| later.start.0 / segment_bytes <= number);
            let timeline = last_begun.unwrap_or(range).timeline;
            segments.push(Segment::numbered(timeline, number, segment_bytes));
        }
        segments
    }

    /// Reads a segment from `pg_wal`, or else from the archive. Never returns `None`, for which `find_record` would skip
    /// the segment.
    async fn read_segment(
        &self,
        repository: &Repository,
        incarnation: &IncarnationKey,
        segment: Segment,
    ) -> Result<Option<Vec<u8>>, Error> {
        let path = self.directory.join(segment.to_string());
        let reading = tokio::task::spawn_blocking(move || os_account::read_large(path).ok());
        let local: Option<Vec<u8>> = reading.await.ok().flatten();
        if let Some(content) = local
            && check_segment(segment, self.system_id, &content).is_ok()
        {
            return Ok(Some(content));
        }
        let fetched = repository.get_wal(incarnation, WalName::Segment(segment)).await?;
        Ok(Some(fetched.content))
    }
}

/// The databases that the WAL read so far has created with `FILE_COPY`, and has not dropped.
#[derive(Default)]
struct DatabaseCopies {
    /// Maps the OID of each such database to the OID of its template.
    templates: BTreeMap<u32, u32>,
}

impl DatabaseCopies {
    /// Processes the next record. Returns the OID of the copied template that it changes or drops, if any.
    fn visit(&mut self, record: &[u8], server_version: u32) -> Option<u32> {
        let changed_database = match record_type(record)? {
            (RM_DBASE_ID, CREATE_FILE_COPY) => {
                let database = oid_field(record, DATABASE_FIELD)?;
                let template = oid_field(record, TEMPLATE_FIELD)?;
                // A database that is moved to another tablespace is its own source.
                if database != template {
                    self.templates.insert(database, template);
                }
                return None;
            }
            (RM_DBASE_ID, _) => {
                let dropped = oid_field(record, DATABASE_FIELD)?;
                // A drop without a transaction ID only removes the old files of a moved database.
                if xid(record) != Some(0) {
                    self.templates.remove(&dropped);
                }
                dropped
            }
            HINT_IMAGE => return None,
            _ => changed_relation(record, server_version)?.database,
        };
        let is_template = self
            .templates
            .values()
            .any(|template| *template == changed_database);
        is_template.then_some(changed_database)
    }
}

/// Returns the 32-bit field number `index` of the record's data.
fn oid_field(record: &[u8], index: usize) -> Option<u32> {
    let (data, _) = main_data(record)?;
    let (fields, _) = data.as_chunks::<4>();
    fields.get(index).copied().map(u32::from_le_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::wal_records::tests::record;

    fn words(values: &[u32]) -> Vec<u8> {
        values.iter().flat_map(|it| it.to_le_bytes()).collect()
    }

    /// Returns a record whose first block is in `database`. `image` is the header of a full-page image, or empty.
    fn change((rmid, info): (u8, u8), image: &[u8], database: u32) -> Vec<u8> {
        let block = [0, if image.is_empty() { 0x20 } else { 0x10 }, 0, 0];
        [
            &record(rmid, info, &[])[..24],
            &block,
            image,
            &words(&[1663, database, 9]),
        ]
        .concat()
    }

    #[test]
    fn only_a_later_change_of_a_copied_template_counts() {
        let find = |server_version, records: &[&Vec<u8>]| {
            let mut copies = DatabaseCopies::default();
            records.iter().find_map(|it| copies.visit(it, server_version))
        };
        let copy = record(RM_DBASE_ID, CREATE_FILE_COPY, &words(&[8, 1663, 7, 1663]));
        let relocation = record(RM_DBASE_ID, CREATE_FILE_COPY, &words(&[7, 20_000, 7, 1663]));
        let insert = change((10, 0), &[], 7);
        assert_eq!(find(180_000, &[&copy, &insert]), Some(7));
        assert_eq!(find(180_000, &[&insert, &copy]), None);
        assert_eq!(find(180_000, &[&relocation, &insert]), None);
        let (elsewhere, hint) = (change((10, 0), &[], 8), change(HINT_IMAGE, &[0, 0, 0, 0, 1], 7));
        assert_eq!(find(180_000, &[&copy, &elsewhere, &hint]), None);
        assert_eq!(
            find(140_000, &[&copy, &record(RM_DBASE_ID, 0x10, &words(&[7, 1]))]),
            Some(7)
        );
        let mut drop_copy = record(RM_DBASE_ID, 0x20, &words(&[8, 1]));
        drop_copy[4] = 1;
        assert_eq!(find(180_000, &[&copy, &drop_copy, &insert]), None);
        // A compressed image with a hole has two more bytes. The flags changed in PostgreSQL 15.
        for (server_version, image) in [
            (140_000, &[0, 0, 0, 0, 0x05][..]),
            (140_000, &[0, 0, 0, 0, 0x07, 0, 0]),
            (150_000, &[0, 0, 0, 0, 0x03]),
            (150_000, &[0, 0, 0, 0, 0x0b, 0, 0]),
        ] {
            assert_eq!(
                find(server_version, &[&copy, &change((10, 0), image, 7)]),
                Some(7)
            );
        }
    }
}
