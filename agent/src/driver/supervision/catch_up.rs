//! Streams the WAL that this standby lacks from another node, before a failover chooses the new primary.
//!
//! In a failover, the *coordinator* on the Raft leader asks each node to *pledge*: to abandon the old primary,
//! disconnect its standby, and report its end of WAL. That request can include a `CatchUp` from another node that has
//! pledged. `epoch` is the number of the coming primary's period, which begins when the cluster *grants* it. The *node
//! loop* is the agent's main loop, which manages the server at all other times.
//!
//! Invariants: the caller holds the server's operation lock throughout, and disconnects the standby again before it
//! reports a position. The coordinator sets the time limits, by repeating its request for as long as it wants the WAL.
//! See "Catching up before the grant" in `docs/safety.md`.

use crate::driver::actions::proposals::record_event;
use crate::driver::node::{AppliedConf, ManagedServer, Node, server_conf};
use agent_core::cluster::{CatchUp, EventKind};
use agent_core::ids::Epoch;
use agent_core::view::Server;
use agent_decide::node::Conf;
use agent_postgres::ServerConf;
use parking_lot::Mutex;
use pg_formats::Position;
use std::sync::Arc;
use std::time::{Duration, Instant};
use units::Size;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A catch-up ends if its request is not repeated within this time.
const REQUEST_LIFETIME: Duration = Duration::from_secs(3);
/// The longest wait for an iteration of the node loop, which stops when the agent shuts down.
const NODE_LOOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The catch-up in the coordinator's latest request, if that had one.
#[derive(Default)]
pub(in crate::driver) struct Requested(Mutex<Option<Received>>);

#[derive(Clone, Copy)]
struct Received {
    epoch: Epoch,
    request: CatchUp,
    at: Instant,
}

impl Requested {
    pub(super) fn set(&self, epoch: Epoch, request: Option<CatchUp>) {
        *self.0.lock() = request.map(|request| Received {
            epoch,
            request,
            at: Instant::now(),
        });
    }

    /// Returns the request, if it is for `epoch` and has not expired.
    fn get(&self, epoch: Epoch) -> Option<CatchUp> {
        let received = (*self.0.lock())?;
        let is_current = received.epoch == epoch && received.at.elapsed() < REQUEST_LIFETIME;
        is_current.then_some(received.request)
    }
}

/// Executes the requested catch-up, if there is one, on a disconnected standby at `start`. Returns whether the standby
/// may have an upstream now.
pub(super) async fn stream(
    node: &Arc<Node>,
    server: &ManagedServer,
    applied: &mut AppliedConf,
    epoch: Epoch,
    start: Position,
) -> bool {
    let state = node.consensus.state();
    let Some(request) = server.catch_up.get(epoch) else {
        return false;
    };
    let Some(upstream) = request.upstream(&state, epoch, start) else {
        return false;
    };
    // A standby with the history file of a later timeline would ask the source for that timeline. The node loop must
    // first set such files aside.
    let later = server.instance.wal_files().later_timelines(start.timeline).await;
    if !later.is_ok_and(|later| later.is_empty()) {
        return false;
    }
    let conf = Conf {
        upstream: Some(upstream),
        // The WAL receiver starts only after the local WAL is replayed. Zero would keep the operator's own delay.
        apply_delay_ms: 1,
        ..node.conf_without_upstream()
    };
    let source = state.name_of(request.source);
    tracing::info!(source, %start, end = %request.end, "catching up before the failover");
    applied.conf = None;
    let conf = ServerConf {
        upstream_password: Some(state.secrets.replication_password.clone()),
        ..server_conf(&conf)
    };
    if let Err(error) = server.instance.reloader().reconfigure(&conf).await {
        tracing::warn!(%error, source, "could not configure the standby to catch up");
    } else if wait_for_end(node, server, epoch, request, conf).await {
        let size = Size(request.end.lsn.bytes_since(start.lsn));
        let text = format!("fetched {size} of WAL from node \"{source}\" before the failover");
        record_event(node, EventKind::CaughtUp, text);
    } else {
        tracing::info!(source, "stopped catching up before reaching the end of WAL");
    }
    true
}

/// Returns `true` once the standby has the requested WAL, or `false` if it has exited or the request has ended.
async fn wait_for_end(
    node: &Node,
    server: &ManagedServer,
    epoch: Epoch,
    request: CatchUp,
    mut conf: ServerConf,
) -> bool {
    let started = Instant::now();
    let is_wanted =
        || server.catch_up.get(epoch) == Some(request) && request.is_current(&node.consensus.state(), epoch);
    while is_wanted() && server.instance.postmaster().borrow().is_some() {
        match server.instance.observer().observe().await.server {
            Server::Standby(standby) if standby.position >= request.end => return true,
            Server::Standby(standby) if standby.receiver.is_none() => {
                unblock_startup_process(server).await;
                try_next_password(node, server, &mut conf, started.elapsed()).await;
            }
            // The node loop must be free to fence a server that was promoted manually.
            Server::Primary(_) => return false,
            _ => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    false
}

/// Ends whatever holds up the startup process, because that keeps it from starting the WAL receiver.
async fn unblock_startup_process(server: &ManagedServer) {
    server.instance.standby().interrupt_restore_command();
    let resume_if_paused = true;
    if let Err(error) = server.instance.standby().unblock_replay(resume_if_paused).await {
        tracing::debug!(%error, "could not unblock replay");
    }
}

/// Configures the password whose turn it is after `waited`. The source accepts only the last password that it has
/// replayed, which may be a former one.
async fn try_next_password(node: &Node, server: &ManagedServer, conf: &mut ServerConf, waited: Duration) {
    let password = node.consensus.state().catch_up_password(waited).clone();
    if conf.upstream_password.as_ref() == Some(&password) {
        return;
    }
    conf.upstream_password = Some(password);
    if let Err(error) = server.instance.reloader().reconfigure(conf).await {
        tracing::debug!(%error, "could not configure another password");
    }
}

/// If `epoch` was granted during the catch-up, waits for the next iteration of the node loop. The current one may have
/// observed an earlier end of WAL, and must find the operation lock taken instead of comparing that with the new
/// primary's history.
pub(super) async fn outlast_observation(node: &Node, epoch: Epoch) {
    if node.consensus.state().epoch >= epoch {
        let mut iterations = node.heartbeat.subscribe();
        let _ = tokio::time::timeout(NODE_LOOP_TIMEOUT, iterations.changed()).await;
    }
}
