//! Sends this node's report to the coordinator, periodically and after important changes.

use super::node::Node;
use super::peers::{Peers, envelope, within};
use agent_core::cluster::FEATURE_LEVEL;
use agent_core::ids::NodeId;
use agent_core::view::{
    FenceLayer, FenceLayerState, FencingReport, HolderReport, NodeReport, Progress, Restarted, Server,
};
use proto::supervision::{AgedReport, ReportRequest};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// How often a report is sent if nothing has changed.
const EVERY: Duration = Duration::from_millis(250);
const AT_MOST_EVERY: Duration = Duration::from_millis(3);
const DEADLINE: Duration = Duration::from_millis(500);

/// Builds this node's current report.
#[must_use]
pub fn report(node: &Node) -> NodeReport {
    // Read the progress first, so that the observation is at least as new.
    let progress = progress(node);
    let state = node.consensus.state();
    let lease = node.lease.status();
    let pg = node.observed.borrow().as_ref().map(|(_, pg)| pg.as_ref().clone());
    let desk = node.desk();
    // Report the restart only once the new server responds. The last observation may still be of the old one.
    let answers = pg.as_ref().is_some_and(|pg| {
        let serves = matches!(pg.server, Server::Standby(_) | Server::Primary(_));
        serves && pg.postmaster_pid.is_some() && pg.postmaster_pid == desk.started
    });
    let restarted_for = desk.memory.restarted_for.clone().filter(|_| answers);
    let holder = (state.holder == Some(node.id())).then(|| HolderReport {
        epoch: state.epoch,
        left: if lease.epoch == state.epoch {
            lease.left()
        } else {
            Duration::ZERO
        },
        gate_open: desk.memory.gate == Some(state.epoch),
        fenced: desk.receipt.filter(|receipt| receipt.epoch == state.epoch),
    });
    NodeReport {
        node: node.id(),
        incarnation: node.incarnation,
        pg,
        voter: node.lease.voter_report(state.epoch.next()),
        holder,
        pledge: lease.pledge,
        applied: node.consensus.applied_index(),
        prepared_for: desk.memory.checkpoint_for.clone(),
        preparation: desk.preparation.clone(),
        restarted: restarted_for.map(|order| Restarted {
            killed: desk.killed_for.as_ref() == Some(&order),
            order,
            held: node
                .server
                .as_ref()
                .and_then(|server| server.instance.held_settings()),
        }),
        explain: desk.explain.clone(),
        agent_version: env!("CARGO_PKG_VERSION").to_owned(),
        watchdog: node.watchdog.as_ref().map(|watchdog| watchdog.report()),
        fencing: node.server.as_ref().map(|_| fencing(node)),
        archive: node.archive.get().map(|archive| archive.borrow().clone()),
        level: FEATURE_LEVEL,
        open_port: Some(node.connector.trust.lets_strangers_in()),
        silences_ms: node.lease.longest_silences_ms(&incarnations(node)),
        progress: Some(progress),
        work: node.meters.report(),
    }
}

fn incarnations(node: &Node) -> Vec<(NodeId, u64)> {
    let view = node.reports.view();
    let reports = view.reports.values();
    reports
        .map(|(_, report)| (report.node, report.incarnation))
        .collect()
}

fn progress(node: &Node) -> Progress {
    let mut own = node.desk().progress;
    if node.server.is_none() {
        own.effective = node.consensus.applied_index();
    }
    let peers = node.peers(node.clock.now(), Progress::MAX_AGE);
    let others = peers.iter().filter_map(|report| Some(report.progress?.effective));
    own.visible = others.fold(own.effective, u64::min);
    own
}

fn fencing(node: &Node) -> FencingReport {
    let trouble = node.lease.guard_trouble();
    FencingReport {
        guard: FenceLayer {
            state: match &trouble {
                Some(_) => FenceLayerState::Missing,
                None => FenceLayerState::On,
            },
            detail: trouble.unwrap_or_default(),
        },
        kernel_lease: node.kernel_lease.report(),
    }
}

/// Runs until shutdown.
pub async fn run(node: Arc<Node>, mut stop: watch::Receiver<bool>) {
    let peers = Peers::new(&node.connector);
    let mut state = node.consensus.watch();
    loop {
        let next = tokio::time::Instant::now() + AT_MOST_EVERY;
        if let Err(error) = send(&node, &peers).await {
            tracing::debug!(error, "could not send the node report to the coordinator");
        }
        tokio::select! {
            () = tokio::time::sleep(EVERY) => {}
            () = node.report_now.notified() => {}
            _ = state.changed() => {}
            _ = stop.wait_for(|stop| *stop) => return,
        }
        tokio::time::sleep_until(next).await;
    }
}

async fn send(node: &Arc<Node>, peers: &Peers) -> Result<(), String> {
    let own = report(node);
    node.reports.take(own.clone(), Duration::ZERO);
    let state = node.consensus.state();
    node.reports.keep(|id| state.members.contains_key(&id));
    let Some(leader) = node.consensus.raft_leader().filter(|leader| *leader != node.id()) else {
        return Ok(());
    };
    let client = peers.client(&state, leader);
    let mut client = client.ok_or_else(|| format!("the address of node {leader} is unknown"))?;
    let request = ReportRequest {
        envelope: Some(envelope(&state, node.id(), leader)),
        report: serde_json::to_vec(&own).map_err(|error| error.to_string())?,
    };
    let reply = within(DEADLINE, client.report(request)).await?;
    for AgedReport { age_ms, report } in reply.reports {
        let report: NodeReport = serde_json::from_slice(&report).map_err(|error| error.to_string())?;
        if report.node != node.id() && report.node != NodeId(0) {
            node.reports.take(report, Duration::from_millis(age_ms));
        }
    }
    Ok(())
}
