//! Finds the WAL records that create tablespaces.
//!
//! When a server replays `CREATE TABLESPACE`, it uses the original location, whatever that contains. A restored copy on
//! the same host as its source would then write into the source's files.

use crate::wal_records::{ALIGNMENT, Pages, data, kind};
use std::path::PathBuf;

/// The resource manager ID and record type of a tablespace creation.
const TABLESPACES: u8 = 5;
const CREATE: u8 = 0;

/// A tablespace that a WAL record creates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Made {
    pub oid: u32,
    pub location: PathBuf,
}

/// The tablespace creations in one segment.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Found {
    pub made: Vec<Made>,
    /// The start of a creation record that continues in the next segment.
    pub cut_off: Option<Vec<u8>>,
}

/// Scans the records of a whole segment. A record that began in the previous segment is judged by the part in this one.
pub(crate) fn look(segment: &[u8]) -> Found {
    let mut found = Found::default();
    let mut pages = Pages::of(segment);
    let rest = pages.rest_of_a_record();
    // The record's type is in the previous segment, unless only its first one or two words are.
    for words in [1, 2] {
        let mut whole = vec![0; words * ALIGNMENT];
        whole.extend_from_slice(&rest);
        found.made.extend(made_by(&whole));
    }
    while let Some(record) = pages.record() {
        match (is_candidate(&record.bytes), record.is_cut_off) {
            (true, true) => found.cut_off = Some(record.bytes),
            (true, false) => found.made.extend(made_by(&record.bytes)),
            _ => {}
        }
    }
    found
}

/// Parses a creation record that starts with `beginning` and continues in the segment `next`.
pub(crate) fn finish(beginning: &[u8], next: &[u8]) -> Option<Made> {
    let rest = Pages::of(next).rest_of_a_record();
    made_by(&[beginning, &rest].concat())
}

fn is_candidate(record: &[u8]) -> bool {
    kind(record) == Some((TABLESPACES, CREATE))
}

/// Returns the tablespace that a complete record creates, if any.
fn made_by(record: &[u8]) -> Option<Made> {
    if !is_candidate(record) {
        return None;
    }
    let (data, length) = data(record)?;
    let (oid, path) = data.get(..length)?.split_first_chunk::<4>()?;
    let path = std::str::from_utf8(path.strip_suffix(&[0])?).ok()?;
    (data.len() == length && path.starts_with('/') && !path.contains('\0')).then(|| Made {
        oid: u32::from_le_bytes(*oid),
        location: PathBuf::from(path),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal_records::tests::{PAGE, SEGMENT, filler, record, wal};
    use crate::wal_records::{CONTINUES, FIRST_HEADER, HEADER, LONG_HEADER, MANAGER_AT};

    fn creation(path: &str) -> Vec<u8> {
        let data = [&16_384_u32.to_le_bytes()[..], path.as_bytes(), &[0]].concat();
        record(TABLESPACES, CREATE, &data)
    }

    fn made(path: &str) -> Made {
        Made {
            oid: 16_384,
            location: PathBuf::from(path),
        }
    }

    #[test]
    fn wherever_a_record_lies_it_is_found_once() {
        let long = format!("/{}", "x".repeat(600));
        for path in ["/srv/fast", &long] {
            let mut cut = 0;
            // Move the record across page boundaries and the segment boundary.
            for gap in (0..SEGMENT + PAGE).step_by(48) {
                let (first, second) = wal(gap, &[creation(path), filler(48).remove(0)]);
                let (found, next) = (look(&first), look(&second));
                let finished = found.cut_off.as_ref().and_then(|begun| finish(begun, &second));
                cut += usize::from(finished.is_some());
                let all: Vec<Made> = found.made.into_iter().chain(finished).chain(next.made).collect();
                assert_eq!(all, [made(path)], "behind {gap} bytes of others");
            }
            assert!(
                cut > 0 || path.len() < 100,
                "none was cut off by the end of the segment"
            );
        }
    }

    #[test]
    fn every_cut_of_a_record_over_two_segments_is_found() {
        let creation = creation("/srv/fast");
        for visible in (8..creation.len()).step_by(ALIGNMENT) {
            let mut second = vec![0; SEGMENT];
            second[2..4].copy_from_slice(&(CONTINUES | LONG_HEADER).to_le_bytes());
            let rest = &creation[visible..];
            second[16..20].copy_from_slice(&u32::try_from(rest.len()).expect("short").to_le_bytes());
            second[36..40].copy_from_slice(&u32::try_from(PAGE).expect("short").to_le_bytes());
            second[FIRST_HEADER..FIRST_HEADER + rest.len()].copy_from_slice(rest);
            let found = match visible > MANAGER_AT {
                true => finish(&creation[..visible], &second).into_iter().collect(),
                false => look(&second).made,
            };
            assert_eq!(found, [made("/srv/fast")], "{visible} bytes in the first");
        }
    }

    #[test]
    fn what_is_something_else_makes_none() {
        let dropped = record(TABLESPACES, 0x10, &[0, 64, 0, 0]);
        let others = record(4, CREATE, b"\x00\x40\x00\x00/srv/fast\0");
        let in_place = record(TABLESPACES, CREATE, b"\x00\x40\x00\x00\0");
        let (first, second) = wal(0, &[dropped, others, in_place]);
        assert_eq!(
            (look(&first), look(&second)),
            (Found::default(), Found::default())
        );
        for odd in [Vec::new(), vec![0; 100], vec![255; SEGMENT]] {
            assert_eq!(look(&odd), Found::default());
        }
    }

    #[test]
    fn a_record_that_was_given_up_is_stepped_over() {
        let (mut first, _) = wal(
            PAGE - HEADER - 48,
            &[record(10, 0, &[7; 200]), creation("/srv/fast")],
        );
        // The server crashed in the middle of the record, and continued on the next page.
        let lost = creation("/srv/fast");
        first.truncate(PAGE);
        first.resize(PAGE + HEADER, 0);
        first.extend(&lost);
        first.resize(SEGMENT, 0);
        assert_eq!(look(&first).made, [made("/srv/fast")]);
    }
}
