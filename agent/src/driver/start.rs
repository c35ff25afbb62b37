//! Starts the local PostgreSQL server, and completes a pending restart.
//!
//! The *operation lock* allows one operation on the server at a time. It protects `AppliedConf`, the configuration that
//! is known to be in effect. A node that has *pledged* before a failover receives no more WAL from the old primary.

use super::actions::background::spawn_background;
use super::actions::stop::{STOP_STALL_TIMEOUT, stop_locked};
use super::error::PerformError;
use super::node::{AppliedConf, ManagedServer, Node, startup_conf};
use super::restore;
use super::state::BackgroundTask;
use crate::integrations::HookEvent;
use agent_core::cluster::ClusterState;
use agent_core::ids::RequestId;
use agent_core::view::{PgObservation, Server};
use agent_decide::node::{Conf, Outcome};
use agent_postgres::{PgError, ServerConf};
use pg_formats::Position;
use std::sync::Arc;
use std::time::{Duration, Instant};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StartAs {
    Standby,
    /// A standby without its TCP port.
    SocketOnlyStandby,
    /// A primary whose WAL ends here.
    Primary(Position),
}

/// Starts the server with `conf`. Does nothing if `conf` has an upstream and the node must stay disconnected.
pub(super) async fn start(node: &Arc<Node>, server: &ManagedServer, conf: Conf) -> Result<(), PerformError> {
    start_locked(
        node,
        server,
        &mut *server.operation_lock.lock().await,
        conf,
        StartAs::Standby,
    )
    .await
}

/// Stops the server if it runs, and starts it without its TCP port.
pub(super) async fn start_socket_only(
    node: &Arc<Node>,
    server: &ManagedServer,
    conf: Conf,
) -> Result<(), PerformError> {
    let mut applied = server.operation_lock.lock().await;
    if server.instance.postmaster().borrow().is_some() {
        stop_locked(server, &mut applied, STOP_STALL_TIMEOUT).await?;
    }
    start_locked(node, server, &mut applied, conf, StartAs::SocketOnlyStandby).await
}

/// Like [`start`], for a caller that holds the operation lock.
pub(super) async fn start_locked(
    node: &Arc<Node>,
    server: &ManagedServer,
    applied: &mut AppliedConf,
    conf: Conf,
    role: StartAs,
) -> Result<(), PerformError> {
    // This can wait, so it must precede the check of the pledge.
    if server.instance.config_files().is_isolated_seed().await && follows_production(node).await {
        server.instance.config_files().end_isolation().await?;
    }
    if conf.upstream.is_some() && node.must_stay_disconnected() {
        // Since the decision was made, the node has pledged to receive no more WAL from the old primary. Connecting to
        // an upstream would break that pledge.
        return Ok(());
    }
    // The server's configuration is unknown until the start has succeeded.
    applied.conf = None;
    let state = node.consensus.state();
    let start_conf = conf_for_start(node, &state, &conf, role);
    // If it is this node's turn in a rolling restart, this start counts as its restart.
    let restart = state
        .restart
        .as_ref()
        .filter(|restart| restart.turn == Some(node.id()));
    if let Some(restart) = restart {
        begin_requested_start(node, server, &restart.request);
    }
    remove_former_primary_slots(node, server, &state).await;
    // Keep the port closed on a standby that may have commits which a failover has discarded.
    let keeps_port_closed =
        role == StartAs::Standby && conf.refuse_clients && node.may_have_discarded_commits();
    node.lease.close_port(keeps_port_closed);
    let start_result = server.instance.lifecycle().start(&start_conf).await;
    if restart.is_some() && matches!(start_result, Err(PgError::StillRunning { .. })) {
        // The running server is not this agent's new one, so it must still be restarted.
        node.record(Outcome::Restarting(None));
    }
    node.record(match start_result {
        Ok(()) => Outcome::Running,
        Err(_) => Outcome::StartFailed,
    });
    start_result?;
    let pid = *server.instance.postmaster().borrow();
    let completes_restart = node.lock_state().restart.record_start(pid, node.clock.now());
    // With fallback upstreams, the server's configuration differs from `conf`, so `conf` is not recorded as applied.
    applied.conf = start_conf.other_upstreams.is_empty().then_some(conf);
    if completes_restart {
        node.run_hooks(HookEvent::Restart).await;
    }
    Ok(())
}

/// Returns whether another node is the primary, and reports that it is not a restored copy. An agent that has just
/// started waits briefly for that report.
async fn follows_production(node: &Node) -> bool {
    const TIMEOUT: Duration = Duration::from_secs(5);
    const INTERVAL: Duration = Duration::from_millis(100);
    let begun = Instant::now();
    loop {
        let Some(holder) = node.consensus.state().holder.filter(|it| *it != node.id()) else {
            return false;
        };
        let is_copy = {
            let view = node.reports.view();
            let report = view.reports.get(&holder);
            report.and_then(|(_, report)| report.profile.as_ref()?.restored_copy)
        };
        if is_copy.is_some() || begun.elapsed() >= TIMEOUT {
            return is_copy == Some(false);
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Adds to `conf` what applies only to this start.
fn conf_for_start(node: &Node, state: &ClusterState, conf: &Conf, role: StartAs) -> ServerConf {
    let mut start_conf = startup_conf(conf, restore::recovery(node));
    match role {
        StartAs::Standby => {}
        StartAs::SocketOnlyStandby => start_conf.socket_only = true,
        StartAs::Primary(end) => start_conf.resumes_from = Some(end),
    }
    // Limits such as `max_connections` may be lowered only when the primary restarts in place, which is recorded as a
    // switchover to itself. No other node takes over then, so WAL written before the next promotion stays in the
    // cluster's timeline history.
    start_conf.lowers_limits = state.switchover.as_ref().is_some_and(|switchover| {
        (switchover.from, switchover.to) == (node.id(), node.id()) && switchover.epoch == state.epoch
    });
    // A standby cluster replicates another cluster, the source, whose servers are listed in `following.site`. If the
    // upstream is one of them (`outside`), add the others as fallbacks. Recovery may need WAL from whichever of them is
    // the primary to become consistent, and the configuration cannot be changed before then.
    if let Some(upstream) = &conf.upstream
        && upstream.outside
        && let Some(following) = &state.following
    {
        let servers = following.site.servers.iter();
        let others = servers.filter(|(host, port)| (host, *port) != (&upstream.host, upstream.port));
        start_conf.other_upstreams = others.cloned().collect();
    }
    start_conf
}

/// Removes the logical slots that are left from this node's time as the primary. A failure does not prevent the start.
async fn remove_former_primary_slots(node: &Node, server: &ManagedServer, state: &ClusterState) {
    let observed = node.observed.borrow().clone();
    let Some((_, pg)) = observed else { return };
    let stranded: Vec<String> = state.stranded_slots(&pg).cloned().collect();
    if stranded.is_empty() {
        return;
    }
    match server.instance.logical_slots().remove_copies(stranded).await {
        Ok(()) => node.record(Outcome::StrandedSlotsRemoved),
        Err(error) => tracing::warn!(%error, "could not remove the former primary's logical slots"),
    }
}

/// Records that the coming start belongs to the restart `request`. The first such start tries the wanted settings, even
/// if they failed before.
fn begin_requested_start(node: &Node, server: &ManagedServer, request: &RequestId) {
    let last_error = node
        .observed
        .borrow()
        .as_ref()
        .and_then(|(_, pg)| pg.last_error.clone());
    let mut driver_state = node.lock_state();
    let is_first = driver_state.memory.restarted_for.as_ref() != Some(request);
    driver_state
        .memory
        .record(Outcome::Restarting(Some(request.clone())), node.clock.now());
    driver_state
        .restart
        .record_attempt(last_error.filter(|_| !is_first));
    drop(driver_state);
    if is_first {
        server.instance.user_settings().retry_wanted_settings();
    }
}

/// Returns whether the cluster is known to have all commits of the running server. A primary must have had a commit
/// acknowledged. A standby with *outside writes*, from a time as a primary outside the agent's control, must stream the
/// current timeline.
fn cluster_has_all_commits(node: &Node, state: &ClusterState, pg: &PgObservation) -> bool {
    match &pg.server {
        Server::Primary(_) => node.writable().is_some(),
        Server::Standby(_) if !pg.has_outside_writes => true,
        Server::Standby(standby) => {
            let is_current = state.is_standby_cluster() || standby.position.timeline == state.timeline;
            is_current && standby.receiver.as_ref().is_some_and(|it| it.streaming)
        }
        _ => false,
    }
}

/// Records on disk that the running server is under this agent's control, once the cluster has all its commits. That
/// clears `has_outside_writes` in later observations.
pub(super) fn record_control(
    node: &Arc<Node>,
    server: &ManagedServer,
    state: &ClusterState,
    pg: &PgObservation,
) {
    let is_controlled = cluster_has_all_commits(node, state, pg);
    // A later promotion of a standby is under this agent's control too, whoever has started it.
    let is_recorded = !pg.has_outside_writes && node.lock_state().controlled_postmaster == pg.postmaster_pid;
    if is_controlled && !is_recorded {
        let (task_node, instance, pid) = (node.clone(), server.instance.clone(), pg.postmaster_pid);
        let had_outside_writes = pg.has_outside_writes;
        spawn_background(node, BackgroundTask::RecordControl, async move {
            instance
                .data_directory()
                .record_control(had_outside_writes)
                .await?;
            task_node.lock_state().controlled_postmaster = pid;
            // The next observation may still show outside writes. Keep this task running, so that it is not repeated.
            tokio::time::sleep(Duration::from_secs(1)).await;
            Ok(())
        });
    }
}
