//! Two nodes have different content for one WAL segment. If damage explains the difference, the intact copy wins.

use crate::error::Error;
use crate::mending::Mending;
use crate::repository::Repository;
use crate::wal::{Source, Stored, WalFileContent};
use crate::wal_check::{Damage, OpenRecord, check_records};
use crate::wal_name::{Segment, WalName};
use agent_core::pg::Lsn;

#[derive(Debug, PartialEq, Eq)]
enum Intact {
    Ours(Damage),
    Archived(Damage),
}

/// Which copy is the intact version of the other. `None` if both or neither are valid, or if they differ before the damage:
/// two servers may then have written under one name.
fn intact(start: Lsn, ours: &[u8], archived: &[u8], before: Option<OpenRecord>) -> Option<Intact> {
    let explains = |damage: Damage| {
        // A record that began in the previous segment also fails if another server wrote that segment.
        let valid = usize::try_from(damage.at.0.checked_sub(start.0)?).ok()?;
        (ours.get(..valid)? == archived.get(..valid)?).then_some(damage)
    };
    match (
        check_records(start, ours, before.clone()),
        check_records(start, archived, before),
    ) {
        (Ok(_), Err(damage)) => explains(damage).map(Intact::Ours),
        (Err(damage), Ok(_)) => explains(damage).map(Intact::Archived),
        _ => None,
    }
}

impl Repository {
    /// `None` if the conflict with the object `key` needs an operator.
    pub(crate) async fn resolve_conflict(
        &self,
        key: &str,
        file: &WalFileContent,
        source: &Source,
    ) -> Result<Option<Stored>, Error> {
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
        // Another node has repaired it meanwhile.
        if archived == file.content() {
            return Ok(Some(Stored::Already));
        }
        let before = self.open_record_before(segment, file.segment_bytes, source).await;
        match intact(
            segment.start(file.segment_bytes),
            file.content(),
            &archived,
            before,
        ) {
            None => Ok(None),
            Some(Intact::Archived(damage)) => Ok(Some(Stored::Superseded(damage))),
            Some(Intact::Ours(_)) => Ok(match self.replace_damaged(key, object, file, source).await? {
                Mending::Done(stored) => Some(stored),
                Mending::LetBe | Mending::Other(_) => None,
            }),
        }
    }

    async fn open_record_before(&self, segment: Segment, bytes: u64, source: &Source) -> Option<OpenRecord> {
        let previous = Segment::numbered(segment.timeline, segment.number(bytes).checked_sub(1)?, bytes);
        let fetched = self
            .get_wal(&source.line, WalName::Segment(previous))
            .await
            .ok()?;
        check_records(previous.start(bytes), &fetched.content, None).ok()?
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal_check::tests::{SEGMENT, wal};

    #[test]
    fn only_damage_to_the_same_wal_is_resolved() {
        let segment = |lengths: &[usize], damaged: Option<usize>| {
            let mut bytes = wal(0, 1, lengths).0[..SEGMENT].to_vec();
            damaged.into_iter().for_each(|at| bytes[at] ^= 1);
            bytes
        };
        let judge = |ours: &[u8], archived: &[u8]| intact(Lsn(0), ours, archived, None);
        let (good, bad) = (segment(&[104], None), segment(&[104], Some(5_000)));
        assert!(matches!(judge(&good, &bad), Some(Intact::Ours(_))));
        assert!(matches!(judge(&bad, &good), Some(Intact::Archived(_))));
        assert_eq!(judge(&bad, &segment(&[104], Some(9_000))), None);
        assert_eq!(judge(&good, &segment(&[200], None)), None);
        assert_eq!(judge(&good, &segment(&[200], Some(5_000))), None);
    }

    #[test]
    fn the_continuation_of_another_servers_record_is_not_damage() {
        let (ours, theirs) = (wal(0, 1, &[3_000]).0, wal(0, 1, &[5_000]).0);
        let before = check_records(Lsn(0), &ours[..SEGMENT], None).expect("valid");
        assert!(before.is_some());
        assert_eq!(
            intact(Lsn(SEGMENT as u64), &ours[SEGMENT..], &theirs[SEGMENT..], before),
            None
        );
    }
}
