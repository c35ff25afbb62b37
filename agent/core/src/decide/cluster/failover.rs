//! Failover: detects the end of the lease, collects pledges, evaluates the promotion gate and proposes the grant.

use super::{ClusterAction, CoordinatorView, Round, candidate, stonith};
use crate::cluster::{Cause, EpochChange, SwitchoverPhase, SyncRule, gate};
use crate::decide::Decision;
use crate::ids::{Epoch, NodeId};
use crate::reason::Reason;
use crate::view::FenceReceipt;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long the coordinator waits for the pledges of responsive nodes once it could proceed without them.
const WAIT_FOR_ANSWERS: Duration = Duration::from_millis(300);
/// How long the target of a switchover, or the only standby with the logical slots, may take to pledge.
const WAIT_FOR_TARGET: Duration = Duration::from_secs(5);
/// A node that has reported within this time is expected to reply.
const WELL: Duration = Duration::from_millis(750);
/// How long to wait for enough pledges before repeating the request.
const ASK_AGAIN: Duration = Duration::from_millis(300);
/// The maximum age of a reply about a promise, or of a report about the lease.
const BOUND_FRESH: Duration = Duration::from_millis(1_000);
/// After an outage, a suspended primary has this long to resume its lease.
const FIRST_CHANCE: Duration = Duration::from_millis(500);

/// Whether the current epoch has ended.
pub(super) enum Assessment<'a> {
    Serving,
    /// Not known yet. The decision polls the voters.
    Unknown(Decision<ClusterAction>),
    Ended(EndedEpoch<'a>),
}

/// An epoch whose lease holder has proved that its server has stopped, or to which a majority of the voters is no
/// longer bound.
pub(super) struct EndedEpoch<'a> {
    pub holder: NodeId,
    pub round: Option<&'a Round>,
    next: Epoch,
    receipt: Option<FenceReceipt>,
}

impl EndedEpoch<'_> {
    /// Asks every member for a pledge.
    pub fn ask(&self, rule: &str) -> Decision<ClusterAction> {
        let wait_for = self
            .receipt
            .and_then(|receipt| receipt.clean_end)
            .map(|end| end.lsn);
        let action = ClusterAction::AskRelease {
            epoch: self.next,
            receipt: self.receipt,
            wait_for,
        };
        Decision::act(rule, action)
    }

    /// Repeats the pledge request of `round` once the retry interval has passed.
    pub fn ask_again(&self, view: &CoordinatorView<'_>, round: &Round) -> Decision<ClusterAction> {
        if view.now.since(round.asked) >= ASK_AGAIN {
            return self.ask("ask-release-again");
        }
        Decision::rest("wait-for-pledges").again(round.asked.plus(ASK_AGAIN), "ask for pledges again")
    }
}

pub(super) fn assess<'a>(view: &'a CoordinatorView<'_>, holder: NodeId) -> Assessment<'a> {
    let next = view.state.epoch.next();
    // A receipt from an earlier incarnation is void once the restarted agent holds the lease.
    let receipt = view
        .memory
        .receipt
        .filter(|receipt| receipt.epoch == view.state.epoch)
        .filter(|receipt| !(holder_is_well(view, holder) && is_older(view, receipt, holder)));
    let round = view.memory.round.as_ref().filter(|round| round.epoch == next);
    // A round without a majority is void once the lease holder is healthy again.
    let round = round.filter(|round| {
        let released: BTreeSet<NodeId> = round.released.keys().copied().collect();
        receipt.is_some() || view.state.voters.majority(&released) || !holder_is_well(view, holder)
    });
    if receipt.is_none() && round.is_none() {
        // A new lease holder needs time for its first renewal. No voter is bound to it until then.
        if epoch_is_young(view) {
            return Assessment::Serving;
        }
        if !lease_over(view) {
            return ask_if_silent(view).map_or(Assessment::Serving, Assessment::Unknown);
        }
    }
    Assessment::Ended(EndedEpoch {
        holder,
        round,
        next,
        receipt,
    })
}

/// Promotes a new primary.
pub(super) fn replace(view: &CoordinatorView<'_>, ended: &EndedEpoch<'_>) -> Decision<ClusterAction> {
    if let Some(decision) = hold_back(view, ended) {
        return decision;
    }
    let name = view.name(ended.holder);
    let why = match ended.receipt.map(|receipt| receipt.clean_end) {
        Some(Some(end)) => format!("{name} was shut down cleanly at {end}"),
        Some(None) => format!("PostgreSQL on node \"{name}\" was stopped"),
        None => format!("the lease of node \"{name}\" expired"),
    };
    let decision = match ended.round {
        None => ended.ask("begin-release"),
        Some(round) => grant_or_wait(view, round, &why, |rule| ended.ask(rule)),
    };
    stonith::beside(view, ended.holder, ended.round, decision)
}

fn grant_or_wait(
    view: &CoordinatorView<'_>,
    round: &Round,
    why: &str,
    ask: impl Fn(&str) -> Decision<ClusterAction>,
) -> Decision<ClusterAction> {
    let waited = view.now.since(round.asked);
    // Do not wait for a lease holder whose lease expired without a receipt. Its failure caused this round.
    let well: BTreeSet<NodeId> = round
        .pending
        .iter()
        .copied()
        .filter(|node| view.reports.fresh(*node, view.now, WELL).is_some())
        .filter(|node| view.memory.receipt.is_some() || view.state.holder != Some(*node))
        .collect();
    let again = round.asked.plus(ASK_AGAIN);
    let Some(change) = candidate::best_grant(view, round, why) else {
        let reason = Reason::shut(
            "target-is-furthest",
            "failover is waiting for a data node to pledge and report its WAL position",
            "Agents start PostgreSQL and report automatically. If this persists, check the agent logs \
             on the data nodes.",
        );
        if waited >= ASK_AGAIN {
            return ask("ask-release-again").because(reason);
        }
        return Decision::wait("wait-for-pledges", reason).again(again, "ask for pledges again");
    };
    let gates = gate::check(&view.state, &change);
    if !gate::is_open(&gates) {
        let decision = if waited >= ASK_AGAIN {
            ask("ask-release-again")
        } else {
            Decision::rest("wait-for-the-gate")
        };
        return Decision {
            reasons: gates,
            ..decision
        }
        .again(again, "ask for pledges again");
    }
    if let Some(why) = candidate::lacks_watchdog(view, change.to) {
        let name = view.name(change.to);
        let reason = Reason::shut(
            "watchdog-armed",
            format!("node \"{name}\" requires a watchdog, but cannot arm one: {why}"),
            format!(
                "Fix the watchdog device on node \"{name}\", or set fencing.watchdog = \"automatic\" \
                 there and restart the agent."
            ),
        );
        return Decision::wait("wait-for-a-watchdog", reason).again(again, "ask for pledges again");
    }
    let has_position = |node: &NodeId| {
        round
            .released
            .get(node)
            .is_some_and(|release| release.position.is_some())
    };
    let awaits_slots = view.now.since(round.started) < WAIT_FOR_TARGET
        && candidate::awaited_for_slots(view, round, change.to).is_some();
    if awaits_slots || candidate::returning(view).is_some_and(|node| !has_position(&node)) {
        let decision = if waited >= ASK_AGAIN {
            ask("ask-release-again")
        } else {
            Decision::rest("wait-for-the-logical-slots")
        };
        return decision.again(again, "ask for pledges again");
    }
    if let Some(decision) = wait_for_target(view, round, &change, waited, &ask) {
        return decision;
    }
    if !well.is_empty() && view.now.since(round.started) < WAIT_FOR_ANSWERS {
        // Their positions may be ahead, and they would enlarge the next synchronous set.
        let until = round.started.plus(WAIT_FOR_ANSWERS);
        return Decision {
            reasons: gates,
            ..Decision::rest("wait-for-answers")
        }
        .again(until, "continue without the missing responses");
    }
    Decision {
        reasons: gates.clone(),
        ..Decision::act("grant-epoch", view.grant(change, &gates))
    }
}

/// In a switchover, waits for the operator's target. Another node is chosen only if the target has pledged and is
/// behind, or does not pledge in time.
fn wait_for_target(
    view: &CoordinatorView<'_>,
    round: &Round,
    change: &EpochChange,
    waited: Duration,
    ask: impl Fn(&str) -> Decision<ClusterAction>,
) -> Option<Decision<ClusterAction>> {
    let target = view
        .state
        .switchover
        .as_ref()
        .filter(|running| running.epoch == view.state.epoch && running.phase == SwitchoverPhase::Stopping)?
        .to;
    // The target of an in-place restart is the primary itself. If it did not shut down cleanly, it may be gone.
    let stopped = change.receipt.is_some_and(|receipt| receipt.clean_end.is_some());
    if view.state.holder == Some(target) && !stopped {
        return None;
    }
    let answered = round
        .released
        .get(&target)
        .is_some_and(|release| release.position.is_some());
    if change.to == target || answered || view.now.since(round.started) >= WAIT_FOR_TARGET {
        return None;
    }
    let reason = Reason::shut(
        "target-is-furthest",
        format!("target node \"{}\" has not pledged yet", view.name(target)),
        format!(
            "If the target does not pledge within {} s, another node is promoted.",
            WAIT_FOR_TARGET.as_secs()
        ),
    );
    if waited >= ASK_AGAIN {
        return Some(ask("ask-the-target-again").because(reason));
    }
    let again = round.asked.plus(ASK_AGAIN);
    Some(Decision::wait("wait-for-the-target", reason).again(again, "ask the target again"))
}

fn epoch_is_young(view: &CoordinatorView<'_>) -> bool {
    view.memory
        .epoch_since
        .is_none_or(|since| view.now.since(since) < view.state.settings.timing.promise())
}

fn is_older(view: &CoordinatorView<'_>, receipt: &FenceReceipt, holder: NodeId) -> bool {
    view.fresh(holder)
        .is_some_and(|report| receipt.incarnation < report.incarnation)
}

pub(super) fn holder_is_well(view: &CoordinatorView<'_>, holder: NodeId) -> bool {
    view.reports
        .fresh(holder, view.now, BOUND_FRESH)
        .and_then(|report| report.holder.as_ref())
        .is_some_and(|held| held.epoch == view.state.epoch && !held.left.is_zero() && held.fenced.is_none())
}

/// Returns whether a majority of the voters has recently replied that no promise binds it.
fn lease_over(view: &CoordinatorView<'_>) -> bool {
    let free: BTreeSet<NodeId> = view
        .memory
        .bound
        .iter()
        .filter(|(_, (at, bound))| bound.is_zero() && view.now.since(*at) <= BOUND_FRESH)
        .filter(|(_, (at, _))| {
            view.memory
                .reconnected
                .is_none_or(|since| at.since(since) >= FIRST_CHANCE)
        })
        .map(|(node, _)| *node)
        .collect();
    view.state.voters.majority(&free)
}

/// Polls the voters if the lease may have expired: the coordinator's own voter is no longer bound, or the reports show
/// that a majority is not.
fn ask_if_silent(view: &CoordinatorView<'_>) -> Option<Decision<ClusterAction>> {
    let next = view.state.epoch.next();
    let own = view.fresh(view.me).map(|report| report.voter.bound_for);
    let free_by_report: BTreeSet<NodeId> = view
        .state
        .voters
        .all()
        .into_iter()
        .filter(|node| {
            view.fresh(*node)
                .is_some_and(|report| report.voter.bound_for.is_zero())
        })
        .collect();
    let asked_lately = view
        .memory
        .bound
        .values()
        .any(|(at, _)| view.now.since(*at) < Duration::from_millis(100));
    if asked_lately || !(own == Some(Duration::ZERO) || view.state.voters.majority(&free_by_report)) {
        return None;
    }
    let reason = Reason::shut(
        "lease-over",
        "this voter has received no lease renewal from the primary and is polling the other voters",
        "Wait for the primary to renew the lease, or for a majority of the voters to confirm that it \
         expired.",
    );
    let receipt = view.memory.receipt;
    Some(Decision::act("ask-the-voters", ClusterAction::AskBound { next, receipt }).because(reason))
}

/// Returns a decision that postpones the failover, because automation is paused or the last failover was too recent.
fn hold_back(view: &CoordinatorView<'_>, ended: &EndedEpoch<'_>) -> Option<Decision<ClusterAction>> {
    let by_hand = view.state.failover_order.is_some() || view.state.switchover.is_some();
    if let Some(pause) = &view.state.pause
        && !by_hand
    {
        let reason = Reason::shut(
            "automation-is-on",
            format!("automatic failover is paused: {}", pause.reason),
            "Run \"pgctl resume\" or \"pgctl failover --to NODE\".",
        );
        return Some(Decision::wait("paused", reason));
    }
    if by_hand || ended.receipt.is_some() || view.state.promotion.is_none() {
        return None;
    }
    let since = view.memory.epoch_since?;
    let pause = pause_after(view.memory.short_epochs, view.state.settings.failover_pause_ms);
    if view.now.since(since) >= pause {
        return None;
    }
    let until = since.plus(pause);
    let reason = Reason::shut(
        "no-flapping",
        format!(
            "the last change of primary was {} s ago",
            view.now.since(since).as_secs()
        ),
        format!(
            "Automatic failover resumes {} s after that change. To fail over now, run \"pgctl failover \
             --to NODE\".",
            pause.as_secs()
        ),
    );
    Some(Decision::wait("no-flapping", reason).again(until, "the pause between failovers ends"))
}

/// Returns how long an epoch must last before an automatic failover may end it. The delay is zero after a stable epoch,
/// and doubles with each consecutive short one, up to `longest_ms`. A single second failure is therefore handled
/// immediately, but an unstable network cannot keep moving the primary.
fn pause_after(short_epochs: u32, longest_ms: u64) -> Duration {
    let doubled = if short_epochs == 0 {
        0
    } else {
        1_000_u64 << short_epochs.min(16)
    };
    Duration::from_millis(doubled.min(longest_ms))
}

/// Resolves a pledge to the next epoch while the lease holder is healthy. That voter cannot support the holder until
/// the epoch is granted, so it is granted to the holder itself, which continues without interruption.
pub(super) fn mend_stray_pledge(
    view: &CoordinatorView<'_>,
    holder: NodeId,
) -> Option<Decision<ClusterAction>> {
    let epoch = view.state.epoch;
    let stray = view
        .reports
        .reports
        .values()
        .any(|(_, report)| report.pledge > epoch);
    let well = holder_is_well(view, holder);
    let since = view.memory.stray_pledge_since?;
    if !stray || !well || view.now.since(since) < view.state.settings.timing.renew() {
        return None;
    }
    let why = format!(
        "a voter pledged to epoch {} although primary \"{}\" is healthy",
        epoch.next(),
        view.name(holder)
    );
    go_on_in_the_next(view, holder, "mend-stray-pledge", why, Clone::clone)
}

/// Grants the next epoch to the current lease holder without interrupting it. `change` derives the new synchronous rule
/// from the current one.
pub(super) fn go_on_in_the_next(
    view: &CoordinatorView<'_>,
    holder: NodeId,
    rule: &str,
    why: String,
    change: impl FnOnce(&SyncRule) -> SyncRule,
) -> Option<Decision<ClusterAction>> {
    let next = view.state.epoch.next();
    let sync = SyncRule {
        epoch: next,
        ..change(view.state.sync_rule()?)
    };
    let change = EpochChange {
        from: view.state.epoch,
        to: holder,
        cause: Cause::PledgeRepair,
        why,
        released: BTreeMap::new(),
        receipt: None,
        sync,
        may_lose_bytes: None,
        at: view.wall,
        decided: None,
    };
    let gates = gate::check(&view.state, &change);
    Some(Decision {
        reasons: gates.clone(),
        ..Decision::act(rule, view.grant(change, &gates))
    })
}
