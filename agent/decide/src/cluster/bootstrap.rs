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
    let observation = |node: NodeId| view.fresh_report(node).and_then(|report| report.pg.as_ref());
    let silent: Vec<String> = data_nodes
        .iter()
        .filter(|node| observation(**node).is_none())
        .map(|node| view.name(*node))
        .collect();
    // If the data directory is supplied externally, no other node can have one, so silent nodes are not waited for.
    let awaits_data = view.state.awaits_data;
    if !awaits_data && !silent.is_empty() || data_nodes.is_empty() {
        return Decision::wait(
            "wait-for-data-nodes",
            check::DATA_NODES_REPORTED.blocked(
                format!("data nodes have not reported: {}", silent.join(", ")),
                "Start the agents on the data nodes.",
            ),
        );
    }
    // Wait while any data directory is present but unreadable.
    for &node in data_nodes.iter().filter(|_| !awaits_data) {
        let why = match observation(node)
            .filter(|pg| pg.control.is_none())
            .map(|pg| &pg.server)
        {
            None | Some(Server::NoData) => continue,
            Some(Server::Unusable { why } | Server::Unresponsive { why }) => why.as_str(),
            Some(_) => "its control file could not be read",
        };
        let reason = check::DATA_NODES_REPORTED.blocked(
            format!(
                "could not inspect the data directory of node \"{}\": {why}",
                view.name(node)
            ),
            "The directory may have the most recent data. Fix the problem, or move the directory away.",
        );
        return Decision::wait("wait-for-data-nodes", reason);
    }
    // All existing data directories must have the same system identifier.
    let with_data: BTreeMap<NodeId, SystemId> = data_nodes
        .iter()
        .filter_map(|node| Some((*node, observation(*node)?.system_id()?)))
        .collect();
    let system_ids: BTreeSet<SystemId> = with_data.values().copied().collect();
    if system_ids.len() > 1 {
        let list: Vec<String> = with_data
            .iter()
            .map(|(node, system)| format!("node \"{}\" has system identifier {system}", view.name(*node)))
            .collect();
        return Decision::wait(
            "several-databases",
            check::ONE_DATABASE.blocked(
                format!(
                    "the data directories belong to different database clusters: {}",
                    list.join(", ")
                ),
                "Nothing was changed. Keep one data directory, and give the other agents empty ones.",
            ),
        );
    }
    let directories = with_data
        .keys()
        .filter_map(|node| Some((*node, observation(*node)?)));
    let best = match existing_data::most_advanced(view, &directories.collect::<Vec<_>>()) {
        Ok(best) => best,
        Err(reason) => return Decision::wait("compare-data-directories", reason),
    };
    if awaits_data && best.is_none() {
        let reason = check::DATA_IS_BROUGHT.blocked(
            "no node has data yet, and this cluster is configured not to run initdb",
            "The old cluster supplies the data. Run \"pgctl upgrade status\" on that cluster.",
        );
        return Decision::wait("wait-for-the-data", reason);
    }
    // Without existing data, choose a node that may be promoted automatically, and then the lowest ID.
    let preference = |node: &NodeId| (!view.state.is_auto_promotable(*node), *node);
    let node = best.or_else(|| data_nodes.iter().copied().min_by_key(preference));
    match node {
        Some(node) => Decision::execute(
            "choose-creator",
            ClusterAction::Propose(Command::ChooseCreator { node, at: view.wall }),
        ),
        None => Decision::idle("no-data-node"),
    }
}

/// Returns whether the server is adopted as a running primary. Any other server first starts as a standby.
fn is_adopted_running(view: &CoordinatorView<'_>, pg: &PgObservation) -> bool {
    matches!(pg.server, Server::Primary(_)) && view.state.level >= UPGRADE_LEVEL
}

/// Proposes the first grant once the server of `creator` is running on the cluster's data, and waits otherwise.
pub(super) fn grant_first_epoch(view: &CoordinatorView<'_>, creator: NodeId) -> Decision<ClusterAction> {
    let observation = view.fresh_report(creator).and_then(|report| report.pg.as_ref());
    let has_data = observation.is_some_and(|pg| pg.control.is_some());
    let ready_server = view
        .fresh_report(creator)
        .and_then(|report| report.pg.as_ref())
        .filter(|pg| matches!(pg.server, Server::Standby(_)) || is_adopted_running(view, pg))
        .filter(|pg| view.state.system_id.is_some() && pg.system_id() == view.state.system_id);
    let Some(ready_server) = ready_server else {
        return Decision::wait(
            "wait-for-creator",
            check::DATABASE_EXISTS.waiting(
                format!(
                    "node \"{}\" {}",
                    view.name(creator),
                    match has_data {
                        true => "is starting PostgreSQL on its existing data directory",
                        false => "is initializing the database cluster",
                    }
                ),
                format!(
                    "Wait for bootstrap to finish. If it does not, check the agent log on node \"{}\".",
                    view.name(creator)
                ),
            ),
        );
    };
    if let Some(reached) = ready_server.position()
        && let Err(reason) = existing_data::check_recovered(view, creator, reached)
    {
        return Decision::wait("compare-data-directories", reason);
    }
    let release = Release {
        data: ready_server.data,
        ..Release::at(ready_server.position())
    };
    let released = BTreeMap::from([(creator, release)]);
    let change = EpochChange {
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
    };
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
