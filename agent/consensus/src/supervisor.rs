//! Monitors Raft on this node. Reports when Raft has stopped or is unresponsive, and transfers leadership when the disk
//! is too slow.
//!
//! The last metrics of a dead Raft core (openraft's main task) may still show it as the leader, and a hung core shows
//! no sign at all. The supervisor therefore probes the core actively. The agent uses the result to decide whether to
//! fence, that is, to kill its PostgreSQL server.

use super::membership::best_successor;
use super::node::Node;
use super::raft_timing::TimingUpdater;
use futures::FutureExt;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use units::HumanDuration;

/// The health of Raft on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RaftHealth {
    /// The core responds.
    Running,
    /// The core has not responded for this long. It may recover, for example if its disk is only stalled.
    Silent { since: Duration },
    /// The core has stopped, and only a restart of the agent recovers it. This is a reason to fence (kill) the local
    /// PostgreSQL server.
    Stopped { detail: String },
}

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A core that takes longer to respond is reported as silent.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a restart with other timeouts may take.
const RESTART_TIMEOUT: Duration = Duration::from_secs(10);
/// A leader whose disk takes longer for one write transfers leadership.
const SLOW_WRITE_THRESHOLD: Duration = Duration::from_secs(1);
/// The minimum interval between leadership transfers caused by a slow disk.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(5);
/// The time allowed for a Raft election. After a primary fails, the voters first wait out their promise, the fixed time
/// after a lease renewal during which they support no new primary. If the promise is shorter than this and the primary
/// is also the Raft leader, the election would delay the failover.
const ELECTION_TIME: Duration = Duration::from_millis(1_500);
/// The minimum interval between transfers of Raft leadership away from the primary. It is long because a successor with
/// a slow disk would transfer leadership back.
const MOVE_OFF_PRIMARY_INTERVAL: Duration = Duration::from_secs(60);

/// Checks Raft periodically and publishes the result in `health`. Each round also applies changed Raft timeouts and
/// transfers leadership if needed. Runs until Raft has stopped, which is its last report.
pub(super) async fn supervise(node: Arc<Node>, mut timing: TimingUpdater, health: watch::Sender<RaftHealth>) {
    let mut transfers = LeadershipTransfers::default();
    let mut last_response = Instant::now();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if let Err(detail) = probe_core(&node, &health, &mut last_response).await {
            return report_stopped(&node, &health, detail);
        }
        // The slowest write is either the one in progress or the slowest one since the last round.
        let slowest_write = node.disk.pending().max(node.disk.take_slowest());
        // If Raft's timeouts are due to change, restart it with the new ones. That needs a responsive core and disk.
        let is_responsive = slowest_write < SLOW_WRITE_THRESHOLD && *health.borrow() == RaftHealth::Running;
        if is_responsive && let Some(new_timeouts) = timing.due(&node).await {
            timing = match tokio::time::timeout(RESTART_TIMEOUT, timing.restart(&node, new_timeouts)).await {
                Ok(Ok(timing)) => timing,
                Ok(Err(error)) => return report_stopped(&node, &health, error.to_string()),
                Err(_) => {
                    let detail = format!("Raft did not restart within {}", HumanDuration(RESTART_TIMEOUT));
                    return report_stopped(&node, &health, detail);
                }
            };
        }
        transfers.transfer_if_needed(&node, slowest_write).await;
    }
}

/// Probes the core with a request that does nothing, and publishes whether it responds. Fails with the reason if Raft
/// has stopped.
async fn probe_core(
    node: &Node,
    health: &watch::Sender<RaftHealth>,
    last_response: &mut Instant,
) -> Result<(), String> {
    if let Some(detail) = node.stopped() {
        return Err(detail);
    }
    if metrics_are_closed(node) {
        return Err("the Raft task exited unexpectedly".to_owned());
    }
    match tokio::time::timeout(PROBE_TIMEOUT, node.raft().with_raft_state(|_| ())).await {
        Ok(Ok(())) => {
            *last_response = Instant::now();
            if health.send_replace(RaftHealth::Running) != RaftHealth::Running {
                tracing::info!("Raft is responding again");
            }
        }
        Ok(Err(fatal)) => return Err(node.stopped().unwrap_or_else(|| fatal.to_string())),
        // The core waits for some writes, such as a vote. It is not hung while the writer repeats one.
        Err(_) if node.disk.write_error().is_some() => *last_response = Instant::now(),
        Err(_) => {
            let since = last_response.elapsed();
            tracing::warn!(
                since = %HumanDuration(since), disk_busy_for = %HumanDuration(node.disk.pending()),
                "Raft is not responding"
            );
            health.send_replace(RaftHealth::Silent { since });
        }
    }
    Ok(())
}

/// When leadership was last transferred for each of the two reasons. Both are rate-limited.
#[derive(Default)]
struct LeadershipTransfers {
    for_slow_disk: Option<Instant>,
    off_primary: Option<Instant>,
}

impl LeadershipTransfers {
    /// Transfers leadership if this node's disk is slow or, failing that, if this node is the primary.
    async fn transfer_if_needed(&mut self, node: &Node, slowest_write: Duration) {
        let is_due = self
            .for_slow_disk
            .is_none_or(|at| at.elapsed() >= TRANSFER_INTERVAL);
        let is_slow = slowest_write > SLOW_WRITE_THRESHOLD;
        if is_due && is_slow && transfer_for_slow_disk(node, slowest_write).await {
            self.for_slow_disk = Some(Instant::now());
            return;
        }
        let is_due = self
            .off_primary
            .is_none_or(|at| at.elapsed() > MOVE_OFF_PRIMARY_INTERVAL);
        if is_due && move_leadership_off_primary(node).await {
            self.off_primary = Some(Instant::now());
        }
    }
}

/// Transfers Raft leadership away from the primary, if an election could delay a failover (see `ELECTION_TIME`).
/// Returns whether a transfer was requested.
async fn move_leadership_off_primary(node: &Node) -> bool {
    let (state, metrics) = (node.view.state(), node.metrics());
    // The primary (the lease `holder`) is promoted, and neither a switchover nor a change of the synchronous standbys
    // is in progress.
    let is_settled =
        state.promotion.is_some() && state.switchover.is_none() && !state.has_multiple_sync_rules();
    let election_would_delay_failover = metrics.state == ServerState::Leader
        && state.holder == Some(node.id())
        && state.settings.timing.promise() < ELECTION_TIME;
    // The successor is chosen by log length, and in an idle cluster a dead node has the whole log too. Check its
    // heartbeat as well.
    let Some(successor) = best_successor(&metrics, node.id()) else {
        return false;
    };
    let last_heartbeat = metrics.heartbeat.as_ref().and_then(|all| *all.get(&successor.0)?);
    let is_alive = last_heartbeat.is_some_and(|at| openraft::Instant::elapsed(&*at) < CHECK_INTERVAL);
    if !(election_would_delay_failover && is_settled && is_alive) {
        return false;
    }
    tracing::info!(to = %successor, "transferring Raft leadership away from the primary");
    tokio::time::timeout(PROBE_TIMEOUT, node.raft().trigger().transfer_leader(successor.0))
        .await
        .is_ok()
}

/// Detects a core that has panicked. Its last metrics remain, and may still show it as the leader.
fn metrics_are_closed(node: &Node) -> bool {
    let mut metrics = node.raft().metrics();
    drop(metrics.borrow_and_update());
    matches!(metrics.changed().now_or_never(), Some(Err(_)))
}

fn report_stopped(node: &Node, health: &watch::Sender<RaftHealth>, detail: String) {
    if !node.shutting_down.load(Ordering::SeqCst) {
        tracing::error!(detail, "Raft has stopped on this node; restart the agent");
    }
    health.send_replace(RaftHealth::Stopped { detail });
}

/// Offers leadership to the best other voter. Returns `false` if this node is not the leader or has no successor.
async fn transfer_for_slow_disk(node: &Node, slow: Duration) -> bool {
    let metrics = node.metrics();
    if metrics.state != ServerState::Leader || node.raft_leader() != Some(node.id()) {
        return false;
    }
    let Some(successor) = best_successor(&metrics, node.id()) else {
        return false;
    };
    tracing::warn!(slow = %HumanDuration(slow), to = %successor, "transferring Raft leadership because the disk is slow");
    // The core may be blocked on the same disk, and then cannot transfer leadership now.
    matches!(
        tokio::time::timeout(PROBE_TIMEOUT, node.raft().trigger().transfer_leader(successor.0)).await,
        Ok(Ok(()))
    )
}
