//! Compares the sequences of a replica, which is a standby or a restored backup, with those of the primary.
//!
//! Sequences ignore snapshots. So the primary reads each one before and after the WAL position of the replica, and the
//! replica's value is judged by those two:
//!
//! | Replica's value | Primary's values | Result |
//! |---|---|---|
//! | Between them | Any | Equal |
//! | Outside | Different | Not compared |
//! | Outside | The same | *Open*: it differs only if further readings show that the primary's sequence stays unused |

use super::{Replica, Verdict, judge_error};
use crate::Archive;
use crate::compare::CompareError;
use crate::compare::messages::{Purpose, Reading, Request};
use crate::compare::remote::Readings;
use crate::compare::tables::{Relation, SequenceValue};
use agent_core::cluster::TablePosition;
use std::time::Duration;

/// A sequence that cycles or is reset can have one value before and after another. So it differs only if the primary's
/// stays unused in this many further readings.
const SEQUENCE_READINGS: u32 = 8;
const SEQUENCE_INTERVAL: Duration = Duration::from_millis(230);

/// The primary's values of a sequence. A *logged* value is the last one that the WAL covers, so it is the same on every
/// server that has replayed to the same position.
#[derive(Clone, Copy)]
pub(super) struct PrimaryValues {
    /// The logged value before the replica's position.
    pub before: i128,
    /// The logged value after that position, if the replica has stopped there.
    pub after: Option<i128>,
    /// The value that the primary had last returned at the time of `before`.
    pub last_value: Option<i128>,
}

/// A sequence whose value on the replica is not known to be right.
pub(super) struct OpenSequence {
    at: TablePosition,
    /// Names the sequence in messages.
    object: String,
    relation: Relation,
    primary: PrimaryValues,
    /// The replica's logged value.
    found: i128,
}

impl Replica {
    /// Records the result for a sequence, or leaves it open if it seems to differ.
    pub(super) async fn compare_sequence(&mut self, relation: Relation, primary: PrimaryValues) {
        let Some(database) = &self.database else {
            return;
        };
        let at = database.position(&relation, 0);
        let object = relation.describe("sequence", &database.name);
        let found = database.reader.query(&relation.logged_value_query()).await;
        let found = found.and_then(SequenceValue::from_rows).map(|value| value.logged);
        // The value, or the failure to read it, means nothing if DDL has changed the sequence.
        match relation.is_redefined(&database.reader).await {
            Ok(false) => {}
            Ok(true) => return self.record_sequence(at, &object, Err(CompareError::Redefined)),
            Err(why) => return self.record_sequence(at, &object, Err(why)),
        }
        let found = match found {
            Ok(found) => found,
            Err(error) => return self.record_sequence(at, &object, judge_error(error)),
        };
        match judge_sequence(primary.before, found, primary.after.unwrap_or(primary.before)) {
            Ok(Verdict::Different(_)) => self.open_sequences.push(OpenSequence {
                at,
                object,
                relation,
                primary,
                found,
            }),
            result => self.record_sequence(at, &object, result),
        }
    }

    /// Reads the open sequences on the primary until each is right, has been used, or is confirmed to differ.
    pub(super) async fn settle_sequences(&mut self, archive: &Archive) {
        for readings_left in (0..SEQUENCE_READINGS).rev() {
            let Some(from) = self.open_sequences.first().map(|open| open.at) else {
                return;
            };
            let later = read_primary_sequences(archive, from).await;
            for open in std::mem::take(&mut self.open_sequences) {
                let result = match &later {
                    Ok(later) => open.judge(later),
                    Err(_) => Err(CompareError::NoReply),
                };
                match result {
                    Ok(Verdict::Different(_)) if readings_left > 0 => self.open_sequences.push(open),
                    result => self.record_sequence(open.at, &open.object, result),
                }
            }
            if !self.open_sequences.is_empty() {
                tokio::time::sleep(SEQUENCE_INTERVAL).await;
            }
        }
    }

    fn record_sequence(&mut self, at: TablePosition, object: &str, result: Result<Verdict, CompareError>) {
        if self.record(at, object, result) {
            self.findings.sequences += 1;
        }
    }
}

impl OpenSequence {
    /// Judges the sequence by the primary's `later` readings.
    fn judge(&self, later: &[Reading]) -> Result<Verdict, CompareError> {
        let reading = later.iter().find_map(|reading| match reading {
            Reading::Sequence {
                relation,
                before,
                last_value,
                ..
            } if *relation == self.relation => Some((*before, *last_value)),
            _ => None,
        });
        let (logged_now, last_value_now) = reading.ok_or(CompareError::Redefined)?;
        let PrimaryValues {
            before,
            after,
            last_value,
        } = self.primary;
        let was_used_since = logged_now != before || last_value_now != last_value;
        match judge_sequence(before, self.found, after.unwrap_or(logged_now))? {
            Verdict::Different(_) if was_used_since => Err(CompareError::SequenceMoved),
            verdict => Ok(verdict),
        }
    }
}

/// Reads the sequences of the database at `from` on the primary again.
async fn read_primary_sequences(
    archive: &Archive,
    from: TablePosition,
) -> Result<Vec<Reading>, CompareError> {
    let request = Request {
        purpose: Purpose::Sequences,
        from,
        budget: Duration::ZERO,
    };
    Readings::request(archive, request).await?.collect().await
}

/// Judges the replica's value of a sequence by the primary's values before and after the replica's position.
fn judge_sequence(before: i128, found: i128, after: i128) -> Result<Verdict, CompareError> {
    if (before.min(after)..=before.max(after)).contains(&found) {
        Ok(Verdict::Equal)
    } else if before == after {
        Ok(Verdict::Different(format!(
            "logged value {found} instead of {before}"
        )))
    } else {
        Err(CompareError::SequenceMoved)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sequence_differs_only_if_it_stood_still_on_the_primary() {
        for (before, found, after) in [(33, 33, 33), (33, 66, 99), (33, 99, 99), (-33, -66, -99)] {
            assert_eq!(judge_sequence(before, found, after).ok(), Some(Verdict::Equal));
        }
        for found in [1, 66] {
            assert!(matches!(judge_sequence(33, found, 33), Ok(Verdict::Different(_))));
        }
        assert!(matches!(
            judge_sequence(33, 1, 66),
            Err(CompareError::SequenceMoved)
        ));
    }
}
