//! What the end of the agent means for its server: nothing, if only the agent is stopped or started anew; if the machine is, the
//! server is stopped in order, and a primary hands over first.

use crate::driver::node::Node;
use crate::{driver, notify};
use agent_core::view::WatchdogState;
use agent_fencing::kernel_lease::{Gate, Place};
use agent_ports::service_manager;
use agent_postgres::Instance;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// What there is to stop, as soon as it is known.
#[derive(Clone, Default)]
pub struct Stoppable {
    /// The server; a witness has none.
    pub server: Arc<OnceLock<Instance>>,
    /// This node, from the moment on in which it is in its cluster and looks after the server.
    pub node: Arc<OnceLock<Arc<Node>>>,
}

impl Stoppable {
    async fn stop(&self) {
        match (self.node.get(), self.server.get()) {
            (Some(node), _) => driver::leave(node).await,
            (None, Some(server)) => driver::shut_server(server).await,
            (None, None) => {}
        }
    }
}

/// Who tells an agent to stop, besides signals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EndsWith {
    /// Nobody.
    Signals,
    /// Whoever holds the other end of its standard input: the agent that has started it.
    StandardInput,
}

/// Comes back when standard input is at its end; never, if that is nobody's word. Any input asks to stop the server too.
async fn left_alone(ends_with: EndsWith) -> bool {
    let (sender, ended) = tokio::sync::oneshot::channel();
    if ends_with == EndsWith::StandardInput {
        // Not on the runtime's own threads, which would be waited for at the end.
        std::thread::spawn(move || {
            let read = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
            sender.send(read.is_ok_and(|bytes| bytes > 0))
        });
        ended.await == Ok(true)
    } else {
        std::future::pending().await
    }
}

/// Becomes true after SIGTERM or SIGINT, when the agent may end.
///
/// # Errors
/// If the signals cannot be waited for.
pub fn on_signal(running: Stoppable, ends_with: EndsWith) -> anyhow::Result<watch::Receiver<bool>> {
    let (sender, receiver) = watch::channel(false);
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::spawn(async move {
        let moves = tokio::select! {
            _ = terminate.recv() => false,
            _ = interrupt.recv() => false,
            moves = left_alone(ends_with) => moves,
        };
        let asked = tokio::task::spawn_blocking(service_manager::stops_the_machine).await;
        if moves || matches!(asked, Ok(true)) {
            let why = if moves {
                "node is moving to other ports"
            } else {
                "host is shutting down"
            };
            tracing::info!("{why}: stopping PostgreSQL, after a switchover if it is the primary");
            tokio::select! {
                () = running.stop() => {}
                never = notify::keep_stopping() => match never {},
            }
        } else {
            tracing::info!(
                "received stop request; PostgreSQL keeps running (a primary only until its lease expires)"
            );
        }
        sender.send_replace(true);
        sender.closed().await;
    });
    Ok(receiver)
}

/// Why a part of the agent ended by itself: those that follow the replicated state end with the consensus, and may be seen
/// to end before it is.
pub async fn ended_without_a_word(node: &Node) -> anyhow::Error {
    tokio::time::timeout(Duration::from_secs(1), consensus_failed(node))
        .await
        .unwrap_or_else(|_| {
            anyhow::anyhow!("an internal task exited unexpectedly; the agent must be restarted")
        })
}

/// Comes back when this node's consensus has ended.
pub async fn consensus_failed(node: &Node) -> anyhow::Error {
    let error = node.consensus.failed().await;
    anyhow::anyhow!("agent is exiting because Raft has stopped on this node: {error}")
}

/// Ends the server if this node holds a lease, and waits for it, and for the watchdog to be closed upon its receipt.
pub async fn give_up(node: &Node) {
    let status = node.lease.status();
    node.lease.stop_renewing(status.epoch);
    if let (Some(server), Some(_)) = (&node.server, status.deadline) {
        // What does not end in this time is the guard's.
        let _ = tokio::time::timeout(Duration::from_secs(10), server.fencer.end_server(status.epoch)).await;
    }
    let armed = || {
        node.watchdog
            .as_ref()
            .is_some_and(|watchdog| watchdog.report().state == WatchdogState::Armed)
    };
    let patience = tokio::time::Instant::now() + Duration::from_secs(1);
    while armed() && tokio::time::Instant::now() < patience {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// For a server that has stopped for good. Its expired lease would block the next server on that port.
pub(crate) fn remove_kernel_lease(listen: std::net::SocketAddr, state_dir: &std::path::Path) {
    if let Ok(Some(gate)) = Gate::find(Place::new(listen, state_dir), Box::new(crate::lease::clock::read))
        && let Err(error) = gate.remove()
    {
        tracing::warn!(%error, "could not remove the kernel lease of a stopped server");
    }
}
