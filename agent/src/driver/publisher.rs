//! Publishes the snapshot from which the HTTP health endpoints respond.
//!
//! A background task rebuilds the snapshot whenever the cluster state, the lease or the last observation of PostgreSQL
//! changes, or the server starts or stops accepting writes (the "client gate").

use super::node::Node;
use agent_health::{HealthSnapshot, HeldLease, LastKnown, Probe};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Events within this time are combined into one snapshot.
const DEBOUNCE: Duration = Duration::from_millis(5);

/// Builds a current snapshot. `previous` supplies the values that carry over, such as the start time of the postmaster.
#[must_use]
pub fn snapshot(node: &Node, name: &str, previous: &HealthSnapshot) -> HealthSnapshot {
    let postmaster = node
        .observed
        .borrow()
        .as_ref()
        .and_then(|(_, pg)| pg.postmaster_pid);
    let same_postmaster = previous
        .probe
        .as_ref()
        .is_some_and(|probe| probe.pg.postmaster_pid == postmaster);
    let cached_start = previous.server_started.filter(|_| same_postmaster);
    let state = node.consensus.state();
    let lease = node.lease.status();
    let lease_deadline = lease.deadline.filter(|_| state.holder == Some(node.id()));
    // A witness has no node loop that could hang.
    let heartbeat = if node.server.is_some() {
        *node.heartbeat.borrow()
    } else {
        node.clock.now()
    };
    let socket_only = node
        .observed
        .borrow()
        .as_ref()
        .is_some_and(|(_, pg)| pg.socket_only);
    let awaits_admission = socket_only || node.may_have_discarded_commits();
    HealthSnapshot {
        awaits_admission,
        node: node.id(),
        name: name.to_owned(),
        membership: node.consensus.membership(),
        probe: node.observed.borrow().as_ref().map(|(at, pg)| Probe {
            at: *at,
            pg: pg.clone(),
        }),
        last_known: LastKnown::after(previous),
        patroni_compatible: previous.patroni_compatible,
        taken: agent_ports::wall_time::stamp(),
        server_started: cached_start.or_else(|| agent_postgres::process_start_time(postmaster?)),
        lease: lease_deadline.map(|deadline| HeldLease {
            epoch: lease.epoch,
            deadline,
        }),
        client_gate_open: node.gate_open(state.epoch),
        fencing: node.server.as_ref().is_some_and(|server| server.fencer.is_busy()),
        heartbeat,
        view: node.reports.view(),
        raft_leader: node.consensus.raft_leader(),
        log_writes: node.consensus.log_writes(),
        agent_version: env!("CARGO_PKG_VERSION").to_owned(),
        state,
    }
}

/// Runs until shutdown.
pub async fn run(
    node: Arc<Node>,
    name: String,
    out: watch::Sender<Arc<HealthSnapshot>>,
    mut stop: watch::Receiver<bool>,
) {
    let mut state = node.consensus.watch();
    let mut lease = node.lease.watch();
    let mut observed = node.observed.subscribe();
    loop {
        let previous = Arc::clone(&out.borrow());
        out.send_replace(Arc::new(snapshot(&node, &name, &previous)));
        tokio::select! {
            () = node.rounds.wait() => continue,
            _ = state.changed() => {}
            _ = lease.changed() => {}
            _ = observed.changed() => {}
            () = node.gate_changed.notified() => {}
            _ = stop.wait_for(|stop| *stop) => return,
        }
        tokio::time::sleep(DEBOUNCE).await;
        state.mark_unchanged();
        lease.mark_unchanged();
        observed.mark_unchanged();
    }
}
