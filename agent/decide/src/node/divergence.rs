//! Marks a data directory as diverged if its server was writable without the cluster's permission.
//!
//! That permission is a *grant*: a log entry that makes a node the primary for a numbered period, the *epoch*. A node
//! *pledges* to an epoch before it can be granted it. `grants` finds the evidence, and this file decides when to record
//! it. Diverged data does not count in a failover until it is rewound.

use super::action::NodeAction;
use super::grants::{foreign_timeline, has_seen_all_grants, ungranted_write};
use super::{NodeView, decide_by_role};
use crate::Decision;
use agent_core::catalog::check;
use agent_core::cluster::Command;
use agent_core::view::Server;

/// Returns `release`, the decision that ends this node's epoch, or else the decision for its role. Also marks a data
/// directory that was written to without a grant.
pub(super) fn decide_with_divergence(
    view: &NodeView<'_>,
    release: Option<Decision<NodeAction>>,
) -> Decision<NodeAction> {
    let Some(why) = ungranted_write(view) else {
        return release.unwrap_or_else(|| decide_by_role(view));
    };
    let decision = match release {
        Some(release) => release,
        None if must_mark_first(view) => return mark_now(why),
        None if view.pg.server == Server::Down => return mark_stopped_server(view, why),
        None => decide_by_role(view),
    };
    // Stop the server first. Then mark the data, unless a grant may still be missing from this agent's state.
    match has_seen_all_grants(view) {
        true => decision.then(NodeAction::MarkDiverged { why }),
        false => decision,
    }
}

/// Returns whether the data of a server that is not writable is on a manual promotion's timeline, whose number suggests
/// that it is compatible. No other decision may then come first.
fn must_mark_first(view: &NodeView<'_>) -> bool {
    matches!(view.pg.server, Server::Down | Server::Standby(_)) && foreign_timeline(view).is_some()
}

fn mark_now(why: String) -> Decision<NodeAction> {
    Decision::execute("written-without-a-grant", NodeAction::MarkDiverged { why })
}

/// Marks the data of a stopped server as diverged, once no unseen grant can explain why it was writable. The server is
/// not started meanwhile, because a start as a standby would erase the evidence, which `why` describes.
fn mark_stopped_server(view: &NodeView<'_>, why: String) -> Decision<NodeAction> {
    if has_seen_all_grants(view) {
        return mark_now(why);
    }
    let reason = check::NEWEST_EPOCH_KNOWN.blocked(
        format!(
            "{why} known to this agent (pledged epoch: {}, latest known epoch: {})",
            view.pledge, view.state.epoch
        ),
        "Start the other agents, so that this agent receives the current cluster state or the \
         pledged epoch is granted.",
    );
    let decision = Decision::wait("wait-for-the-newest-epoch", reason);
    // Once this agent has applied its own `RecordAgentStart`, it has seen all earlier grants. That command needs
    // feature level (protocol version) 2 on all agents.
    match view.state.level {
        0 | 1 => decision,
        _ => decision.then(NodeAction::Propose(Command::RecordAgentStart {
            node: view.me,
            start: view.memory.incarnation,
        })),
    }
}
