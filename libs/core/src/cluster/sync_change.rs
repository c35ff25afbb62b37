//! Applies the two log entries that change the synchronous rule, which states how many (`k`) of which standbys must
//! confirm a commit.
//!
//! `SyncBegin` adds the new rule before the server uses it. `SyncDone` removes the old rules once their commits also
//! satisfy the new one. In between, a failover must satisfy both. See "Changing the rule" in `docs/safety.md`.
//!
//! Only the primary (`holder`) of the current epoch, its numbered term, may change the rule. In the released error ID
//! `sync-walk-overtaken`, `walk` means such a change.

use super::outcome::{Outcome, conflict};
use super::{Applied, ClusterState, EventKind, SyncRule, UPGRADE_LEVEL};
use crate::time::WallTime;

impl ClusterState {
    /// Adds `rule`, provided that `after` is still the latest rule.
    pub(super) fn sync_begin(&mut self, rule: &SyncRule, after: &SyncRule, at: WallTime) -> Outcome {
        if rule.epoch != self.epoch || Some(rule.primary) != self.holder || self.sync.last() != Some(after) {
            return Err(conflict(
                "sync-walk-overtaken",
                "the synchronous set was changed concurrently",
            ));
        }
        if self.sync.last() == Some(rule) {
            return Ok(Applied::Unchanged);
        }
        self.sync.push(rule.clone());
        if self.sync_change_number().is_some() {
            self.sync_changes += 1;
        }
        let text = if rule.k == 0 {
            "no synchronous standby is left: commits do not wait for replication, and automatic \
             failover is unavailable"
                .to_owned()
        } else {
            let members: Vec<String> = rule.members.iter().map(|node| self.name_of(*node)).collect();
            format!(
                "changing synchronous standbys to ANY {} ({})",
                rule.k,
                members.join(", ")
            )
        };
        self.record_event(
            at,
            if rule.k == 0 {
                EventKind::SyncDegraded
            } else {
                EventKind::SyncChanging
            },
            text,
        );
        Ok(Applied::Done)
    }

    /// Returns the number of the latest change of the synchronous rule; `None` if some agents do not support these
    /// numbers.
    #[must_use]
    pub fn sync_change_number(&self) -> Option<u64> {
        (self.level >= UPGRADE_LEVEL).then_some(self.sync_changes)
    }

    /// Makes `rule` the only rule, provided that it and `change_number` belong to the latest change.
    pub(super) fn sync_done(&mut self, rule: &SyncRule, change_number: Option<u64>, at: WallTime) -> Outcome {
        let is_latest_change = self
            .sync_change_number()
            .is_none_or(|newest| change_number == Some(newest));
        if self.sync.last() != Some(rule) || rule.epoch != self.epoch || !is_latest_change {
            return Err(conflict(
                "sync-walk-overtaken",
                "the synchronous set was changed concurrently",
            ));
        }
        if self.sync.len() == 1 {
            return Ok(Applied::Unchanged);
        }
        self.sync = vec![rule.clone()];
        self.record_event(at, EventKind::SyncChanged, self.synchronous_standby_names(rule));
        Ok(Applied::Done)
    }
}
