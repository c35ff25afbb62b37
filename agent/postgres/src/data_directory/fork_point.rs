//! Finds the WAL position at which the timeline histories of two servers diverge. A server that has WAL beyond this
//! *fork point* cannot follow the other one without a rewind.

use pg_formats::{Lsn, Position, TimelineHistory, TimelineId};

/// Returns the last position that `own` and `other` share, on their last common timeline. Returns `None` if even their
/// first timelines differ. If both are on the same timeline, the LSN is the maximum.
pub fn fork_point(own: &TimelineHistory, other: &TimelineHistory) -> Option<Position> {
    let mut shared = None;
    for ((timeline, end), (their_timeline, their_end)) in
        timeline_ends(own).into_iter().zip(timeline_ends(other))
    {
        if timeline != their_timeline {
            break;
        }
        shared = Some(Position {
            timeline,
            lsn: end.min(their_end),
        });
        if end != their_end {
            break;
        }
    }
    shared
}

/// Returns each timeline with its end LSN. The current one comes last, with the maximum LSN.
fn timeline_ends(history: &TimelineHistory) -> Vec<(TimelineId, Lsn)> {
    let past = history
        .switches
        .iter()
        .map(|switch| (switch.timeline, switch.end));
    past.chain(std::iter::once((history.timeline, Lsn(u64::MAX))))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use pg_formats::TimelineSwitch;

    /// Builds the history of `timeline`. Each element of `switches` is an earlier timeline and the LSN at which it
    /// ended.
    fn history(timeline: u32, switches: &[(u32, u64)]) -> TimelineHistory {
        let switches = switches
            .iter()
            .map(|(timeline, end)| TimelineSwitch {
                timeline: TimelineId(*timeline),
                end: Lsn(*end),
            })
            .collect();
        TimelineHistory::new(TimelineId(timeline), switches)
    }

    fn at(timeline: u32, lsn: u64) -> Option<Position> {
        Some(Position {
            timeline: TimelineId(timeline),
            lsn: Lsn(lsn),
        })
    }

    #[test]
    fn old_primary_forks_at_the_promotion() {
        assert_eq!(fork_point(&history(1, &[]), &history(4, &[(1, 100)])), at(1, 100));
        assert_eq!(
            fork_point(&history(4, &[(1, 100)]), &history(5, &[(1, 100), (4, 300)])),
            at(4, 300)
        );
    }

    #[test]
    fn sibling_timelines_fork_at_the_earlier_switch() {
        assert_eq!(
            fork_point(&history(2, &[(1, 100)]), &history(3, &[(1, 200)])),
            at(1, 100)
        );
        assert_eq!(
            fork_point(&history(3, &[(1, 200)]), &history(2, &[(1, 100)])),
            at(1, 100)
        );
    }

    #[test]
    fn restore_before_a_failover_forks_at_its_target() {
        let restored = history(3, &[(1, 200), (2, 100)]);
        assert_eq!(fork_point(&history(1, &[]), &restored), at(1, 100));
        assert_eq!(fork_point(&history(2, &[(1, 200)]), &restored), at(1, 100));
    }

    #[test]
    fn same_timeline_never_forks() {
        assert_eq!(fork_point(&history(1, &[]), &history(1, &[])), at(1, u64::MAX));
        assert_eq!(
            fork_point(&history(2, &[(1, 9)]), &history(2, &[(1, 9)])),
            at(2, u64::MAX)
        );
    }

    #[test]
    fn unrelated_histories_have_no_fork_point() {
        assert_eq!(fork_point(&history(1, &[]), &history(3, &[(2, 100)])), None);
    }
}
