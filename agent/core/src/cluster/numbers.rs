//! Numbers that only go up: those of members, and of timelines. A command may hold any number, and must stop nobody.

use super::apply::conflict;
use super::{ClusterState, EpochChange, Rejected};
use crate::ids::NodeId;
use crate::pg::TimelineId;

/// The number of the member after `node`.
pub(super) fn number_after(node: NodeId) -> Result<u64, Rejected> {
    node.0.checked_add(1).ok_or_else(|| {
        conflict(
            "numbers-used-up",
            format!("no node ID is available after {node}; the cluster must be bootstrapped again"),
        )
    })
}

/// Between two grants some numbers stay free. PostgreSQL gives a server that somebody promotes by hand the lowest number above those that it
/// knows, which is then one of them: no grant has it, nor will have it. So what was written there, and whoever followed that server, is told
/// from the cluster's own. It holds for three such promotions in a row, each of a server that had followed the one before.
const STEP: u32 = 4;
/// How far a cluster that takes over from another one steps away from what that one may count up to by itself.
const APART: u32 = 16 * STEP;

impl ClusterState {
    /// The other site knows nothing of the promotion here, and may have one of its own: the same number for both would have a server take
    /// the WAL of one for that of the other. Two copies of one cluster may take over as well, and differ in their ids.
    fn step(&self) -> u32 {
        match self.following {
            // An agent of level 0 takes the next one, and must come to the same number.
            None if self.level == 0 => 1,
            None => STEP,
            Some(_) => {
                let id = self
                    .cluster_id
                    .bytes()
                    .fold(0_u32, |sum, byte| sum.wrapping_add(u32::from(byte)));
                APART + id % APART
            }
        }
    }

    /// A number of its own for each promotion: two promotions from one timeline must never share one.
    pub(super) fn timeline_after(&self, change: &EpochChange) -> Result<TimelineId, Rejected> {
        let told = change.released.values().filter_map(|release| release.position);
        // An agent of level 0 does not know these.
        let used = change
            .released
            .values()
            .filter_map(|release| release.newest_timeline.filter(|_| self.level > 0));
        let highest = told
            .map(|position| position.timeline)
            .chain(used)
            .fold(self.timeline, TimelineId::max);
        highest.0.checked_add(self.step()).map(TimelineId).ok_or_else(|| {
            conflict(
                "timelines-used-up",
                format!(
                    "a node reports timeline {highest}, and no higher timeline ID is available; move \
                     its data directory away to reinitialize it"
                ),
            )
        })
    }
}
