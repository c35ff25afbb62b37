//! Whose WAL counts: the timelines that grants have reserved, and what a position on them proves.
//!
//! Where a grant says that its holder stood at `F`, the holder had everything that was acknowledged before. Whoever stands at
//! `F` or further has the same: on `F`'s own timeline it has all up to there; on a later one that a grant reserved, its WAL
//! comes from a holder whose own grant has passed the gate. So a grant's position is a proof that later gates build on, whoever
//! brings it, and it needs neither the holder nor its standbys.

use super::{Cause, ClusterState, EpochRecord};
use crate::ids::{DataId, Epoch, NodeId};
use crate::pg::{ControlFile, ControlState, Position, TimelineId};

impl ClusterState {
    /// Whether what lies on `timeline` was written under a grant, or before the first. Numbers below the oldest grant that is
    /// remembered are taken for that; they are behind everything that is.
    #[must_use]
    pub fn was_granted(&self, timeline: TimelineId) -> bool {
        let on_this_line = self
            .history
            .iter()
            .filter(|record| record.epoch > self.granted_before);
        let mut known = on_this_line.map(|record| record.timeline);
        known.next().is_none_or(|oldest| timeline <= oldest) || known.any(|granted| granted == timeline)
    }

    /// Whether data that were written without a grant, up to `timeline`, can be told from the cluster's by the numbers of their
    /// timelines, which is all that `pg_rewind` goes by. `last_good`: the last epoch on whose line they were seen; without it the
    /// last number has to do.
    #[must_use]
    pub fn numbers_tell_apart(&self, last_good: Option<Epoch>, timeline: TimelineId) -> bool {
        let good = last_good.and_then(|epoch| self.history.iter().find(|record| record.epoch == epoch));
        let may_be_common = |granted: TimelineId| match good {
            Some(good) => good.timeline < granted && granted <= timeline,
            None => granted == timeline,
        };
        !self.history.iter().any(|record| may_be_common(record.timeline))
    }

    /// How much of the WAL up to `end` whoever stands at `here` lacks, bytes; `None` where that cannot be told.
    ///
    /// Of a later timeline he has nothing, and of his own only what its next holder had when he was granted the next: a standby may have
    /// received more from a primary that was left behind, and is as far from the end with it as without.
    #[must_use]
    pub fn lacks(&self, here: Position, end: Position) -> Option<u64> {
        if here >= end {
            return Some(0);
        }
        let mut shared = here.lsn;
        if here.timeline < end.timeline {
            let forks = self.history.iter().filter(|record| {
                let between = here.timeline < record.timeline && record.timeline <= end.timeline;
                between && record.cause != Cause::PledgeRepair
            });
            let mut known = false;
            for fork in forks {
                known = true;
                shared = shared.min(fork.position?.lsn);
            }
            if !known {
                return None;
            }
        }
        Some(end.lsn.bytes_since(shared))
    }

    /// Whether whoever stands at `position` has every commit that was acknowledged under the rules of `epoch`.
    pub(super) fn has_all_of(&self, epoch: Epoch, position: Position) -> bool {
        let later = self.history.iter().filter(|record| record.epoch > epoch);
        later
            .filter(|record| !self.was_taken_back(record))
            .filter_map(|record| record.position)
            .any(|floor| floor <= position)
    }

    /// Whether `node` has lost WAL with which it received a grant after `epoch`. It may have acknowledged commits of
    /// `epoch` in that WAL, so its pledge no longer proves anything about them.
    pub(super) fn is_behind_its_grant(&self, node: NodeId, position: Position, epoch: Epoch) -> bool {
        self.history
            .iter()
            .any(|record| record.epoch > epoch && record.holder == node && Some(position) < record.position)
    }

    /// Whether a grant accepted a loss that never came about: a later holder had more of the line before it. What was given up is
    /// there again, and somebody may have read it.
    fn was_taken_back(&self, grant: &EpochRecord) -> bool {
        let later = self.history.iter().filter(|record| record.epoch > grant.epoch);
        grant.may_have_lost_bytes.is_some()
            && later
                .filter_map(|record| record.position)
                .any(|had| had.timeline < grant.timeline && Some(had) > grant.position)
    }

    /// Whether the server of `node` was writable without a grant, by what its control file says of its last run: out of
    /// recovery, on a timeline that is later than any that was reserved for this node, or that was reserved for nobody.
    #[must_use]
    pub fn wrote_without_a_grant(&self, node: NodeId, control: &ControlFile) -> bool {
        let was_writable = match control.state {
            ControlState::InProduction | ControlState::ShutDown | ControlState::ShuttingDown => true,
            ControlState::InArchiveRecovery
            | ControlState::InCrashRecovery
            | ControlState::ShutDownInRecovery
            | ControlState::StartingUp => false,
        };
        let granted = |timeline: TimelineId| {
            self.history
                .iter()
                .any(|record| record.holder == node && record.timeline >= timeline)
        };
        let timeline = control.newest_timeline();
        was_writable && !(granted(timeline) && self.was_granted(timeline))
    }

    /// Whether `data`, found on the newest epoch's holder, is the data directory that it was granted the epoch with.
    #[must_use]
    pub fn was_granted_with(&self, data: Option<DataId>) -> bool {
        let granted = self.sync.iter().rev().find(|rule| rule.epoch == self.epoch);
        granted.is_none_or(|rule| !rule.names_data() || rule.data.get(&rule.primary).copied() == data)
    }
}
