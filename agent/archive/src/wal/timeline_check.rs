//! Determines whether a segment is in the cluster's timeline history, or past a fork, the point where the cluster left
//! the segment's timeline.
//!
//! An old primary may have written WAL that no other node received. That WAL must not be archived under the regular
//! names, because a node that has not seen the new timeline's history yet could replay it.
//!
//! A grant is the cluster's choice of a primary. It reserves a timeline, which begins at or after the grant's LSN if
//! the promotion happens. A mark is an entry in a timeline's history file that shows which grant started it.

use crate::cluster_view::ArchiveView;
use crate::wal::local_wal;
use agent_core::timeline_mark::TimelineMark;
use pg_formats::{Lsn, TimelineHistory, TimelineId};
use repository::WalName;
use std::path::Path;

/// Whether a local file belongs to a timeline of the cluster. A manual promotion takes the ID of the cluster's next
/// timeline, so its files have the same names, and must reach neither a repository nor another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    Cluster,
    /// A grant reserved the ID, but another promotion started this timeline.
    Foreign,
    /// The timeline has no mark, and no grant of it is known yet.
    Ungranted,
}

/// Determines the origin of `name` from the local history file of its timeline.
pub(crate) fn origin(data_dir: &Path, name: WalName, view: &ArchiveView) -> Origin {
    let timeline = match name {
        WalName::History(timeline) => timeline,
        WalName::Segment(segment) | WalName::Partial(segment) | WalName::Label(segment, _) => {
            segment.timeline
        }
    };
    let (Some(marks), Some((history, content))) = (&view.marks, local_wal::history(data_dir, timeline))
    else {
        return Origin::Cluster;
    };
    // The placeholder for a skipped timeline number lists no switches.
    if history.switches.is_empty() {
        return Origin::Cluster;
    }
    let found = TimelineMark::find(timeline, &String::from_utf8_lossy(&content));
    let granted_mark = marks.get(&timeline).copied().flatten();
    match granted_mark {
        Some(granted) if found != Some(granted) => Origin::Foreign,
        None if found.is_none() && timeline > view.timeline => Origin::Ungranted,
        _ => Origin::Cluster,
    }
}

/// The relation of a segment to the cluster's timeline history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TimelineStatus {
    InHistory,
    /// The segment is past the fork, and is archived separately.
    Diverged,
    /// A later timeline was reserved, but its fork position is not known yet. Retry later.
    Pending,
}

/// Classifies the segment of `timeline` that ends at `end`. `history` looks up the history of a later timeline.
pub(crate) fn classify_segment(
    timeline: TimelineId,
    end: Lsn,
    view: &ArchiveView,
    history: impl Fn(TimelineId) -> Option<TimelineHistory>,
) -> TimelineStatus {
    let later = view
        .grants
        .iter()
        .rev()
        .filter(|(granted, _)| *granted > timeline);
    // The newest timeline with a known history decides. Without one, only WAL up to the lowest granted LSN is certain.
    let mut unknown_from = None;
    for (granted, granted_lsn) in later {
        // A skipped timeline number has an empty history file. A timeline that was reserved but never used has no file.
        let known = history(*granted).filter(|history| !history.switches.is_empty());
        let Some(history) = known else {
            unknown_from = Some(unknown_from.map_or(*granted_lsn, |earlier: Lsn| earlier.min(*granted_lsn)));
            continue;
        };
        return match history.end_of(timeline) {
            // The segment that contains the fork counts as diverged. The new timeline begins with a copy of its valid
            // part.
            Some(fork) if end <= fork => TimelineStatus::InHistory,
            _ => TimelineStatus::Diverged,
        };
    }
    match unknown_from {
        Some(granted_lsn) if end > granted_lsn => TimelineStatus::Pending,
        _ => TimelineStatus::InHistory,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pg_formats::TimelineSwitch;

    /// Builds the history of `timeline` from pairs of an ancestor timeline and the LSN at which it ends.
    #[test]
    fn files_of_a_manual_promotion_are_told_from_the_granted_ones() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("pg_wal")).unwrap();
        let mark = TimelineMark {
            epoch: agent_core::ids::Epoch(2),
            at: agent_core::time::WallTime(7),
        };
        let view = |timeline, mark| ArchiveView {
            timeline: TimelineId(timeline),
            marks: Some([(TimelineId(timeline), mark)].into()),
            ..ArchiveView::default()
        };
        let (before_grant, after_grant) = (view(1, None), view(2, Some(mark)));
        for (comment, before, after) in [
            (mark.line(TimelineId(2)), Origin::Cluster, Origin::Cluster),
            (String::new(), Origin::Ungranted, Origin::Foreign),
        ] {
            std::fs::write(
                dir.path().join("pg_wal/00000002.history"),
                comment + "1\t0/10\tx\n",
            )
            .unwrap();
            for name in ["00000002.history", "000000020000000000000003"] {
                let name = WalName::parse(name).unwrap();
                assert_eq!(origin(dir.path(), name, &before_grant), before);
                assert_eq!(origin(dir.path(), name, &after_grant), after);
            }
        }
    }

    fn history(timeline: u32, switches: &[(u32, u64)]) -> TimelineHistory {
        TimelineHistory {
            timeline: TimelineId(timeline),
            switches: switches
                .iter()
                .map(|(timeline, end)| TimelineSwitch {
                    timeline: TimelineId(*timeline),
                    end: Lsn(*end),
                })
                .collect(),
        }
    }

    #[test]
    fn wal_is_in_history_only_up_to_the_fork() {
        let view = |grants: &[(u32, u64)]| ArchiveView {
            grants: grants
                .iter()
                .map(|(timeline, granted_lsn)| (TimelineId(*timeline), Lsn(*granted_lsn)))
                .collect(),
            ..ArchiveView::default()
        };
        let second = || history(2, &[(1, 1000)]);
        let fourth = || history(4, &[(1, 1000), (2, 3000)]);
        // Each case has a label, the grants as (timeline, LSN), the segment's timeline and end, the known histories,
        // and the expected status.
        type Histories = Vec<TimelineHistory>;
        let cases: [(&str, ArchiveView, u32, u64, Histories, TimelineStatus); 12] = [
            (
                "the only timeline",
                view(&[(1, 0)]),
                1,
                900,
                vec![],
                TimelineStatus::InHistory,
            ),
            (
                "nothing is known of any grant",
                view(&[]),
                1,
                900,
                vec![],
                TimelineStatus::InHistory,
            ),
            (
                "the newest timeline",
                view(&[(1, 0), (2, 990)]),
                2,
                1900,
                vec![second()],
                TimelineStatus::InHistory,
            ),
            (
                "before the fork",
                view(&[(1, 0), (2, 990)]),
                1,
                900,
                vec![second()],
                TimelineStatus::InHistory,
            ),
            (
                "the segment ends at the fork",
                view(&[(1, 0), (2, 990)]),
                1,
                1000,
                vec![second()],
                TimelineStatus::InHistory,
            ),
            (
                "the segment contains the fork",
                view(&[(1, 0), (2, 990)]),
                1,
                1001,
                vec![second()],
                TimelineStatus::Diverged,
            ),
            (
                "beyond the fork",
                view(&[(1, 0), (2, 990)]),
                1,
                5000,
                vec![second()],
                TimelineStatus::Diverged,
            ),
            (
                "the fork is unknown, but the segment ends at the granted LSN",
                view(&[(1, 0), (2, 990)]),
                1,
                990,
                vec![],
                TimelineStatus::InHistory,
            ),
            (
                "the fork is not known",
                view(&[(1, 0), (2, 990)]),
                1,
                1000,
                vec![],
                TimelineStatus::Pending,
            ),
            (
                "an empty history, followed by a known one",
                view(&[(1, 0), (2, 990), (4, 2990)]),
                1,
                1000,
                vec![history(2, &[]), fourth()],
                TimelineStatus::InHistory,
            ),
            (
                "the newest grant is not known, an older fork is",
                view(&[(1, 0), (2, 990), (4, 2990)]),
                1,
                1001,
                vec![second()],
                TimelineStatus::Diverged,
            ),
            (
                "a timeline that is not in the cluster's history",
                view(&[(1, 0), (3, 990), (4, 2990)]),
                3,
                500,
                vec![fourth()],
                TimelineStatus::Diverged,
            ),
        ];
        for (case, view, timeline, end, histories, expected) in cases {
            let known = |of| histories.iter().find(|history| history.timeline == of).cloned();
            let found = classify_segment(TimelineId(timeline), Lsn(end), &view, known);
            assert_eq!(found, expected, "{case}");
        }
    }
}
