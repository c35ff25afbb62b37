//! The node loop's first steps: observing the local PostgreSQL server, and passing the result to the *memory*, which
//! holds what later decisions need to know about the past.
//!
//! The *node loop* observes the server, decides what to do with it, and starts those actions. `state.holder` is the
//! node that was chosen as the primary, and `state.promotion` is set once its promotion is complete.

use crate::driver::bootstrap;
use crate::driver::node::{ManagedServer, Node};
use agent_core::cluster::{ClusterState, Membership};
use agent_core::time::MonoTime;
use agent_core::view::{PgObservation, Server};
use agent_decide::node::{Observation, StallDetector};
use std::sync::Arc;
use std::time::Duration;

/// What the node loop is doing at the time of an observation.
#[derive(Clone, Copy)]
pub(super) struct LoopActivity {
    /// The actions of an earlier decision are still running.
    pub has_running_actions: bool,
    /// The last decision needed nothing, and no event has occurred since. A cheaper observation then suffices.
    pub is_idle: bool,
}

/// Observes the server and publishes the result.
///
/// If no postmaster runs while actions do, the server is being started or replaced. The last observation is then
/// returned and left to age.
pub(super) async fn observe_server(
    node: &Arc<Node>,
    server: &ManagedServer,
    now: MonoTime,
    activity: LoopActivity,
) -> PgObservation {
    if activity.has_running_actions
        && server.instance.postmaster().borrow().is_none()
        && let Some((_, last)) = node.observed.borrow().as_ref()
    {
        return last.as_ref().clone();
    }
    let state = node.consensus.state();
    let is_promotion_pending = state.holder.is_some() && state.promotion.is_none();
    let mut pg = if is_promotion_pending {
        // The promotion needs the answer, so wait longer for it.
        server.instance.observer().observe_with_long_timeout().await
    } else if activity.is_idle {
        server.instance.observer().observe_changes().await
    } else {
        server.instance.observer().observe().await
    };
    // Add the health probes' results and, during bootstrap, the end of WAL that a scan of the files has found.
    pg.probes = server.probe_results.borrow().clone();
    pg.wal_scan = bootstrap::wal_scan(node, server, &state, &pg);
    add_work_state(node, &mut pg);
    publish(node, now, &pg);
    pg
}

/// Adds what only the agent knows: the job that is working on the data directory, and the last error of its own work.
fn add_work_state(node: &Node, pg: &mut PgObservation) {
    let driver_state = node.lock_state();
    if let Some(job) = driver_state.work.job() {
        pg.server = Server::Busy { job: job.to_owned() };
    }
    if pg.last_error.is_none() {
        pg.last_error.clone_from(&driver_state.work.last_error);
    }
}

/// Stores the observation. Only after a significant change, also wakes its watchers and sends a status report.
fn publish(node: &Node, now: MonoTime, pg: &PgObservation) {
    let changed = node.observed.send_if_modified(|observed| {
        let differs = observed
            .as_ref()
            .is_none_or(|(_, old)| !agree_on_urgent_facts(&old.server, &pg.server));
        *observed = Some((now, Arc::new(pg.clone())));
        differs
    });
    if changed {
        if let Server::Unusable { why } = &pg.server {
            tracing::error!("cannot use the data directory: {why}");
        }
        node.report_now.notify_one();
    }
}

/// Returns whether two observations agree on everything that other nodes must learn immediately.
fn agree_on_urgent_facts(old: &Server, new: &Server) -> bool {
    match (old, new) {
        (Server::Standby(old), Server::Standby(new)) => {
            old.receiver.is_some() == new.receiver.is_some()
                && old.upstream == new.upstream
                && old.position.timeline == new.position.timeline
        }
        (Server::Primary(old), Server::Primary(new)) => {
            let names = |standbys: &[agent_core::view::StandbyConnection]| {
                standbys
                    .iter()
                    .map(|s| (s.application_name.clone(), s.streaming))
                    .collect::<Vec<_>>()
            };
            old.position.timeline == new.position.timeline && names(&old.standbys) == names(&new.standbys)
        }
        (Server::Unusable { why: old }, Server::Unusable { why: new }) => old == new,
        (old, new) => std::mem::discriminant(old) == std::mem::discriminant(new),
    }
}

/// Passes the observation `pg` to the memory. `is_busy` means that earlier actions are still running.
pub(super) fn update_memory(
    node: &Node,
    server: &ManagedServer,
    state: &ClusterState,
    pg: &PgObservation,
    is_busy: bool,
) {
    let lease = node.lease.status();
    let idle = match StallDetector::is_needed(state, node.id(), pg) {
        true => server.instance.observer().idle_for(),
        false => Duration::ZERO,
    };
    let observation = Observation {
        me: node.id(),
        state,
        pg,
        lease: &lease.view(None, node.kernel_lease.handle().is_some()),
        lease_left: lease.left(),
        reports: &node.reports.view(),
        idle,
        is_busy,
        is_removed: node.consensus.membership() == Membership::Removed,
        now: node.clock.now(),
    };
    node.lock_state().memory.observe(&observation);
}
