//! Submits commands to the Raft log on behalf of the local node: changes of the cluster state, and the events that
//! operators see in `pgctl events`.

use crate::driver::error::TaskError;
use crate::driver::node::Node;
use crate::driver::retry_log::{Failures, warn_if};
use agent_core::cluster::{Command, EventKind, Rejected};
use agent_ports::ProposeError;
use agent_ports::wall_time::stamp as wall;
use std::sync::Arc;
use std::time::Duration;

/// The timeout of one Raft proposal.
pub const PROPOSAL_TIMEOUT: Duration = agent_decide::node::PROPOSAL_LIFETIME;

/// Proposes `command` repeatedly until it is committed or rejected, or Raft stops.
pub async fn propose_until_committed(node: &Arc<Node>, command: Command) -> Result<(), ProposeError> {
    let mut failures = Failures::default();
    loop {
        let started = node.clock.now();
        match node.consensus.propose(command.clone(), PROPOSAL_TIMEOUT).await {
            Ok(_) => return Ok(()),
            Err(error @ (ProposeError::Rejected(_) | ProposeError::Stopped { .. })) => return Err(error),
            Err(error @ (ProposeError::NoLeader { .. } | ProposeError::Unknown { .. })) => {
                let persistent = failures.record(started, node.clock.now());
                warn_if!(persistent, %error, "could not update the cluster state; retrying");
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Proposes `command` once.
pub(super) async fn propose(node: Arc<Node>, command: Command) -> Result<(), TaskError> {
    match node.consensus.propose(command, PROPOSAL_TIMEOUT).await {
        // The state has moved on since the decision, and the next one uses it.
        Err(ProposeError::Rejected(Rejected::Conflict { id, .. }))
            if ["sync-walk-overtaken", "leaving"].contains(&id.as_str()) =>
        {
            tokio::time::sleep(Duration::from_millis(50)).await;
            Ok(())
        }
        result => Ok(result.map(drop)?),
    }
}

/// Records a cluster event for operators, in the background. `text` gets this node's name as a prefix.
pub fn record_event(node: &Arc<Node>, kind: EventKind, text: String) {
    spawn_event(node, kind, text);
}

/// Like [`record_event`], but first waits for as long as a commit takes while the cluster has a Raft leader.
pub async fn record_event_and_wait(node: &Arc<Node>, kind: EventKind, text: String) {
    let _ = tokio::time::timeout(Duration::from_millis(250), spawn_event(node, kind, text)).await;
}

fn spawn_event(node: &Arc<Node>, kind: EventKind, text: String) -> tokio::task::JoinHandle<()> {
    let text = format!("{}: {text}", node.consensus.state().name_of(node.id()));
    let command = Command::note(kind, text, wall());
    let node = node.clone();
    tokio::spawn(async move {
        if let Err(error) = propose_until_committed(&node, command).await {
            tracing::warn!(error = error.to_string(), "could not record an event");
        }
    })
}
