//! Host shutdown: switches over if this node is the primary, and then stops the server cleanly.
//!
//! Otherwise systemd would kill the server. The cluster would have to wait for the primary's *lease*, its time-limited
//! permission to accept writes, to expire, and the server would need crash recovery. The primary is the lease *holder*.

mod departure;

use super::actions::primary_shutdown::stop_primary;
use super::actions::proposals::PROPOSAL_TIMEOUT;
use super::node::{ManagedServer, Node};
use agent_core::cluster::{
    Candidates, ClusterState, Command, Switchover, SwitchoverPhase, SwitchoverPolicy, TargetError,
};
use agent_core::ids::{NodeId, RequestId};
use agent_core::view::Server;
use agent_ports::ProposeError;
use agent_ports::wall_time::stamp as wall;
use agent_postgres::{Instance, StopMode};
use departure::Obstacle;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a shutdown may make no progress before the server is left for the system to kill.
const SHUTDOWN_STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to delay the host shutdown for the choice of a new primary once this server has stopped. The other nodes no
/// longer need this one.
const GRANT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a shutdown waits in total while the cluster still needs this node. It exceeds the 30 s for which Kubernetes
/// caches the address of a replaced pod.
const DEPARTURE_TIMEOUT: Duration = Duration::from_secs(45);
/// How often the switchover is checked between state changes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The reason why the primary shuts down without a completed switchover.
#[derive(Debug, thiserror::Error)]
enum NoSwitchover {
    #[error("automation is paused")]
    Paused,
    #[error("{}", .0.detail)]
    NoTarget(TargetError),
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// The switchover ended without a change of primary. `outcome` is the message in the cluster state.
    #[error("{outcome}")]
    Ended { outcome: String },
    #[error("standby \"{name}\" is no longer streaming")]
    TargetLost { name: String },
    #[error("the server has stopped, but no new primary has been chosen yet")]
    NoNewPrimary,
    #[error("Raft has stopped on this node")]
    RaftStopped,
}

/// Returns once the local server has stopped. It is not started again. `why` goes into the history.
pub async fn prepare_host_shutdown(node: &Arc<Node>, why: &str) {
    let mut remaining = DEPARTURE_TIMEOUT;
    wait_until_dispensable(node, &mut remaining).await;
    let Some(server) = &node.server else { return };
    let me = node.id();
    if is_holder(&node.consensus.state(), me) {
        super::stop_reason::propose(node, node.consensus.state().epoch, why);
        match switch_over(node, server).await {
            Ok(to) => {
                // The new primary may need this node for its first lease and its first commit.
                wait_until_dispensable(node, &mut remaining).await;
                tracing::info!(%to, "switchover completed");
            }
            Err(why) => tracing::info!(
                why = why.to_string(),
                "shutting down the primary without a switchover"
            ),
        }
    }
    let state = node.consensus.state();
    if is_holder(&state, me) {
        // A clean stop yields a confirmation (the fence receipt) that saves the other nodes from waiting for the lease
        // to expire.
        if let Err(error) = stop_primary(node, server, state.epoch).await {
            tracing::error!(%error, "could not shut down the primary cleanly");
        }
        node.report_now.notify_one();
    }
    stop_permanently(server).await;
}

/// Waits until the cluster can do without this node, for at most `remaining`. Subtracts the time that it waited.
async fn wait_until_dispensable(node: &Node, remaining: &mut Duration) {
    let deadline = Instant::now() + *remaining;
    let mut logged = None;
    loop {
        let state = node.consensus.state();
        *remaining = deadline.saturating_duration_since(Instant::now());
        let Some(obstacle) = departure::obstacle(&state, &node.reports.view(), node.clock.now(), node.id())
        else {
            return;
        };
        if remaining.is_zero() {
            return tracing::warn!("continuing the shutdown, although {obstacle}");
        }
        if logged.as_ref() != Some(&obstacle) {
            tracing::info!("delaying the shutdown: {obstacle}");
        }
        if let (Obstacle::SwitchoverTarget, Some(running)) = (&obstacle, &state.switchover) {
            // Unlike `EndSwitchover`, this is rejected once the primary is stopping. The switchover then completes.
            let command = Command::CancelSwitchover {
                request: RequestId(format!("{}-target-stops", running.request.0)),
                at: wall(),
            };
            if let Err(error) = node.consensus.propose(command, PROPOSAL_TIMEOUT).await {
                tracing::debug!(%error, "could not cancel the switchover");
            }
        }
        logged = Some(obstacle);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Stops the server. The operation lock is never released, so nothing can start the server afterward.
async fn stop_permanently(server: &ManagedServer) {
    std::mem::forget(server.operation_lock.lock().await);
    stop_instance(&server.instance).await;
}

/// Shuts down the local server if it is running. This also works before the agent has joined a cluster.
pub async fn stop_instance(instance: &Instance) {
    instance.lifecycle().adopt().await;
    let exited = match instance
        .lifecycle()
        .stop(StopMode::Fast, SHUTDOWN_STALL_TIMEOUT)
        .await
    {
        Ok(_) => instance.lifecycle().wait_exit(SHUTDOWN_STALL_TIMEOUT).await,
        Err(error) => Err(error),
    };
    match exited {
        Ok(()) => tracing::info!("the server is stopped"),
        Err(error) => tracing::error!(%error, "could not stop the server; the system shutdown will kill it"),
    }
}

fn is_holder(state: &ClusterState, me: NodeId) -> bool {
    state.holder == Some(me)
}

/// Switches over to another node, if one is eligible now. Returns that node.
async fn switch_over(node: &Arc<Node>, server: &ManagedServer) -> Result<NodeId, NoSwitchover> {
    let state = node.consensus.state();
    if state.pause.is_some() {
        return Err(NoSwitchover::Paused);
    }
    let (request, to) = match &state.switchover {
        Some(running) => (running.request.clone(), running.to),
        None => request_switchover(node, &state).await?,
    };
    tracing::info!(
        to = state.name_of(to),
        "starting a switchover before system shutdown"
    );
    wait_for_new_primary(node, server, &request, to).await?;
    Ok(to)
}

/// Waits until another node is the primary, or until it is clear that the switchover `request` will not finish.
async fn wait_for_new_primary(
    node: &Node,
    server: &ManagedServer,
    request: &RequestId,
    target: NodeId,
) -> Result<(), NoSwitchover> {
    let mut states = node.consensus.watch();
    let mut stopped_at: Option<Instant> = None;
    loop {
        let state = states.borrow_and_update().clone();
        if !is_holder(&state, node.id()) {
            return Ok(());
        }
        check_switchover_continues(node, &state, request, target)?;
        // Without a lease, the server can be running again as a standby, and no majority may be left to finish.
        let runs_as_primary = server.instance.postmaster().borrow().is_some() && node.lease.status().valid();
        if runs_as_primary {
            stopped_at = None;
        } else if stopped_at.get_or_insert_with(Instant::now).elapsed() > GRANT_TIMEOUT {
            return Err(NoSwitchover::NoNewPrimary);
        }
        tokio::select! {
            changed = states.changed() => changed.map_err(|_| NoSwitchover::RaftStopped)?,
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Fails if the switchover `request` has ended, or has lost its target while it is being prepared.
fn check_switchover_continues(
    node: &Node,
    state: &ClusterState,
    request: &RequestId,
    target: NodeId,
) -> Result<(), NoSwitchover> {
    if let Some(last) = &state.last_switchover
        && last.request == *request
    {
        return Err(NoSwitchover::Ended {
            outcome: last.message.clone(),
        });
    }
    let is_preparing = state
        .switchover
        .as_ref()
        .is_some_and(|running| running.phase == SwitchoverPhase::Preparing);
    // The target's host may be shutting down too, for example if the whole cluster is.
    if is_preparing && has_lost_standby(node, state, target) {
        return Err(NoSwitchover::TargetLost {
            name: state.name_of(target),
        });
    }
    Ok(())
}

/// Proposes a switchover. Returns its request ID and target.
async fn request_switchover(node: &Node, state: &ClusterState) -> Result<(RequestId, NodeId), NoSwitchover> {
    let age = |member| node.reports.age(member);
    let to = Candidates::for_switchover(state, &node.reports.view(), age)
        .switchover_target(None, SwitchoverPolicy::MachineStops)
        .map_err(NoSwitchover::NoTarget)?;
    // The prefix marks a switchover for a host shutdown. The rest makes the ID unique to this node, its current period
    // as primary (epoch) and this start of the agent (incarnation).
    let request = RequestId(format!(
        "{}-{}-e{}-{}",
        Switchover::MACHINE_STOPS,
        node.id(),
        state.epoch,
        node.incarnation
    ));
    let command = to.start_switchover(request.clone(), wall());
    node.consensus.propose(command, PROPOSAL_TIMEOUT).await?;
    Ok((request, to.node()))
}

/// Returns whether the local server is still a primary and `to` no longer streams from it.
fn has_lost_standby(node: &Node, state: &ClusterState, to: NodeId) -> bool {
    let observed = node.observed.borrow();
    match observed.as_ref().map(|(_, pg)| &pg.server) {
        Some(Server::Primary(primary)) => {
            let mut streaming = primary.standbys.iter().filter(|standby| standby.streaming);
            !streaming.any(|standby| {
                state
                    .parse_application_name(to, &standby.application_name)
                    .is_some()
            })
        }
        _ => false,
    }
}
