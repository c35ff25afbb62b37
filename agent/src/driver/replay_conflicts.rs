//! Terminates the queries that block WAL replay on a standby, when a change of primary is waiting for that replay.
//!
//! A query that conflicts with recovery can hold up replay for `max_standby_streaming_delay`, and the promotion with
//! it.

use super::actions::background::spawn_background;
use super::actions::proposals::record_event;
use super::error::TaskError;
use super::node::{Node, server_of};
use super::node_loop::MAX_REPORT_AGE;
use super::state::BackgroundTask;
use agent_core::cluster::{ClusterState, EventKind};
use agent_core::view::PgObservation;
use agent_decide::node::{ReplayUrgency, replay_urgency};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const POLL: Duration = Duration::from_millis(15);

/// Returns how urgently this standby must replay its WAL, or `None` if no change of primary is waiting for it.
fn urgency(node: &Node, state: &ClusterState, pg: &PgObservation) -> Option<ReplayUrgency> {
    let peers = node.peers(node.clock.now(), MAX_REPORT_AGE);
    let primary_report = peers.iter().find(|report| state.holder == Some(report.node));
    replay_urgency(
        state,
        node.id(),
        node.lease.status().pledge,
        pg,
        primary_report.map(|report| &**report),
    )
}

/// Starts a background task that terminates blocking queries for as long as replay is urgent.
pub(super) fn resolve(node: &Arc<Node>, state: &ClusterState, pg: &PgObservation) {
    if urgency(node, state, pg).is_some() {
        spawn_background(node, BackgroundTask::ReplayConflicts, unblock(node.clone()));
    }
}

async fn unblock(node: Arc<Node>) -> Result<(), TaskError> {
    let server = server_of(&node)?;
    let current_urgency = || {
        let pg = node.observed.borrow().as_ref()?.1.clone();
        urgency(&node, &node.consensus.state(), &pg)
    };
    let mut terminated = BTreeSet::new();
    tokio::time::sleep(POLL).await;
    while let Some(urgency) = current_urgency() {
        match server
            .instance
            .standby()
            .unblock_replay(urgency == ReplayUrgency::WritesWait)
            .await
        {
            Ok(pids) => terminated.extend(pids),
            // The server may still be starting.
            Err(_) => tokio::time::sleep(POLL * 10).await,
        }
        tokio::time::sleep(POLL).await;
    }
    if !terminated.is_empty() {
        let text = format!(
            "sessions terminated because they blocked replay during a change of primary: {}",
            terminated.len()
        );
        record_event(&node, EventKind::ReadersTerminated, text);
    }
    Ok(())
}
