//! Checks that writes are acknowledged again within a time budget after faults are healed.

use super::{Finding, Nanos};
use std::collections::BTreeMap;

/// A period without faults, from healing one fault until injecting the next.
#[derive(Clone, Debug)]
pub struct QuietPeriod {
    /// The preceding fault, for messages.
    pub after: String,
    pub from: Nanos,
    pub to: Nanos,
}

/// Checks that in each quiet period a write is both sent and acknowledged within `budget`. `acks` holds (sent,
/// acknowledged) pairs in any order.
pub fn check(acks: &[(Nanos, Nanos)], quiet_periods: &[QuietPeriod], budget: Nanos) -> Finding {
    let mut sorted = acks.to_vec();
    sorted.sort_unstable();
    let mut finding = Finding::new("recovery", 0);
    let mut longest = 0;
    for QuietPeriod { after, from, to } in quiet_periods {
        let first_ack = first_after(&sorted, *from);
        let took = first_ack.unwrap_or(*to).max(*from) - from;
        if first_ack.is_none_or(|first_ack| first_ack > *to) && to - from <= budget {
            // The next fault came before the budget ran out, so this period is inconclusive.
            continue;
        }
        finding.looked_at += 1;
        longest = longest.max(took);
        if took > budget || first_ack.is_none() {
            finding.violated(format!(
                "no write was acknowledged for {:.1} s after {after} ended; the budget is {:.1} s",
                took as f64 / 1e9,
                budget as f64 / 1e9
            ));
        }
    }
    finding.figures = BTreeMap::from([("longest_ms", longest / 1_000_000)]);
    finding
}

/// Returns the first acknowledgment of a write that was sent at `from` or later.
fn first_after(sorted: &[(Nanos, Nanos)], from: Nanos) -> Option<Nanos> {
    let start = sorted.partition_point(|(sent, _)| *sent < from);
    sorted[start..].iter().map(|(_, acked)| *acked).min()
}

/// Returns the start and length of the longest gap between acknowledgments that overlaps `from..to`. The start and end
/// of the run count as acknowledgments. `acked` must be sorted.
pub fn longest_gap(acked: &[Nanos], run: (Nanos, Nanos), from: Nanos, to: Nanos) -> (Nanos, Nanos) {
    let mut longest = (from, 0);
    let mut last = run.0;
    for at in acked.iter().copied().chain([run.1]) {
        if at > from && last < to && at - last > longest.1 {
            longest = (last, at - last);
        }
        last = last.max(at);
    }
    longest
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::Outcome;

    /// Returns a period without faults between the times `from` and `to`.
    fn quiet_period(from: Nanos, to: Nanos) -> QuietPeriod {
        QuietPeriod {
            after: "a kill".to_owned(),
            from,
            to,
        }
    }

    /// The arguments of `check` are the (sent, acknowledged) times of the writes, the quiet periods and the budget.
    #[test]
    fn accepts_write_within_budget() {
        let finding = check(&[(5, 6), (14, 15)], &[quiet_period(10, 100)], 20);
        assert_eq!((finding.outcome, finding.looked_at), (Outcome::Holds, 1));
    }

    #[test]
    fn ignores_write_sent_before_healing() {
        assert_eq!(
            check(&[(5, 12)], &[quiet_period(10, 100)], 20).outcome,
            Outcome::Violated
        );
    }

    #[test]
    fn detects_late_recovery() {
        assert_eq!(
            check(&[(40, 41)], &[quiet_period(10, 100)], 20).outcome,
            Outcome::Violated
        );
    }

    #[test]
    fn detects_missing_recovery() {
        assert_eq!(
            check(&[], &[quiet_period(10, 100)], 20).outcome,
            Outcome::Violated
        );
    }

    #[test]
    fn short_quiet_period_is_inconclusive() {
        let finding = check(&[(40, 41)], &[quiet_period(10, 25)], 20);
        assert_eq!((finding.outcome, finding.looked_at), (Outcome::Holds, 0));
    }

    #[test]
    fn longest_gap_may_extend_beyond_the_range() {
        assert_eq!(longest_gap(&[10, 40, 45, 90], (0, 100), 20, 41), (10, 30));
        assert_eq!(longest_gap(&[10, 40], (0, 100), 50, 60), (40, 60));
    }
}
