//! Streams missing WAL from another pledged node, as part of a pledge.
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

/// The catch-up in the latest release request, with its epoch and time of arrival.
#[derive(Default)]
pub(in crate::driver) struct Requested(Mutex<Option<(Epoch, CatchUp, Instant)>>);

impl Requested {
    pub(super) fn set(&self, epoch: Epoch, request: Option<CatchUp>) {
        *self.0.lock() = request.map(|request| (epoch, request, Instant::now()));
    }

    fn get(&self, epoch: Epoch) -> Option<CatchUp> {
        let (requested_for, request, at) = (*self.0.lock())?;
        (requested_for == epoch && at.elapsed() < REQUEST_LIFETIME).then_some(request)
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
    // The standby would ask the source for its recovery target timeline. The node loop makes it forget that first.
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
                // Whatever holds up the startup process keeps it from starting the WAL receiver.
                server.instance.standby().interrupt_restore_command();
                if let Err(error) = server.instance.standby().unblock_replay(true).await {
                    tracing::debug!(%error, "could not unblock replay");
                }
                let password = node
                    .consensus
                    .state()
                    .catch_up_password(started.elapsed())
                    .clone();
                if conf.upstream_password.replace(password.clone()) != Some(password)
                    && let Err(error) = server.instance.reloader().reconfigure(&conf).await
                {
                    tracing::debug!(%error, "could not configure another password");
                }
            }
            // The node loop must be free to fence a server that was promoted manually.
            Server::Primary(_) => return false,
            _ => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    false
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
