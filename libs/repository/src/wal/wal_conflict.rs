//! Resolves the conflict that arises when a node archives a WAL segment (`ours`) and the repository already has
//! different content under that name (`archived`).
//!
//! The records of both copies are checked. If one copy is damaged and that explains the difference, the intact copy
//! wins. Otherwise two servers may have written different WAL, and an operator must decide.

use crate::error::Error;
use crate::repository::Repository;
use crate::wal::wal_check::{OpenRecord, WalDamage, check_records};
use crate::wal::wal_name::{Segment, WalName};
use crate::wal::wal_records::LONG_HEADER_BYTES;
use crate::wal::wal_repair::RepairOutcome;
use crate::wal::{PutOutcome, WalFileContent, WalSource};
use pg_formats::Lsn;

/// The intact one of two copies of a segment. The value is the damage in the other copy.
#[derive(Debug, PartialEq, Eq)]
enum IntactCopy {
    Ours(WalDamage),
    Archived(WalDamage),
    /// The copies differ only after a switch record, where nothing is read.
    Both,
}

/// The archived WAL around a segment, which holds the other parts of the records that cross its boundaries.
#[derive(Default)]
struct Neighbors {
    /// The record that continues from the previous segment.
    before: Option<OpenRecord>,
    /// The content of the next segment.
    next: Option<Vec<u8>>,
}

impl Neighbors {
    /// Checks the records of a segment, including those that cross into its neighbors. Returns the record that
    /// continues in the next segment, if any.
    fn check(&self, start: Lsn, content: &[u8]) -> Result<Option<OpenRecord>, WalDamage> {
        let open_record = check_records(start, content, self.before.clone())?;
        let end = Lsn(start.0 + content.len() as u64);
        let next = self
            .next
            .as_ref()
            .map(|next| check_records(end, next, open_record.clone()));
        match next {
            // Damage found in the next segment counts only if the damaged record begins in this one.
            Some(Err(damage)) if damage.at < end => Err(damage),
            _ => Ok(open_record),
        }
    }
}

/// Determines which copy is the intact version of the other. Returns `None` if both or neither are valid, or if they
/// differ before the damage: two servers may then have written different WAL under one name.
fn find_intact_copy(start: Lsn, ours: &[u8], archived: &[u8], neighbors: &Neighbors) -> Option<IntactCopy> {
    let differs = |(one, other): (&u8, &u8)| one != other;
    let first_difference = ours.iter().zip(archived).position(differs)?;
    let last_difference = ours.iter().zip(archived).rposition(differs)?;
    // The damage explains the difference only if the copies are equal up to the damaged record.
    let if_it_explains_difference = |damage: WalDamage| {
        let is_explained = match damage.at.0.checked_sub(start.0) {
            // The damaged record begins in this segment, after `valid_bytes`.
            Some(valid_bytes) => valid_bytes <= first_difference as u64,
            // A record that began in the previous segment also fails if another server wrote that segment. The records
            // after it would then differ too, so all differences must lie within the rest of that record.
            None => {
                last_difference < LONG_HEADER_BYTES + continued_bytes(ours).min(continued_bytes(archived))
            }
        };
        is_explained.then_some(damage)
    };
    match (neighbors.check(start, ours), neighbors.check(start, archived)) {
        (Ok(_), Err(damage)) => if_it_explains_difference(damage).map(IntactCopy::Ours),
        (Err(damage), Ok(_)) => if_it_explains_difference(damage).map(IntactCopy::Archived),
        // Both copies are valid, and no record continues in the next segment. They may end in a switch record.
        (Ok(None), Ok(None)) => {
            let mut overwritten = ours.to_vec();
            // Overwrite everything from the first difference on with bytes that are invalid in any page header or
            // record. If the check still passes, that part is never read.
            overwritten[first_difference..].fill(0xAA);
            (neighbors.check(start, &overwritten) == Ok(None)).then_some(IntactCopy::Both)
        }
        _ => None,
    }
}

/// Returns how many bytes remain of the record that began in the previous segment. That is `xlp_rem_len`, at offset 16
/// of the first page header.
fn continued_bytes(segment: &[u8]) -> usize {
    let field = segment.get(16..).and_then(<[u8]>::first_chunk);
    field.map_or(0, |field| u32::from_le_bytes(*field) as usize)
}

impl Repository {
    /// Resolves a conflict between `file` and the object `key`. Returns `None` if it needs an operator.
    pub(crate) async fn resolve_conflict(
        &self,
        key: &str,
        file: &WalFileContent,
        source: &WalSource,
    ) -> Result<Option<PutOutcome>, Error> {
        let WalName::Segment(segment) = file.name else {
            return Ok(None);
        };
        let Some(object) = self.store.get(key).await? else {
            return Ok(None);
        };
        let archived = match self.read(key).await {
            Ok((_, archived)) => archived,
            Err(error) if error.is_outage() => return Err(error),
            Err(_) => return Ok(None),
        };
        // Another node has repaired the object meanwhile.
        if archived == file.content() {
            return Ok(Some(PutOutcome::AlreadyStored));
        }
        let neighbors = self.neighbors(segment, file.segment_bytes, source).await;
        let start = segment.start(file.segment_bytes);
        match find_intact_copy(start, file.content(), &archived, &neighbors) {
            Some(IntactCopy::Both) => Ok(Some(PutOutcome::AlreadyStored)),
            None => Ok(None),
            Some(IntactCopy::Archived(damage)) => Ok(Some(PutOutcome::Superseded(damage))),
            Some(IntactCopy::Ours(_)) => Ok(match self.replace_damaged(key, object, file, source).await? {
                RepairOutcome::Done(stored) => Some(stored),
                RepairOutcome::NotNeeded | RepairOutcome::OtherContent(_) => None,
            }),
        }
    }

    /// Fetches the adjacent segments. One that cannot be read is omitted; the archiver's next attempt may find it.
    async fn neighbors(&self, segment: Segment, segment_bytes: u64, source: &WalSource) -> Neighbors {
        let read = |number: Option<u64>| async move {
            let name = WalName::Segment(Segment::numbered(segment.timeline, number?, segment_bytes));
            Some(self.get_wal(&source.incarnation, name).await.ok()?.content)
        };
        let number = segment.number(segment_bytes);
        let previous = read(number.checked_sub(1)).await;
        let before = previous
            .and_then(|content| check_records(Lsn((number - 1) * segment_bytes), &content, None).ok()?);
        Neighbors {
            before,
            next: read(number.checked_add(1)).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::wal_check::tests::{SEGMENT, wal};

    #[test]
    fn only_damage_to_the_same_wal_is_resolved() {
        // Builds a segment of records with these lengths, and flips a bit at the offset `damaged`.
        let segment = |lengths: &[usize], damaged: Option<usize>| {
            let mut bytes = wal(0, 1, lengths).0[..SEGMENT].to_vec();
            damaged.into_iter().for_each(|at| bytes[at] ^= 1);
            bytes
        };
        let resolve =
            |ours: &[u8], archived: &[u8]| find_intact_copy(Lsn(0), ours, archived, &Neighbors::default());
        let (good, bad) = (segment(&[104], None), segment(&[104], Some(5_000)));
        assert!(matches!(resolve(&good, &bad), Some(IntactCopy::Ours(_))));
        assert!(matches!(resolve(&bad, &good), Some(IntactCopy::Archived(_))));
        // Both copies are damaged.
        assert_eq!(resolve(&bad, &segment(&[104], Some(9_000))), None);
        // The other copy holds different WAL, first intact and then damaged.
        assert_eq!(resolve(&good, &segment(&[200], None)), None);
        assert_eq!(resolve(&good, &segment(&[200], Some(5_000))), None);
    }

    #[test]
    fn the_continuation_of_another_servers_record_is_not_damage() {
        let (ours, theirs) = (wal(0, 1, &[3_000]).0, wal(0, 1, &[5_000]).0);
        let before =
            check_records(Lsn(0), &ours[..SEGMENT], None).expect("the first segment should be valid");
        assert!(before.is_some());
        assert_eq!(
            find_intact_copy(
                Lsn(SEGMENT as u64),
                &ours[SEGMENT..],
                &theirs[SEGMENT..],
                &Neighbors { before, next: None }
            ),
            None
        );
    }

    #[test]
    fn damage_in_a_record_that_crosses_a_boundary_is_resolved() {
        let good = wal(0, 1, &[20_000]).0;
        let before =
            check_records(Lsn(0), &good[..SEGMENT], None).expect("the first segment should be valid");
        let next = Some(good[SEGMENT..].to_vec());
        // Damage the record that crosses the boundary, first before the boundary and then after it.
        for (start, at, neighbors) in [
            (0, SEGMENT - 1, Neighbors { before: None, next }),
            (SEGMENT, 50, Neighbors { before, next: None }),
        ] {
            let (start, good) = (Lsn(start as u64), &good[start..start + SEGMENT]);
            let mut bad = good.to_vec();
            bad[at] ^= 1;
            assert!(
                matches!(
                    find_intact_copy(start, good, &bad, &neighbors),
                    Some(IntactCopy::Ours(_))
                ),
                "{at}"
            );
            assert!(
                matches!(
                    find_intact_copy(start, &bad, good, &neighbors),
                    Some(IntactCopy::Archived(_))
                ),
                "{at}"
            );
            assert_eq!(find_intact_copy(start, good, &bad, &Neighbors::default()), None);
        }
    }

    #[test]
    fn only_a_difference_after_a_switch_is_no_conflict() {
        let mut switched = wal(0, 1, &[100]).0[..SEGMENT].to_vec();
        test_support::end_wal_segment(&mut switched);
        let mut other = switched.clone();
        other[SEGMENT - 1] ^= 1;
        let resolve = |other: &[u8]| find_intact_copy(Lsn(0), &switched, other, &Neighbors::default());
        assert_eq!(resolve(&other), Some(IntactCopy::Both));
        // Change the system identifier, which precedes the switch.
        other[24] ^= 1;
        assert_eq!(resolve(&other), None);
    }
}
