//! A cluster that follows another site: who streams from there, and how it takes over.

use super::{ClusterAction, CoordinatorView, creation};
use crate::cluster::{Command, SiteAct, SitePhase};
use crate::decide::Decision;
use crate::ids::NodeId;
use crate::pg::Position;
use crate::reason::Reason;
use crate::view::{PgObservation, Server, StandbyView};
use std::cmp::Reverse;
use std::collections::BTreeSet;

const ID: &str = "no-other-site-is-followed";

/// The cluster's own primary has not ended yet.
pub(super) fn until_stopped(view: &CoordinatorView<'_>, holder: NodeId) -> Decision<ClusterAction> {
    let reason = Reason::shut(
        ID,
        format!(
            "primary \"{}\" is shutting down so that this cluster can become a standby cluster",
            view.name(holder)
        ),
        "Wait for the last session to end or the lease to expire.",
    );
    Decision::wait("site-stopping", reason)
}

fn command(view: &CoordinatorView<'_>, act: SiteAct) -> Command {
    Command::Site {
        request: None,
        act,
        at: view.wall,
    }
}

/// What is committed when nobody can write here any more: from then on the servers may be standbys of another cluster.
pub(super) fn stopped(view: &CoordinatorView<'_>, released: BTreeSet<NodeId>) -> Command {
    let epoch = view.state.epoch;
    command(view, SiteAct::Stopped { epoch, released })
}

/// For a cluster without a holder; `None` where it follows nobody.
pub(super) fn decide(view: &CoordinatorView<'_>) -> Option<Decision<ClusterAction>> {
    let following = view.state.following.as_ref()?;
    let takes_over = following.phase == SitePhase::TakingOver;
    let lead = match takes_over {
        true => furthest(view),
        false => leader(view),
    };
    let Some(lead) = lead.or(view.state.creator) else {
        let reason = Reason::shut(
            "data-nodes-reported",
            "no data node has reported",
            "Start the agents on the data nodes.",
        );
        return Some(Decision::wait("wait-for-data-nodes", reason));
    };
    if view.state.creator != Some(lead) {
        let command = command(view, SiteAct::Lead { node: lead });
        return Some(Decision::act("lead-the-site", ClusterAction::Propose(command)));
    }
    if !takes_over {
        return Some(Decision::rest("follows-the-other-site"));
    }
    let receives = standby(view, lead).is_some_and(|standby| standby.upstream.is_some());
    if receives {
        let reason = Reason::shut(
            ID,
            format!(
                "node \"{}\" is still receiving WAL from the source cluster",
                view.name(lead)
            ),
            "No action is needed. The node disconnects shortly.",
        );
        return Some(Decision::wait("wait-for-the-end-of-the-stream", reason));
    }
    Some(creation::grant(view, lead))
}

fn server<'a>(view: &'a CoordinatorView<'_>, node: NodeId) -> Option<&'a PgObservation> {
    view.reports
        .fresh(node, view.now, super::FRESH)
        .and_then(|report| report.pg.as_ref())
}

fn standby<'a>(view: &'a CoordinatorView<'_>, node: NodeId) -> Option<&'a StandbyView> {
    match &server(view, node)?.server {
        Server::Standby(standby) => Some(standby),
        _ => None,
    }
}

/// The nodes that can be asked for it: none that an operator keeps out.
fn fit<'a>(view: &'a CoordinatorView<'_>) -> impl Iterator<Item = NodeId> + 'a {
    let state = &view.state;
    let data = state.data_members().map(|(node, _)| node);
    data.filter(|node| !state.fenced.contains_key(node) && !state.maintenance.contains(node))
        .filter(|node| server(view, *node).is_some())
}

/// Who streams from the other site: as long as it can, whoever does.
fn leader(view: &CoordinatorView<'_>) -> Option<NodeId> {
    let state = &view.state;
    let worth = |node: NodeId| {
        let follows = standby(view, node).map(|standby| standby.position);
        let has_data = server(view, node).is_some_and(|pg| pg.control.is_some());
        (
            follows.is_some(),
            has_data,
            state.held_back(node).is_none(),
            state.creator == Some(node),
            follows,
            Reverse(node),
        )
    };
    fit(view).max_by_key(|node| worth(*node))
}

/// Who has most of what was received. Without its leader a site may have it on another node.
fn furthest(view: &CoordinatorView<'_>) -> Option<NodeId> {
    let state = &view.state;
    let candidates = fit(view).filter(|node| state.held_back(*node).is_none());
    let there = candidates.filter_map(|node| {
        let position: Position = standby(view, node)?.position;
        Some((
            position,
            state.priority(node),
            state.creator == Some(node),
            Reverse(node),
        ))
    });
    there.max().map(|(.., Reverse(node))| node)
}
