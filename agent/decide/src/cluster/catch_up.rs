//! Decides whether a pledged node should stream WAL from another before the grant, and for how long.
//!
//! For each possible source, this assumes that the candidates have caught up with it, and asks `candidate` who would be
//! promoted then. That assumption only selects the target: a grant is always built from the positions that the nodes
//! have pledged. So nothing here affects safety. See "Catching up before the grant" in `docs/safety.md`.
//!
//! In a failover, the nodes *pledge*: they durably abandon the old primary and report their WAL positions. A
//! `ReleaseRound` collects these pledges. The *grant* (`EpochChange`) is the log entry that then names the next
//! primary. In a catch-up, the *target* is the node to be promoted, and the *source* is a node that has more WAL.

use super::{CoordinatorView, ReleaseRound, candidate, failover, slot_keeper};
use agent_core::catalog::check;
use agent_core::cluster::{CatchUp, Cause, ClusterState, EpochChange};
use agent_core::ids::{NodeId, RequestId};
use agent_core::reason::Reason;
use agent_core::time::MonoTime;
use agent_core::view::{ClusterView, Server};
use pg_formats::{Lsn, Position};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use units::Size;

/// An attempt has stalled if the target neither receives nor replays WAL for this long. Each further attempt of the
/// same two nodes gets that much longer, because streaming first repeats the current segment.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// While a healthy node could be promoted instead, a preferred one gets this long in total.
const PREFERENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// It is not waited for at all if it has more than this many bytes to receive and replay.
const PREFERENCE_MAX_BYTES: u64 = 64 << 20;

/// What the coordinator remembers about its requests to catch up in the current epoch.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct CatchUpProgress {
    attempt: Option<Attempt>,
    /// How often each target has stalled with each source, not counting `attempt`.
    stalls: BTreeMap<NodePair, u32>,
    /// When the first attempt started.
    started: Option<MonoTime>,
    /// The latest sign of progress: a new manual failover, a target whose position has advanced, or an old primary that
    /// alone has the last commits and is still in crash recovery.
    advanced: Option<MonoTime>,
    /// The latest manual failover that was seen.
    manual_failover: Option<RequestId>,
}

/// The two nodes of a catch-up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct NodePair {
    target: NodeId,
    source: NodeId,
}

/// The catch-up that is currently requested.
#[derive(Debug, Clone, PartialEq)]
struct Attempt {
    request: CatchUp,
    /// When the attempt started or last advanced.
    since: MonoTime,
    /// The target's highest reported end of WAL and replay position.
    reached: Option<(Position, Lsn)>,
}

impl CatchUpProgress {
    /// Records the `catch_up` of a [`ClusterAction::AskRelease`](super::ClusterAction::AskRelease) that is being sent.
    pub fn record_request(&mut self, request: Option<CatchUp>, now: MonoTime) {
        if let Some(pair) = self.stalled_pair(now) {
            *self.stalls.entry(pair).or_default() += 1;
            self.attempt = None;
        }
        let previous = self.attempt.take();
        let Some(request) = request else { return };
        self.started.get_or_insert(now);
        self.attempt = Some(
            match previous.filter(|it| pair_of(&it.request) == pair_of(&request)) {
                Some(previous) => Attempt { request, ..previous },
                None => Attempt {
                    request,
                    since: now,
                    reached: None,
                },
            },
        );
    }

    /// Returns the catch-up in the latest release request.
    #[must_use]
    pub fn requested(&self) -> Option<CatchUp> {
        self.attempt.as_ref().map(|attempt| attempt.request)
    }

    pub(super) fn last_advance(&self) -> Option<MonoTime> {
        self.advanced
    }

    /// Returns the time by which the current attempt has ended if it stalls, unless its nodes have stalled before.
    pub(super) fn first_attempt_end(&self) -> Option<MonoTime> {
        let attempt = self.attempt.as_ref()?;
        let is_first = !self.stalls.contains_key(&pair_of(&attempt.request));
        is_first.then(|| attempt.since.plus(STALL_TIMEOUT + Duration::from_secs(1)))
    }

    /// Records the signs of progress in the nodes' latest reports.
    pub(super) fn record_reports(&mut self, state: &ClusterState, reports: &ClusterView) {
        self.record_new_manual_failover(state, reports);
        self.record_primary_recovery(state, reports);
        self.record_target_progress(reports);
    }

    fn record_new_manual_failover(&mut self, state: &ClusterState, reports: &ClusterView) {
        if let Some(manual) = &state.manual_failover
            && self.manual_failover.as_ref() != Some(&manual.request)
        {
            self.manual_failover = Some(manual.request.clone());
            let latest_report = reports.reports.values().map(|(at, _)| *at).max();
            self.advanced = self.advanced.max(latest_report);
        }
    }

    fn record_primary_recovery(&mut self, state: &ClusterState, reports: &ClusterView) {
        if let Some((at, report)) = state.holder.and_then(|holder| reports.reports.get(&holder))
            && report
                .pg
                .as_ref()
                .is_some_and(|pg| state.awaits_recovery_of_holder(pg))
        {
            self.advanced = self.advanced.max(Some(*at));
        }
    }

    fn record_target_progress(&mut self, reports: &ClusterView) {
        let Some(attempt) = &mut self.attempt else { return };
        let Some((at, report)) = reports.reports.get(&attempt.request.target) else {
            return;
        };
        let Some(Server::Standby(standby)) = report.pg.as_ref().map(|pg| &pg.server) else {
            return;
        };
        let reached = Some((standby.position, standby.replay));
        if reached > attempt.reached {
            // The first report only shows where the target started.
            if attempt.reached.is_some() {
                attempt.since = attempt.since.max(*at);
                self.advanced = self.advanced.max(Some(attempt.since));
            }
            attempt.reached = reached;
        }
    }

    /// Returns the nodes of the current attempt if it has stalled. See `STALL_TIMEOUT`.
    fn stalled_pair(&self, now: MonoTime) -> Option<NodePair> {
        let attempt = self.attempt.as_ref()?;
        let pair = pair_of(&attempt.request);
        let earlier = self.stalls.get(&pair).copied().unwrap_or(0);
        (now.since(attempt.since) >= STALL_TIMEOUT.saturating_mul(earlier + 1)).then_some(pair)
    }

    /// Returns how often `pair` has stalled, including the current attempt.
    fn stall_count(&self, pair: NodePair, now: MonoTime) -> u32 {
        self.stalls.get(&pair).copied().unwrap_or(0) + u32::from(self.stalled_pair(now) == Some(pair))
    }
}

fn pair_of(request: &CatchUp) -> NodePair {
    NodePair {
        target: request.target,
        source: request.source,
    }
}

/// Returns the catch-up that should precede the grant, with its check for `pgctl explain`. `fallback` is the grant that
/// could be proposed now, if there is one.
pub(super) fn plan(
    view: &CoordinatorView<'_>,
    round: &ReleaseRound,
    fallback: Option<&EpochChange>,
) -> Option<(CatchUp, Reason)> {
    let progress = &view.memory.catch_up;
    let is_optional = fallback.is_some_and(|change| is_good_enough(view, change));
    let preference_expired = progress
        .started
        .is_some_and(|started| view.now.since(started) >= PREFERENCE_TIMEOUT);
    if is_optional && preference_expired {
        return None;
    }
    let mut possible = possible_requests(view, round);
    if is_optional {
        possible.retain(|request| is_quick(view, round, request));
    }

    let stalls = |request: &CatchUp| progress.stall_count(pair_of(request), view.now);
    let best_with_stalls_up_to = |limit: u32| {
        let mut allowed = possible.clone();
        allowed.retain(|request| stalls(request) <= limit);
        best_request(view, round, &allowed, fallback)
    };
    let request = if fallback.is_some() {
        // A grant is possible without a catch-up, so each pair of nodes gets only one attempt.
        best_with_stalls_up_to(0)?
    } else {
        // Keep trying, beginning with the pairs that have stalled least.
        let stall_counts: BTreeSet<u32> = possible.iter().map(stalls).collect();
        stall_counts.into_iter().find_map(best_with_stalls_up_to)?
    };
    let has_stalled = stalls(&request) > 0;
    Some((request, describe(view, round, &request, has_stalled, fallback)))
}

/// Returns the catch-up from the most advanced source that leads to a better grant than `fallback`. `requests` is in
/// the order of `possible_requests`.
fn best_request(
    view: &CoordinatorView<'_>,
    round: &ReleaseRound,
    requests: &[CatchUp],
    fallback: Option<&EpochChange>,
) -> Option<CatchUp> {
    requests
        .chunk_by(|a, b| a.source == b.source)
        .filter_map(|same_source| best_target(view, round, same_source))
        .find(|request| fallback.is_none_or(|change| improves_on(change, request.target)))
}

/// Returns whether `change` is acceptable, so that a catch-up would only allow a preferred node to be promoted. A loss
/// within `max_lag_bytes` is the configured price of a quick automatic failover, but a requested change of primary
/// avoids any loss that it can.
fn is_good_enough(view: &CoordinatorView<'_>, change: &EpochChange) -> bool {
    match change.cause {
        Cause::ManualFailover | Cause::Switchover => change.may_lose_bytes.is_none(),
        _ => {
            view.assess(change.to).is_healthy()
                && !failover::could_not_serve(view, change.to)
                && slot_keeper::awaited_standby(view, change).is_none()
        }
    }
}

/// Returns whether a catch-up of `target` is better than granting `change` now. The target of a manual failover catches
/// up even without need, because that spares the nodes ahead of it a rewind.
fn improves_on(change: &EpochChange, target: NodeId) -> bool {
    target != change.to || change.may_lose_bytes.is_some() || change.cause == Cause::ManualFailover
}

/// Returns whether the target is known to have at most `PREFERENCE_MAX_BYTES` to receive and replay.
fn is_quick(view: &CoordinatorView<'_>, round: &ReleaseRound, request: &CatchUp) -> bool {
    let missing = round
        .position_of(request.target)
        .map(|position| request.end.lsn.bytes_since(position.lsn));
    let backlog = view.assess(request.target).replay_backlog();
    missing
        .zip(backlog)
        .is_some_and(|(missing, backlog)| missing.saturating_add(backlog) <= PREFERENCE_MAX_BYTES)
}

/// Returns every catch-up of a candidate that could succeed, grouped by source, with the most advanced source first.
fn possible_requests(view: &CoordinatorView<'_>, round: &ReleaseRound) -> Vec<CatchUp> {
    let state = &view.state;
    let mut pledged: Vec<(NodeId, Position)> = round
        .released
        .iter()
        .filter(|(node, release)| candidate::position_is_valid(view, **node, release))
        .filter(|(node, _)| view.fresh_report(**node).is_some() && !state.fenced.contains_key(node))
        .filter_map(|(node, release)| Some((*node, release.position?)))
        .collect();
    // The failed primary is the least reliable among equally advanced sources.
    pledged.sort_by_key(|(node, position)| (Reverse(*position), state.holder == Some(*node)));
    let is_candidate = |node: NodeId| match (&state.manual_failover, &state.switchover) {
        (Some(manual), _) => manual.to == node,
        (None, Some(switchover)) if switchover.to == node => true,
        (None, _) => view.assess(node).is_eligible(),
    };
    let certified = |node: NodeId| view.fresh_report(node)?.pg.as_ref()?.certified;
    let mut requests = Vec::new();
    for &(source, end) in &pledged {
        let targets = pledged
            .iter()
            .filter(|(node, position)| is_candidate(*node) && state.can_catch_up(*position, end));
        requests.extend(targets.map(|&(target, _)| CatchUp {
            target,
            source,
            end,
            // A source that is restarting does not report this. Expect it to be configured like the target.
            certified: certified(source).or(certified(target)).unwrap_or(false),
        }));
    }
    requests
}

/// Returns the one among `requests` whose target would be promoted if all of them succeeded.
fn best_target(view: &CoordinatorView<'_>, round: &ReleaseRound, requests: &[CatchUp]) -> Option<CatchUp> {
    let mut assumed = round.clone();
    for request in requests {
        assumed.released.get_mut(&request.target)?.position = Some(request.end);
    }
    // This grant is never proposed, so it needs no reason.
    let change = candidate::best_grant(view, &assumed, "").filter(|it| candidate::passes_gate(view, it))?;
    requests
        .iter()
        .copied()
        .find(|request| request.target == change.to)
}

fn describe(
    view: &CoordinatorView<'_>,
    round: &ReleaseRound,
    request: &CatchUp,
    has_stalled: bool,
    fallback: Option<&EpochChange>,
) -> Reason {
    let (target, source) = (view.name(request.target), view.name(request.source));
    let reported = view
        .fresh_report(request.target)
        .and_then(|report| report.pg.as_ref()?.position());
    let left = reported.max(round.position_of(request.target)).map_or_else(
        || "an unknown amount".to_owned(),
        |position| Size(request.end.lsn.bytes_since(position.lsn)).to_string(),
    );
    let hint = match fallback {
        Some(change) => format!(
            "No action is needed. After {} s without progress at the latest, node \"{}\" is promoted with the WAL \
             that it has.",
            STALL_TIMEOUT.as_secs(),
            view.name(change.to)
        ),
        None if has_stalled => format!(
            "An attempt has made no progress. Check the server log of node \"{target}\" and its connection to node \
             \"{source}\", or run \"pgctl failover --to {source}\"."
        ),
        None => check::TARGET_HAS_CAUGHT_UP.with_time_limit(&format!(
            "Wait. Node \"{target}\" is promoted once it has this WAL."
        )),
    };
    check::TARGET_HAS_CAUGHT_UP.blocked(
        format!(
            "node \"{target}\" is fetching WAL up to {} from node \"{source}\" ({left} left)",
            request.end
        ),
        hint,
    )
}
