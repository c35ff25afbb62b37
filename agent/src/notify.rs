//! What systemd is told.

use crate::driver::node::Node;
use agent_core::view::Server;
use sd_notify::NotifyState;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// How often the watchdog is told at most; its period in the unit is several times this.
const EVERY: Duration = Duration::from_secs(1);
/// How much time to stop in is asked for each time.
const MORE_TIME_USEC: u32 = 20_000_000;

/// Once set, the role no longer replaces the shutdown status.
static STOPPING: AtomicBool = AtomicBool::new(false);

fn send(states: &[NotifyState<'_>]) {
    // Without systemd there is nobody to tell, and that is no error.
    if let Err(error) = sd_notify::notify(states) {
        tracing::debug!(%error, "could not notify systemd");
    }
}

/// The agent's ports answer.
pub fn ready(status: &str) {
    send(&[NotifyState::Ready, NotifyState::Status(status)]);
}

/// The agent is ending.
pub fn stopping() {
    STOPPING.store(true, Ordering::Relaxed);
    send(&[NotifyState::Stopping, NotifyState::Status("stopping")]);
}

/// Asks for time to stop in, as long as it takes: the unit's `TimeoutStopSec=` is for an agent that does not answer.
pub async fn keep_stopping() -> Infallible {
    STOPPING.store(true, Ordering::Relaxed);
    loop {
        send(&[
            NotifyState::ExtendTimeoutUsec(MORE_TIME_USEC),
            NotifyState::Status("stopping PostgreSQL for system shutdown"),
        ]);
        tokio::time::sleep(EVERY).await;
    }
}

/// Tells the service manager's watchdog that the agent lives while it waits for its cluster, however long that takes.
pub async fn keep_alive_without_a_cluster() -> Infallible {
    loop {
        send(&[NotifyState::Watchdog]);
        tokio::time::sleep(EVERY).await;
    }
}

/// Tells the service manager's watchdog that the agent lives: after each turn of the node's loop, and only if the lease's
/// thread has turned as well. So whichever hangs, the watchdog's time runs from its last turn. A witness has no loop.
/// Also updates the status line when the node's role changes.
pub async fn keep_alive(node: Arc<Node>, mut stop: watch::Receiver<bool>) {
    let mut turns = node.heartbeat.subscribe();
    let mut leased = node.lease.turns();
    let mut shown = String::new();
    loop {
        let current = status(&node);
        if current != shown && !STOPPING.load(Ordering::Relaxed) {
            // A line break would begin another assignment.
            send(&[NotifyState::Status(&current.replace('\n', " "))]);
            shown = current;
        }
        let turned = async {
            tokio::time::sleep(EVERY).await;
            if node.server.is_some() {
                // Its sender is the node itself.
                let _ = turns.changed().await;
            }
        };
        tokio::select! {
            () = turned => {}
            _ = stop.wait_for(|stop| *stop) => return,
        }
        let now = node.lease.turns();
        if now != leased {
            leased = now;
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
            let writes = if node.serves() {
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
        Server::Starting => "PostgreSQL is starting".to_owned(),
        Server::Unresponsive { .. } => "PostgreSQL is not responding".to_owned(),
    }
}
