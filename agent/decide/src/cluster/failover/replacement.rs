//! Replaces a primary whose *epoch*, its numbered period, has ended. See `docs/safety.md`, sections 3 and 4.
//!
//! 1. In a *release round*, each node *pledges*: it durably abandons the old epoch, and reports its WAL position.
//! 2. The best candidate may then catch up from a node that has more WAL (see `catch_up`).
//! 3. If the safety checks of the *promotion gate* pass, the coordinator proposes the *grant*, the log entry that names
//!    the next primary.
//!
//! The old primary is the `holder` of the lease. A *receipt* is its confirmation that its server has stopped. Strings
//! such as `wait-for-pledges` label the decisions, and are part of the public API.

use super::awaited::{AwaitedNode, awaited_node, switchover_would_lose_commits};
use super::{EndedEpoch, delay};
use crate::Decision;
use crate::cluster::{ClusterAction, CoordinatorView, ReleaseRound, candidate, catch_up, stonith};
use agent_core::catalog::check;
use agent_core::cluster::{EpochChange, EpochRecord, Exclusion, promotion_gate};
use agent_core::ids::NodeId;
use agent_core::reason::Reason;
use std::time::Duration;

/// How long the coordinator waits for the pledges of responsive nodes once it could proceed without them.
const PLEDGE_GRACE: Duration = Duration::from_millis(300);

/// A node that has reported within this time is expected to reply.
const RESPONSIVE_WITHIN: Duration = Duration::from_millis(750);

/// Promotes a new primary.
pub(in crate::cluster) fn replace_primary(
    view: &CoordinatorView<'_>,
    ended: &EndedEpoch<'_>,
) -> Decision<ClusterAction> {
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
    if let Some(AwaitedNode { rule, node }) = awaited_node(view, round, &change) {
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
    catch_up(Some(&change)).unwrap_or_else(|| {
        let change = candidate::with_recorded_cause(view, change);
        Decision {
            reasons: checks.clone(),
            ..Decision::execute("grant-epoch", view.propose_grant(change, &checks))
        }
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
