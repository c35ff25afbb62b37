//! Sends readiness, status and watchdog notifications to systemd.

use crate::driver::node::Node;
use agent_core::view::Server;
use sd_notify::NotifyState;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// The minimum interval between watchdog notifications. The unit's `WatchdogSec=` is several times longer.
const NOTIFY_INTERVAL: Duration = Duration::from_secs(1);
/// The extension of the stop timeout that each notification requests.
const TIMEOUT_EXTENSION_USEC: u32 = 20_000_000;

/// Once set, `keep_alive` no longer overwrites the shutdown status with the node's role.
static STOPPING: AtomicBool = AtomicBool::new(false);

fn send(states: &[NotifyState<'_>]) {
    // A failed notification is harmless, because the agent also runs without systemd.
    if let Err(error) = sd_notify::notify(states) {
        tracing::debug!(%error, "could not notify systemd");
    }
}

/// Reports that the agent's ports accept connections.
pub fn ready(status: &str) {
    send(&[NotifyState::Ready, NotifyState::Status(status)]);
}

/// Reports why the agent cannot start yet, and feeds the watchdog. The unit counts as started, so that the wait neither
/// times out nor delays the boot.
pub fn waiting(status: &str) {
    let status = status.replace('\n', " ");
    send(&[
        NotifyState::Ready,
        NotifyState::Status(&status),
        NotifyState::Watchdog,
    ]);
}

/// Feeds the watchdog once.
pub fn feed_watchdog() {
    send(&[NotifyState::Watchdog]);
}

/// Reports that the agent is stopping.
pub fn stopping() {
    STOPPING.store(true, Ordering::Relaxed);
    send(&[NotifyState::Stopping, NotifyState::Status("stopping")]);
}

/// Keeps extending the stop timeout. The unit's `TimeoutStopSec=` then applies only to a hung agent.
pub async fn extend_stop_timeout() -> ! {
    STOPPING.store(true, Ordering::Relaxed);
    loop {
        send(&[
            NotifyState::ExtendTimeoutUsec(TIMEOUT_EXTENSION_USEC),
            NotifyState::Status("stopping PostgreSQL for system shutdown"),
        ]);
        tokio::time::sleep(NOTIFY_INTERVAL).await;
    }
}

/// Feeds systemd's watchdog while the agent waits to join its cluster.
pub async fn keep_alive_without_a_cluster() -> ! {
    loop {
        send(&[NotifyState::Watchdog]);
        tokio::time::sleep(NOTIFY_INTERVAL).await;
    }
}

/// Feeds systemd's watchdog, and updates the status line when the node's role changes.
///
/// A notification is sent only if both the node loop (which manages PostgreSQL) and the lease thread (which renews the
/// permission to be primary) have made progress, so the watchdog fires if either hangs. A witness, a voter without
/// PostgreSQL, has no node loop.
pub async fn keep_alive(node: Arc<Node>, mut stop: watch::Receiver<bool>) {
    let mut heartbeats = node.heartbeat.subscribe();
    let mut lease_iterations = node.lease.iterations();
    let mut last_status = String::new();
    loop {
        let current = status(&node);
        if current != last_status && !STOPPING.load(Ordering::Relaxed) {
            // A line break would begin another assignment.
            send(&[NotifyState::Status(&current.replace('\n', " "))]);
            last_status = current;
        }
        let next_heartbeat = async {
            tokio::time::sleep(NOTIFY_INTERVAL).await;
            if node.server.is_some() {
                // This cannot fail, because `node` owns the sender.
                let _ = heartbeats.changed().await;
            }
        };
        tokio::select! {
            () = next_heartbeat => {}
            _ = stop.wait_for(|stop| *stop) => return,
        }
        let current_iterations = node.lease.iterations();
        if current_iterations != lease_iterations {
            lease_iterations = current_iterations;
            send(&[NotifyState::Watchdog]);
        }
    }
}

/// The node's role, for `systemctl status`.
fn status(node: &Node) -> String {
    if node.server.is_none() {
        return "witness".to_owned();
    }
    let observed = node.observed.borrow().clone();
    let Some((_, pg)) = observed else {
        return "checking PostgreSQL".to_owned();
    };
    match &pg.server {
        Server::Primary(primary) => {
            let timeline = primary.position.timeline;
            let writes = if node.accepts_clients() {
                "accepting"
            } else {
                "not accepting"
            };
            let standbys = node.consensus.state().members_streaming(&primary.standbys).len();
            format!("primary, timeline {timeline}, {writes} writes, streaming standbys: {standbys}")
        }
        Server::Standby(standby) => {
            let streams = standby
                .receiver
                .as_ref()
                .is_some_and(|receiver| receiver.streaming);
            let streaming = if streams { "streaming" } else { "not streaming" };
            format!("standby, timeline {}, {streaming}", standby.position.timeline)
        }
        Server::NoData => "waiting to initialize the data directory".to_owned(),
        Server::Unusable { why } => format!("cannot use the data directory: {why}"),
        Server::Down => "PostgreSQL is stopped".to_owned(),
        Server::Busy { job } => format!("in progress: {job}"),
        Server::Starting { .. } => "PostgreSQL is starting".to_owned(),
        Server::Unresponsive { .. } => "PostgreSQL is not responding".to_owned(),
    }
}
