//! Explains in the agent's log why the cluster has no primary. Nothing here affects a decision.
//!
//! A *check* (`Reason`) is one condition that `pgctl explain` shows. It is `open` if it passed, and `found` is its
//! detail. `holder` is the node that was chosen as primary for the current *epoch*. It must keep renewing its *lease*
//! with the voters, each of which then *promises* to support no other primary for a fixed time.

use super::failover::{self, Assessment, PLEDGE_RETRY_INTERVAL};
use super::{ClusterAction, CoordinatorView};
use crate::Decision;
use agent_core::catalog::check;
use agent_core::ids::NodeId;
use agent_core::reason::Reason;
use agent_core::time::MonoTime;
use std::time::Duration;

/// A change of primary that takes less than this is not worth a line.
const QUIET_PERIOD: Duration = Duration::from_secs(1);
/// Every failover passes through several checks. One that blocks for less than this is not worth a line either.
const BRIEF_CHECK: Duration = Duration::from_millis(500);
/// How often an unchanged check is logged again.
const REPEAT_INTERVAL: Duration = Duration::from_secs(5);

/// The check that keeps the cluster from having a primary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Blocker {
    pub check: Reason,
    /// How much longer the check blocks; `None` if it waits for an event, which the check's hint names.
    pub remaining: Option<Duration>,
}

impl Blocker {
    /// Returns the blocker on a node that receives no lease renewals and knows no Raft leader.
    #[must_use]
    pub fn no_raft_leader() -> Blocker {
        Blocker::until_resolved(check::OLD_HOLDER_IS_FENCED.blocked(
            "this node receives no lease renewals, and knows no Raft leader that could coordinate a failover",
            "Start the agents of a majority of the voters, or restore the network between them.",
        ))
    }

    fn until_resolved(check: Reason) -> Blocker {
        Blocker {
            check,
            remaining: None,
        }
    }
}

/// Returns what blocks writes after `decision`. Returns `None` if there is a primary, or none is expected.
#[must_use]
pub fn blocker(view: &CoordinatorView<'_>, decision: &Decision<ClusterAction>) -> Option<Blocker> {
    let holder = view.state.holder?;
    match failover::assess(view, holder) {
        Assessment::Ended(_) => Some(failover_blocker(view, decision)),
        _ if view.state.promotion.is_none() => Some(promotion_blocker(view, holder)),
        Assessment::Serving | Assessment::Unknown(_) => expiring_lease(view, holder),
    }
}

fn failover_blocker(view: &CoordinatorView<'_>, decision: &Decision<ClusterAction>) -> Blocker {
    let failed = decision.reasons.iter().find(|reason| !reason.open).cloned();
    let check = failed.unwrap_or_else(|| {
        check::NEXT_EPOCH_GRANTED.waiting(
            format!("the coordinator is at step \"{}\"", decision.rule),
            "Wait for the coordinator to grant the next epoch.",
        )
    });
    // An earlier wakeup only repeats a request, and does not end the wait.
    let wakeup = decision.wake_at.as_ref().map(|(at, _)| at.since(view.now));
    Blocker {
        check,
        remaining: wakeup.filter(|wait| *wait > PLEDGE_RETRY_INTERVAL),
    }
}

/// Explains why the node that was granted the epoch does not accept writes yet.
fn promotion_blocker(view: &CoordinatorView<'_>, holder: NodeId) -> Blocker {
    let name = view.name(holder);
    let report = view.fresh_report(holder);
    if let Some(blocked) = report.and_then(|report| report.explain.iter().find(|reason| !reason.open)) {
        let found = format!("node \"{name}\": {}", blocked.found);
        return Blocker::until_resolved(Reason {
            found,
            ..blocked.clone()
        });
    }
    let detail = match report {
        Some(_) => format!("node \"{name}\" is being promoted, or its first commit waits for a standby"),
        None => format!("node \"{name}\" was chosen as primary, but is not reporting"),
    };
    let hint = format!("Wait for node \"{name}\". Another node is chosen if its lease expires.");
    Blocker::until_resolved(check::SERVER_WORKS.blocked(detail, hint))
}

/// Explains the wait for the voters' promises, once the primary has missed two renewals.
fn expiring_lease(view: &CoordinatorView<'_>, holder: NodeId) -> Option<Blocker> {
    let voter = view.fresh_report(view.me)?.voter;
    let renewal_is_overdue = voter
        .silent_for
        .is_none_or(|silence| silence > view.state.settings.timing.renew() * 2);
    if !renewal_is_overdue || failover::holder_is_healthy(view, holder) {
        return None;
    }
    Some(Blocker {
        check: check::LEASE_OVER.waiting(
            format!(
                "node \"{}\" is not renewing its lease with this voter",
                view.name(holder)
            ),
            "Failover starts when the promises of a majority of the voters have expired.",
        ),
        remaining: Some(voter.bound_for).filter(|left| !left.is_zero()),
    })
}

/// Decides when a blocker is logged: when a new check has lasted for a moment, and periodically.
#[derive(Debug, Clone, Default)]
pub struct OutageLog {
    /// When the outage began.
    since: Option<MonoTime>,
    /// The check that is blocking, and when it began to.
    current: Option<TimedCheck>,
    /// The check in the last log line, and when that was written.
    logged: Option<TimedCheck>,
}

#[derive(Debug, Clone)]
struct TimedCheck {
    id: String,
    at: MonoTime,
}

impl OutageLog {
    /// Records the current blocker. If a line is due, returns how long there has been no primary.
    pub fn record(&mut self, blocker: Option<&Blocker>, now: MonoTime) -> Option<Duration> {
        let Some(blocker) = blocker else {
            *self = OutageLog::default();
            return None;
        };
        let start = *self.since.get_or_insert(now);
        let outage = now.since(start);
        let id = &blocker.check.id;
        let check_now = || TimedCheck {
            id: id.clone(),
            at: now,
        };
        // Another check restarts the time.
        self.current.take_if(|current| current.id != *id);
        let blocks_since = self.current.get_or_insert_with(check_now).at;

        let is_new = self.logged.as_ref().is_none_or(|logged| logged.id != *id);
        let last_line = self.logged.as_ref().map_or(start, |logged| logged.at);
        let is_due =
            (is_new && now.since(blocks_since) >= BRIEF_CHECK) || now.since(last_line) >= REPEAT_INTERVAL;
        if outage < QUIET_PERIOD || !is_due {
            return None;
        }
        self.logged = Some(check_now());
        Some(outage)
    }
}
