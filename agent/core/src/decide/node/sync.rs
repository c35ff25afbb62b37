//! Maintains the synchronous set, which changes in two log entries.
//!
//! * The replicated state always lists every rule that may be in effect. A new rule is committed (`SyncBegin`) before
//!   the server gets it. An old rule is dropped (`SyncDone`) only when every commit that it may have acknowledged is on
//!   `k` members of the new one.
//! * The evidence is a WAL marker, written after the reload was confirmed. By then the postmaster has signaled every
//!   WAL sender, and a sender reloads its configuration before it reads the reply that confirms the marker. Once all
//!   connected senders have confirmed it, none releases a commit under the old rule.

use super::{Decision, NodeAction, NodeView};
use crate::cluster::{Command, Replica, SyncMode, SyncRule};
use crate::ids::{DataId, NodeId};
use crate::reason::Reason;
use crate::time::{MonoTime, WallTime};
use crate::view::{PrimaryView, StandbyConnection};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A standby joins the synchronous set when it lags by at most this many bytes.
const JOIN_LAG: u64 = 16 << 20;
/// Standbys have at least this long to follow a new primary before it commits without them.
const FOLLOW_MS: u64 = 3_000;

pub(super) fn decide(view: &NodeView<'_>, primary: &PrimaryView) -> Decision<NodeAction> {
    let Some(current) = view.state.sync_rule() else {
        return Decision::rest("no-rule");
    };
    let connected = connections(view, primary);
    // A silent node's WAL sender still counts below, where every sender must confirm the marker.
    let mut responding = connected.clone();
    responding.retain(|replica, _| !view.memory.presence.silent.contains(&replica.node));
    let (wanted, wake_at) = wanted(view, primary, &responding, current);
    let cannot_complete = responding
        .keys()
        .filter(|replica| current.lists(**replica))
        .count()
        < current.k as usize;
    if wanted != *current && (!view.state.sync_unsettled() || cannot_complete) {
        let decision = Decision::act(
            "change-the-synchronous-set",
            NodeAction::Propose(Command::SyncBegin {
                rule: wanted,
                after: current.clone(),
                at: WallTime(0),
            }),
        );
        return with_wake(decision, wake_at);
    }
    if !view.state.sync_unsettled() {
        return with_wake(Decision::rest("primary-serves"), wake_at);
    }
    let Some((marked, mark)) = view.memory.sync_mark.as_ref().filter(|(rule, _)| rule == current) else {
        // After a rule with `k = 0`, commits wait only once the checkpointer has seen the change too.
        let from_zero = view.state.sync.iter().any(|rule| rule.k == 0);
        return Decision::act(
            "mark-the-wal",
            NodeAction::MarkSync {
                rule: current.clone(),
                from_zero,
            },
        );
    };
    let confirmed: BTreeSet<Replica> = connected
        .iter()
        .filter(|(_, standby)| standby.flush >= *mark)
        .map(|(replica, _)| *replica)
        .collect();
    let everyone = connected.keys().all(|replica| confirmed.contains(replica));
    if everyone && marked.quorum().members.intersection(&confirmed).count() >= marked.k as usize {
        return Decision::act(
            "synchronous-set-changed",
            NodeAction::Propose(Command::SyncDone {
                rule: marked.clone(),
                walk: view.state.walk(),
                at: WallTime(0),
            }),
        );
    }
    let decision = Decision::wait(
        "wait-for-the-mark",
        Reason::shut(
            "synchronous-set-settled",
            format!(
                "{} of {} connected standbys have confirmed WAL position {mark}",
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
        Some(at) => decision.again(at, "the timeout for a disconnected standby expires"),
        None => decision,
    }
}

/// Returns the standbys that stream under a name of this epoch.
fn connections<'a>(
    view: &NodeView<'_>,
    primary: &'a PrimaryView,
) -> BTreeMap<Replica, &'a StandbyConnection> {
    let data_members = view.state.data_members().filter(|(id, _)| *id != view.me);
    data_members
        .flat_map(|(id, _)| {
            let standbys = primary.standbys.iter().filter(|standby| standby.streaming);
            standbys.filter_map(move |standby| {
                let replica = view.state.follower(id, &standby.application_name)?;
                Some((replica, standby))
            })
        })
        .collect()
}

/// Returns the rule that the cluster should have now, and the time at which the next absent standby times out.
fn wanted(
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
    let close = |replica: &Replica, standby: &StandbyConnection| {
        current.lists(*replica) || primary.position.lsn.bytes_since(standby.flush) <= JOIN_LAG
    };
    let mut listed: BTreeMap<NodeId, Option<DataId>> = connected
        .iter()
        .filter(|(replica, standby)| close(replica, standby) && !left_out(view, replica.node))
        .map(|(replica, _)| (replica.node, replica.data))
        .collect();
    let k = view.state.standbys_wanted();
    let enough = listed.len() >= k as usize;
    let patience = Duration::from_millis(if enough {
        settings.sync_remove_after_ms
    } else if view
        .state
        .promotion
        .as_ref()
        .is_none_or(|it| it.epoch != view.state.epoch)
    {
        settings.sync_degrade_after_ms.max(FOLLOW_MS)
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
        let leaves = left_out(view, node) || !view.state.members.contains_key(&node);
        let gone_since = view.memory.absent_since.get(&node).copied().unwrap_or(view.now);
        let lost = leaves || view.now.since(gone_since) >= patience;
        if !lost || (settings.sync_mode == SyncMode::Strict && !enough) {
            listed.insert(node, data);
        }
        if !lost {
            let at = gone_since.plus(patience);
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
fn left_out(view: &NodeView<'_>, node: NodeId) -> bool {
    view.state.maintenance.contains(&node)
        || view.state.fenced.contains_key(&node)
        || !view.state.may_be_waited_for(node)
}
