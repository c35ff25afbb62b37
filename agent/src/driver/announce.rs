//! Keeps this node's entry in the Raft-replicated member list equal to its configuration. After an operator has changed
//! something like an address in `node.toml` and restarted the agent, this is how the other nodes learn of it.

use super::node::Node;
use super::retry_log::{Failures, warn_if};
use agent_core::cluster::{Command, Member};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Proposes this node's configured member entry whenever it differs from the replicated one.
pub async fn announce(node: Arc<Node>, member: Member, mut stop: watch::Receiver<bool>) {
    let mut states = node.consensus.watch();
    let mut failures = Failures::default();
    loop {
        let state = states.borrow_and_update().clone();
        let id = node.id();
        let replicated = state.members.get(&id);
        node.is_announced.send_replace(replicated == Some(&member));
        if replicated.is_some_and(|replicated| *replicated != member) {
            let command = Command::AnnounceMember {
                node: id,
                member: member.clone(),
            };
            let started = node.clock.now();
            if let Err(error) = node.consensus.propose(command, Duration::from_secs(5)).await {
                let persistent = failures.record(started, node.clock.now());
                warn_if!(persistent, %error, "could not announce this node's addresses; retrying");
                tokio::time::sleep(Duration::from_secs(1)).await;
                // Retry without waiting for the next change of the state.
                states.mark_changed();
            }
        }
        tokio::select! {
            changed = states.changed() => if changed.is_err() { return },
            _ = stop.wait_for(|stop| *stop) => return,
        }
    }
}

/// Waits until the cluster has this node's addresses, so that a server does not start at one that nobody knows. Without
/// a majority, the server must start anyway.
pub(super) async fn wait_briefly(node: &Node) {
    let mut is_announced = node.is_announced.subscribe();
    let _ = tokio::time::timeout(Duration::from_secs(5), is_announced.wait_for(|it| *it)).await;
}
