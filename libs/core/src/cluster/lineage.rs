//! Answers questions about WAL positions and timelines from the history of grants.
//!
//! A grant is the log entry that makes a node the primary (the lease holder) for a new epoch, and reserves a timeline
//! for it. `history` lists the recent grants, each with the node's WAL position at that time.
//!
//! A grant is accepted only if the node has every commit that was acknowledged earlier. So any node that has reached
//! the grant's position has those commits too: on the same timeline it has the same WAL, and on a later granted
//! timeline its WAL comes from a primary that passed the same check. A later failover can rely on such a node, and
//! needs neither that lease holder nor its standbys. See "Reusing a grant as proof" in `docs/safety.md`.

use super::{ClusterState, EpochRecord};
use crate::ids::{DataId, Epoch, NodeId};
use crate::timeline_mark::{TimelineMark, TimelineMarks};
use pg_formats::{ControlFile, ControlState, Position, TimelineId};

impl ClusterState {
    /// Returns whether `timeline` was reserved by a grant, or predates the first grant. Numbers below the oldest
    /// retained grant count as granted; they are behind all retained ones.
    #[must_use]
    pub fn was_granted(&self, timeline: TimelineId) -> bool {
        // Grants up to `granted_before` are from before this cluster became a standby cluster, and prove nothing.
        let relevant_grants = self
            .history
            .iter()
            .filter(|record| record.epoch > self.granted_before);
        let mut granted_timelines = relevant_grants.map(|record| record.timeline);
        granted_timelines.next().is_none_or(|oldest| timeline <= oldest)
            || granted_timelines.any(|granted| granted == timeline)
    }

    /// Returns the mark that the history file of `timeline` must have, if its grant has one.
    #[must_use]
    pub fn mark_of(&self, timeline: TimelineId) -> Option<TimelineMark> {
        let mut grants = self.history.iter();
        grants
            .rfind(|record| record.timeline == timeline && record.epoch > self.granted_before)?
            .mark
            .filter(|_| self.following.is_none())
    }

    /// Returns whether a node with `marks` has another promotion's history file for the granted `timeline`. Only a
    /// copy of the cluster's data lacks the file: PostgreSQL stores it before it enters a timeline.
    #[must_use]
    pub fn is_foreign_timeline(&self, timeline: TimelineId, marks: &TimelineMarks) -> bool {
        let granted_and_found = self.mark_of(timeline).zip(marks.get(&timeline));
        granted_and_found.is_some_and(|(granted, found)| *found != Some(granted))
    }

    /// Returns whether a node may report `position` with its pledge to `epoch`. The coordinator knows only timeline
    /// numbers, so the node itself must verify the mark. It cannot if it may have missed the timeline's grant.
    #[must_use]
    pub fn may_pledge_position(
        &self,
        epoch: Epoch,
        position: Position,
        marks: Option<&TimelineMarks>,
    ) -> bool {
        if position.timeline > self.timeline {
            return epoch <= self.epoch.next();
        }
        match marks {
            Some(marks) => !self.is_foreign_timeline(position.timeline, marks),
            None => self.mark_of(position.timeline).is_none(),
        }
    }

    /// Returns whether `pg_rewind` can tell a node's ungranted timelines from the granted ones. It compares timelines
    /// only by number, so no grant may have reserved any of their numbers.
    ///
    /// `last_good` is the last epoch in whose timeline history the node's data was seen. The ungranted timelines are
    /// those after that epoch's, up to `timeline`. Without `last_good`, only `timeline` itself is checked.
    #[must_use]
    pub fn timelines_are_distinguishable(&self, last_good: Option<Epoch>, timeline: TimelineId) -> bool {
        let last_good_grant =
            last_good.and_then(|epoch| self.history.iter().find(|record| record.epoch == epoch));
        let may_collide = |granted: TimelineId| match last_good_grant {
            Some(last_good_grant) => last_good_grant.timeline < granted && granted <= timeline,
            None => granted == timeline,
        };
        !self.history.iter().any(|record| may_collide(record.timeline))
    }

    /// Returns how many bytes of the WAL up to `end` a node at `position` lacks, or `None` if that is unknown.
    ///
    /// The node's WAL counts only up to the fork of the two timelines. It may have received more from an old primary,
    /// but that WAL is not part of the history.
    #[must_use]
    pub fn missing_bytes(&self, position: Position, end: Position) -> Option<u64> {
        let (mut own, end) = (self.position_in_history(position), self.position_in_history(end));
        if own >= end {
            return Some(0);
        }
        let mut wanted = end;
        while own.timeline != wanted.timeline {
            let later = if own > wanted { &mut own } else { &mut wanted };
            *later = self.fork_of(later.timeline)?;
        }
        Some(end.lsn.bytes_since(own.lsn.min(wanted.lsn)))
    }

    /// Returns the position on its parent at which `timeline` was granted, if the history has that grant.
    fn fork_of(&self, timeline: TimelineId) -> Option<Position> {
        let fork = self.ancestry(timeline).next()?.position;
        fork.filter(|fork| fork.timeline < timeline)
    }

    /// Returns whether the grants prove that the WAL up to `end` includes all WAL up to `position`.
    pub(super) fn is_prefix(&self, position: Position, mut end: Position) -> bool {
        // A timeline includes the position at which it was granted. Follow these back to the timeline of `position`.
        while end.timeline > position.timeline {
            let Some(fork) = self.fork_of(end.timeline) else {
                return false;
            };
            end = fork;
        }
        end.timeline == position.timeline && position.lsn <= end.lsn
    }

    /// Returns whether a node at `position` has every commit that was acknowledged under the rules of `epoch`. It does
    /// if it has reached the position of any later grant that still counts as proof.
    pub(super) fn has_all_commits_of(&self, epoch: Epoch, position: Position) -> bool {
        let later = self.history.iter().filter(|record| record.epoch > epoch);
        later
            .filter(|record| !self.discarded_commits_returned(record))
            .filter_map(|record| record.position)
            .any(|granted_position| granted_position <= position)
    }

    /// Returns whether a node other than `primary` was granted an epoch after `epoch`, at a known position.
    pub(super) fn had_successor(&self, epoch: Epoch, primary: NodeId) -> bool {
        self.history
            .iter()
            .any(|record| record.epoch > epoch && record.holder != primary && record.position.is_some())
    }

    /// Lists the grants of `timeline` and of its ancestors, latest first.
    fn ancestry(&self, timeline: TimelineId) -> impl Iterator<Item = &EpochRecord> {
        let grant_of = |timeline: TimelineId| {
            let mut grants = self.history.iter();
            grants.find(|record| record.epoch > self.granted_before && record.timeline == timeline)
        };
        std::iter::successors(grant_of(timeline), move |grant| {
            let parent = grant.position?.timeline;
            grant_of(parent).filter(|_| parent < grant.timeline)
        })
    }

    /// Returns whether `timeline` began with an accepted loss of commits that the cluster's history has regained. A
    /// position on it ranks above those commits, although it lacks them.
    #[must_use]
    pub fn lacks_returned_commits(&self, timeline: TimelineId) -> bool {
        self.abandoned_fork(timeline).is_some()
    }

    /// Returns `position`, or the fork of its timeline if that lacks returned commits. Compare these to find the node
    /// that keeps the most commits.
    #[must_use]
    pub fn position_in_history(&self, position: Position) -> Position {
        self.abandoned_fork(position.timeline).unwrap_or(position)
    }

    /// Returns whether `position` says how many of the cluster's commits `node` has. It does not on the timeline of a
    /// manual promotion, on one that lacks returned commits, or in the data from before an in-place restore.
    #[must_use]
    pub fn is_on_current_history(&self, node: NodeId, position: Position) -> bool {
        self.was_granted(position.timeline)
            && !self.lacks_returned_commits(position.timeline)
            && self.restores.position_counts(node, position)
    }

    /// Returns the position at which a timeline that lacks returned commits left the cluster's history.
    fn abandoned_fork(&self, timeline: TimelineId) -> Option<Position> {
        // During a recovery, no grant has `self.timeline`.
        let latest = self
            .history
            .back()
            .map_or(self.timeline, |record| record.timeline);
        let is_in_history = |grant: &EpochRecord| self.ancestry(latest).any(|it| it.epoch == grant.epoch);
        self.ancestry(timeline)
            .filter(|grant| self.discarded_commits_returned(grant) && !is_in_history(grant))
            .last()?
            .position
    }

    /// Returns whether `node`, now at `position`, has lost WAL that it had when it received a grant after `epoch`. It
    /// may have confirmed commits of `epoch` in that WAL, so its position no longer proves anything about them.
    pub(super) fn is_behind_its_grant(&self, node: NodeId, position: Position, epoch: Epoch) -> bool {
        self.history
            .iter()
            .any(|record| record.epoch > epoch && record.holder == node && Some(position) < record.position)
    }

    /// Returns whether `node`, a standby at `position`, may have commits that an in-place restore or an accepted loss
    /// has discarded. It keeps them until it is rewound, which needs a running primary.
    #[must_use]
    pub fn has_abandoned_history(&self, node: NodeId, position: Position) -> bool {
        // No grant describes the history of a standby cluster.
        if self.is_standby_cluster() {
            return false;
        }
        let (mut is_loss_accepted, mut is_past_the_fork) = (false, false);
        for grant in &self.history {
            if let Some(fork) = grant.position.filter(|fork| fork.timeline == position.timeline) {
                is_loss_accepted |= grant.may_have_lost_bytes.is_some();
                // A later grant on the same timeline replaces the fork point.
                is_past_the_fork = fork.lsn < position.lsn;
            }
        }
        let was_left = position.timeline < self.timeline;
        (was_left && is_loss_accepted && is_past_the_fork)
            || self.was_skipped_with_a_loss(position.timeline)
            || self.lacks_returned_commits(position.timeline)
            || !self.restores.position_counts(node, position)
    }

    /// Returns whether a loss was accepted after `timeline` began, and the cluster has continued from an earlier one.
    fn was_skipped_with_a_loss(&self, timeline: TimelineId) -> bool {
        let later = || self.history.iter().filter(|grant| grant.timeline > timeline);
        let skips = |grant: &EpochRecord| {
            grant.timeline > timeline && grant.position.is_some_and(|fork| fork.timeline < timeline)
        };
        later().any(|grant| grant.may_have_lost_bytes.is_some())
            && later()
                .next_back()
                .is_some_and(|latest| self.ancestry(latest.timeline).any(skips))
    }

    /// Returns whether commits that `grant` gave up as lost have come back. That happens if a later lease holder was
    /// still on the earlier timeline, and had more of its WAL. A client may have read those commits, so `grant` proves
    /// nothing.
    pub(super) fn discarded_commits_returned(&self, grant: &EpochRecord) -> bool {
        let later = self.history.iter().filter(|record| record.epoch > grant.epoch);
        grant.may_have_lost_bytes.is_some()
            && later.filter_map(|record| record.position).any(|later_position| {
                later_position.timeline < grant.timeline && Some(later_position) > grant.position
            })
    }

    /// Returns whether the control file shows that the server of `node` was writable without a grant: it last ran out
    /// of recovery, on a timeline that is later than any reserved for this node or that no grant reserved.
    #[must_use]
    pub fn wrote_without_a_grant(&self, node: NodeId, control: &ControlFile) -> bool {
        let was_writable = match control.state {
            ControlState::InProduction | ControlState::ShutDown | ControlState::ShuttingDown => true,
            ControlState::InArchiveRecovery
            | ControlState::InCrashRecovery
            | ControlState::ShutDownInRecovery
            | ControlState::StartingUp => false,
        };
        let node_has_grant_from = |timeline: TimelineId| {
            self.history
                .iter()
                .any(|record| record.holder == node && record.timeline >= timeline)
        };
        let timeline = control.newest_timeline();
        was_writable && !(node_has_grant_from(timeline) && self.was_granted(timeline))
    }

    /// Returns whether `data`, reported by the current lease holder, is the data directory with which it was granted
    /// the epoch.
    #[must_use]
    pub fn was_granted_with(&self, data: Option<DataId>) -> bool {
        // The epoch's synchronous rule records the data directory ID of its primary, unless it predates such IDs.
        let current_rule = self.sync.iter().rev().find(|rule| rule.epoch == self.epoch);
        current_rule.is_none_or(|rule| !rule.has_data_ids() || rule.data.get(&rule.primary).copied() == data)
    }
}
