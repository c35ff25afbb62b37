//! The machine is being stopped: a primary hands over, and the server is shut down in order. What is left to systemd is killed, and
//! then the cluster waits for a lease to end, and the server for its recovery.

use super::node::{Node, ServerSide};
use super::perform::{PROPOSAL, shut_down};
use agent_core::cluster::{ClusterState, Command, Switchover, SwitchoverPhase, choose_target};
use agent_core::ids::{NodeId, RequestId};
use agent_core::view::Server;
use agent_ports::wall_time::stamp as wall;
use agent_postgres::{Instance, StopMode};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a shutdown may make no progress before it is left to the system to kill the server.
const SHUTDOWN: Duration = Duration::from_secs(60);
/// How long the machine is held up for the others to agree on the next primary once this server has ended: they need it no more.
const GRANT: Duration = Duration::from_secs(5);
/// How often the way of a switchover is looked at beside what is told of it.
const LOOK: Duration = Duration::from_millis(100);

/// Comes back when no server runs here; none is started any more.
pub async fn leave(node: &Arc<Node>) {
    let Some(server) = &node.server else { return };
    let me = node.id();
    if holds(&node.consensus.state(), me) {
        match hand_over(node, server).await {
            Ok(to) => tracing::info!(%to, "switchover completed"),
            Err(why) => tracing::info!(why, "shutting down the primary without a switchover"),
        }
    }
    let state = node.consensus.state();
    if holds(&state, me) {
        // With its receipt the others need not wait for the end of the lease.
        if let Err(error) = shut_down(node, server, state.epoch).await {
            tracing::error!(%error, "could not shut down the primary cleanly");
        }
        node.report_now.notify_one();
    }
    stop(server).await;
}

/// Whoever does something to the server holds its hands. They are never given back: nothing is started after this.
async fn stop(server: &ServerSide) {
    std::mem::forget(server.hands.lock().await);
    shut_server(&server.instance).await;
}

/// Shuts down the server that runs here, if there is one; for an agent that has found no cluster yet, too.
pub async fn shut_server(instance: &Instance) {
    instance.adopt().await;
    let exited = match instance.stop(StopMode::Fast, SHUTDOWN).await {
        Ok(_) => instance.wait_exit(SHUTDOWN).await,
        Err(error) => Err(error),
    };
    match exited {
        Ok(()) => tracing::info!("the server is stopped"),
        Err(error) => tracing::error!(%error, "could not stop the server; the system shutdown will kill it"),
    }
}

fn holds(state: &ClusterState, me: NodeId) -> bool {
    state.holder == Some(me)
}

/// Has another node made the primary, if one is fit for it now.
async fn hand_over(node: &Arc<Node>, server: &ServerSide) -> Result<NodeId, String> {
    let me = node.id();
    let state = node.consensus.state();
    if state.pause.is_some() {
        return Err("automation is paused".to_owned());
    }
    let (request, to) = match &state.switchover {
        Some(running) => (running.request.clone(), running.to),
        None => order(node, &state).await?,
    };
    tracing::info!(
        to = state.name_of(to),
        "starting a switchover before system shutdown"
    );
    let mut states = node.consensus.watch();
    let mut ended: Option<Instant> = None;
    loop {
        let state = states.borrow_and_update().clone();
        if !holds(&state, me) {
            return Ok(to);
        }
        if let Some(last) = state
            .last_switchover
            .as_ref()
            .filter(|last| last.request == request)
        {
            return Err(last.message.clone());
        }
        let preparing = state
            .switchover
            .as_ref()
            .is_some_and(|running| running.phase == SwitchoverPhase::Preparing);
        if preparing && serves_without(node, &state, to) {
            // Its machine may be stopped as well, as one of all.
            return Err(format!(
                "standby \"{}\" is no longer streaming",
                state.name_of(to)
            ));
        }
        if server.instance.postmaster().borrow().is_none()
            && ended.get_or_insert_with(Instant::now).elapsed() > GRANT
        {
            return Err("the server has stopped, but no new primary has been chosen yet".to_owned());
        }
        tokio::select! {
            changed = states.changed() => changed.map_err(|_| "Raft has stopped on this node".to_owned())?,
            () = tokio::time::sleep(LOOK) => {}
        }
    }
}

/// Orders the switchover; its name, and the node that is to be the primary.
async fn order(node: &Node, state: &ClusterState) -> Result<(RequestId, NodeId), String> {
    let age = |of| node.reports.age(of);
    let to = choose_target(state, &node.reports.view(), age).map_err(|unfit| unfit.found)?;
    let request = RequestId(format!(
        "{}-{}-e{}-{}",
        Switchover::MACHINE_STOPS,
        node.id(),
        state.epoch,
        node.incarnation
    ));
    let command = Command::StartSwitchover {
        request: request.clone(),
        to,
        at: wall(),
    };
    let ordered = node.consensus.propose(command, PROPOSAL).await;
    ordered.map_err(|error| error.to_string())?;
    Ok((request, to))
}

/// Whether this server is a primary still, and `to` not among its standbys.
fn serves_without(node: &Node, state: &ClusterState, to: NodeId) -> bool {
    let observed = node.observed.borrow();
    match observed.as_ref().map(|(_, pg)| &pg.server) {
        Some(Server::Primary(primary)) => {
            let mut streaming = primary.standbys.iter().filter(|standby| standby.streaming);
            !streaming.any(|standby| state.follower(to, &standby.application_name).is_some())
        }
        _ => false,
    }
}
