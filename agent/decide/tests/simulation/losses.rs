//! Tracks acknowledged commits in the simulation, and checks which of them a new primary may lack.
//!
//! None may be lost unless the grant (the log entry that names the new primary and starts its term, or epoch) allows
//! it. In `async` mode, the loss that the cluster could have known about must not exceed `max_lag_bytes`. If an
//! operator accepts data loss, there is no limit.

use crate::clock::{MS, Time};
use crate::wal::WalPoint;
use crate::world::World;
use agent_core::cluster::{Cause, ClusterState, EpochChange};
use agent_core::ids::Epoch;
use std::collections::BTreeMap;

/// The maximum age of a primary's last reported end of WAL when it fails. Later writes are unknown to the cluster.
const MAX_REPORT_AGE: Time = 1_500 * MS;

/// The loss that one grant allows. The order matters: `Anything` is greater than every number of bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum AllowedLoss {
    Bytes(u64),
    Anything,
}

/// A commit that a client saw succeed: its position in the WAL, and when it was acknowledged.
#[derive(Debug, Clone, Copy)]
struct Acknowledged {
    point: WalPoint,
    at: Time,
}

#[derive(Debug, Default)]
pub struct Losses {
    /// The commits that must survive, in order.
    kept: Vec<Acknowledged>,
    /// The loss that each grant since the last promotion allows.
    allowed: BTreeMap<Epoch, AllowedLoss>,
    /// The latest epoch whose grant allows a loss.
    latest_lossy_epoch: Epoch,
    /// The latest epoch whose accepted data loss also applies to the next grant, whatever the feature level is by then.
    loss_carries_over: Option<Epoch>,
}

impl Losses {
    /// Every later primary must have the WAL up to `point`.
    pub fn require(&mut self, point: WalPoint, at: Time) {
        self.kept.push(Acknowledged { point, at });
    }

    /// Records the loss that the grant `change` allows. `before` is the cluster state to which the grant is applied.
    pub fn granted(&mut self, before: &ClusterState, change: &EpochChange) {
        let epoch = before.epoch.next();
        let operator_accepted = change.cause == Cause::ManualFailover && change.may_lose_bytes.is_some();
        // At feature level 0, synchronous rules list only node names, so they forget earlier acknowledgments once a
        // loss is accepted (docs/safety.md, section 6). The accepted loss then carries over to the following grants,
        // until an epoch has had a write acknowledged by the synchronous set, which sets `promotion`.
        let loss_carries_over = self.loss_carries_over == Some(before.epoch) && before.promotion.is_none();
        if (operator_accepted && before.level == 0) || loss_carries_over {
            self.loss_carries_over = Some(epoch);
        }
        let allowed = match change.may_lose_bytes {
            _ if operator_accepted || loss_carries_over => AllowedLoss::Anything,
            Some(bytes) => AllowedLoss::Bytes(before.settings.max_lag_bytes.max(bytes)),
            None => return,
        };
        self.allowed.insert(epoch, allowed);
        self.latest_lossy_epoch = epoch;
    }
}

impl World {
    /// A committed restore discards exactly the commits after its recovery target.
    pub fn discard_commits_after(&mut self, target: WalPoint) {
        let losses = &mut self.checks.losses;
        losses
            .kept
            .retain(|commit| self.wal.contains(target, commit.point));
        losses.require(target, self.now);
    }

    /// Checks that `node` has every commit that must survive. `reader` names the program that reads its data.
    pub fn check_has_every_commit(&mut self, node: usize, reader: &str) {
        let end = self.nodes[node].server.position();
        let has = |commit: &Acknowledged| end.is_some_and(|end| self.wal.contains(end, commit.point));
        if !self.checks.losses.kept.iter().all(has) {
            self.violation(&format!(
                "lost: {reader} reads n{}, which lacks acknowledged commits",
                node + 1
            ));
        }
    }

    /// Checks that the latest primary has a newly acknowledged commit, and records that the commit must survive.
    pub fn check_commit_kept(&mut self, node: usize, point: WalPoint) {
        let epoch = self.nodes[node].server.epoch;
        // Only the lease stops an asynchronous primary from acknowledging more commits. So ignore the commit if a later
        // grant allows a loss and nothing enforces this server's lease (`unguarded`).
        if self.checks.losses.latest_lossy_epoch > epoch && self.nodes[node].unguarded {
            return;
        }
        // If a later epoch has already promoted a server, the commit must be somewhere on that promotion's WAL branch.
        if let Some((newest, branch)) = self.checks.newest
            && newest > epoch
        {
            let end = WalPoint {
                branch,
                lsn: u64::MAX,
            };
            if !self.wal.contains(end, point) {
                self.violation(&format!(
                    "lost: n{} acknowledges {point:?} in epoch {epoch}, but epoch {newest} lacks it",
                    node + 1
                ));
            }
        }
        self.checks.losses.require(point, self.now);
    }

    /// Checks the commits that are lost by a promotion in `epoch` at `point`. The promotion may happen late, after the
    /// next grant.
    pub fn check_nothing_lost(&mut self, epoch: Epoch, point: WalPoint) {
        // This promotion uses up the allowances of all grants through `epoch`. Those of later grants remain.
        let later = self.checks.losses.allowed.split_off(&epoch.next());
        let allowed = std::mem::replace(&mut self.checks.losses.allowed, later);
        let (lost, kept): (Vec<_>, Vec<_>) = std::mem::take(&mut self.checks.losses.kept)
            .into_iter()
            .partition(|commit| !self.wal.contains(point, commit.point));
        self.checks.losses.kept = kept;
        let (Some(first), Some(last)) = (lost.first(), lost.last()) else {
            return;
        };
        // The allowed losses of consecutive grants add up. `None` means that there is no limit.
        let max_lost_bytes = match allowed.values().max() {
            None => {
                self.violation(&format!(
                    "lost: the new primary at {point:?} does not have {:?}",
                    first.point
                ));
                return;
            }
            Some(AllowedLoss::Anything) => None,
            Some(AllowedLoss::Bytes(_)) => Some(
                allowed
                    .values()
                    .map(|allowed| match allowed {
                        AllowedLoss::Bytes(bytes) => *bytes,
                        AllowedLoss::Anything => 0,
                    })
                    .sum::<u64>(),
            ),
        };
        let Some(max_lost_bytes) = max_lost_bytes else {
            self.coverage.count("an operator accepted the loss of commits");
            return;
        };
        self.coverage
            .count("an asynchronous failover lost commits within max_lag_bytes");
        // The primary may keep committing after its last report, until its lease ends. Those commits do not count
        // toward the limit.
        // `promise_limit` is the longest lease that a voter may have promised to support.
        let longest_lease = self.nodes.iter().map(|node| node.disk.promise_limit).max();
        let unreported_window = MAX_REPORT_AGE
            + longest_lease.map_or(0, |longest_lease| {
                Time::try_from(longest_lease.as_micros()).unwrap_or(Time::MAX)
            });
        // Find the newest lost commit that is old enough for the primary to have reported it.
        let last_knowable = lost
            .iter()
            .rev()
            .find(|commit| commit.at + unreported_window < last.at);
        let bytes = last_knowable.map_or(0, |commit| self.wal.missing(point, commit.point));
        if bytes > max_lost_bytes {
            self.violation(&format!(
                "lost: the new primary at {point:?} lacks {bytes} bytes that the cluster could have known about; the limit is {max_lost_bytes}"
            ));
        }
    }
}
