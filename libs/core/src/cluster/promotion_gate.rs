//! The promotion gate: the checks that must pass before a node becomes the primary. No other code makes this decision.
//!
//! A change of primary works as follows (see `docs/safety.md`, sections 2 to 4). Each *epoch* has one node that may be
//! primary, the lease holder (`state.holder`). To end an epoch, nodes *pledge*: they durably refuse to support it any
//! longer, stop receiving WAL, and report their positions. A voter pledges only once the old primary can no longer be
//! using its lease, so these replies are called *releases*. The coordinator, which runs on the Raft leader, collects
//! them in a *grant* (`EpochChange`), which names the next primary (`change.to`).
//!
//! The coordinator evaluates the promotion gate before it proposes the grant, and `pgctl explain` prints the result.
//! The result depends only on the replicated state and the grant itself. The central checks, that no acknowledged
//! commit is lost, are in `commits`. A synchronous *rule* makes commits wait for `k` standbys out of a set.
//!
//! `state.level` is the cluster's [feature level](super::FEATURE_LEVEL). At level 0, every node evaluates the promotion
//! gate again when applying the grant. Its results at that level must therefore equal those of the version that
//! supports only level 0.

mod commits;
mod messages;
mod restore;

pub use commits::{most_advanced, pledged, rules_with_possible_commits};

use super::{Cause, ClusterState, EpochChange, MemberKind, SitePhase, StonithMode, self_fencing_proof};
use crate::catalog::check;
use crate::ids::NodeId;
use crate::reason::Reason;
use commits::{acknowledged_commits_are_kept, target_is_furthest};
use restore::{data_is_on_restored_timeline, no_restore_in_progress};
use std::collections::BTreeSet;

/// Evaluates every check for the grant. The grant is accepted if all of them pass.
///
/// Each check yields a `Reason`: whether it passed, and a message. Its ID is part of the public API. Throughout this
/// file, `change.released` maps each pledged node to its release, which has its WAL position.
#[must_use]
pub fn check(state: &ClusterState, change: &EpochChange) -> Vec<Reason> {
    let mut checks = vec![
        epoch_is_newest(state, change),
        automation_is_on(state, change),
        no_restore_in_progress(state, change),
        data_is_on_restored_timeline(state, change),
        target_can_hold(state, change),
        old_holder_is_fenced(state, change),
        old_holder_is_off(state, change),
        acknowledged_commits_are_kept(state, change),
        target_is_furthest(state, change),
        new_rule_fits(state, change),
    ];
    if state.level > 0 {
        checks.push(timelines_were_granted(state, change));
    }
    checks.extend(not_a_standby_cluster(state, change));
    checks.extend(no_upgrade_in_progress(state, change));
    checks
}

/// Blocks grants while `pg_upgrade` converts this cluster's files, because only the new cluster may serve them.
fn no_upgrade_in_progress(state: &ClusterState, change: &EpochChange) -> Option<Reason> {
    if state.files_consumed_by_upgrade(change.to) {
        return Some(check::NO_UPGRADE_IN_THE_WAY.blocked(
            format!(
                "the new PostgreSQL version has modified the data files of node \"{}\"",
                state.name_of(change.to)
            ),
            "Another node must become primary. This node is then reinitialized.",
        ));
    }
    // Unless an upgrade has stopped this cluster, the check does not apply and is omitted.
    let phase = state.stopped_by_upgrade()?;
    Some(check::NO_UPGRADE_IN_THE_WAY.blocked(
        format!("an upgrade with pg_upgrade is in phase \"{}\"", phase.name()),
        "Check \"pgctl upgrade status\". To return to this version, run \"pgctl upgrade abort\" before \
         the new cluster serves clients, or \"pgctl upgrade rollback --accept-data-loss\" afterward.",
    ))
}

/// Blocks promotions in a standby cluster until an operator promotes the cluster.
fn not_a_standby_cluster(state: &ClusterState, change: &EpochChange) -> Option<Reason> {
    let following = state.following.as_ref()?;
    // `following` is set only in a standby cluster. There, `creator` is the standby leader, the node that streams from
    // the source cluster. Only that node may be promoted.
    let takes_over = following.phase == SitePhase::TakingOver && state.creator == Some(change.to);
    Some(match takes_over {
        true => {
            check::NO_OTHER_SITE_IS_FOLLOWED.passed("an operator requested promotion of this standby cluster")
        }
        false => check::NO_OTHER_SITE_IS_FOLLOWED.blocked(
            format!("this cluster is a standby cluster of {}", following.site),
            "If the source cluster no longer accepts writes, run \"pgctl site promote\".",
        ),
    })
}

/// Returns whether every check passed, which a `Reason` records in `open`.
#[must_use]
pub fn all_passed(reasons: &[Reason]) -> bool {
    reasons.iter().all(|reason| reason.open)
}

/// Returns whether the current lease holder also gets the next epoch: because its server failed and no other node can
/// take over, or it has returned (`Renewal`), or because a voter had already pledged to that epoch (`PledgeRepair`). No
/// other node can have written in between, so neither fencing nor a comparison of positions is needed.
fn keeps_same_holder(state: &ClusterState, change: &EpochChange) -> bool {
    state.holder == Some(change.to) && matches!(change.cause, Cause::PledgeRepair | Cause::Renewal)
}

fn is_first_grant(state: &ClusterState) -> bool {
    state.holder.is_none()
}

fn node_names(state: &ClusterState, nodes: impl IntoIterator<Item = NodeId>) -> String {
    let node_names: Vec<String> = nodes.into_iter().map(|node| state.name_of(node)).collect();
    if node_names.is_empty() {
        "none".to_owned()
    } else {
        node_names.join(", ")
    }
}

/// Rejects positions on timelines that no grant reserved. A manually promoted server has such a timeline, and its
/// number cannot be compared with granted ones.
fn timelines_were_granted(state: &ClusterState, change: &EpochChange) -> Reason {
    if is_first_grant(state) || keeps_same_holder(state, change) {
        return check::TIMELINES_WERE_GRANTED.passed("no WAL positions need to be compared");
    }
    let mut positions = change
        .released
        .iter()
        .filter_map(|(node, release)| Some((*node, release.effective_position()?)));
    match positions.find(|(_, position)| !state.was_granted(position.timeline)) {
        None => check::TIMELINES_WERE_GRANTED.passed("all relevant WAL positions are on granted timelines"),
        Some((node, position)) => check::TIMELINES_WERE_GRANTED.waiting(
            format!(
                "node \"{}\" is at {position}, and no grant reserved that timeline",
                state.name_of(node)
            ),
            "No action is needed. The node is excluded from promotion and rewound.",
        ),
    }
}

/// Checks that the grant is not stale: it ends the current epoch, and its synchronous rule is for the next epoch and
/// the new primary.
fn epoch_is_newest(state: &ClusterState, change: &EpochChange) -> Reason {
    if change.from == state.epoch
        && change.sync.epoch == state.epoch.next()
        && change.sync.primary == change.to
    {
        check::EPOCH_IS_NEWEST.passed(format!("epoch {} is the current epoch", state.epoch))
    } else {
        check::EPOCH_IS_NEWEST.waiting(
            format!(
                "the grant ends epoch {}, but the current epoch is {}",
                change.from, state.epoch
            ),
            "No action is needed. Another decision was applied first, and the coordinator reevaluates.",
        )
    }
}

/// Blocks automatic promotions while the cluster is paused. A `PledgeRepair` is allowed like a manual change, and keeps
/// the same primary running.
fn automation_is_on(state: &ClusterState, change: &EpochChange) -> Reason {
    let is_manual = matches!(
        change.cause,
        Cause::Switchover | Cause::ManualFailover | Cause::PledgeRepair | Cause::Restore
    );
    match state.promotion_pause() {
        Some(pause) if !is_manual => check::AUTOMATION_IS_ON.blocked(
            format!("automatic failover is paused: {}", pause.reason),
            format!(
                "Run \"pgctl resume\" or \"pgctl failover --to {}\".",
                state.name_of(change.to)
            ),
        ),
        _ => {
            check::AUTOMATION_IS_ON.passed("the cluster is not paused, or the change was requested manually")
        }
    }
}

/// Checks that the target node is eligible to become the primary.
fn target_can_hold(state: &ClusterState, change: &EpochChange) -> Reason {
    let name = state.name_of(change.to);
    let blocked = |detail: String, hint: &str| check::TARGET_CAN_HOLD.blocked(detail, hint);
    let Some(member) = state.members.get(&change.to) else {
        return blocked(
            format!("{name} is not a member"),
            "Choose a node from \"pgctl list\".",
        );
    };
    if member.kind == MemberKind::Witness {
        return blocked(
            format!("node \"{name}\" is a witness and has no data"),
            "Choose a data node.",
        );
    }
    if let Some(fence) = state.fenced.get(&change.to) {
        let detail = format!("node \"{name}\" was fenced manually: {}", fence.reason);
        return blocked(detail, &format!("Run \"pgctl unfence {name}\"."));
    }

    // Maintenance, and a tag such as `nofailover`, exclude a node only from automatic promotion.
    let is_manual = matches!(
        change.cause,
        Cause::Switchover | Cause::ManualFailover | Cause::Restore
    );
    let is_automatic_promotion = !is_manual && !keeps_same_holder(state, change);
    if is_automatic_promotion && state.maintenance.contains(&change.to) {
        let hint = format!("Run \"pgctl member maintenance {name} off\".");
        return blocked(format!("node \"{name}\" is in maintenance"), &hint);
    }
    // At bootstrap no other node has data, so a tag that blocked this node would leave the cluster without a primary.
    let is_bootstrap = state.level > 0 && is_first_grant(state) && state.following.is_none();
    if is_automatic_promotion
        && !is_bootstrap
        && let Some(why) = state.no_failover_reason(change.to)
    {
        let hint = format!(
            "To let it take over, run \"pgctl member tag {name} nofailover=false failover_priority={} delay=0\".",
            state.priority(change.to).max(1)
        );
        return blocked(format!("node \"{name}\" {why}"), &hint);
    }
    check::TARGET_CAN_HOLD.passed(format!("node \"{name}\" is a data node"))
}

/// Checks that the old primary can no longer write: a majority of the voters has released its lease.
fn old_holder_is_fenced(state: &ClusterState, change: &EpochChange) -> Reason {
    if is_first_grant(state) {
        return check::OLD_HOLDER_IS_FENCED.passed("there is no previous primary");
    }
    if keeps_same_holder(state, change) {
        return check::OLD_HOLDER_IS_FENCED.passed(format!(
            "node \"{}\" continues with its own data",
            state.name_of(change.to)
        ));
    }
    let released: BTreeSet<NodeId> = change.released.keys().copied().collect();
    if state.voters.is_majority(&released) {
        // A receipt is the old primary's own confirmation that its server has stopped.
        let how = match change.receipt {
            Some(receipt) if receipt.clean_end.is_some() => "the old primary was shut down cleanly",
            Some(_) => "the old primary's server processes were stopped",
            None => "the old primary's lease expired",
        };
        check::OLD_HOLDER_IS_FENCED.passed(format!(
            "{how}, and these voters released the lease: {}",
            node_names(state, released)
        ))
    } else {
        check::OLD_HOLDER_IS_FENCED.blocked(
            format!(
                "a majority has not released the old primary's lease (released: {}; voters: {})",
                node_names(state, released),
                node_names(state, state.voters.all())
            ),
            "Start the agents of a majority of the voters, or restore the network between them. If they are running, \
             check the agent log and the state directory of those that have not released it.",
        )
    }
}

/// With `stonith = required`, checks that the old primary's machine is powered off or its server has stopped. An
/// expired lease is then not enough, because the lease cannot fence a machine that was frozen together with its clocks.
fn old_holder_is_off(state: &ClusterState, change: &EpochChange) -> Reason {
    let Some(holder) = state.holder else {
        return check::OLD_HOLDER_IS_OFF.passed("there is no previous primary");
    };
    let name = state.name_of(holder);
    if state.settings.stonith != StonithMode::Required {
        return check::OLD_HOLDER_IS_OFF.passed(format!(
            "power-off is not required (stonith = {})",
            state.settings.stonith.name()
        ));
    }
    if state.is_recovering() {
        return check::OLD_HOLDER_IS_OFF.passed("an operator confirmed that the lost nodes are off");
    }
    if change.to == holder && keeps_same_holder(state, change) {
        return check::OLD_HOLDER_IS_OFF.passed(format!("node \"{name}\" remains the primary"));
    }
    // A power-off is unnecessary if the old primary's own agent has shown that its server is stopped or in recovery.
    if let Some(evidence) = self_fencing_proof(state, change.receipt.as_ref(), &change.released) {
        return check::OLD_HOLDER_IS_OFF.passed(evidence);
    }
    match state.holder_power_off_proof() {
        Some(proof) => check::OLD_HOLDER_IS_OFF.passed(format!(
            "node \"{name}\" was powered off by {} with {}",
            proof.by, proof.device
        )),
        None => check::OLD_HOLDER_IS_OFF.waiting(
            format!("power-off of node \"{name}\" is not confirmed (stonith = required)"),
            format!(
                "Wait for the fence device to power off the node, or for its agent to confirm that \
                 PostgreSQL has stopped. If you have verified that the machine is off, run \"pgctl \
                 fence confirm {name}\"."
            ),
        ),
    }
}

/// Checks that the new synchronous set contains only data nodes, and not the new primary.
fn new_rule_fits(state: &ClusterState, change: &EpochChange) -> Reason {
    let non_data_nodes: Vec<NodeId> = change
        .sync
        .members
        .iter()
        .copied()
        .filter(|node| !state.data_members().any(|(id, _)| id == *node))
        .collect();
    if change.sync.members.contains(&change.to) || !non_data_nodes.is_empty() {
        return check::NEW_RULE_FITS.waiting(
            format!(
                "the synchronous set ({}) must consist of data nodes other than the primary",
                node_names(state, change.sync.members.clone())
            ),
            "No action is needed. The coordinator reevaluates.",
        );
    }
    check::NEW_RULE_FITS.passed(format!(
        "synchronous standbys: ANY {} ({})",
        change.sync.k,
        node_names(state, change.sync.members.iter().copied())
    ))
}
