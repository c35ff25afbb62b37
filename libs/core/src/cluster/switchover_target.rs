//! Checks and chooses the target of a switchover (a planned change of primary).
//!
//! The inputs are the replicated state, in which `holder` is the primary, and a `ClusterView`, which holds each node's
//! latest status report. The `age` callback returns the age of a node's report. The synchronous set is the standbys
//! that can confirm a commit.

use super::handover_checks::has_failed_checks;
use super::{
    ClusterState, MemberKind, PrimaryCondition, SwitchoverPhase, SyncMode, UpgradePhase,
    check_clients_can_follow,
};
use crate::ids::NodeId;
use crate::view::{
    ClusterView, Server, SlotObstacle, StandbyView, UPGRADE_SLOT_PREFIX, describe_missing_slots,
};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

/// A node whose report is older than this cannot be the target of a switchover.
pub const TARGET_MAX_AGE: Duration = Duration::from_secs(5);

/// Why a node cannot be the target of a switchover.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{detail}. {hint}")]
pub struct TargetError {
    /// A stable kebab-case ID.
    pub id: &'static str,
    pub detail: String,
    pub hint: String,
}

impl TargetError {
    /// The ID for a target that fails a takeover check which clients depend on.
    pub const NOT_READY: &str = "target-not-ready";
    /// The ID for a target that lacks a slot which a major upgrade cannot replace.
    pub const LACKS_UPGRADE_SLOTS: &str = "lacks-upgrade-slots";

    /// Returns whether a restart of the standby, or a check that is about to be repeated, could be the only cause.
    pub fn may_be_transient(&self) -> bool {
        matches!(
            self.id,
            "target-is-no-standby"
                | "target-does-not-stream"
                | Self::NOT_READY
                | Self::LACKS_UPGRADE_SLOTS
                | "lacks-logical-slots"
                | "no-target"
        )
    }
}

/// Checks from the latest reports that `target` can be the target of a switchover. The switchover itself checks again.
///
/// # Errors
/// Returns the first check that fails.
pub fn check_switchover_target<'a>(
    state: &ClusterState,
    view: &'a ClusterView,
    age: impl Fn(NodeId) -> Option<Duration>,
    target: NodeId,
) -> Result<&'a StandbyView, TargetError> {
    let name = state.name_of(target);
    let target_error = |id, detail: String, hint: &str| TargetError {
        id,
        detail,
        hint: hint.to_owned(),
    };
    let Some(member) = state.members.get(&target) else {
        return Err(target_error(
            "not-a-member",
            format!("{name} is not a member"),
            "Choose a node from \"pgctl list\".",
        ));
    };
    if member.kind == MemberKind::Witness {
        return Err(target_error(
            "witness",
            format!("node \"{name}\" is a witness and has no data"),
            "Choose a data node.",
        ));
    }
    if state.fenced.contains_key(&target) {
        return Err(target_error(
            "fenced-by-hand",
            format!("node \"{name}\" was fenced manually"),
            &format!("Run \"pgctl unfence {name}\" first, or choose another node."),
        ));
    }
    if state.holder == Some(target) {
        return Err(target_error(
            "already-primary",
            format!("node \"{name}\" is already the primary"),
            "Choose another node.",
        ));
    }
    if state.settings.sync_mode != SyncMode::Async && !state.may_be_synchronous(target) {
        return Err(target_error(
            "not-in-the-synchronous-set",
            format!("node \"{name}\" may lack commits: its tags exclude it from the synchronous set"),
            &format!("Run \"pgctl member tag {name} --unset nosync\" first, or choose another node."),
        ));
    }
    if age(target).is_none_or(|age| age > TARGET_MAX_AGE) {
        let since = age(target).map_or_else(
            || "has never reported".to_owned(),
            |age| format!("last reported {} s ago", age.as_secs()),
        );
        return Err(target_error(
            "target-is-gone",
            format!("node \"{name}\" {since}"),
            "Start the node's agent, or choose another node.",
        ));
    }
    let pg = view
        .reports
        .get(&target)
        .and_then(|(_, report)| report.pg.as_ref());
    let Some(Server::Standby(standby)) = pg.map(|pg| &pg.server) else {
        return Err(target_error(
            "target-is-no-standby",
            format!("node \"{name}\" is not running as a standby"),
            "Run \"pgctl explain\" to see why, or choose another node.",
        ));
    };
    if !is_streaming(standby) && !standbys_are_cut_off(state, view, age) {
        return Err(target_error(
            "target-does-not-stream",
            format!("node \"{name}\" is not streaming from the primary"),
            "Wait until \"pgctl list\" shows the node as streaming, or choose another node.",
        ));
    }
    Ok(standby)
}

fn is_streaming(standby: &StandbyView) -> bool {
    standby
        .receiver
        .as_ref()
        .is_some_and(|receiver| receiver.streaming)
}

/// Returns whether no standby streams because the primary refuses connections. Waiting for a streaming target is then
/// pointless. In `async` mode, this requires that the target can fetch the missing commits after the shutdown.
pub fn standbys_are_cut_off(
    state: &ClusterState,
    view: &ClusterView,
    age: impl Fn(NodeId) -> Option<Duration>,
) -> bool {
    let mut recent = view
        .reports
        .iter()
        .filter(|(node, _)| age(**node).is_some_and(|age| age <= TARGET_MAX_AGE))
        .filter_map(|(_, (_, report))| report.pg.as_ref());
    (state.settings.sync_mode != SyncMode::Async || state.supports_catch_up())
        && PrimaryCondition::latest(state, view) == PrimaryCondition::RefusesLogins
        && !recent.any(|pg| matches!(&pg.server, Server::Standby(standby) if is_streaming(standby)))
}

/// Returns the primary's logical slots that `node` has no usable copy of.
pub fn missing_slots<'a>(
    state: &ClusterState,
    view: &'a ClusterView,
    node: NodeId,
) -> BTreeMap<&'a str, SlotObstacle> {
    let observation_of = |node| view.reports.get(&node)?.1.pg.as_ref();
    let primary = state.holder.and_then(observation_of);
    observation_of(node).map_or_else(BTreeMap::new, |standby| standby.slots_missing_from(primary))
}

/// Returns the primary's anchor slots (`upgrade_OID`) that `node` lacks, unless the upgrade can do without them.
///
/// An upgrade that copies rows starts its copy again. The new cluster has no record of the upgrade, and its anchor
/// slots are those that a rollback needs. Returns `None` if an upgrade needs the primary's slots, and they are unknown.
#[must_use]
pub fn missing_upgrade_slots<'a>(
    state: &ClusterState,
    view: &'a ClusterView,
    node: NodeId,
) -> Option<Vec<&'a str>> {
    let upgrade = state.upgrade.as_ref();
    if upgrade.is_some_and(|upgrade| !upgrade.copies_files || upgrade.phase == UpgradePhase::Aborting) {
        return Some(Vec::new());
    }
    let slots_of = |node| view.reports.get(&node)?.1.pg.as_ref()?.slot_names.as_ref();
    let unusable = missing_slots(state, view, node);
    let is_anchor = |name: &str| {
        name.strip_prefix(UPGRADE_SLOT_PREFIX)
            .is_some_and(|oid| oid.parse::<u32>().is_ok())
    };
    let is_copied = |name: &String| {
        slots_of(node).is_some_and(|slots| slots.contains(name)) && !unusable.contains_key(name.as_str())
    };
    let Some(names) = state.holder.and_then(slots_of) else {
        return upgrade.is_none().then(Vec::new);
    };
    let missing = names.iter().filter(|name| is_anchor(name) && !is_copied(name));
    Some(missing.map(String::as_str).collect())
}

fn check_upgrade_slots(state: &ClusterState, view: &ClusterView, node: NodeId) -> Result<(), TargetError> {
    let missing = match missing_upgrade_slots(state, view, node) {
        Some(missing) if missing.is_empty() => return Ok(()),
        Some(missing) => format!(
            "lacks replication slots of the major upgrade ({})",
            missing.join(", ")
        ),
        None => {
            "may lack replication slots of the major upgrade, which the primary has not listed".to_owned()
        }
    };
    let consequence = match state.upgrade {
        Some(_) => "the upgrade would have to be aborted and started again",
        None => "the upgrade could no longer be rolled back",
    };
    Err(TargetError {
        id: TargetError::LACKS_UPGRADE_SLOTS,
        detail: format!(
            "node \"{}\" {missing}: after its promotion, {consequence}",
            state.name_of(node)
        ),
        hint: "Finish the upgrade first or, on PostgreSQL 17 and later, wait for the slots to be copied. \
               \"pgctl restart --in-place\" keeps the slots, and \"pgctl switchover --lose-slots\" discards them."
            .to_owned(),
    })
}

/// Checks that `node` has a copy of every logical slot, so that their consumers can continue on it.
///
/// # Errors
/// The message names the slots whose positions would be lost.
pub fn check_logical_slots(
    state: &ClusterState,
    view: &ClusterView,
    node: NodeId,
) -> Result<(), TargetError> {
    check_upgrade_slots(state, view, node)?;
    let Some((missing, remedy)) = describe_missing_slots(&missing_slots(state, view, node)) else {
        return Ok(());
    };
    Err(TargetError {
        id: "lacks-logical-slots",
        detail: format!(
            "node \"{}\" lacks logical replication slots ({missing}): promoting it would lose their positions",
            state.name_of(node),
        ),
        hint: format!("{remedy} Or choose another node, or add --lose-slots."),
    })
}

/// Chooses the target of a switchover that specifies none.
///
/// Candidates are the standbys in the synchronous set that pass the checks and are not excluded by a tag or by
/// maintenance. Other standbys count in `async` mode, and next to a failing primary, which may be unable to change the
/// set. They are ranked by being reachable for clients, having all logical slots, having no failed takeover check,
/// priority, and finally replay position, because the most advanced one becomes writable first.
///
/// # Errors
/// No standby is eligible. The message gives the reason for each.
pub fn choose_target(
    state: &ClusterState,
    view: &ClusterView,
    age: impl Fn(NodeId) -> Option<Duration>,
) -> Result<NodeId, TargetError> {
    let rule = state.sync_rule();
    let must_be_synchronous =
        state.settings.sync_mode != SyncMode::Async && !PrimaryCondition::latest(state, view).is_failing();
    let mut rejections = Vec::new();
    let mut eligible = Vec::new();
    for (node, member) in state
        .data_members()
        .filter(|(node, _)| state.holder != Some(*node))
    {
        // `rule.k` is the number of standbys that must confirm a commit. Another node is accepted in their place if the
        // setting `sync_site` has left only nodes in the synchronous set that cannot be promoted.
        let is_synchronous = rule.is_some_and(|rule| rule.k > 0 && rule.members.contains(&node))
            || state.replaces_synchronous_target(node);
        if let Some(why) = state.no_failover_reason(node) {
            rejections.push(format!("node \"{}\" {why}", member.name));
        } else if state.fenced.contains_key(&node) {
            rejections.push(format!("node \"{}\" was fenced manually", member.name));
        } else if state.maintenance.contains(&node) {
            rejections.push(format!("node \"{}\" is in maintenance", member.name));
        } else if !is_synchronous && must_be_synchronous {
            rejections.push(format!("node \"{}\" is not in the synchronous set", member.name));
        } else {
            match check_switchover_target(state, view, &age, node) {
                // The tuple is the ranking, and the greatest wins. The lowest node ID breaks a tie.
                Ok(standby) => eligible.push((
                    is_synchronous || state.settings.sync_mode == SyncMode::Async,
                    check_clients_can_follow(state, view, node).is_ok(),
                    check_logical_slots(state, view, node).is_ok(),
                    !has_failed_checks(view, node),
                    state.priority(node),
                    standby.replay,
                    standby.position,
                    Reverse(node),
                )),
                Err(target_error) => rejections.push(target_error.detail),
            }
        }
    }
    eligible
        .into_iter()
        .max()
        .map(|(.., Reverse(node))| node)
        .ok_or_else(|| TargetError {
            id: "no-target",
            detail: if rejections.is_empty() {
                "there is no other data node".to_owned()
            } else {
                rejections.join("; ")
            },
            hint: "Specify a target with --to, or check \"pgctl explain\".".to_owned(),
        })
}

impl ClusterState {
    /// Returns whether a switchover has ordered the primary on `node` to stop, and has not chosen its successor yet.
    #[must_use]
    pub fn is_stopped_by_switchover(&self, node: NodeId) -> bool {
        self.switchover.as_ref().is_some_and(|running| {
            (running.from, running.epoch, running.phase) == (node, self.epoch, SwitchoverPhase::Stopping)
        })
    }
}

impl super::Switchover {
    /// The prefix of the request ID when a primary switches over because its WAL volume is full.
    pub const DISK_FULL: &str = "disk-full";
    /// The prefix of the request ID when a primary switches over because its machine is shutting down.
    pub const MACHINE_STOPS: &str = "machine-stops";

    /// Returns whether the primary is about to stop anyway, so that a slow switchover is better than none.
    #[must_use]
    pub fn is_emergency(&self) -> bool {
        [Self::DISK_FULL, Self::MACHINE_STOPS]
            .iter()
            .any(|prefix| self.request.0.starts_with(prefix))
    }
}
