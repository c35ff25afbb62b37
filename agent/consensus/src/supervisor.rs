//! Watches over Raft on this node: says when it has stopped or gone silent, and gives the leadership away when the
//! disk is too slow to lead.
//!
//! A Raft core that has died still looks like a leader in its last metrics, and a hung one looks like nothing at all.
//! So the core is asked for a sign of life, and whoever fences the server acts on what is found here.

use super::membership::best_successor;
use super::node::Node;
use super::raft_timing::TimingKeeper;
use agent_core::units::Span;
use futures::FutureExt;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Whether Raft works on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RaftHealth {
    /// It answers.
    Running,
    /// It has not answered for this long. It may come back: its disk may hang.
    Silent { since: Duration },
    /// It has ended, and only a restart of the agent brings it back. A reason to fence.
    Stopped { detail: String },
}

/// How often the core is looked at.
const ROUND: Duration = Duration::from_millis(500);
/// A core that does not answer for longer is called silent.
const SILENT: Duration = Duration::from_secs(2);
/// How long a restart with other timeouts may take.
const RESTART: Duration = Duration::from_secs(10);
/// A leader whose disk takes longer for one write gives the leadership away.
const SLOW_DISK: Duration = Duration::from_secs(1);
/// The other node gets this long before the leadership is offered again.
const BETWEEN_TRANSFERS: Duration = Duration::from_secs(5);
/// With a shorter promise, a failover would wait for the election after the loss of a primary that is the Raft leader.
const ELECTION: Duration = Duration::from_millis(1_500);
/// A node with a slow disk gives the leadership back, so it is rarely offered.
const BETWEEN_MOVES: Duration = Duration::from_secs(60);

/// Runs until Raft has stopped, which is the last thing it reports.
pub(super) async fn supervise(node: Arc<Node>, mut timing: TimingKeeper, health: watch::Sender<RaftHealth>) {
    let mut offered: Option<Instant> = None;
    let mut answered = Instant::now();
    let mut left_primary: Option<Instant> = None;
    loop {
        tokio::time::sleep(ROUND).await;
        if let Some(detail) = node.stopped() {
            stopped(&node, &health, detail);
            return;
        }
        if metrics_are_closed(&node) {
            stopped(&node, &health, "the Raft task exited unexpectedly".to_owned());
            return;
        }
        match tokio::time::timeout(SILENT, node.raft().with_raft_state(|_| ())).await {
            Ok(Ok(())) => {
                answered = Instant::now();
                if health.send_replace(RaftHealth::Running) != RaftHealth::Running {
                    tracing::info!("Raft is responding again");
                }
            }
            Ok(Err(fatal)) => {
                stopped(
                    &node,
                    &health,
                    node.stopped().unwrap_or_else(|| fatal.to_string()),
                );
                return;
            }
            Err(_) => {
                let since = answered.elapsed();
                tracing::warn!(
                    since = %Span(since), disk_busy_for = %Span(node.disk.pending()),
                    "Raft is not responding"
                );
                health.send_replace(RaftHealth::Silent { since });
            }
        }
        let slow = node.disk.pending().max(node.disk.take_slowest());
        let is_responsive = slow < SLOW_DISK && *health.borrow() == RaftHealth::Running;
        if is_responsive && let Some(wanted) = timing.due(&node).await {
            timing = match tokio::time::timeout(RESTART, timing.restart(&node, wanted)).await {
                Ok(Ok(timing)) => timing,
                Ok(Err(error)) => return stopped(&node, &health, error.to_string()),
                Err(_) => {
                    return stopped(
                        &node,
                        &health,
                        format!("Raft did not restart within {}", Span(RESTART)),
                    );
                }
            };
        }
        let offered_lately = offered.is_some_and(|at| at.elapsed() < BETWEEN_TRANSFERS);
        if slow > SLOW_DISK && !offered_lately && give_leadership_away(&node, slow).await {
            offered = Some(Instant::now());
        } else if left_primary.is_none_or(|at| at.elapsed() > BETWEEN_MOVES) && leave_the_primary(&node).await
        {
            left_primary = Some(Instant::now());
        }
    }
}

/// Returns whether the leadership was offered to another node.
async fn leave_the_primary(node: &Node) -> bool {
    let (state, metrics) = (node.view.state(), node.metrics());
    let is_settled = state.promotion.is_some() && state.switchover.is_none() && !state.sync_unsettled();
    let applies = metrics.state == ServerState::Leader
        && state.holder == Some(node.id())
        && state.settings.timing.promise() < ELECTION;
    // In an idle cluster, a dead node has the whole log too.
    let is_alive = |to: &agent_core::ids::NodeId| {
        let answered = metrics.heartbeat.as_ref().and_then(|all| *all.get(&to.0)?);
        answered.is_some_and(|at| openraft::Instant::elapsed(&*at) < ROUND)
    };
    let Some(successor) =
        best_successor(&metrics, node.id()).filter(|to| applies && is_settled && is_alive(to))
    else {
        return false;
    };
    tracing::info!(to = %successor, "transferring Raft leadership away from the primary");
    tokio::time::timeout(SILENT, node.raft().trigger().transfer_leader(successor.0))
        .await
        .is_ok()
}

/// A core that panicked leaves its last metrics behind, which may still say that it leads.
fn metrics_are_closed(node: &Node) -> bool {
    let mut metrics = node.raft().metrics();
    drop(metrics.borrow_and_update());
    matches!(metrics.changed().now_or_never(), Some(Err(_)))
}

fn stopped(node: &Node, health: &watch::Sender<RaftHealth>, detail: String) {
    if !node.shutting_down.load(Ordering::SeqCst) {
        tracing::error!(detail, "Raft has stopped on this node; restart the agent");
    }
    health.send_replace(RaftHealth::Stopped { detail });
}

/// Offers the leadership to the best other voter. False if there is nothing to give, or nobody to give it to.
async fn give_leadership_away(node: &Node, slow: Duration) -> bool {
    let metrics = node.metrics();
    if metrics.state != ServerState::Leader {
        return false;
    }
    let Some(successor) = best_successor(&metrics, node.id()) else {
        return false;
    };
    tracing::warn!(slow = %Span(slow), to = %successor, "transferring Raft leadership because the disk is slow");
    // The core may be waiting for that very disk: then there is nothing that it could hand over now.
    matches!(
        tokio::time::timeout(SILENT, node.raft().trigger().transfer_leader(successor.0)).await,
        Ok(Ok(()))
    )
}
