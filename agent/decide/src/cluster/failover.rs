//! Failover: detects that the primary's lease has ended, and promotes another node. The coordinator on the Raft leader
//! runs this. An *epoch* is a numbered period with at most one primary.
//!
//! 1. Each lease renewal *binds* a voter for a fixed time (its *promise*) to support no other primary. The epoch has
//!    ended once a majority is no longer bound, or once the primary (the *lease holder*) confirms with a *fence
//!    receipt* that its server has stopped.
//! 2. In a *release round*, each node *pledges*: it durably abandons the old epoch, and reports its WAL position.
//!    The best candidate may then catch up from a node that has more WAL (see `catch_up`).
//! 3. If the safety checks of the *promotion gate* pass, the coordinator proposes the *grant*, the log entry that names
//!    the next primary.
//!
//! See `docs/safety.md`, sections 2 to 4.

mod delay;

use super::{
    ClusterAction, CoordinatorView, ReleaseRound, candidate, catch_up, procedures, slot_keeper, stonith,
};
use crate::Decision;
use agent_core::catalog::check;
use agent_core::cluster::{
    CatchUp, Cause, Command, EpochChange, EpochRecord, Exclusion, SwitchoverPhase, SyncRule, promotion_gate,
};
use agent_core::ids::{Epoch, NodeId};
use agent_core::reason::Reason;
use agent_core::view::{FenceReceipt, Server};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long the coordinator waits for the pledges of responsive nodes once it could proceed without them.
const PLEDGE_GRACE: Duration = Duration::from_millis(300);
/// How long a node that is worth waiting for, such as the target of a switchover, may take to pledge.
const WAIT_FOR_TARGET: Duration = Duration::from_secs(5);
/// A node that has reported within this time is expected to reply.
const RESPONSIVE_WITHIN: Duration = Duration::from_millis(750);
/// How long to wait for enough pledges before repeating the request.
pub(super) const PLEDGE_RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// The maximum age of a reply about a promise, or of a report about the lease.
const LEASE_REPORT_MAX_AGE: Duration = Duration::from_millis(1_000);
/// After a network outage, a primary that was frozen instead of killed has this long to resume its lease.
const RESUME_GRACE: Duration = Duration::from_millis(500);
/// The minimum time between a voter's reply and the next poll.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Whether the current epoch has ended.
pub(super) enum Assessment<'a> {
    /// The lease holder is presumed to still hold its lease.
    Serving,
    /// Not known yet. The decision polls the voters.
    Unknown(Decision<ClusterAction>),
    Ended(EndedEpoch<'a>),
}

/// An epoch that has ended: its lease holder has confirmed that its server has stopped, or a majority of the voters is
/// no longer bound to it.
pub(super) struct EndedEpoch<'a> {
    pub holder: NodeId,
    /// The release round for the next epoch, if it has begun.
    pub round: Option<&'a ReleaseRound>,
    /// The epoch that follows the ended one.
    next: Epoch,
    /// The lease holder's confirmation that its server has stopped; `None` if its lease simply expired.
    receipt: Option<FenceReceipt>,
}

impl EndedEpoch<'_> {
    /// Asks every member for a pledge. `rule` is the label of the decision, a stable ID that says why it was made.
    pub fn request_pledges(&self, rule: &str) -> Decision<ClusterAction> {
        self.request(rule, None)
    }

    fn request(&self, rule: &str, catch_up: Option<CatchUp>) -> Decision<ClusterAction> {
        // After a clean shutdown, the receipt has the old primary's end of WAL. Standbys briefly wait to receive it.
        let wait_for = self
            .receipt
            .and_then(|receipt| receipt.clean_end)
            .map(|end| end.lsn);
        let action = ClusterAction::AskRelease {
            epoch: self.next,
            receipt: self.receipt,
            wait_for,
            catch_up,
        };
        Decision::execute(rule, action)
    }

    /// Repeats the pledge request of `round` once the retry interval has passed.
    pub fn retry_pledge_request(
        &self,
        view: &CoordinatorView<'_>,
        round: &ReleaseRound,
    ) -> Decision<ClusterAction> {
        if view.now.since(round.asked) >= PLEDGE_RETRY_INTERVAL {
            return self.request_pledges("ask-release-again");
        }
        Decision::idle("wait-for-pledges")
            .recheck_at(round.asked.plus(PLEDGE_RETRY_INTERVAL), "ask for pledges again")
    }

    /// Waits for `reasons` under the label `rule`, and keeps requesting pledges, with `catch_up` if there is one.
    fn keep_asking(
        &self,
        view: &CoordinatorView<'_>,
        round: &ReleaseRound,
        rule: &str,
        reasons: Vec<Reason>,
        catch_up: Option<CatchUp>,
    ) -> Decision<ClusterAction> {
        let retry_at = round.asked.plus(PLEDGE_RETRY_INTERVAL);
        let decision = if view.now >= retry_at || view.memory.catch_up.requested() != catch_up {
            self.request("ask-release-again", catch_up)
        } else {
            Decision::idle(rule)
        };
        Decision { reasons, ..decision }.recheck_at(retry_at, "ask for pledges again")
    }
}

/// Determines whether the current epoch, whose lease holder is `holder`, has ended.
pub(super) fn assess<'a>(view: &'a CoordinatorView<'_>, holder: NodeId) -> Assessment<'a> {
    let next = view.state.epoch.next();
    let receipt = valid_receipt(view, holder);
    // A round without a receipt or a majority is void once the lease holder is healthy again.
    let round = view.memory.round.as_ref().filter(|round| round.epoch == next);
    let round = round.filter(|round| {
        let released: BTreeSet<NodeId> = round.released.keys().copied().collect();
        receipt.is_some() || view.state.voters.is_majority(&released) || !holder_is_healthy(view, holder)
    });
    // A recovery from a lost majority records an epoch that never had a primary, so no lease needs to expire.
    let is_known_to_have_ended = receipt.is_some() || round.is_some() || view.state.is_recovering();
    if !is_known_to_have_ended {
        // A new lease holder needs time for its first renewal. No voter is bound to it until then.
        if epoch_just_started(view) {
            return Assessment::Serving;
        }
        if !majority_is_unbound(view) {
            return poll_voters_if_silent(view).map_or(Assessment::Serving, Assessment::Unknown);
        }
    }
    Assessment::Ended(EndedEpoch {
        holder,
        round,
        next,
        receipt,
    })
}

/// Returns the fence receipt for the current epoch. One from before a restart of the agent is void once the restarted
/// agent holds the lease.
fn valid_receipt(view: &CoordinatorView<'_>, holder: NodeId) -> Option<FenceReceipt> {
    let receipt = view
        .memory
        .receipt
        .filter(|receipt| receipt.epoch == view.state.epoch)?;
    let is_void = holder_is_healthy(view, holder) && is_from_earlier_incarnation(view, &receipt, holder);
    (!is_void).then_some(receipt)
}

/// Promotes a new primary.
pub(super) fn replace_primary(view: &CoordinatorView<'_>, ended: &EndedEpoch<'_>) -> Decision<ClusterAction> {
    if let Some(decision) = delay::delay_failover(view, ended) {
        return decision;
    }
    let why = describe_ending(view, ended);
    let decision = match ended.round {
        None => ended.request_pledges("begin-release"),
        Some(round) => grant_or_wait(view, ended, round, &why),
    };
    stonith::add_power_off(view, ended.holder, ended.round, decision)
}

/// Describes how the epoch ended, for the cluster's history.
fn describe_ending(view: &CoordinatorView<'_>, ended: &EndedEpoch<'_>) -> String {
    // A lease holder that has rejoined under a new node ID is no longer a member, but the history has its name.
    let name = match view.state.history.back() {
        Some(grant) if view.state.was_removed(ended.holder) => grant.holder_name.clone(),
        _ => view.name(ended.holder),
    };
    let ending = match ended.receipt {
        // A receipt has a `clean_end`, the server's end of WAL, only after a clean shutdown.
        Some(receipt) => match receipt.clean_end {
            Some(end) => format!("{name} {} at {end}", EpochRecord::CLEAN_SHUTDOWN_MARKER),
            None => format!("PostgreSQL on node \"{name}\" was stopped"),
        },
        None if view.state.is_recovering() => "recovery after a lost majority".to_owned(),
        None => format!("the lease of node \"{name}\" expired"),
    };
    if view.memory.lease_was_withheld {
        return format!("{ending}, because {}", EpochRecord::UNABLE_TO_SERVE_MARKER);
    }
    ending
}

/// Proposes the best grant that the pledges of `round` allow, or waits for more pledges or for a node to catch up.
fn grant_or_wait(
    view: &CoordinatorView<'_>,
    ended: &EndedEpoch<'_>,
    round: &ReleaseRound,
    why: &str,
) -> Decision<ClusterAction> {
    let wait = |rule: &str, reasons: Vec<Reason>| ended.keep_asking(view, round, rule, reasons, None);
    // `fallback` is the grant that could be proposed instead of catching up, if there is one.
    let catch_up = |fallback: Option<&EpochChange>| {
        let (request, reason) = catch_up::plan(view, round, fallback)?;
        Some(ended.keep_asking(view, round, "wait-for-catch-up", vec![reason], Some(request)))
    };
    // The grant needs a candidate, which must pass the promotion gate and be able to arm any required watchdog.
    let Some(change) = candidate::best_grant(view, round, why) else {
        let reason = no_candidate_reason(view, round, ended.holder);
        return wait("wait-for-pledges", vec![reason]);
    };
    let checks = promotion_gate::check(&view.state, &change);
    if !promotion_gate::all_passed(&checks) {
        return catch_up(None).unwrap_or_else(|| wait("wait-for-the-gate", checks));
    }
    if let Some(reason) = missing_watchdog(view, change.to) {
        return catch_up(None).unwrap_or_else(|| wait("wait-for-a-watchdog", vec![reason]));
    }
    if let Some(reason) = switchover_would_lose_commits(view, round, &change) {
        return wait("wait-for-the-old-primary", vec![reason]);
    }
    if let Some((rule, node)) = awaited_node(view, round, &change) {
        return wait(rule, vec![missing_pledge_reason(view, node, change.to)]);
    }
    if expects_replies(view, round) {
        // Wait briefly for the responsive nodes: they may have more WAL, and they would enlarge the next synchronous
        // set.
        let until = round.started.plus(PLEDGE_GRACE);
        return Decision {
            reasons: checks,
            ..Decision::idle("wait-for-answers")
        }
        .recheck_at(until, "continue without the missing responses");
    }
    catch_up(Some(&change)).unwrap_or_else(|| Decision {
        reasons: checks.clone(),
        ..Decision::execute("grant-epoch", view.propose_grant(change, &checks))
    })
}

fn missing_pledge_reason(view: &CoordinatorView<'_>, awaited: NodeId, chosen: NodeId) -> Reason {
    let (awaited, chosen) = (view.name(awaited), view.name(chosen));
    check::TARGET_IS_FURTHEST.waiting(
        format!("node \"{awaited}\" has not pledged with its WAL position yet"),
        format!("If it does not pledge in time, node \"{chosen}\" is promoted."),
    )
}

/// Explains why none of the pledged nodes can replace `holder`.
fn no_candidate_reason(view: &CoordinatorView<'_>, round: &ReleaseRound, holder: NodeId) -> Reason {
    let restores = &view.state.restores;
    let has_old_data = round.released.iter().any(|(node, release)| {
        release
            .position
            .is_some_and(|position| !restores.position_counts(*node, position))
    });
    if has_old_data && let Some(restored) = restores.restored {
        let hint = format!(
            "Start node \"{}\", which has the restored data. If its data is unusable, repeat the restore.",
            view.name(restored.node)
        );
        return check::DATA_IS_ON_THE_RESTORED_LINE.blocked(
            "the pledged nodes still have the data from before the restore",
            hint,
        );
    }
    let detail = "failover is waiting for a data node to pledge and report its WAL position";
    if let Some(fenced) = view.state.fenced.keys().find(|node| **node != holder) {
        let hint = format!(
            "Start a standby, or run \"pgctl unfence {}\".",
            view.name(*fenced)
        );
        return check::TARGET_IS_FURTHEST.blocked(detail, hint);
    }
    check::TARGET_IS_FURTHEST.waiting(
        detail,
        "Running agents start PostgreSQL and report automatically. If this persists, start the agents on the \
         data nodes, or check their logs.",
    )
}

fn missing_watchdog(view: &CoordinatorView<'_>, node: NodeId) -> Option<Reason> {
    let Exclusion::NoWatchdog(why) = view.assess(node).exclusion? else {
        return None;
    };
    let name = view.name(node);
    Some(check::WATCHDOG_ARMED.blocked(
        format!("node \"{name}\" requires a watchdog, but cannot arm one: {why}"),
        format!(
            "Fix the watchdog device on node \"{name}\", or set fencing.watchdog = \"automatic\" \
             there and reload the agent."
        ),
    ))
}

/// Returns whether the round has just begun, and a responsive node has not replied yet.
fn expects_replies(view: &CoordinatorView<'_>, round: &ReleaseRound) -> bool {
    let is_expected = |node: &NodeId| {
        // Do not wait for a lease holder whose lease expired without a receipt. Its failure caused this round.
        view.reports.fresh(*node, view.now, RESPONSIVE_WITHIN).is_some()
            && (view.memory.receipt.is_some() || view.state.holder != Some(*node))
    };
    view.now.since(round.started) < PLEDGE_GRACE && round.pending.iter().any(is_expected)
}

/// Returns a node whose position is worth waiting for although `change` could be granted, with the decision's label.
fn awaited_node(
    view: &CoordinatorView<'_>,
    round: &ReleaseRound,
    change: &EpochChange,
) -> Option<(&'static str, NodeId)> {
    let is_missing = |node: &NodeId| round.position_of(*node).is_none();
    // First, a node that has logical slots or commits which would otherwise be lost. These have their own time limits.
    let keeper = candidate::returning_primary(view).or_else(|| slot_keeper::awaited_standby(view, change));
    if let Some(node) = keeper.filter(is_missing) {
        return Some(("wait-for-the-logical-slots", node));
    }
    // A switchover allows for the crash recovery of a primary that has failed meanwhile.
    let holder_limit = match view.state.switchover {
        Some(_) => Duration::from_millis(view.state.settings.switchover_deadline_ms),
        None => WAIT_FOR_TARGET,
    };
    let waited = view.now.since(round.started);
    if let Some(holder) =
        holder_with_missing_commits(view, change).filter(|node| is_missing(node) && waited < holder_limit)
    {
        return Some(("wait-for-the-old-primary", holder));
    }
    if waited >= WAIT_FOR_TARGET {
        return None;
    }
    // After a stop of the whole cluster, the standbys are starting too, and the first commits should wait for them.
    let is_starting =
        |node: &NodeId| view.memory.was_stopped && view.fresh_report(*node).is_some() && is_missing(node);
    if let Some(node) = view.state.data_members().map(|(node, _)| node).find(is_starting) {
        return Some(("wait-for-pledges", node));
    }
    if let Some(node) = candidate::awaited_candidate(view, round, change.to) {
        return Some(("wait-for-a-better-candidate", node));
    }
    let target = switchover_target(view, change).filter(is_missing)?;
    Some(("wait-for-the-target", target))
}

/// Blocks `change` if a switchover had to kill the primary, and only that node may have the last commits. A switchover
/// promises to lose nothing, so it waits without a time limit for the node to recover and supply them.
fn switchover_would_lose_commits(
    view: &CoordinatorView<'_>,
    round: &ReleaseRound,
    change: &EpochChange,
) -> Option<Reason> {
    let holder =
        holder_with_missing_commits(view, change).filter(|node| round.position_of(*node).is_none())?;
    let is_voluntary =
        view.state.is_stopped_by_switchover(holder) && !view.state.switchover.as_ref()?.is_emergency();
    (is_voluntary && change.cause != Cause::ManualFailover).then(|| {
        let (from, to) = (view.name(holder), view.name(change.to));
        check::TARGET_IS_FURTHEST.blocked(format!("node \"{from}\" did not shut down cleanly, and may have commits that node \"{to}\" lacks"), format!(
                "The switchover continues once PostgreSQL has started on node \"{from}\". If it cannot start, fix the \
                 cause or run \"pgctl failover --to {to} --accept-data-loss\"."
            ))
    })
}

/// Returns the target of a switchover that has stopped the primary.
fn switchover_target(view: &CoordinatorView<'_>, change: &EpochChange) -> Option<NodeId> {
    let target = view
        .state
        .switchover
        .as_ref()
        .filter(|running| running.epoch == view.state.epoch && running.phase == SwitchoverPhase::Stopping)?
        .to;
    // The target of an in-place restart is the primary itself. If it did not shut down cleanly, it may be gone.
    let stopped_cleanly = change.receipt.is_some_and(|receipt| receipt.clean_end.is_some());
    (view.state.holder != Some(target) || stopped_cleanly).then_some(target)
}

/// Returns the old primary if a change that an operator requested would lose commits that it can supply once it runs as
/// a standby.
fn holder_with_missing_commits(view: &CoordinatorView<'_>, change: &EpochChange) -> Option<NodeId> {
    let holder = change.receipt?.node;
    let pg = view.fresh_report(holder)?.pg.as_ref()?;
    // During a pause, its agent starts only a server that a switchover has stopped.
    let agent_starts_it = (view.state.pause.is_none() || view.state.is_stopped_by_switchover(holder))
        && !view.state.fenced.contains_key(&holder);
    let has_its_data = view.state.was_granted_with(pg.data)
        && !matches!(pg.server, Server::NoData | Server::Unusable { .. });
    let can_supply_wal = agent_starts_it && has_its_data && view.state.supports_catch_up();
    let is_requested = change.cause == Cause::ManualFailover || view.state.switchover.is_some();
    (is_requested && change.may_lose_bytes.is_some() && can_supply_wal).then_some(holder)
}

/// Returns whether the coordinator has known the current epoch for less than the duration of a promise.
fn epoch_just_started(view: &CoordinatorView<'_>) -> bool {
    view.memory
        .epoch_since
        .is_none_or(|since| view.now.since(since) < view.state.settings.timing.promise())
}

/// Returns whether the agent has restarted since it issued `receipt`. An incarnation is the number of an agent's start.
fn is_from_earlier_incarnation(view: &CoordinatorView<'_>, receipt: &FenceReceipt, holder: NodeId) -> bool {
    view.fresh_report(holder)
        .is_some_and(|report| receipt.incarnation < report.incarnation)
}

/// Returns whether `holder` has recently reported that it has time left on the current epoch's lease and is not fenced.
/// In a report, `holder` is the state of the node's own lease, and `left` is its remaining time.
pub(super) fn holder_is_healthy(view: &CoordinatorView<'_>, holder: NodeId) -> bool {
    view.reports
        .fresh(holder, view.now, LEASE_REPORT_MAX_AGE)
        .and_then(|report| report.holder.as_ref())
        .is_some_and(|held| held.epoch == view.state.epoch && !held.left.is_zero() && held.fenced.is_none())
}

/// Returns whether a majority of the voters has recently replied that no promise binds it.
fn majority_is_unbound(view: &CoordinatorView<'_>) -> bool {
    // `memory.bound` holds each voter's last reply: its time, and how much longer the voter was bound. Replies from
    // just after a network outage (`reconnected`) do not count. See `RESUME_GRACE`.
    let unbound: BTreeSet<NodeId> = view
        .memory
        .bound
        .iter()
        .filter(|(_, (at, bound))| bound.is_zero() && view.now.since(*at) <= LEASE_REPORT_MAX_AGE)
        .filter(|(_, (at, _))| {
            view.memory
                .reconnected
                .is_none_or(|since| at.since(since) >= RESUME_GRACE)
        })
        .map(|(node, _)| *node)
        .collect();
    view.state.voters.is_majority(&unbound)
}

/// Polls the voters if the lease may have expired: the coordinator's own voter is no longer bound, or the reports show
/// that a majority is not.
fn poll_voters_if_silent(view: &CoordinatorView<'_>) -> Option<Decision<ClusterAction>> {
    let next = view.state.epoch.next();
    // `bound_for` is how much longer a voter's promise lasts, so zero means that it is no longer bound.
    let local_bound = view.fresh_report(view.me).map(|report| report.voter.bound_for);
    let unbound_by_report: BTreeSet<NodeId> = view
        .state
        .voters
        .all()
        .into_iter()
        .filter(|node| {
            view.fresh_report(*node)
                .is_some_and(|report| report.voter.bound_for.is_zero())
        })
        .collect();
    let polled_recently = view
        .memory
        .bound
        .values()
        .any(|(at, _)| view.now.since(*at) < POLL_INTERVAL);
    let may_have_expired =
        local_bound == Some(Duration::ZERO) || view.state.voters.is_majority(&unbound_by_report);
    if polled_recently || !may_have_expired {
        return None;
    }
    let reason = check::LEASE_OVER.waiting(
        "this voter has received no lease renewal from the primary and is polling the other voters",
        "Wait for the primary to renew the lease, or for a majority of the voters to confirm that it \
         expired. If this persists, allow UDP traffic between all nodes on the port of \"peer.listen\".",
    );
    let receipt = view.memory.receipt;
    Some(Decision::execute("ask-the-voters", ClusterAction::AskBound { next, receipt }).with_reason(reason))
}

/// Ends the record of a requested change that has left `holder` serving, so that a pause applies again.
pub(super) fn end_abandoned_change(
    view: &CoordinatorView<'_>,
    holder: NodeId,
) -> Option<Decision<ClusterAction>> {
    let request = view.state.abandoned_change()?.clone();
    let serves = holder_is_healthy(view, holder) && view.fresh_report(holder)?.holder?.client_gate_open;
    serves.then(|| {
        Decision::execute(
            "end-the-change",
            ClusterAction::Propose(Command::EndChange { request }),
        )
    })
}

/// Handles a voter that has pledged to the next epoch although the lease holder is healthy. That voter can no longer
/// renew the current epoch's lease. So the next epoch is granted to the same lease holder, which continues without
/// interruption. This precedes the procedures of a serving primary, whose next commit may need the pledged standby.
pub(super) fn repair_orphaned_pledge(
    view: &CoordinatorView<'_>,
    holder: NodeId,
) -> Option<Decision<ClusterAction>> {
    let epoch = view.state.epoch;
    // A report's `pledge` is the highest epoch to which the node has pledged.
    let has_orphaned_pledge = view
        .reports
        .reports
        .values()
        .any(|(_, report)| report.pledge > epoch);
    let continues = holder_is_healthy(view, holder) && !procedures::is_stopping_primary(view, holder);
    let since = view.memory.orphaned_pledge_since?;
    // Act only once this state has lasted for one lease renewal interval.
    if !has_orphaned_pledge || !continues || view.now.since(since) < view.state.settings.timing.renew() {
        return None;
    }
    let why = format!(
        "a voter pledged to epoch {} although primary \"{}\" is healthy",
        epoch.next(),
        view.name(holder)
    );
    regrant_to_holder(view, holder, "mend-stray-pledge", why, Clone::clone)
}

/// Grants the next epoch to the current lease holder without interrupting it. `rule` is the label of the decision. The
/// closure derives the new synchronous rule (which standbys commits wait for) from the current one.
pub(super) fn regrant_to_holder(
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
    let checks = promotion_gate::check(&view.state, &change);
    Some(Decision {
        reasons: checks.clone(),
        ..Decision::execute(rule, view.propose_grant(change, &checks))
    })
}
