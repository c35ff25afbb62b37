//! Allocation of node IDs and timeline numbers, which only increase. Each grant (the log entry that names a primary)
//! reserves a timeline number for its promotion.
//!
//! A command can contain any number, so an overflow must be rejected instead of causing a panic.
//!
//! PostgreSQL also takes a timeline number when a server is promoted manually, so granted timelines must be
//! recognizable. A grant's timeline has a *mark*, a comment in its history file that names the grant. If it cannot have
//! one, it follows a few unused numbers instead. The *feature level* is the protocol version that all agents
//! understand.

use super::outcome::conflict;
use super::{Cause, ClusterState, EpochChange, Rejected};
use crate::ids::NodeId;
use crate::timeline_mark::{TimelineMark, TimelineMarks};
use pg_formats::TimelineId;
use std::collections::BTreeSet;

/// Returns the node ID that follows `node`.
pub(super) fn next_node_id(node: NodeId) -> Result<u64, Rejected> {
    node.0.checked_add(1).ok_or_else(|| {
        conflict(
            "numbers-used-up",
            format!("no node ID is available after {node}; the cluster must be bootstrapped again"),
        )
    })
}

/// The feature level from which timelines are marked, and therefore consecutive.
const MARK_LEVEL: u64 = 4;
/// The distance to a granted timeline that has no mark, which leaves three numbers unused.
///
/// PostgreSQL gives a manually promoted server the lowest number above those it knows, which is then one that no grant
/// will ever reserve. The number alone therefore identifies that server's WAL and any standby that followed it. This
/// holds for up to three consecutive manual promotions.
const TIMELINE_STEP: u32 = 4;
/// The minimum number of timelines that a promoted standby cluster skips, to stay clear of those that its source
/// cluster may reserve.
pub(super) const SITE_TIMELINE_GAP: u32 = 16 * TIMELINE_STEP;

impl ClusterState {
    /// Returns whether every timeline that this cluster starts from now on is marked, or follows unused numbers.
    #[must_use]
    pub fn marks_timelines(&self) -> bool {
        self.level >= MARK_LEVEL && self.following.is_none()
    }

    /// Returns the mark of the timeline on which the epoch of `change` writes.
    ///
    /// A restored server reads its parent's history file from a repository, and would not copy a mark. So an epoch after
    /// a restore, a recovery or a site promotion has none until one of them has accepted writes.
    pub(super) fn mark_for(&self, change: &EpochChange) -> Option<TimelineMark> {
        let is_first_grant = self.holder.is_none();
        let has_accepted_writes = self.promotion.is_some();
        let can_copy_mark = is_first_grant || has_accepted_writes || self.mark_of(self.timeline).is_some();
        match change.cause {
            // The same primary keeps running on its timeline.
            Cause::PledgeRepair => self.mark_of(self.timeline),
            Cause::Adoption | Cause::Restore | Cause::Recovery => None,
            Cause::Creation
            | Cause::Failover
            | Cause::Switchover
            | Cause::ManualFailover
            | Cause::Start
            | Cause::Renewal => (self.marks_timelines() && can_copy_mark).then_some(TimelineMark {
                epoch: self.epoch.next(),
                at: change.at,
            }),
        }
    }

    /// Returns the distance to the next granted timeline, if that has no mark.
    ///
    /// The source cluster does not learn of a standby cluster's promotion, and may promote a server too. With the same
    /// timeline number, servers would confuse the two histories. Two standby clusters may also be promoted, so the
    /// distance depends on the cluster ID.
    fn timeline_step(&self) -> u32 {
        // `following` is set in a standby cluster.
        match self.following {
            // Agents at feature level 0 use the next number, and all agents must compute the same one.
            None if self.level == 0 => 1,
            None => TIMELINE_STEP,
            Some(_) => {
                let id_checksum = self
                    .cluster_id
                    .bytes()
                    .fold(0_u32, |sum, byte| sum.wrapping_add(u32::from(byte)));
                SITE_TIMELINE_GAP + id_checksum % SITE_TIMELINE_GAP
            }
        }
    }

    /// Removes the timelines of manual promotions from `timelines`. This state may lack the latest grants, so beyond
    /// its own timeline a grant is recognized by its mark in `marks`, or by the unused numbers before it.
    #[must_use]
    pub fn granted_among(
        &self,
        mut timelines: BTreeSet<TimelineId>,
        marks: &TimelineMarks,
    ) -> BTreeSet<TimelineId> {
        let mut last_grant = self.timeline;
        timelines.retain(|&timeline| {
            let is_marked = marks.get(&timeline).is_some_and(Option::is_some);
            let follows_unused_numbers = timeline.0.saturating_sub(last_grant.0) >= self.timeline_step();
            let is_later_grant = (is_marked && timeline > last_grant) || follows_unused_numbers;
            if is_later_grant {
                last_grant = timeline;
            }
            // A standby cluster (`following`) gets its timelines from its source, so it keeps all of them.
            is_later_grant || self.following.is_some() || self.was_granted(timeline)
        });
        timelines
    }

    /// Reserves a timeline above every known one, so that no two promotions share a number.
    pub(super) fn timeline_after(&self, change: &EpochChange) -> Result<TimelineId, Rejected> {
        // `released` holds what each node reported when it committed to the new epoch.
        let positions = change.released.values().filter_map(|release| release.position);
        // Level 0 agents do not know `newest_timeline`.
        let newest_known = change
            .released
            .values()
            .filter_map(|release| release.newest_timeline.filter(|_| self.level > 0));
        let highest = positions
            .map(|position| position.timeline)
            .chain(newest_known)
            .fold(self.timeline, TimelineId::max);
        let step = match self.mark_for(change) {
            Some(_) => 1,
            None => self.timeline_step(),
        };
        highest.0.checked_add(step).map(TimelineId).ok_or_else(|| {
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
