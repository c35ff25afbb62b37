//! Selects the objects that one round of a sampled verification reads.

use crate::error::Error;
use crate::format::envelope::Kind;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;

/// Selects a different fraction of the objects in each round.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Sample {
    /// Greater than 0 and at most 1.
    pub fraction: f64,
    /// The round number. See [`next_round`].
    pub round: u64,
}

impl Sample {
    /// Returns whether this round includes an object. Keys are hashed onto a circle, and consecutive rounds cover
    /// consecutive arcs.
    pub(super) fn includes(self, key: &str) -> bool {
        let hash = blake3::hash(key.as_bytes());
        let mut number = [0; 4];
        number.copy_from_slice(&hash.as_bytes()[..4]);
        // Scale the hash to a position from 0 to 1 on the circle. This round's arc starts at `begin`.
        let position = f64::from(u32::from_le_bytes(number)) / (f64::from(u32::MAX) + 1.0);
        let round = f64::from(u32::try_from(self.round % u64::from(u32::MAX)).unwrap_or(0));
        let begin = (round * self.fraction).fract();
        let distance = (position - begin).rem_euclid(1.0);
        distance < self.fraction
    }
}

fn directory(incarnation: &IncarnationKey) -> String {
    format!("{incarnation}/verified")
}

fn round_key(incarnation: &IncarnationKey, round: u64) -> String {
    format!("{}/{round:010}", directory(incarnation))
}

/// Returns the round after the last one that was finished, so that any schedule covers all objects.
///
/// # Errors
/// Fails if the store is unavailable.
pub async fn next_round(repository: &Repository, incarnation: &IncarnationKey) -> Result<u64, Error> {
    let listed = repository.list(&directory(incarnation)).await?;
    let rounds = listed
        .iter()
        .filter_map(|it| super::file_name(&it.key).parse::<u64>().ok());
    Ok(rounds.max().map_or(0, |last| last.wrapping_add(1)))
}

/// Records that `round` is finished.
///
/// # Errors
/// Fails if the repository cannot be written.
pub async fn finish_round(
    repository: &Repository,
    incarnation: &IncarnationKey,
    round: u64,
) -> Result<(), Error> {
    repository
        .create_json(round_key(incarnation, round), Kind::Mark, "verified", &round)
        .await?;
    match repository
        .delete(&round_key(incarnation, round.wrapping_sub(1)))
        .await
    {
        Err(Error::DeleteDenied { .. }) => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn consecutive_sample_rounds_cover_all_objects() {
        let keys: Vec<String> = (0..2000).map(|n| format!("demo/1/wal/{n}")).collect();
        for (fraction, rounds) in [(0.05, 20), (0.3, 4), (1.0, 1)] {
            for first in [0, 20_778, u64::MAX - 100] {
                let mut read: BTreeSet<&String> = BTreeSet::new();
                for round in first..first + rounds {
                    let sample = Sample { fraction, round };
                    let sampled: Vec<&String> = keys.iter().filter(|key| sample.includes(key)).collect();
                    let expected = 2000.0 * fraction;
                    assert!(
                        (sampled.len() as f64 - expected).abs() < 120.0,
                        "{fraction}: {}",
                        sampled.len()
                    );
                    read.extend(sampled);
                }
                assert_eq!(read.len(), 2000, "{fraction} from round {first} on");
            }
        }
    }
}
