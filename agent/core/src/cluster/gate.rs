//! The promotion gate: the only place that decides whether an epoch may be granted.
//!
//! The coordinator evaluates it before proposing a grant, and `pgctl explain` prints its result. It depends only on the
//! replicated state and the grant itself.
//!
//! At [feature level](super::FEATURE_LEVEL) 0, every node evaluates it again when applying the grant. Its results at
//! that level must therefore equal those of the release that has only level 0.

mod messages;

use super::{
    Cause, ClusterState, EpochChange, MemberKind, Pledged, Quorum, Release, RestorePhase, SitePhase,
    StonithMode, SyncMode, SyncRule, UNKNOWN_LOSS, own_word,
};
use crate::ids::NodeId;
use crate::pg::Position;
use crate::reason::Reason;
use crate::sabotage::Rule;
use crate::units::Size;
use messages::uncovered;
use std::collections::BTreeSet;

/// Evaluates every check for the grant. The grant is accepted if all of them pass.
#[must_use]
pub fn check(state: &ClusterState, change: &EpochChange) -> Vec<Reason> {
    let mut gates = vec![
        epoch_is_newest(state, change),
        automation_is_on(state, change),
        no_restore_in_the_way(state, change),
        data_is_on_the_line(state, change),
        target_can_hold(state, change),
        old_holder_is_fenced(state, change),
        old_holder_is_off(state, change),
        acknowledged_commits_are_kept(state, change),
        target_is_furthest(state, change),
        new_rule_fits(state, change),
    ];
    if state.level > 0 {
        gates.push(timelines_were_granted(state, change));
    }
    gates.extend(other_site_is_left(state, change));
    gates.extend(no_upgrade_in_the_way(state, change));
    gates
}

/// Blocks grants while `pg_upgrade` converts this cluster's files, because only the new cluster may serve them.
fn no_upgrade_in_the_way(state: &ClusterState, change: &EpochChange) -> Option<Reason> {
    const ID: &str = "no-upgrade-in-the-way";
    if state.gave_its_files_away(change.to) {
        return Some(Reason::shut(
            ID,
            format!(
                "the new PostgreSQL version has modified the data files of node \"{}\"",
                state.name_of(change.to)
            ),
            "Another node must become primary. This node is then reinitialized.",
        ));
    }
    let phase = state.stands_still()?;
    Some(Reason::shut(
        ID,
        format!("an upgrade with pg_upgrade is in phase \"{}\"", phase.name()),
        "Check \"pgctl upgrade status\". To return to this version, run \"pgctl upgrade abort\" before \
         the new cluster serves clients, or \"pgctl upgrade rollback\" afterward.",
    ))
}

/// Blocks promotions in a standby cluster until an operator promotes the cluster.
fn other_site_is_left(state: &ClusterState, change: &EpochChange) -> Option<Reason> {
    const ID: &str = "no-other-site-is-followed";
    let following = state.following.as_ref()?;
    let takes_over = following.phase == SitePhase::TakingOver && state.creator == Some(change.to);
    Some(match takes_over {
        true => Reason::open(ID, "an operator requested promotion of this standby cluster"),
        false => Reason::shut(
            ID,
            format!("this cluster is a standby cluster of {}", following.site),
            "If the source cluster no longer accepts writes, run \"pgctl site promote\".",
        ),
    })
}

#[must_use]
pub fn is_open(reasons: &[Reason]) -> bool {
    reasons.iter().all(|reason| reason.open)
}

/// Returns whether the current lease holder also gets the next epoch. No other node can have written in between, so
/// neither fencing nor a comparison of positions is needed.
fn stays(state: &ClusterState, change: &EpochChange) -> bool {
    state.holder == Some(change.to) && matches!(change.cause, Cause::PledgeRepair | Cause::Renewal)
}

fn first(state: &ClusterState) -> bool {
    state.holder.is_none()
}

fn names(state: &ClusterState, nodes: impl IntoIterator<Item = NodeId>) -> String {
    let names: Vec<String> = nodes.into_iter().map(|node| state.name_of(node)).collect();
    if names.is_empty() {
        "none".to_owned()
    } else {
        names.join(", ")
    }
}

/// Returns the pledged nodes that reported a position: the set `R` of `docs/safety.md`.
#[must_use]
pub fn pledged(change: &EpochChange) -> Pledged {
    change
        .released
        .iter()
        .filter(|(_, release)| release.counted().is_some())
        .map(|(node, release)| (*node, release.data))
        .collect()
}

/// Rejects positions on timelines that no grant reserved. A manually promoted server has such a timeline, and its
/// number cannot be compared with granted ones.
fn timelines_were_granted(state: &ClusterState, change: &EpochChange) -> Reason {
    const ID: &str = "timelines-were-granted";
    let positions = || {
        change
            .released
            .iter()
            .filter_map(|(node, release)| Some((*node, release.counted()?)))
    };
    if first(state) || stays(state, change) {
        return Reason::open(ID, "no WAL positions need to be compared");
    }
    match positions().find(|(_, position)| !state.was_granted(position.timeline)) {
        None => Reason::open(ID, "all relevant WAL positions are on granted timelines"),
        Some((node, position)) => Reason::shut(
            ID,
            format!(
                "node \"{}\" is at {position}, and no grant reserved that timeline",
                state.name_of(node)
            ),
            "No action is needed. The node is excluded from promotion and rewound.",
        ),
    }
}

fn epoch_is_newest(state: &ClusterState, change: &EpochChange) -> Reason {
    const ID: &str = "epoch-is-newest";
    if change.from == state.epoch
        && change.sync.epoch == state.epoch.next()
        && change.sync.primary == change.to
    {
        Reason::open(ID, format!("epoch {} is the current epoch", state.epoch))
    } else {
        Reason::shut(
            ID,
            format!(
                "the grant ends epoch {}, but the current epoch is {}",
                change.from, state.epoch
            ),
            "No action is needed. Another decision was applied first, and the coordinator reevaluates.",
        )
    }
}

fn automation_is_on(state: &ClusterState, change: &EpochChange) -> Reason {
    const ID: &str = "automation-is-on";
    let by_hand = matches!(
        change.cause,
        Cause::Switchover | Cause::ManualFailover | Cause::PledgeRepair | Cause::Restore
    );
    match &state.pause {
        Some(pause) if !by_hand => Reason::shut(
            ID,
            format!("automatic failover is paused: {}", pause.reason),
            "Run \"pgctl resume\" or \"pgctl failover --to NODE\".",
        ),
        _ => Reason::open(
            ID,
            "the cluster is not paused, or the change was requested manually",
        ),
    }
}

/// During an in-place restore, only the restored node may be promoted: after the operator has committed the restore,
/// and at the position that was inspected.
fn no_restore_in_the_way(state: &ClusterState, change: &EpochChange) -> Reason {
    const ID: &str = "no-restore-in-the-way";
    let Some(running) = &state.restores.running else {
        return match change.cause {
            Cause::Restore => Reason::shut(
                ID,
                "no in-place restore is in progress",
                "No action is needed. The restore has ended.",
            ),
            _ => Reason::open(ID, "no in-place restore is in progress"),
        };
    };
    let name = state.name_of(running.node);
    let told = change.released.get(&change.to).and_then(Release::counted);
    let inspected = running.reached.as_ref().map(|reached| reached.position);
    let is_it = change.cause == Cause::Restore
        && change.to == running.node
        && running.phase == RestorePhase::Committing
        && change.from == running.epoch;
    if is_it && inspected.is_some() && told == inspected {
        return Reason::open(
            ID,
            format!("node \"{name}\" is at the position where the restore was committed"),
        );
    }
    if is_it {
        let at = told.map_or_else(|| "an unknown position".to_owned(), |told| told.to_string());
        return Reason::shut(
            ID,
            format!("node \"{name}\" is at {at}, but the restore was committed at a different position"),
            format!(
                "Wait for node \"{name}\" to reach the recovery target again, or run \"pgctl restore \
                 --abort\"."
            ),
        );
    }
    Reason::shut(
        ID,
        format!(
            "an in-place restore is in progress on node \"{name}\" ({})",
            running.phase.name()
        ),
        "Check \"pgctl restore --status\", then use --commit or --abort.",
    )
}

/// After an in-place restore, positions in the old history are ahead of the restored one, but must not count.
fn data_is_on_the_line(state: &ClusterState, change: &EpochChange) -> Reason {
    const ID: &str = "data-is-on-the-restored-line";
    let Some(line) = state.restores.line else {
        return Reason::open(ID, "no in-place restore restricts the timeline");
    };
    if stays(state, change) || change.cause == Cause::Restore {
        return Reason::open(
            ID,
            format!(
                "node \"{}\" continues with its own data",
                state.name_of(change.to)
            ),
        );
    }
    if change.cause == Cause::ManualFailover && accepted_loss(state, change).is_some() {
        return Reason::open(ID, "the operator accepted the loss of the restored data");
    }
    let off = change.released.iter().find(|(node, release)| {
        release
            .counted()
            .is_some_and(|position| !state.restores.counts(**node, position))
    });
    match off {
        None => Reason::open(
            ID,
            format!(
                "all relevant WAL positions are on timeline {} or later",
                line.timeline
            ),
        ),
        Some((node, _)) => Reason::shut(
            ID,
            format!(
                "node \"{}\" still has the data from before the restore",
                state.name_of(*node)
            ),
            format!(
                "Start node \"{}\", which has the restored data.",
                state.name_of(line.node)
            ),
        ),
    }
}

fn target_can_hold(state: &ClusterState, change: &EpochChange) -> Reason {
    const ID: &str = "target-can-hold";
    let name = state.name_of(change.to);
    let by_hand = matches!(
        change.cause,
        Cause::Switchover | Cause::ManualFailover | Cause::Restore
    );
    // At bootstrap no other node has data, so a tag that blocked this node would leave the cluster without a primary.
    let bootstraps = state.level > 0 && first(state) && state.following.is_none();
    match state.members.get(&change.to) {
        None => Reason::shut(
            ID,
            format!("{name} is not a member"),
            "Choose a node from \"pgctl list\".",
        ),
        Some(member) if member.kind == MemberKind::Witness => Reason::shut(
            ID,
            format!("node \"{name}\" is a witness and has no data"),
            "Choose a data node.",
        ),
        Some(_) if state.fenced.contains_key(&change.to) => Reason::shut(
            ID,
            format!(
                "node \"{name}\" was fenced manually: {}",
                state.fenced[&change.to].reason
            ),
            format!("Run \"pgctl unfence {name}\"."),
        ),
        Some(_) if state.maintenance.contains(&change.to) && !by_hand && !stays(state, change) => {
            Reason::shut(
                ID,
                format!("node \"{name}\" is in maintenance"),
                "Run \"pgctl member maintenance NODE off\".",
            )
        }
        Some(_) => match state.held_back(change.to) {
            Some(why) if !by_hand && !bootstraps && !stays(state, change) => Reason::shut(
                ID,
                format!("node \"{name}\" {why}"),
                "Run \"pgctl failover --to NODE\", or change the tag with \"pgctl member tag NODE\".",
            ),
            _ => Reason::open(ID, format!("node \"{name}\" is a data node")),
        },
    }
}

fn old_holder_is_fenced(state: &ClusterState, change: &EpochChange) -> Reason {
    const ID: &str = "old-holder-is-fenced";
    if first(state) {
        return Reason::open(ID, "there is no previous primary");
    }
    if stays(state, change) {
        return Reason::open(
            ID,
            format!(
                "node \"{}\" continues with its own data",
                state.name_of(change.to)
            ),
        );
    }
    let released: BTreeSet<NodeId> = change.released.keys().copied().collect();
    if state.voters.majority(&released) {
        let how = match change.receipt {
            Some(receipt) if receipt.clean_end.is_some() => "the old primary was shut down cleanly",
            Some(_) => "the old primary's server processes were stopped",
            None => "the old primary's lease expired",
        };
        Reason::open(
            ID,
            format!(
                "{how}, and these voters released the lease: {}",
                names(state, released)
            ),
        )
    } else {
        Reason::shut(
            ID,
            format!(
                "a majority has not released the old primary's lease (released: {}; voters: {})",
                names(state, released),
                names(state, state.voters.all())
            ),
            "Start the agents of a majority of the voters, or restore the network between them.",
        )
    }
}

/// In `required` mode an expired lease is not enough, because the lease cannot fence a machine that was frozen together
/// with its clocks.
fn old_holder_is_off(state: &ClusterState, change: &EpochChange) -> Reason {
    const ID: &str = "old-holder-is-off";
    let Some(holder) = state.holder else {
        return Reason::open(ID, "there is no previous primary");
    };
    let name = state.name_of(holder);
    if state.settings.stonith != StonithMode::Required {
        return Reason::open(
            ID,
            format!(
                "power-off is not required (stonith = {})",
                state.settings.stonith.name()
            ),
        );
    }
    if change.to == holder && stays(state, change) {
        return Reason::open(ID, format!("node \"{name}\" remains the primary"));
    }
    if let Some(word) = own_word(state, change.receipt.as_ref(), &change.released) {
        return Reason::open(ID, word);
    }
    match state.holder_off() {
        Some(proof) => Reason::open(
            ID,
            format!(
                "node \"{name}\" was powered off by {} with {}",
                proof.by, proof.device
            ),
        ),
        None => Reason::shut(
            ID,
            format!("power-off of node \"{name}\" is not confirmed (stonith = required)"),
            format!(
                "Wait for the fence device to power off the node, or for its agent to confirm that \
                 PostgreSQL has stopped. If you have verified that the machine is off, run \"pgctl \
                 fence confirm {name}\"."
            ),
        ),
    }
}

fn acknowledged_commits_are_kept(state: &ClusterState, change: &EpochChange) -> Reason {
    const ID: &str = "acknowledged-commits-are-kept";
    if first(state) {
        return Reason::open(ID, "no commit has been acknowledged yet");
    }
    if Rule::AcknowledgedCommitsAreKept.is_off() {
        return Reason::open(ID, "sabotaged");
    }
    if stays(state, change) {
        return Reason::open(ID, "the primary is unchanged and has all its commits");
    }
    if change.cause == Cause::Restore {
        return Reason::open(
            ID,
            "the operator accepted the data loss by committing the restore",
        );
    }
    if let Some(why) = accepted_loss(state, change) {
        return Reason::open(ID, why);
    }
    let released = pledged(change);
    let written = written_under(state, change);
    let best = furthest(change).map(|(position, _)| position);
    // A promoted standby cluster has no rules for the commits that it received.
    if let Some(granted) = state
        .granted_at
        .filter(|at| state.level > 0 && written.is_empty() && best < Some(*at))
    {
        return Reason::shut(
            ID,
            format!("the cluster had received WAL up to {granted}, but no pledged node has it now"),
            "Start a node that has this WAL, or accept the loss with \"pgctl failover --to NODE \
             --accept-data-loss\".",
        );
    }
    let intact_for = |quorum: &Quorum| {
        let mut intact = released.clone();
        intact.retain(|node, _| {
            let position = change.released.get(node).and_then(Release::counted);
            state.level == 0 || position.is_some_and(|at| !state.is_behind_its_grant(*node, at, quorum.epoch))
        });
        intact
    };
    let kept = |quorum: &Quorum| {
        let proved = match state.level {
            0 => stood_for_by_a_later_holder(written, quorum, &released),
            _ => best.is_some_and(|best| state.has_all_of(quorum.epoch, best)),
        };
        proved || quorum.covered_by(&intact_for(quorum))
    };
    match Quorum::possible(written).into_iter().find(|quorum| !kept(quorum)) {
        None => Reason::open(
            ID,
            format!(
                "the pledged nodes ({}) overlap every quorum that may have acknowledged a commit",
                names(state, released.into_keys())
            ),
        ),
        Some(quorum) => uncovered(state, &quorum, &intact_for(&quorum), ID),
    }
}

/// Returns why this grant may lose acknowledged commits, or `None` if it must not.
fn accepted_loss(state: &ClusterState, change: &EpochChange) -> Option<String> {
    let bytes = change.may_lose_bytes?;
    if change.cause == Cause::ManualFailover {
        return Some(match bytes {
            // This text is stored with the grant, so at level 0 it must match the older release's.
            UNKNOWN_LOSS if state.level > 0 => "the operator accepted a loss of unknown size".to_owned(),
            _ => format!("the operator accepted the loss of up to {} of WAL", Size(bytes)),
        });
    }
    let bound = state.settings.max_lag_bytes;
    (state.settings.sync_mode == SyncMode::Async && bytes <= bound).then(|| {
        format!(
            "the asynchronous standby is {} behind (limit: {})",
            Size(bytes),
            Size(bound)
        )
    })
}

/// Returns the recorded rules under which a commit may have been acknowledged.
///
/// An epoch's commits are on the timeline reserved for it. If its lease holder has pledged to the next epoch with a
/// position on an earlier timeline, it was never promoted and never will be, so that epoch's rules are dropped.
/// Otherwise, a node that cannot keep a lease would be the only one eligible for the next grant.
#[must_use]
pub fn written_under<'a>(state: &'a ClusterState, change: &EpochChange) -> &'a [SyncRule] {
    let never_promoted = state.promotion.is_none()
        && holders_position(state, change).is_some_and(|position| position.timeline < state.timeline);
    let older = || {
        state
            .sync
            .iter()
            .take_while(|rule| rule.epoch < state.epoch)
            .count()
    };
    match never_promoted {
        true => &state.sync[..older()],
        false => &state.sync,
    }
}

/// Returns the current lease holder's pledged position, if it is from the data directory with which the epoch was
/// granted.
fn holders_position(state: &ClusterState, change: &EpochChange) -> Option<Position> {
    let holder = state.holder?;
    let release = change.released.get(&holder)?;
    release.position.filter(|_| state.was_granted_with(release.data))
}

/// At feature level 0, the lease holder of a later epoch covers the commits of earlier epochs: its grant passed this
/// gate, and no commit was acknowledged under an earlier rule since. From level 1, any node that has reached that
/// grant's position covers them instead.
fn stood_for_by_a_later_holder(written: &[SyncRule], quorum: &Quorum, released: &Pledged) -> bool {
    written
        .iter()
        .any(|later| later.epoch > quorum.epoch && released.contains_key(&later.primary))
}

/// Returns the most advanced position among the pledged nodes, and the nodes at that position.
#[must_use]
pub fn furthest(change: &EpochChange) -> Option<(Position, BTreeSet<NodeId>)> {
    let best = change.released.values().filter_map(Release::counted).max()?;
    let there = change
        .released
        .iter()
        .filter(|(_, release)| release.counted() == Some(best));
    Some((best, there.map(|(node, _)| *node).collect()))
}

fn target_is_furthest(state: &ClusterState, change: &EpochChange) -> Reason {
    const ID: &str = "target-is-furthest";
    if first(state) || stays(state, change) {
        return Reason::open(
            ID,
            format!(
                "node \"{}\" is the first primary or remains the primary",
                state.name_of(change.to)
            ),
        );
    }
    let name = state.name_of(change.to);
    let Some(target) = change.released.get(&change.to).and_then(Release::counted) else {
        return Reason::shut(
            ID,
            format!("node \"{name}\" has not pledged, or its server is not running"),
            format!("Start the agent and PostgreSQL on node \"{name}\"."),
        );
    };
    match furthest(change) {
        Some((best, there)) if target < best && accepted_loss(state, change).is_none() => Reason::shut(
            ID,
            format!(
                "node \"{name}\" is at {target}, behind {} at {best}",
                names(state, there)
            ),
            "No action is needed. The coordinator chooses the most advanced node.",
        ),
        _ => Reason::open(
            ID,
            format!("node \"{name}\" is at {target}, and no pledged node is ahead"),
        ),
    }
}

fn new_rule_fits(state: &ClusterState, change: &EpochChange) -> Reason {
    const ID: &str = "new-rule-fits";
    let strangers: Vec<NodeId> = change
        .sync
        .members
        .iter()
        .copied()
        .filter(|node| !state.data_members().any(|(id, _)| id == *node))
        .collect();
    if change.sync.members.contains(&change.to) || !strangers.is_empty() {
        return Reason::shut(
            ID,
            format!(
                "the synchronous set ({}) must consist of data nodes other than the primary",
                names(state, change.sync.members.clone())
            ),
            "No action is needed. The coordinator reevaluates.",
        );
    }
    Reason::open(
        ID,
        format!(
            "synchronous standbys: ANY {} ({})",
            change.sync.k,
            names(state, change.sync.members.iter().copied())
        ),
    )
}
