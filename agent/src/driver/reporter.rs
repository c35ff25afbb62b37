//! Sends this node's status report to the coordinator, the part of the Raft leader that makes cluster-wide decisions. A
//! report is sent periodically and after important changes. The reply contains the other nodes' reports.
//!
//! The `holder` is the node that holds the lease, the time-limited permission to be primary during one numbered epoch.
//! A node is *stranded* while it runs but reaches no Raft leader. The fields of the report are documented on
//! `NodeReport`, and `report_codec` explains the *details* that a message can omit.

use super::node::Node;
use super::peers::{PeerError, Peers, call_with_timeout, envelope};
use super::retry_log::warn_if;
use super::state::DriverState;
use crate::lease::LeaseStatus;
use agent_core::cluster::FEATURE_LEVEL;
use agent_core::ids::{Epoch, NodeId};
use agent_core::readiness::Check;
use agent_core::view::{
    FenceLayer, FenceLayerState, FencingReport, HolderReport, NodeReport, PgObservation, Progress,
    RestartReport,
};
use agent_decide::cluster::STRANDED_AFTER;
use proto::supervision::{AgedReport, ReportRequest};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tonic::Code;

const MIN_REPORT_INTERVAL: Duration = Duration::from_millis(3);
/// The minimum interval between two reports to all members.
const BROADCAST_INTERVAL: Duration = Duration::from_millis(200);
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);
/// The coordinator repeats its request far more often than this while it needs a pledge.
const PLEDGE_ERROR_LIFETIME: Duration = Duration::from_secs(5);

/// Builds this node's current report.
#[must_use]
pub fn report(node: &Node) -> NodeReport {
    // Read the progress first, so that the observation is at least as new.
    let progress = progress(node);
    let state = node.consensus.state();
    let lease = node.lease.status();
    let observed_at = node.observed.borrow().as_ref().map(|(at, _)| *at);
    let pg = observation(node);
    let readiness = node.readiness.current();
    let driver_state = node.lock_state();
    let mut explain = driver_state.explanation.reasons().to_vec();
    readiness.explain(&mut explain);
    explain.extend(node.readiness.risks());
    let restart = finished_restart(node, &driver_state, pg.as_ref());
    let is_holder = state.holder == Some(node.id());
    let holder = is_holder.then(|| holder_report(state.epoch, &lease, &driver_state));
    NodeReport {
        node: node.id(),
        incarnation: node.incarnation,
        pg: pg.map(|pg| driver_state.memory.reportable(pg)),
        voter: node.lease.voter_report(state.epoch.next()),
        holder,
        pledge: lease.pledge,
        applied: node.consensus.applied_index(),
        prepared_for: driver_state.memory.checkpoint_for.clone(),
        preparation: driver_state.primary.preparation.clone(),
        restarted: restart.map(|restart| RestartReport {
            held: withheld_settings(node),
            ..restart
        }),
        explain,
        agent_version: env!("CARGO_PKG_VERSION").to_owned(),
        uptime_s: Some(node.clock.uptime().as_secs()),
        observation_age_ms: observed_at.map(|at| node.clock.now().0.saturating_sub(at.0)),
        watchdog: node.watchdog.as_ref().map(|watchdog| watchdog.report()),
        fencing: node.server.as_ref().map(|_| fencing_report(node)),
        archive: node
            .archive
            .get()
            .map(|archive| archive.borrow().sent_at(agent_ports::wall_time::stamp())),
        level: FEATURE_LEVEL,
        open_port: Some(node.connector.trust.accepts_unauthenticated()),
        silences_ms: node.lease.longest_silences_ms(&incarnations(node)),
        readiness: Some(readiness),
        profile: node.readiness.profile(),
        config: node.readiness.config_digests(),
        progress: Some(progress),
        work: node.meters.report(),
        service: driver_state.service.clone(),
        stranded: match node.consensus.is_in_contact() {
            true => driver_state.stranded.list(node.clock.now()),
            false => [node.id()].into(),
        },
    }
}

/// Returns the result of a requested restart, without its withheld settings. There is none until the new server
/// responds or has failed, because the last observation may still be of the old one.
fn finished_restart(
    node: &Node,
    driver_state: &DriverState,
    pg: Option<&PgObservation>,
) -> Option<RestartReport> {
    let (pg, restart) = (pg?, &driver_state.restart);
    let failure = restart.failure(pg, node.clock.now());
    if failure.is_none() && !restart.is_new_server_up(pg) {
        return None;
    }
    let request = driver_state.memory.restarted_for.clone()?;
    Some(RestartReport {
        killed: restart.killed_for.as_ref() == Some(&request),
        request,
        failure,
        held: None,
    })
}

fn withheld_settings(node: &Node) -> Option<String> {
    node.server.as_ref()?.instance.user_settings().withheld_settings()
}

/// Describes this node as the lease holder of `epoch`.
fn holder_report(epoch: Epoch, lease: &LeaseStatus, driver_state: &DriverState) -> HolderReport {
    HolderReport {
        epoch,
        left: if lease.epoch == epoch {
            lease.left()
        } else {
            Duration::ZERO
        },
        client_gate_open: driver_state.memory.client_gate_epoch == Some(epoch),
        fenced: driver_state
            .primary
            .receipt()
            .filter(|receipt| receipt.epoch == epoch),
    }
}

/// Returns the latest observation, in which the age of the pending restarts counts up to now.
fn observation(node: &Node) -> Option<PgObservation> {
    let (at, mut pg) = node
        .observed
        .borrow()
        .as_ref()
        .map(|(at, pg)| (*at, pg.as_ref().clone()))?;
    let elapsed_ms = node.clock.now().0.saturating_sub(at.0);
    pg.pending_restart_age_ms = pg
        .pending_restart_age_ms
        .map(|age| age.saturating_add(elapsed_ms));
    Some(pg)
}

/// Returns the incarnation of each node that has reported: the number of its agent's current start.
fn incarnations(node: &Node) -> Vec<(NodeId, u64)> {
    let view = node.reports.view();
    let reports = view.reports.values();
    reports
        .map(|(_, report)| (report.node, report.incarnation))
        .collect()
}

/// Returns how much of the Raft log has taken effect on this node (`effective`), and on all nodes that have reported
/// recently (`visible`).
fn progress(node: &Node) -> Progress {
    let mut local = node.lock_state().applied.progress;
    if node.server.is_none() {
        local.effective = node.consensus.applied_index();
    }
    let peers = node.peers(node.clock.now(), Progress::MAX_AGE);
    let others = peers.iter().filter_map(|report| Some(report.progress?.effective));
    local.visible = others.fold(local.effective, u64::min);
    local
}

/// Returns the state of the two mechanisms that stop writes when the lease expires: the guard, a separate process that
/// kills the server, and the kernel lease, a packet filter that blocks its traffic.
pub(crate) fn fencing_report(node: &Node) -> FencingReport {
    let guard_error = node.lease.guard_error();
    FencingReport {
        guard: FenceLayer {
            state: match &guard_error {
                Some(_) => FenceLayerState::Missing,
                None => FenceLayerState::On,
            },
            detail: guard_error.unwrap_or_default(),
        },
        kernel_lease: node.kernel_lease.report(),
    }
}

/// Logs that no Raft leader is reachable. Only a leader logs what blocks a failover, so nothing else would explain one
/// that does not begin.
#[derive(Default)]
struct LeaderAbsence {
    /// When the absence began, and the duration at which it is logged next.
    current: Option<(std::time::Instant, Duration)>,
}

impl LeaderAbsence {
    const FIRST_LINE_AFTER: Duration = Duration::from_secs(5);
    const LOG_INTERVAL: Duration = Duration::from_secs(30);

    fn record(&mut self, has_leader: bool) {
        if has_leader {
            self.current = None;
            return;
        }
        let (since, due) = self
            .current
            .get_or_insert_with(|| (std::time::Instant::now(), Self::FIRST_LINE_AFTER));
        let absent = since.elapsed();
        if absent >= *due {
            *due = absent + Self::LOG_INTERVAL;
            warn_if!(
                absent >= Self::LOG_INTERVAL,
                "no Raft leader for {} s: a failover must wait until a majority of the agents are running, \
                 connected, and able to write to their state directories",
                absent.as_secs()
            );
        }
    }
}

/// Runs until shutdown.
pub async fn run(node: Arc<Node>, mut stop: watch::Receiver<bool>) {
    let peers = Peers::new(&node.connector);
    let mut state = node.consensus.watch();
    let mut leader_absence = LeaderAbsence::default();
    let mut last_broadcast = std::time::Instant::now();
    // The IDs of the details that the leader has listed in its last reply.
    let mut known = Vec::new();
    loop {
        let earliest_next_report = tokio::time::Instant::now() + MIN_REPORT_INTERVAL;
        let sent = send_with_retry(&node, &peers, &mut known).await;
        let is_follower = node.consensus.raft_leader().is_some_and(|id| id != node.id());
        let has_leader =
            node.consensus.leads() || (is_follower && sent.is_ok() && node.consensus.is_in_contact());
        leader_absence.record(has_leader);
        if let Some((since, _)) = leader_absence.current {
            // This node is stranded itself, so it no longer lists the others that are.
            node.lock_state().stranded.clear();
            if since.elapsed() >= STRANDED_AFTER && last_broadcast.elapsed() >= BROADCAST_INTERVAL {
                last_broadcast = std::time::Instant::now();
                broadcast(&node, &peers);
            }
        }
        if let Err(error) = sent {
            tracing::debug!(
                error = error.to_string(),
                "could not send the node report to the coordinator"
            );
        }
        tokio::select! {
            () = node.rounds.wait() => {}
            () = node.report_now.notified() => {}
            _ = state.changed() => {}
            _ = stop.wait_for(|stop| *stop) => return,
        }
        // Even an elapsed timer would cost a wake-up.
        if tokio::time::Instant::now() < earliest_next_report {
            tokio::time::sleep_until(earliest_next_report).await;
        }
    }
}

/// Shows the other members that this node is running, but reaches no Raft leader.
fn broadcast(node: &Node, peers: &Peers) {
    let state = node.consensus.state();
    let Ok(report) = serde_json::to_vec(&report(node)) else {
        return;
    };
    for member in state.members.keys().filter(|member| **member != node.id()) {
        let request = ReportRequest {
            envelope: Some(envelope(&state, node.id(), *member)),
            report: report.clone(),
            ..ReportRequest::default()
        };
        if let Some(mut client) = peers.client(&state, *member) {
            tokio::spawn(async move {
                call_with_timeout(REPORT_TIMEOUT, client.report(request))
                    .await
                    .is_ok()
            });
        }
    }
}

/// Sends the report, and repeats it with all details if the leader lacks those that were omitted.
async fn send_with_retry(node: &Arc<Node>, peers: &Peers, known: &mut Vec<u64>) -> Result<(), PeerError> {
    let has_omitted_details = !known.is_empty();
    let sent = send(node, peers, known).await;
    let is_rejected =
        matches!(&sent, Err(PeerError::Status(status)) if status.code() == Code::InvalidArgument);
    if has_omitted_details && is_rejected {
        // Another agent is the leader now, or it has restarted.
        return send(node, peers, known).await;
    }
    sent
}

/// Fails the check of the state directory's volume while Raft cannot write, or a pledge recently could not be written.
fn report_write_error(node: &Node) {
    let pledge_error = node.lock_state().pledge_error.clone();
    let pledge_error = pledge_error.filter(|(at, _)| node.clock.now().since(*at) < PLEDGE_ERROR_LIFETIME);
    let write_error = node
        .consensus
        .write_error()
        .or(pledge_error.map(|(_, error)| error));
    node.readiness.report_error(Check::StateVolume, write_error);
}

/// Records this node's report locally. If another node is the Raft leader, sends it there and records the reply.
/// `known` lists the details that may be omitted. It is replaced from the reply, and is empty after a failed request.
async fn send(node: &Arc<Node>, peers: &Peers, known: &mut Vec<u64>) -> Result<(), PeerError> {
    report_write_error(node);
    let own_report = report(node);
    node.reports.record(own_report.clone(), Duration::ZERO);
    let state = node.consensus.state();
    node.reports.retain_members(|id| state.members.contains_key(&id));
    node.report_codec
        .retain_members(|id| state.members.contains_key(&id));
    let Some(leader) = node.consensus.raft_leader().filter(|leader| *leader != node.id()) else {
        return Ok(());
    };
    let mut client = peers.client(&state, leader).ok_or(PeerError::UnknownAddress)?;
    let (report, details) = node.report_codec.encode(own_report, &std::mem::take(known))?;
    let request = ReportRequest {
        envelope: Some(envelope(&state, node.id(), leader)),
        report,
        details,
        known_details: node.report_codec.known(),
    };
    let reply = call_with_timeout(REPORT_TIMEOUT, client.report(request)).await?;
    *known = reply.known_details;
    for AgedReport {
        age_ms,
        report,
        details,
    } in reply.reports
    {
        let report = node.report_codec.decode(&report, details)?;
        if report.node != node.id() && report.node != NodeId(0) {
            node.reports.record(report, Duration::from_millis(age_ms));
        }
    }
    Ok(())
}
