//! Builds this node's status report, from which the Raft leader makes cluster-wide decisions. The fields are documented
//! on `NodeReport`.
//!
//! The `holder` is the node that holds the lease, the time-limited permission to be primary during one numbered epoch.
//! A node is *stranded* while it runs but reaches no Raft leader. A *receipt* confirms that a former primary has
//! stopped.

use super::node::Node;
use super::state::DriverState;
use crate::lease::LeaseStatus;
use agent_core::cluster::FEATURE_LEVEL;
use agent_core::ids::{Epoch, NodeId};
use agent_core::time::MonoTime;
use agent_core::view::{
    FenceLayer, FenceLayerState, FencingReport, HolderReport, NodeReport, PgObservation, Progress,
    RestartReport,
};
use std::time::Duration;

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
    let holder = is_holder.then(|| holder_report(state.epoch, &lease, &driver_state, node.clock.now()));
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
fn holder_report(
    epoch: Epoch,
    lease: &LeaseStatus,
    driver_state: &DriverState,
    now: MonoTime,
) -> HolderReport {
    HolderReport {
        epoch,
        left: if lease.epoch == epoch {
            lease.left()
        } else {
            Duration::ZERO
        },
        client_gate_open: driver_state.memory.client_gate_epoch == Some(epoch),
        first_commit_is_late: driver_state.memory.first_commit_is_late(now),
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
