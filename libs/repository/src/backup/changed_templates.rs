//! Detects a template database that changed during a backup, after `CREATE DATABASE` had copied its files.
//!
//! That strategy, the only one before PostgreSQL 15, does not write the contents to the WAL. Replay copies the template
//! again, in the later state that the backup has.

use crate::backup::manifest::WalRange;
use crate::error::Error;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::wal::page_header::check_segment;
use crate::wal::wal_name::{Segment, WalName};
use crate::wal::wal_records::{changed_relation, main_data, record_type, xid};
use crate::wal::wal_scan::find_record;
use futures::FutureExt;
use pg_formats::SystemId;
use std::collections::BTreeMap;
use std::path::Path;

const RM_DBASE_ID: u8 = 4;
const CREATE_FILE_COPY: u8 = 0;
/// `RM_XLOG_ID` and `XLOG_FPI_FOR_HINT`, which a mere reader writes.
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
        let read = |segment: Segment| {
            async move {
                let path = self.directory.join(segment.to_string());
                let local = tokio::task::spawn_blocking(move || os_account::read_large(path).ok());
                let local: Option<Vec<u8>> = local.await.ok().flatten();
                match local.filter(|it| check_segment(segment, self.system_id, it).is_ok()) {
                    Some(content) => Ok(Some(content)),
                    None => {
                        let fetched = repository.get_wal(incarnation, WalName::Segment(segment)).await?;
                        Ok(Some(fetched.content))
                    }
                }
            }
            .boxed()
        };
        let (mut templates, bytes) = (BTreeMap::new(), self.segment_bytes.max(1));
        for (index, range) in self.ranges.iter().enumerate() {
            let numbers = range.start.0 / bytes..range.stop.0.div_ceil(bytes);
            // A segment in which a timeline ends is complete only on the timeline that continues it.
            let segments = numbers.map(|number| {
                let latest = self.ranges[index..]
                    .iter()
                    .rfind(|it| it.start.0 / bytes <= number);
                Segment::numbered(latest.unwrap_or(range).timeline, number, bytes)
            });
            let found = find_record(&read, segments.collect(), bytes, |at, record| {
                (range.start..range.stop)
                    .contains(&at)
                    .then(|| visit(&mut templates, record, self.server_version))?
            });
            if let Some(oid) = found.await? {
                return Ok(Some(oid));
            }
        }
        Ok(None)
    }
}

/// Updates `templates`, which has that of each existing copy. Returns the one of them that `record` changes.
fn visit(templates: &mut BTreeMap<u32, u32>, record: &[u8], server_version: u32) -> Option<u32> {
    let word = |index: usize| {
        Some(u32::from_le_bytes(
            *main_data(record)?.0.as_chunks().0.get(index)?,
        ))
    };
    let changed = match record_type(record)? {
        (RM_DBASE_ID, CREATE_FILE_COPY) => {
            // A database that is moved to another tablespace is its own source.
            templates.extend(word(0).zip(word(2)).filter(|(copy, source)| copy != source));
            None
        }
        // A drop without a transaction ID only removes the old files of a moved database.
        (RM_DBASE_ID, _) => word(0).inspect(|dropped| {
            if xid(record) != Some(0) {
                templates.remove(dropped);
            }
        }),
        HINT_IMAGE => None,
        _ => changed_relation(record, server_version).map(|it| it.database),
    };
    changed.filter(|oid| templates.values().any(|template| template == oid))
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
            let mut templates = BTreeMap::new();
            records
                .iter()
                .find_map(|it| visit(&mut templates, it, server_version))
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
