//! Maintains the synchronous rule on the primary. The rule makes commits wait for `k` standbys out of the synchronous
//! set, and changes in two log entries.
//!
//! * The replicated state always lists every rule that may be in effect. A new rule is committed (`SyncBegin`) before
//!   the server gets it. An old rule is dropped (`SyncDone`) only when every commit that it may have acknowledged is on
//!   `k` members of the new one.
//! * The evidence is a marker record in the WAL, written after the server has confirmed the configuration reload. By
//!   then the postmaster has signaled every WAL sender, and a sender reloads its configuration before it reads the
//!   reply that confirms the marker. Once all connected senders have confirmed it, none releases a commit under the old
//!   rule.
//!
//! See "Changing the rule" in `docs/safety.md`.

use super::{Decision, NodeAction, NodeView};
use crate::cluster::{Command, Replica, SyncMode, SyncRule};
use crate::ids::{DataId, NodeId};
use crate::reason::Reason;
use crate::time::{MonoTime, WallTime};
use crate::view::{PrimaryView, StandbyConnection};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A standby joins the synchronous set when it lags by at most this many bytes.
const MAX_JOIN_LAG: u64 = 16 << 20;
/// Standbys have at least this long to follow a new primary before it commits without them.
const MIN_FOLLOW_WAIT_MS: u64 = 3_000;

pub(super) fn decide(view: &NodeView<'_>, primary: &PrimaryView) -> Decision<NodeAction> {
    let Some(current) = view.state.sync_rule() else {
        return Decision::idle("no-rule");
    };
    let connected = connections(view, primary);
    // A silent node's WAL sender still counts below, where every sender must confirm the marker.
    let mut responding = connected.clone();
    responding.retain(|replica, _| !view.memory.standby_liveness.silent.contains(&replica.node));
    let (desired, wake_at) = desired_rule(view, primary, &responding, current);
    // A change in progress is superseded only if too few of its members respond to complete it.
    let cannot_complete = responding
        .keys()
        .filter(|replica| current.lists(**replica))
        .count()
        < current.k as usize;
    if desired != *current && (!view.state.has_multiple_sync_rules() || cannot_complete) {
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
    let Some((marked_rule, marker_lsn)) = view.memory.sync_mark.as_ref().filter(|(rule, _)| rule == current)
    else {
        // After a rule with `k = 0`, commits wait only once the checkpointer has seen the change too.
        let from_zero = view.state.sync.iter().any(|rule| rule.k == 0);
        return Decision::execute(
            "mark-the-wal",
            NodeAction::MarkSync {
                rule: current.clone(),
                from_zero,
            },
        );
    };
    let confirmed: BTreeSet<Replica> = connected
        .iter()
        .filter(|(_, standby)| standby.flush >= *marker_lsn)
        .map(|(replica, _)| *replica)
        .collect();
    let all_confirmed = connected.keys().all(|replica| confirmed.contains(replica));
    if all_confirmed
        && marked_rule.quorum().members.intersection(&confirmed).count() >= marked_rule.k as usize
    {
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
        Reason::blocked(
            "synchronous-set-settled",
            format!(
                "{} of {} connected standbys have confirmed WAL position {marker_lsn}",
                confirmed.len(),
                connected.len()
            ),
            "Wait for the standbys to confirm that position or be removed from the synchronous set.",
        ),
    );
    with_wake(decision, wake_at)
}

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

/// Returns the rule that the cluster should have now, and the time at which the next absent standby times out.
///
/// The rule lists the connected standbys that have caught up, and the absent members whose timeout has not expired.
fn desired_rule(
    view: &NodeView<'_>,
    primary: &PrimaryView,
    connected: &BTreeMap<Replica, &StandbyConnection>,
    current: &SyncRule,
) -> (SyncRule, Option<MonoTime>) {
    let settings = &view.state.settings;
    let base = SyncRule {
        epoch: view.state.epoch,
        primary: view.me,
        k: 0,
        members: BTreeSet::new(),
        data: current
            .data
            .iter()
            .filter(|(node, _)| **node == view.me)
            .map(|(node, data)| (*node, *data))
            .collect(),
    };
    if settings.sync_mode == SyncMode::Async {
        return (base, None);
    }
    let is_caught_up = |replica: &Replica, standby: &StandbyConnection| {
        current.lists(*replica) || primary.position.lsn.bytes_since(standby.flush) <= MAX_JOIN_LAG
    };
    let mut listed: BTreeMap<NodeId, Option<DataId>> = connected
        .iter()
        .filter(|(replica, standby)| is_caught_up(replica, standby) && !is_excluded(view, replica.node))
        .map(|(replica, _)| (replica.node, replica.data))
        .collect();
    let k = view.state.required_standbys();
    let has_enough_standbys = listed.len() >= k as usize;
    // If removing an absent member would leave too few standbys, a different timeout applies. A new primary, which has
    // not accepted writes in its epoch (its numbered term) yet, waits at least `MIN_FOLLOW_WAIT_MS`.
    let timeout = Duration::from_millis(if has_enough_standbys {
        settings.sync_remove_after_ms
    } else if view
        .state
        .promotion
        .as_ref()
        .is_none_or(|it| it.epoch != view.state.epoch)
    {
        settings.sync_degrade_after_ms.max(MIN_FOLLOW_WAIT_MS)
    } else {
        settings.sync_degrade_after_ms
    });
    let mut wake_at: Option<MonoTime> = None;
    let absent: Vec<Replica> = current
        .quorum()
        .members
        .into_iter()
        .filter(|member| !listed.contains_key(&member.node))
        .collect();
    for Replica { node, data } in absent {
        let must_leave = is_excluded(view, node) || !view.state.members.contains_key(&node);
        let gone_since = view.memory.absent_since.get(&node).copied().unwrap_or(view.now);
        let lost = must_leave || view.now.since(gone_since) >= timeout;
        if !lost || (settings.sync_mode == SyncMode::Strict && !has_enough_standbys) {
            listed.insert(node, data);
        }
        if !lost {
            let at = gone_since.plus(timeout);
            wake_at = Some(wake_at.map_or(at, |earlier| earlier.min(at)));
        }
    }
    let mut members: BTreeSet<NodeId> = listed.keys().copied().collect();
    view.state.prefer_standbys(view.me, &mut members);
    listed.retain(|node, _| members.contains(node));
    let k = match settings.sync_mode {
        SyncMode::Strict => k,
        _ => k.min(u32::try_from(listed.len()).unwrap_or(u32::MAX)),
    };
    let mut rule = SyncRule { k, ..base };
    rule.members = members;
    rule.data
        .extend(listed.iter().filter_map(|(node, data)| Some((*node, (*data)?))));
    (rule, wake_at)
}

/// Returns whether an operator has excluded a node from the synchronous set.
fn is_excluded(view: &NodeView<'_>, node: NodeId) -> bool {
    view.state.maintenance.contains(&node)
        || view.state.fenced.contains_key(&node)
        || !view.state.may_be_synchronous(node)
}
