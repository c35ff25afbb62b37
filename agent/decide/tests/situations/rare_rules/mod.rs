//! Tests the decision rules that the random simulation does not reach.
//!
//! Each test asserts a rule and its actions, and usually the nearest situation in which another rule applies. Unless a
//! test says otherwise, n1 is the primary of epoch 1 on timeline 2, and commits wait for n2 or n3.

mod bootstrap;
mod coordinator;
mod procedures;
mod repairs;
mod site;
mod standby;

use crate::fixtures::observed;
use agent_core::view::{PgObservation, Server};
use agent_decide::Decision;
use agent_decide::cluster::{self, ClusterAction, CoordinatorView};
use agent_decide::node::{self, NodeAction, NodeView};
use pg_formats::ControlState;

/// Asserts the rule and all actions of a node's decision, and returns that decision.
#[track_caller]
fn assert_node(view: &NodeView<'_>, rule: &str, actions: &[NodeAction]) -> Decision<NodeAction> {
    let decision = node::decide(view);
    assert_eq!(decision.rule, rule, "{decision:?}");
    assert_eq!(decision.actions, actions, "{decision:?}");
    decision
}

/// Asserts the rule of a node's decision, and returns its only action.
#[track_caller]
fn node_action(view: &NodeView<'_>, rule: &str) -> NodeAction {
    let decision = node::decide(view);
    assert_eq!(decision.rule, rule, "{decision:?}");
    let [action] = decision.actions.as_slice() else {
        panic!("expected one action: {decision:?}");
    };
    action.clone()
}

/// Asserts that the coordinator takes no action under `rule`, and returns its decision.
#[track_caller]
fn assert_coordinator_waits(view: &CoordinatorView<'_>, rule: &str) -> Decision<ClusterAction> {
    let decision = cluster::decide(view);
    assert_eq!(decision.rule, rule, "{decision:?}");
    assert!(decision.actions.is_empty(), "{decision:?}");
    decision
}

/// Asserts that the coordinator's only action is a proposal under `rule`, and returns the proposed command.
#[track_caller]
fn proposed(view: &CoordinatorView<'_>, rule: &str) -> agent_core::cluster::Command {
    let decision = cluster::decide(view);
    assert_eq!(decision.rule, rule, "{decision:?}");
    let [ClusterAction::Propose(command)] = decision.actions.as_slice() else {
        panic!("expected one proposal: {decision:?}");
    };
    command.clone()
}

/// Asserts that `pgctl explain` would show the check `id` as not passed.
#[track_caller]
fn assert_blocked_by<A>(decision: &Decision<A>, id: &str) {
    let reasons = &decision.reasons;
    assert!(reasons.iter().any(|it| it.id == id && !it.open), "{reasons:?}");
}

fn no_data() -> PgObservation {
    observed(Server::NoData, ControlState::ShutDown, 1)
}

/// Returns a standby that does not accept connections yet.
fn starting() -> PgObservation {
    observed(Server::STARTUP, ControlState::InArchiveRecovery, 2)
}
