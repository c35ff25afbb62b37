//! Checks that every copy of the database (a subscriber, a standby cluster or a restored backup) has each acknowledged
//! row exactly once.

use super::Finding;
use super::set::{self, Element, History};
use std::collections::BTreeMap;

/// The final content of a subscriber, a standby cluster or a restored backup.
#[derive(Debug)]
pub struct Copy {
    /// The checker name under which the result is reported.
    pub name: &'static str,
    /// Each row with its number of occurrences, or the reason why the copy could not be read.
    pub rows: anyhow::Result<BTreeMap<Element, u64>>,
    /// A note on the likely cause of missing rows, such as the last lines of a log file.
    pub diagnosis: String,
}

/// Compares a copy with the clients' history.
pub fn check(history: &History, copy: &Copy) -> Finding {
    let mut finding = match &copy.rows {
        Ok(rows) => set::check(history, rows),
        Err(error) => {
            let mut finding = Finding::new(copy.name, 0);
            finding.violated(format!("could not read the rows: {error:#}"));
            finding
        }
    };
    finding.checker = copy.name;
    if !finding.details.is_empty() {
        finding.details.truncate(5);
        finding.note(copy.diagnosis.clone());
    }
    finding
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::Outcome;

    /// Checks a copy that contains the given `(row number, occurrences)` pairs. Rows 1 and 2 were acknowledged, and the
    /// outcome of row 3 is unknown.
    fn checked(rows: anyhow::Result<&[(u64, u64)]>) -> Finding {
        let history = History {
            acked: [(1, 1), (1, 2)].into(),
            unknown: [(1, 3)].into(),
        };
        let rows = rows.map(|rows| rows.iter().map(|(seq, times)| ((1, *seq), *times)).collect());
        let copy = Copy {
            name: "subscriber",
            rows,
            diagnosis: "the slot is missing".to_owned(),
        };
        check(&history, &copy)
    }

    #[test]
    fn a_complete_copy_passes_with_or_without_unknown_rows() {
        assert_eq!(checked(Ok(&[(1, 1), (2, 1)])).outcome, Outcome::Holds);
        assert_eq!(checked(Ok(&[(1, 1), (2, 1), (3, 1)])).outcome, Outcome::Holds);
    }

    #[test]
    fn a_missing_row_is_a_violation_even_if_the_row_count_matches() {
        let finding = checked(Ok(&[(1, 1), (3, 1)]));
        assert_eq!(
            (finding.checker, finding.outcome),
            ("subscriber", Outcome::Violated)
        );
        assert_eq!(finding.figures["lost"], 1);
        assert_eq!(
            finding.details.last().map(String::as_str),
            Some("the slot is missing")
        );
    }

    #[test]
    fn a_duplicate_row_or_an_unreadable_copy_is_a_violation() {
        assert_eq!(checked(Ok(&[(1, 1), (2, 2)])).outcome, Outcome::Violated);
        assert_eq!(
            checked(Err(anyhow::anyhow!("connection refused"))).outcome,
            Outcome::Violated
        );
    }
}
