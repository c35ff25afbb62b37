//! Maintains the synchronous rule on the primary. The rule makes commits wait for `k` standbys out of the synchronous
//! set. A failover relies on the rule to find every acknowledged commit, so the replicated state must always list every
//! rule that may be in effect. A change therefore takes three steps:
//!
//! * The new rule is committed (`SyncBegin`) next to the old one, before the server gets it.
//! * After the server has confirmed the configuration reload, a marker record is written to the WAL (`MarkSync`).
//! * The old rule is dropped (`SyncDone`) once all connected standbys, including `k` members of the new rule, have
//!   confirmed the marker. Every commit that the old rule may have acknowledged is then on those members.
//!
//! The marker also proves that no WAL sender still releases commits under the old rule. The postmaster had signaled
//! every sender before the marker was written, and a sender reloads its configuration before it reads the reply that
//! confirms it.
//!
//! A `Replica` is a standby's node together with the ID of its data directory. See "Changing the rule" in
//! `docs/safety.md`.

use super::successor::successor;
use super::{Decision, NodeAction, NodeView};
use crate::Poll;
use crate::observer::is_replacement_allowed;
use agent_core::catalog::check;
use agent_core::cluster::{Command, Replica, SyncMode, SyncRule};
use agent_core::ids::{DataId, NodeId};
use agent_core::time::{MonoTime, WallTime};
use agent_core::view::{PrimaryView, StandbyConnection};
use pg_formats::Lsn;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A standby joins the synchronous set when it lags by at most this many bytes.
const MAX_JOIN_LAG: u64 = 16 << 20;
/// Standbys have at least this long to follow a new primary before it commits without them.
const MIN_FOLLOW_WAIT_MS: u64 = 3_000;
/// Within this time, the other voters begin to measure a new or restarted primary, and report that they cannot reach it.
const FIRST_MEASUREMENT_MS: u64 = 5_000;

/// Returns the next step toward the desired rule. A change is in progress while the state lists several rules.
pub(super) fn decide(view: &NodeView<'_>, primary: &PrimaryView) -> Decision<NodeAction> {
    let Some(current) = view.state.sync_rule() else {
        return Decision::idle("no-rule");
    };
    let connected = connections(view, primary);
    // A `silent` node is still connected, but neither its server nor its agent responds. It counts as absent when the
    // rule is chosen, but not in step 3, where every connected WAL sender must confirm the marker.
    let mut responding = connected.clone();
    responding.retain(|replica, _| !view.memory.standby_liveness.silent.contains(&replica.node));
    let DesiredRule {
        rule: desired,
        wake_at,
    } = desired_rule(view, primary, &responding, current);
    // Without change numbers, a delayed confirmation of the same rule would complete the new change at once.
    let mut unconfirmed = view.memory.unnumbered_confirmations.iter();
    let postponed_until = unconfirmed
        .rfind(|(rule, _)| *rule == desired)
        .map(|(_, until)| *until);
    let wake_at = wake_at.into_iter().chain(postponed_until).min();
    // Step 1: begin a change. One in progress is superseded only if too few of its members respond to complete it.
    // `after` names the rule that is being replaced, and `WallTime(0)` is a placeholder that the caller fills in.
    let cannot_complete = responding
        .keys()
        .filter(|replica| current.lists(**replica))
        .count()
        < current.k as usize;
    if desired != *current
        && postponed_until.is_none()
        && (!view.state.has_multiple_sync_rules() || cannot_complete)
    {
        let decision = Decision::execute(
            "change-the-synchronous-set",
            NodeAction::Propose(Command::SyncBegin {
                rule: desired,
                after: current.clone(),
                at: WallTime(0),
            }),
        );
        return with_wake(decision, wake_at);
    }
    if !view.state.has_multiple_sync_rules() {
        return with_wake(Decision::idle("primary-serves"), wake_at);
    }
    let marker = view.memory.sync_mark.as_ref().filter(|(rule, _)| rule == current);
    match marker {
        None => write_marker(view, current),
        Some((_, marker_lsn)) => complete_change(view, current, *marker_lsn, &connected, wake_at),
    }
}

/// Step 2: writes the marker for the new `rule`.
fn write_marker(view: &NodeView<'_>, rule: &SyncRule) -> Decision<NodeAction> {
    // After a rule with `k = 0`, commits wait only once the checkpointer has seen the change too.
    let from_zero = view.state.sync.iter().any(|recorded| recorded.k == 0);
    let rule = rule.clone();
    Decision::execute("mark-the-wal", NodeAction::MarkSync { rule, from_zero })
}

/// Step 3: drops the old rule once the standbys have confirmed the marker of `marked_rule`, and waits until then.
fn complete_change(
    view: &NodeView<'_>,
    marked_rule: &SyncRule,
    marker_lsn: Lsn,
    connected: &BTreeMap<Replica, &StandbyConnection>,
    wake_at: Option<MonoTime>,
) -> Decision<NodeAction> {
    let confirmed: BTreeSet<Replica> = connected
        .iter()
        .filter(|(_, standby)| standby.flush >= marker_lsn)
        .map(|(replica, _)| *replica)
        .collect();
    let all_confirmed = connected.keys().all(|replica| confirmed.contains(replica));
    let confirming_members = marked_rule.quorum().members.intersection(&confirmed).count();
    if all_confirmed && confirming_members >= marked_rule.k as usize {
        return Decision::execute(
            "synchronous-set-changed",
            NodeAction::Propose(Command::SyncDone {
                rule: marked_rule.clone(),
                change_number: view.state.sync_change_number(),
                at: WallTime(0),
            }),
        );
    }
    let decision = Decision::wait(
        "wait-for-the-mark",
        check::SYNCHRONOUS_SET_SETTLED.waiting(
            format!(
                "{} of {} connected standbys have confirmed WAL position {marker_lsn}",
                confirmed.len(),
                connected.len()
            ),
            "Wait for the standbys to confirm that position or be removed from the synchronous set.",
        ),
    );
    with_wake(decision, wake_at).polling(Poll::Fast)
}

/// Schedules another decision at `at`, if it is set.
fn with_wake(decision: Decision<NodeAction>, at: Option<MonoTime>) -> Decision<NodeAction> {
    match at {
        Some(at) => decision.recheck_at(at, "the timeout for a disconnected standby expires"),
        None => decision,
    }
}

/// Returns the standbys that stream with an `application_name` of the current epoch.
fn connections<'a>(
    view: &NodeView<'_>,
    primary: &'a PrimaryView,
) -> BTreeMap<Replica, &'a StandbyConnection> {
    let data_members = view.state.data_members().filter(|(id, _)| *id != view.me);
    data_members
        .flat_map(|(id, _)| {
            let standbys = primary.standbys.iter().filter(|standby| standby.streaming);
            standbys.filter_map(move |standby| {
                let replica = view.state.parse_application_name(id, &standby.application_name)?;
                Some((replica, standby))
            })
        })
        .collect()
}

/// The rule that the cluster should have now.
struct DesiredRule {
    rule: SyncRule,
    /// When the next absent member times out.
    wake_at: Option<MonoTime>,
}

/// The standbys that a rule may list, each with the ID of its data directory.
type Candidates = BTreeMap<NodeId, Option<DataId>>;

/// Lists the connected standbys that have caught up, and the absent members whose timeout has not expired.
fn desired_rule(
    view: &NodeView<'_>,
    primary: &PrimaryView,
    connected: &BTreeMap<Replica, &StandbyConnection>,
    current: &SyncRule,
) -> DesiredRule {
    let mut rule = rule_without_standbys(view, current);
    let mode = view.state.settings.sync_mode;
    if mode == SyncMode::Async {
        return DesiredRule { rule, wake_at: None };
    }

    let mut candidates = caught_up_standbys(view, primary, connected, current);
    let wake_at = keep_absent_members(view, current, &mut candidates);

    // Narrow the list to the preferred standbys, by site and by eligibility for promotion.
    rule.members = candidates.keys().copied().collect();
    view.state.prefer_standbys(view.me, &mut rule.members);
    prefer_standbys_that_can_pledge(view, connected, current, &mut rule.members);
    candidates.retain(|node, _| rule.members.contains(node));
    rule.data.extend(
        candidates
            .iter()
            .filter_map(|(node, data)| Some((*node, (*data)?))),
    );

    // Only strict mode requires more standbys than are listed.
    let required = view.state.required_standbys();
    rule.k = match mode {
        SyncMode::Strict => required,
        _ => required.min(u32::try_from(candidates.len()).unwrap_or(u32::MAX)),
    };
    DesiredRule { rule, wake_at }
}

/// Returns a rule that waits for no standby, and keeps only the ID of the primary's own data directory.
fn rule_without_standbys(view: &NodeView<'_>, current: &SyncRule) -> SyncRule {
    let mut data = current.data.clone();
    data.retain(|node, _| *node == view.me);
    SyncRule {
        epoch: view.state.epoch,
        primary: view.me,
        k: 0,
        members: BTreeSet::new(),
        data,
    }
}

/// Returns the connected standbys that may be listed. One that is already a member stays regardless of its lag.
fn caught_up_standbys(
    view: &NodeView<'_>,
    primary: &PrimaryView,
    connected: &BTreeMap<Replica, &StandbyConnection>,
    current: &SyncRule,
) -> Candidates {
    let mut candidates = Candidates::new();
    for (replica, standby) in connected {
        let is_caught_up =
            current.lists(*replica) || primary.position.lsn.bytes_since(standby.flush) <= MAX_JOIN_LAG;
        if is_caught_up && !is_excluded(view, replica.node) {
            candidates.insert(replica.node, replica.data);
        }
    }
    candidates
}

/// Adds each absent member to `candidates` until its timeout expires. Strict mode keeps it for as long as too few
/// others remain. Returns when the next timeout expires.
fn keep_absent_members(
    view: &NodeView<'_>,
    current: &SyncRule,
    candidates: &mut Candidates,
) -> Option<MonoTime> {
    let settings = &view.state.settings;
    let has_enough_standbys = candidates.len() >= view.state.required_standbys() as usize;
    let keeps_all = settings.sync_mode == SyncMode::Strict && !has_enough_standbys;
    let timeout = if has_enough_standbys {
        Duration::from_millis(settings.sync_remove_after_ms)
    } else {
        degrade_timeout(view)
    };

    let mut absent = current.quorum().members;
    absent.retain(|member| !candidates.contains_key(&member.node));
    let mut expirations = Vec::new();
    for Replica { node, data } in absent {
        let must_leave = is_excluded(view, node) || !view.state.members.contains_key(&node);
        let gone_since = view.memory.absent_since.get(&node).copied().unwrap_or(view.now);
        let is_awaited = !must_leave && view.now.since(gone_since) < timeout;
        if is_awaited {
            expirations.push(gone_since.plus(timeout));
        }
        if is_awaited || keeps_all {
            candidates.insert(node, data);
        }
    }
    expirations.into_iter().min()
}

/// Returns the timeout for an absent member whose removal would leave too few standbys. It is longer before the first
/// commit, because a primary that no node can reach could not be replaced once it has committed alone.
fn degrade_timeout(view: &NodeView<'_>) -> Duration {
    let has_accepted_writes = view
        .state
        .promotion
        .is_some_and(|promotion| promotion.epoch == view.state.epoch);
    let minimum_ms = if view.memory.first_commit_pending_since.is_some() && others_could_replace(view) {
        FIRST_MEASUREMENT_MS
    } else if has_accepted_writes {
        0
    } else {
        MIN_FOLLOW_WAIT_MS
    };
    Duration::from_millis(view.state.settings.sync_degrade_after_ms.max(minimum_ms))
}

/// Returns whether enough other voters are running to replace this primary if it cannot serve.
fn others_could_replace(view: &NodeView<'_>) -> bool {
    let reporting = view.peers.iter().map(|report| report.node);
    let others = reporting.filter(|node| *node != view.me).collect();
    is_replacement_allowed(&view.state) && view.state.voters.is_majority(&others) && successor(view).is_ok()
}

/// Removes the standbys that stream but report no position, if enough others do both. A failover could not prove that
/// their commits are elsewhere too, so they would be worse than standbys that are down.
fn prefer_standbys_that_can_pledge(
    view: &NodeView<'_>,
    connected: &BTreeMap<Replica, &StandbyConnection>,
    current: &SyncRule,
    members: &mut BTreeSet<NodeId>,
) {
    let without_position = &view.memory.standby_liveness.without_position;
    let streams = |node: &NodeId| connected.keys().any(|replica| replica.node == *node);
    let working = members
        .iter()
        .filter(|node| streams(node) && !without_position.contains_key(node));
    if working.count() < view.state.required_standbys() as usize {
        return;
    }
    let timeout = Duration::from_millis(view.state.settings.sync_remove_after_ms);
    members.retain(|node| match without_position.get(node) {
        Some(since) if streams(node) => current.members.contains(node) && view.now.since(*since) < timeout,
        _ => true,
    });
}

/// Returns whether an operator has excluded a node from the synchronous set.
fn is_excluded(view: &NodeView<'_>, node: NodeId) -> bool {
    view.state.maintenance.contains(&node)
        || view.state.fenced.contains_key(&node)
        || !view.state.may_be_synchronous(node)
}
