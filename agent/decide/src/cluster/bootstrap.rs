//! Bootstrap: chooses the node that supplies the data directory (the `creator`), and makes it the first primary by
//! granting it the first epoch.
//!
//! The coordinator on the Raft leader runs this. An *epoch* is a numbered period with at most one primary, and a
//! *grant* is the log entry that starts one after the safety checks of the *promotion gate*. Each decision carries a
//! released rule name, such as `choose-creator`, for display.

use super::{ClusterAction, CoordinatorView, candidate, existing_data};
use crate::Decision;
use agent_core::catalog::check;
use agent_core::cluster::{Cause, Command, EpochChange, Release, UPGRADE_LEVEL, promotion_gate};
use agent_core::ids::NodeId;
use agent_core::reason::Reason;
use agent_core::view::{PgObservation, Server};
use pg_formats::SystemId;
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn decide(view: &CoordinatorView<'_>) -> Decision<ClusterAction> {
    match view.state.creator {
        None => choose_bootstrap_node(view),
        Some(creator) => grant_first_epoch(view, creator),
    }
}

/// Chooses the node that bootstraps the cluster, preferring one with existing data. Every data node must have reported,
/// so that no node with data is overlooked.
fn choose_bootstrap_node(view: &CoordinatorView<'_>) -> Decision<ClusterAction> {
    let data_nodes: Vec<NodeId> = view.state.data_members().map(|(id, _)| id).collect();
    if let Some(reason) =
        missing_reports(view, &data_nodes).or_else(|| unreadable_directory(view, &data_nodes))
    {
        return Decision::wait("wait-for-data-nodes", reason);
    }
    let with_data: BTreeMap<NodeId, SystemId> = data_nodes
        .iter()
        .filter_map(|node| Some((*node, observation(view, *node)?.system_id()?)))
        .collect();
    if let Some(reason) = conflicting_system_ids(view, &with_data) {
        return Decision::wait("several-databases", reason);
    }

    let directories = with_data
        .keys()
        .filter_map(|node| Some((*node, observation(view, *node)?)));
    let best = match existing_data::most_advanced(view, &directories.collect::<Vec<_>>()) {
        Ok(best) => best,
        Err(reason) => return Decision::wait("compare-data-directories", reason),
    };
    if view.state.awaits_data && best.is_none() {
        let reason = check::DATA_IS_BROUGHT.blocked(
            "no node has data yet, and this cluster is configured not to run initdb",
            "The old cluster supplies the data. Run \"pgctl upgrade status\" on that cluster.",
        );
        return Decision::wait("wait-for-the-data", reason);
    }

    // Without existing data, choose a node that may be promoted automatically, and then the lowest ID.
    let preference = |node: &NodeId| (!view.state.is_auto_promotable(*node), *node);
    match best.or_else(|| data_nodes.iter().copied().min_by_key(preference)) {
        Some(node) => Decision::execute(
            "choose-creator",
            ClusterAction::Propose(Command::ChooseCreator { node, at: view.wall }),
        ),
        None => Decision::idle("no-data-node"),
    }
}

fn observation<'a>(view: &'a CoordinatorView<'_>, node: NodeId) -> Option<&'a PgObservation> {
    view.fresh_report(node)?.pg.as_ref()
}

/// Returns a blocked check if there is no data node, or one that may have data has not reported.
fn missing_reports(view: &CoordinatorView<'_>, data_nodes: &[NodeId]) -> Option<Reason> {
    let silent: Vec<String> = data_nodes
        .iter()
        .filter(|node| observation(view, **node).is_none())
        .map(|node| view.name(*node))
        .collect();
    // If the data directory is supplied externally, no other node can have one, so silent nodes are not waited for.
    let may_overlook_data = !view.state.awaits_data && !silent.is_empty();
    (may_overlook_data || data_nodes.is_empty()).then(|| {
        check::DATA_NODES_REPORTED.blocked(
            format!("data nodes have not reported: {}", silent.join(", ")),
            "Start the agents on the data nodes.",
        )
    })
}

/// Returns a blocked check if a data directory is present but unreadable, unless the data is supplied externally.
fn unreadable_directory(view: &CoordinatorView<'_>, data_nodes: &[NodeId]) -> Option<Reason> {
    if view.state.awaits_data {
        return None;
    }
    data_nodes.iter().find_map(|&node| {
        let pg = observation(view, node).filter(|pg| pg.control.is_none())?;
        let why = match &pg.server {
            Server::NoData => return None,
            Server::Unusable { why } | Server::Unresponsive { why } => why.as_str(),
            _ => "its control file could not be read",
        };
        Some(check::DATA_NODES_REPORTED.blocked(
            format!(
                "could not inspect the data directory of node \"{}\": {why}",
                view.name(node)
            ),
            "The directory may have the most recent data. Fix the problem, or move the directory away.",
        ))
    })
}

/// Returns a blocked check unless all existing data directories have the same system identifier.
fn conflicting_system_ids(
    view: &CoordinatorView<'_>,
    with_data: &BTreeMap<NodeId, SystemId>,
) -> Option<Reason> {
    let system_ids: BTreeSet<SystemId> = with_data.values().copied().collect();
    if system_ids.len() <= 1 {
        return None;
    }
    let list: Vec<String> = with_data
        .iter()
        .map(|(node, system)| format!("node \"{}\" has system identifier {system}", view.name(*node)))
        .collect();
    Some(check::ONE_DATABASE.blocked(
        format!(
            "the data directories belong to different database clusters: {}",
            list.join(", ")
        ),
        "Nothing was changed. Keep one data directory, and give the other agents empty ones.",
    ))
}

/// Returns whether the server is adopted as a running primary. Any other server first starts as a standby.
fn is_adopted_running(view: &CoordinatorView<'_>, pg: &PgObservation) -> bool {
    matches!(pg.server, Server::Primary(_)) && view.state.level >= UPGRADE_LEVEL
}

/// Proposes the first grant once the server of `creator` is running on the cluster's data, and waits otherwise.
pub(super) fn grant_first_epoch(view: &CoordinatorView<'_>, creator: NodeId) -> Decision<ClusterAction> {
    let Some(ready_server) = observation(view, creator).filter(|pg| is_ready(view, pg)) else {
        return wait_for_creator(view, creator);
    };
    if let Some(reached) = ready_server.position()
        && let Err(reason) = existing_data::check_recovered(view, creator, reached)
    {
        return Decision::wait("compare-data-directories", reason);
    }
    let change = first_grant(view, creator, ready_server);
    let checks = promotion_gate::check(&view.state, &change);
    let decision = match promotion_gate::all_passed(&checks) {
        true => Decision::execute("first-epoch", view.propose_grant(change, &checks)),
        false => Decision::idle("wait-for-the-gate"),
    };
    Decision {
        reasons: checks,
        ..decision
    }
}

/// Returns whether the server runs on the cluster's data, in a role in which it can be granted the first epoch.
fn is_ready(view: &CoordinatorView<'_>, pg: &PgObservation) -> bool {
    let is_running = matches!(pg.server, Server::Standby(_)) || is_adopted_running(view, pg);
    is_running && view.state.system_id.is_some() && pg.system_id() == view.state.system_id
}

fn wait_for_creator(view: &CoordinatorView<'_>, creator: NodeId) -> Decision<ClusterAction> {
    let name = view.name(creator);
    let has_data = observation(view, creator).is_some_and(|pg| pg.control.is_some());
    let activity = match has_data {
        true => "is starting PostgreSQL on its existing data directory",
        false => "is initializing the database cluster",
    };
    let reason = check::DATABASE_EXISTS.waiting(
        format!("node \"{name}\" {activity}"),
        format!("Wait for bootstrap to finish. If it does not, check the agent log on node \"{name}\"."),
    );
    Decision::wait("wait-for-creator", reason)
}

fn first_grant(view: &CoordinatorView<'_>, creator: NodeId, ready_server: &PgObservation) -> EpochChange {
    let release = Release {
        data: ready_server.data,
        ..Release::at(ready_server.position())
    };
    let released = BTreeMap::from([(creator, release)]);
    EpochChange {
        from: view.state.epoch,
        to: creator,
        cause: match is_adopted_running(view, ready_server) {
            true => Cause::Adoption,
            false => Cause::Creation,
        },
        why: match &view.state.following {
            Some(following) => format!(
                "promotion of the standby cluster of {}: node \"{}\" has the most WAL",
                following.site,
                view.name(creator)
            ),
            None => format!(
                "bootstrap from the data directory of node \"{}\"",
                view.name(creator)
            ),
        },
        sync: candidate::initial_sync_rule(view, creator, &BTreeMap::new()),
        released,
        receipt: None,
        may_lose_bytes: None,
        at: view.wall,
        decided: None,
    }
}
