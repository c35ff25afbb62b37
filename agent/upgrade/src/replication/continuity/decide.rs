//! Decides what the subscription of a major upgrade needs so that it misses no change, even if its cluster fails over.
//!
//! A subscriber confirms changes that it can still lose. An *anchored* subscription therefore reads a disposable
//! *stream slot*, while the publisher's *anchor* slot retains everything that is not known to be durable. It needs a
//! password file to connect, which PostgreSQL deletes in any recovery. A *direct* subscription reads the anchor slot
//! itself. A *gap* means that the subscriber may have missed changes.

use crate::promotion::Promotion;

/// What a subscriber has certainly kept through a series of promotions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kept {
    Unknown,
    SynchronousCommits,
    Everything,
}

impl Kept {
    /// Evaluates the promotions after the one that began `timeline`.
    pub fn since(timeline: u32, promotions: &[Promotion]) -> Kept {
        let Some(start) = promotions.iter().rposition(|it| it.timeline == timeline) else {
            return Kept::Unknown;
        };
        let kept = promotions[start..].windows(2).map(|pair| match &pair[1] {
            next if next.lossy => Kept::Unknown,
            next if next.clean_switchover || next.timeline == pair[0].timeline => Kept::Everything,
            _ => Kept::SynchronousCommits,
        });
        kept.min().unwrap_or(Kept::Everything)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Subscription {
    /// Clients have just left this cluster, and it has not subscribed yet.
    Absent,
    /// Its confirmations are final. `can_anchor` requires synchronized tables, and agents that all know anchors.
    Direct { can_anchor: bool },
    /// It reads a stream slot, and needs the password file to connect.
    Anchored {
        has_password: bool,
        has_stream_slot: bool,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// The subscriber may lack changes that the publisher cannot send again.
    ReportGap,
    Continue,
    /// Give the subscription a new copy of the anchor, and then its password.
    RestartFromAnchor,
    /// Make the confirmed changes durable, and then move the anchor past them.
    AdvanceAnchor,
}

pub(super) fn decide(kept: Kept, subscription: Subscription) -> Action {
    use Subscription::{Absent, Anchored, Direct};
    match (kept, subscription) {
        (Kept::Unknown, _) | (Kept::SynchronousCommits, Direct { .. }) => Action::ReportGap,
        (_, Absent | Direct { can_anchor: false }) => Action::Continue,
        (
            _,
            Anchored {
                has_password: true,
                has_stream_slot: true,
            },
        ) => Action::AdvanceAnchor,
        (_, Anchored { .. } | Direct { can_anchor: true }) => Action::RestartFromAnchor,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worst_promotion_since_the_baseline_counts() {
        let crash = |timeline| Promotion {
            timeline,
            ..Promotion::default()
        };
        let clean = |timeline| Promotion {
            clean_switchover: true,
            ..crash(timeline)
        };
        let lossy = |timeline| Promotion {
            lossy: true,
            ..crash(timeline)
        };
        for (history, expected) in [
            (vec![crash(1), lossy(5)], Kept::Everything),
            (vec![crash(5), clean(9)], Kept::Everything),
            (vec![crash(5), crash(9), clean(13)], Kept::SynchronousCommits),
            (vec![crash(5), lossy(9), crash(13)], Kept::Unknown),
            (vec![clean(9)], Kept::Unknown),
        ] {
            assert_eq!(Kept::since(5, &history), expected, "{history:?}");
        }
    }
}
