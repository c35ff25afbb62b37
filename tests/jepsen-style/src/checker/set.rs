//! Checks that the final data contains every acknowledged insert exactly once, and no row that was never sent.

use super::Finding;
use std::collections::{BTreeMap, BTreeSet};

/// An inserted element: the client's number and its sequence number.
pub type Element = (u32, u64);

/// The inserts that the clients sent.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// Inserts that were acknowledged.
    pub acked: BTreeSet<Element>,
    /// Inserts with an unknown outcome, which may or may not be present.
    pub unknown: BTreeSet<Element>,
}

/// Compares the history with the final data, given as the number of occurrences of each element.
pub fn check(history: &History, found: &BTreeMap<Element, u64>) -> Finding {
    let mut finding = Finding::new("set", history.acked.len() as u64);
    let lost: Vec<&Element> = lost(history, found).collect();
    let duplicated = || found.iter().filter(|(_, times)| **times > 1);
    let fabricated = || {
        found
            .keys()
            .filter(|element| !history.acked.contains(element) && !history.unknown.contains(element))
    };
    let recovered = history
        .unknown
        .iter()
        .filter(|element| found.contains_key(element));
    // In the report, `doubled` counts duplicated rows, `made_up` rows that were never sent, and `unknown_and_there`
    // inserts with an unknown outcome that took effect.
    finding.figures = BTreeMap::from([
        ("acked", history.acked.len() as u64),
        ("lost", lost.len() as u64),
        ("doubled", duplicated().count() as u64),
        ("made_up", fabricated().count() as u64),
        ("unknown", history.unknown.len() as u64),
        ("unknown_and_there", recovered.count() as u64),
    ]);
    for element in lost {
        finding.violated(format!("{element:?} was acknowledged but is missing"));
    }
    for (element, times) in duplicated() {
        finding.violated(format!("{element:?} occurs {times} times"));
    }
    for element in fabricated() {
        finding.violated(format!("{element:?} exists but was never sent"));
    }
    finding
}

/// Returns the acknowledged elements that are missing.
pub fn lost<'a>(
    history: &'a History,
    found: &'a BTreeMap<Element, u64>,
) -> impl Iterator<Item = &'a Element> {
    history
        .acked
        .iter()
        .filter(|element| !found.contains_key(element))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::Outcome;

    /// Returns the history of client 1, given the sequence numbers of its inserts.
    fn history(acked: &[u64], unknown: &[u64]) -> History {
        let elements = |seqs: &[u64]| seqs.iter().map(|seq| (1, *seq)).collect();
        History {
            acked: elements(acked),
            unknown: elements(unknown),
        }
    }

    /// Returns final data with these rows of client 1.
    fn found(seqs: &[u64]) -> BTreeMap<Element, u64> {
        let mut found = BTreeMap::new();
        for seq in seqs {
            *found.entry((1, *seq)).or_default() += 1;
        }
        found
    }

    #[test]
    fn accepts_complete_set() {
        let finding = check(&history(&[1, 2, 3], &[]), &found(&[3, 2, 1]));
        assert_eq!(finding.outcome, Outcome::Holds);
        assert_eq!(finding.looked_at, 3);
    }

    #[test]
    fn unknown_insert_may_be_present_or_absent() {
        let finding = check(&history(&[1], &[2, 3]), &found(&[1, 3]));
        assert_eq!(finding.outcome, Outcome::Holds);
        assert_eq!(finding.figures["unknown_and_there"], 1);
    }

    #[test]
    fn detects_lost_element() {
        let finding = check(&history(&[1, 2], &[]), &found(&[1]));
        assert_eq!(finding.outcome, Outcome::Violated);
        assert_eq!(finding.figures["lost"], 1);
    }

    #[test]
    fn detects_duplicate_element() {
        assert_eq!(
            check(&history(&[1], &[]), &found(&[1, 1])).outcome,
            Outcome::Violated
        );
    }

    #[test]
    fn detects_element_that_was_never_sent() {
        assert_eq!(
            check(&history(&[1], &[2]), &found(&[1, 7])).outcome,
            Outcome::Violated
        );
    }
}
