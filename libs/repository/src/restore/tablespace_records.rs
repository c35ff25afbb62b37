//! Finds the WAL records that create tablespaces.
//!
//! When a server replays `CREATE TABLESPACE`, it uses the original location, whatever that contains. A restored copy on
//! the same host as its source would then write into the source's files.

use crate::wal::wal_records::{ALIGNMENT, RecordReader, main_data, record_type};
use crate::wal::wal_scan::find_record;
use crate::{BackupMetadata, Error, IncarnationKey, Repository, Segment, WalName, inventory_for};
use futures::FutureExt;
use std::path::PathBuf;

/// The resource manager ID and record type of a tablespace creation.
const RM_TBLSPC_ID: u8 = 5;
const XLOG_TBLSPC_CREATE: u8 = 0;

/// A tablespace that a WAL record creates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CreatedTablespace {
    pub oid: u32,
    pub location: PathBuf,
}

/// The tablespace creations in one segment.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct TablespaceScan {
    pub created: Vec<CreatedTablespace>,
    /// The start of a creation record that continues in the next segment.
    pub cut_off: Option<Vec<u8>>,
}

/// Returns the OIDs of the tablespaces that `backup` contains, and whose creation its recovery does not replay. A backup
/// of a standby begins at the last restartpoint, which can be much older than its files.
///
/// # Errors
/// Fails if the backup's WAL cannot be read. It is not read if earlier backups among `others` have all the tablespaces.
pub async fn established_tablespaces(
    repository: &Repository,
    incarnation: &IncarnationKey,
    backup: &BackupMetadata,
    others: &[BackupMetadata],
) -> Result<Vec<u32>, Error> {
    let mut oids = Vec::from_iter(backup.tablespaces.iter().map(|it| it.oid));
    let existed_earlier = oids_in_earlier_backups(backup, others);
    if oids.iter().all(|oid| existed_earlier.contains(oid)) {
        return Ok(oids);
    }
    let inventory = inventory_for(repository, incarnation, backup).await?;
    let segment_bytes = inventory.segment_bytes;
    let segments = backup.required_wal(&inventory).into_iter().flat_map(|range| {
        (range.first..=range.last).map(move |number| Segment::numbered(range.timeline, number, segment_bytes))
    });
    let read = |segment: Segment| {
        let fetch = repository.get_wal(incarnation, WalName::Segment(segment));
        async move { Ok(Some(fetch.await?.content)) }.boxed()
    };
    // Remove each tablespace that the WAL creates. The search ends early once none is left.
    find_record(&read, segments.collect(), segment_bytes, |at, record| {
        let created = parse_creation(record).filter(|_| at >= backup.start)?;
        oids.retain(|oid| *oid != created.oid);
        oids.is_empty().then_some(())
    })
    .await?;
    Ok(oids)
}

/// Returns the tablespaces of those of `others` that ended before `backup` began, on the same timeline.
fn oids_in_earlier_backups(backup: &BackupMetadata, others: &[BackupMetadata]) -> Vec<u32> {
    let mut oids = Vec::new();
    for other in others {
        if other.timeline == backup.timeline && other.stop <= backup.start {
            oids.extend(other.tablespaces.iter().map(|it| it.oid));
        }
    }
    oids
}

/// Scans the records of a whole segment. For a record that began in the previous segment, only the part in this segment
/// is examined.
pub(crate) fn scan_segment(segment: &[u8]) -> TablespaceScan {
    let mut reader = RecordReader::new(segment);
    let mut found = scan_continuation(&mut reader);
    while let Some(record) = reader.next_record() {
        match (is_tablespace_creation(&record.bytes), record.is_truncated) {
            (true, true) => found.cut_off = Some(record.bytes),
            (true, false) => found.created.extend(parse_creation(&record.bytes)),
            _ => {}
        }
    }
    found
}

/// Scans only the rest of the record that began in the previous segment.
pub(crate) fn scan_continuation(reader: &mut RecordReader<'_>) -> TablespaceScan {
    let mut found = TablespaceScan::default();
    let continuation = reader.leading_continuation();
    // The segment may begin with the rest of a record. If the previous segment holds only its first one or two aligned
    // words, the record's type is in this segment, and the previous scan could not recognize it. Try both cases, with
    // zeros in place of the missing words.
    for words_in_previous_segment in [1, 2] {
        let mut padded = vec![0; words_in_previous_segment * ALIGNMENT];
        padded.extend_from_slice(&continuation);
        found.created.extend(parse_creation(&padded));
    }
    found
}

/// Parses a creation record that starts with `beginning` and continues in the segment `next`.
pub(crate) fn parse_split_record(beginning: &[u8], next: &[u8]) -> Option<CreatedTablespace> {
    let rest = RecordReader::new(next).leading_continuation();
    parse_creation(&[beginning, &rest].concat())
}

pub(crate) fn is_tablespace_creation(record: &[u8]) -> bool {
    record_type(record) == Some((RM_TBLSPC_ID, XLOG_TBLSPC_CREATE))
}

/// Returns the tablespace that a complete record creates, if any.
pub(super) fn parse_creation(record: &[u8]) -> Option<CreatedTablespace> {
    if !is_tablespace_creation(record) {
        return None;
    }
    // The record's data is the tablespace's OID, followed by its NUL-terminated path.
    // `length` is the data length that the record declares. A real creation has exactly that much data, and an absolute
    // path.
    let (data, length) = main_data(record)?;
    let (oid, path) = data.get(..length)?.split_first_chunk::<4>()?;
    let path = std::str::from_utf8(path.strip_suffix(&[0])?).ok()?;
    let is_plausible = data.len() == length && path.starts_with('/') && !path.contains('\0');
    is_plausible.then(|| CreatedTablespace {
        oid: u32::from_le_bytes(*oid),
        location: PathBuf::from(path),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::wal_records::tests::{PAGE, SEGMENT, filler, record, wal};
    use crate::wal::wal_records::{
        FIRST_IS_CONTRECORD, LONG_HEADER, LONG_HEADER_BYTES, RMID_OFFSET, SHORT_HEADER_BYTES,
    };

    fn creation(path: &str) -> Vec<u8> {
        let data = [&16_384_u32.to_le_bytes()[..], path.as_bytes(), &[0]].concat();
        record(RM_TBLSPC_ID, XLOG_TBLSPC_CREATE, &data)
    }

    fn tablespace_at(path: &str) -> CreatedTablespace {
        CreatedTablespace {
            oid: 16_384,
            location: PathBuf::from(path),
        }
    }

    #[test]
    fn finds_record_once_at_any_position() {
        let long = format!("/{}", "x".repeat(600));
        for path in ["/srv/fast", &long] {
            let mut split_count = 0;
            // Move the record across page boundaries and the segment boundary.
            for gap in (0..SEGMENT + PAGE).step_by(48) {
                let (first, second) = wal(gap, &[creation(path), filler(48).remove(0)]);
                let (found, next) = (scan_segment(&first), scan_segment(&second));
                let split_record = found
                    .cut_off
                    .as_ref()
                    .and_then(|begun| parse_split_record(begun, &second));
                split_count += usize::from(split_record.is_some());
                let all: Vec<CreatedTablespace> = found
                    .created
                    .into_iter()
                    .chain(split_record)
                    .chain(next.created)
                    .collect();
                assert_eq!(all, [tablespace_at(path)], "after {gap} bytes of other records");
            }
            assert!(
                split_count > 0 || path.len() < 100,
                "no record was split at the end of the segment"
            );
        }
    }

    #[test]
    fn finds_record_split_across_segments() {
        let creation = creation("/srv/fast");
        for bytes_in_first in (8..creation.len()).step_by(ALIGNMENT) {
            // Build the second segment's page header: `xlp_info` at byte 2, `xlp_rem_len` at 16, `xlp_xlog_blcksz` at
            // 36.
            let mut second = vec![0; SEGMENT];
            second[2..4].copy_from_slice(&(FIRST_IS_CONTRECORD | LONG_HEADER).to_le_bytes());
            let rest = &creation[bytes_in_first..];
            second[16..20].copy_from_slice(
                &u32::try_from(rest.len())
                    .expect("the length should fit into a u32")
                    .to_le_bytes(),
            );
            second[36..40].copy_from_slice(
                &u32::try_from(PAGE)
                    .expect("the page size should fit into a u32")
                    .to_le_bytes(),
            );
            second[LONG_HEADER_BYTES..LONG_HEADER_BYTES + rest.len()].copy_from_slice(rest);
            // If the first segment includes the record's type, its scan reports the record as cut off. Otherwise, the
            // scan of the second segment must find it.
            let found = match bytes_in_first > RMID_OFFSET {
                true => parse_split_record(&creation[..bytes_in_first], &second)
                    .into_iter()
                    .collect(),
                false => scan_segment(&second).created,
            };
            assert_eq!(
                found,
                [tablespace_at("/srv/fast")],
                "{bytes_in_first} bytes in the first segment"
            );
        }
    }

    #[test]
    fn ignores_other_records() {
        // These are a tablespace drop, a record of another resource manager, and an in-place tablespace without a path.
        let dropped = record(RM_TBLSPC_ID, 0x10, &[0, 64, 0, 0]);
        let others = record(4, XLOG_TBLSPC_CREATE, b"\x00\x40\x00\x00/srv/fast\0");
        let in_place = record(RM_TBLSPC_ID, XLOG_TBLSPC_CREATE, b"\x00\x40\x00\x00\0");
        let (first, second) = wal(0, &[dropped, others, in_place]);
        assert_eq!(
            (scan_segment(&first), scan_segment(&second)),
            (TablespaceScan::default(), TablespaceScan::default())
        );
        for garbage in [Vec::new(), vec![0; 100], vec![255; SEGMENT]] {
            assert_eq!(scan_segment(&garbage), TablespaceScan::default());
        }
    }

    #[test]
    fn skips_incomplete_record() {
        let (mut first, _) = wal(
            PAGE - SHORT_HEADER_BYTES - 48,
            &[record(10, 0, &[7; 200]), creation("/srv/fast")],
        );
        // The server crashed in the middle of the record, and continued on the next page.
        let lost = creation("/srv/fast");
        first.truncate(PAGE);
        first.resize(PAGE + SHORT_HEADER_BYTES, 0);
        first.extend(&lost);
        first.resize(SEGMENT, 0);
        assert_eq!(scan_segment(&first).created, [tablespace_at("/srv/fast")]);
    }
}
