//! Checks that two servers never acknowledge writes at the same time.
//!
//! Each promotion starts a higher timeline. In a valid history, no earlier timeline acknowledges a write that was
//! *sent* after a later timeline's first acknowledgment *arrived*. A write that was already in flight proves nothing,
//! because the network may have delayed its reply. The clients write continuously, so any real overlap shows within one
//! round trip.

use super::{Finding, Nanos};
use std::collections::BTreeMap;

/// One acknowledged write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ack {
    /// The time just before the write, or the transaction's `COMMIT`, was sent.
    pub sent: Nanos,
    /// The time at which the acknowledgment arrived.
    pub acked: Nanos,
    /// The server that acknowledged the write.
    pub server: String,
    /// The timeline that the server was writing.
    pub timeline: u32,
    /// The server's system identifier.
    pub database: String,
    /// Identifies the client in messages.
    pub client: String,
}

/// The period in which one server acknowledged writes on one timeline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrimaryPeriod {
    pub timeline: u32,
    pub server: String,
    /// The arrival time of the first acknowledgment.
    pub first: Nanos,
    /// The arrival time of the last acknowledgment.
    pub last: Nanos,
    /// The number of acknowledgments.
    pub acks: u64,
}

/// Returns the periods in timeline order. Two periods with the same timeline belong to different servers.
pub fn primary_periods(acks: &[Ack]) -> Vec<PrimaryPeriod> {
    let mut periods: BTreeMap<(u32, &str), PrimaryPeriod> = BTreeMap::new();
    for ack in acks {
        let period = periods
            .entry((ack.timeline, &ack.server))
            .or_insert_with(|| PrimaryPeriod {
                timeline: ack.timeline,
                server: ack.server.clone(),
                first: ack.acked,
                last: ack.acked,
                acks: 0,
            });
        period.first = period.first.min(ack.acked);
        period.last = period.last.max(ack.acked);
        period.acks += 1;
    }
    periods.into_values().collect()
}

/// Checks the acknowledgments of all clients, which may be in any order.
pub fn check(acks: &[Ack]) -> Finding {
    let mut finding = Finding::new("one writer", acks.len() as u64);
    let periods = primary_periods(acks);
    for pair in periods.windows(2) {
        if pair[0].timeline == pair[1].timeline {
            finding.violated(format!("two servers wrote to the same timeline: {:?}", pair));
        }
    }
    if let Some(first) = acks.first()
        && let Some(other) = acks.iter().find(|ack| ack.database != first.database)
    {
        finding.violated(format!(
            "found two different database systems: {} of {} and {} of {}",
            first.database, first.server, other.database, other.server
        ));
    }
    // For each timeline, find the later timeline with the earliest first acknowledgment.
    let mut earliest: Option<&PrimaryPeriod> = None;
    let mut successors: BTreeMap<u32, &PrimaryPeriod> = BTreeMap::new();
    for period in periods.iter().rev() {
        if let Some(newer) = earliest.filter(|newer| newer.timeline > period.timeline) {
            successors.insert(period.timeline, newer);
        }
        if earliest.is_none_or(|current| period.first < current.first) {
            earliest = Some(period);
        }
    }
    // Compare each write with the first acknowledgment on a later timeline. A write that was sent after it is a
    // violation, one that spans it is inconclusive, and one that was acknowledged before it shows the safety margin.
    let mut in_flight = 0;
    let mut shortest_gap = u64::MAX;
    for ack in acks {
        let Some(newer) = successors.get(&ack.timeline) else {
            continue;
        };
        if ack.sent > newer.first {
            finding.violated(format!(
                "{} acknowledged on timeline {} a write of {} that was sent {} us after {} had acknowledged its first on \
                 timeline {}",
                ack.server,
                ack.timeline,
                ack.client,
                (ack.sent - newer.first) / 1_000,
                newer.server,
                newer.timeline
            ));
        } else if ack.acked > newer.first {
            in_flight += 1;
            finding.note(format!(
                "inconclusive: {} on timeline {} acknowledged {} {} us after {}'s first acknowledgment on timeline {}, to a write sent {} \
                 us before it",
                ack.server,
                ack.timeline,
                ack.client,
                (ack.acked - newer.first) / 1_000,
                newer.server,
                newer.timeline,
                (newer.first - ack.sent) / 1_000
            ));
        } else {
            shortest_gap = shortest_gap.min(newer.first - ack.acked);
        }
    }
    // In the report, `reigns` counts the primary periods and `answers_under_way` the inconclusive writes.
    // `shortest_silence_between_us` is the smallest margin, in microseconds.
    finding.figures = BTreeMap::from([("reigns", periods.len() as u64), ("answers_under_way", in_flight)]);
    if shortest_gap != u64::MAX {
        finding
            .figures
            .insert("shortest_silence_between_us", shortest_gap / 1_000);
    }
    finding
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::Outcome;

    /// Returns an acknowledgment at `us` microseconds for a write that was sent 100 microseconds earlier.
    fn ack(us: u64, timeline: u32, server: &str) -> Ack {
        Ack {
            sent: (us - 100) * 1_000,
            acked: us * 1_000,
            server: server.to_owned(),
            timeline,
            database: "7".to_owned(),
            client: "c1".to_owned(),
        }
    }

    #[test]
    fn accepts_consecutive_primaries() {
        let finding = check(&[ack(1_000, 1, "a"), ack(2_000, 2, "b"), ack(3_000, 5, "a")]);
        assert_eq!(finding.outcome, Outcome::Holds);
        assert_eq!(finding.figures["shortest_silence_between_us"], 1_000);
    }

    #[test]
    fn detects_late_write_on_old_primary() {
        let late = ack(2_101, 1, "a");
        let finding = check(&[ack(1_000, 1, "a"), ack(2_000, 2, "b"), late]);
        assert_eq!(finding.outcome, Outcome::Violated, "{finding:?}");
    }

    #[test]
    fn detects_late_write_after_two_promotions() {
        let acks = [
            ack(1_000, 1, "a"),
            ack(2_000, 2, "b"),
            ack(3_000, 3, "c"),
            ack(2_500, 1, "a"),
        ];
        assert_eq!(check(&acks).outcome, Outcome::Violated);
    }

    #[test]
    fn in_flight_write_is_noted_but_allowed() {
        let mut in_flight = ack(5_000, 1, "a");
        in_flight.sent = 1_900_000;
        let finding = check(&[ack(1_000, 1, "a"), ack(2_000, 2, "b"), in_flight]);
        assert_eq!(finding.outcome, Outcome::Holds);
        assert_eq!(
            (finding.figures["answers_under_way"], finding.details.len()),
            (1, 1)
        );
    }

    #[test]
    fn detects_two_servers_on_one_timeline() {
        assert_eq!(
            check(&[ack(1_000, 2, "a"), ack(2_000, 2, "b")]).outcome,
            Outcome::Violated
        );
    }

    #[test]
    fn detects_second_system_identifier() {
        let mut other = ack(2_000, 2, "b");
        other.database = "8".to_owned();
        assert_eq!(check(&[ack(1_000, 1, "a"), other]).outcome, Outcome::Violated);
    }
}
