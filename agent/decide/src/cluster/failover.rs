//! Failover, as the coordinator on the Raft leader runs it. This file detects that the current *epoch*, a numbered
//! period with at most one primary, has ended. `replacement` then promotes another node.
//!
//! The primary (the *lease holder*) keeps renewing its lease with the *voters*. Each renewal *binds* a voter for a
//! fixed time (its *promise*) to support no other primary. The epoch has ended if one of these holds:
//!
//! * The primary has confirmed with a *fence receipt* that its server has stopped.
//! * A majority of the voters is no longer bound.
//! * A *release round* has begun, in which each node *pledges*: it durably abandons the epoch, and reports its WAL
//!   position.
//!
//! See `docs/safety.md`, sections 2 to 4.

mod awaited;
mod delay;
mod pledge_requests;
mod replacement;
mod serving;

pub(super) use awaited::{could_not_serve, missing_replacement};
pub(super) use replacement::replace_primary;
pub(super) use serving::{end_abandoned_change, regrant_to_holder, repair_orphaned_pledge};

use super::{ClusterAction, CoordinatorView, ReleaseRound};
use crate::Decision;
use agent_core::catalog::check;
use agent_core::ids::{Epoch, NodeId};
use agent_core::view::FenceReceipt;
use std::collections::BTreeSet;
use std::time::Duration;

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

/// Determines whether the current epoch, whose lease holder is `holder`, has ended.
pub(super) fn assess<'a>(view: &'a CoordinatorView<'_>, holder: NodeId) -> Assessment<'a> {
    let next = view.state.epoch.next();
    let receipt = valid_receipt(view, holder);
    let round = valid_round(view, holder, receipt);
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

/// Returns the release round for the next epoch. One without a receipt or a majority is void once the lease holder is
/// healthy again.
fn valid_round<'a>(
    view: &'a CoordinatorView<'_>,
    holder: NodeId,
    receipt: Option<FenceReceipt>,
) -> Option<&'a ReleaseRound> {
    let round = view.memory.round.as_ref()?;
    if round.epoch != view.state.epoch.next() {
        return None;
    }
    let pledged: BTreeSet<NodeId> = round.released.keys().copied().collect();
    let is_irrevocable = receipt.is_some() || view.state.voters.is_majority(&pledged);
    (is_irrevocable || !holder_is_healthy(view, holder)).then_some(round)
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
    let outage_end = view.memory.reconnected;
    let mut unbound = BTreeSet::new();
    for (&voter, &(replied_at, bound_for)) in &view.memory.bound {
        let is_recent = view.now.since(replied_at) <= LEASE_REPORT_MAX_AGE;
        let primary_may_resume = outage_end.is_some_and(|end| replied_at.since(end) < RESUME_GRACE);
        if bound_for.is_zero() && is_recent && !primary_may_resume {
            unbound.insert(voter);
        }
    }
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
