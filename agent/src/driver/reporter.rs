//! Sends this node's status report to the coordinator, the part of the Raft leader that makes cluster-wide decisions. A
//! report is sent periodically and after important changes. The reply contains the other nodes' reports.
//!
//! A node is *stranded* while it runs but reaches no Raft leader. It then sends its report to every member.
//! `node_report` builds the report, and `report_codec` explains the *details* that a message can omit.

use super::node::Node;
use super::node_report::report;
use super::peers::{PeerError, Peers, call_with_timeout, envelope};
use super::retry_log::warn_if;
use agent_core::ids::NodeId;
use agent_core::readiness::Check;
use agent_decide::cluster::STRANDED_AFTER;
use proto::supervision::{AgedReport, ReportRequest};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tonic::Code;

const MIN_REPORT_INTERVAL: Duration = Duration::from_millis(3);
/// The minimum interval between two reports to all members.
const BROADCAST_INTERVAL: Duration = Duration::from_millis(200);
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a failure to write a *pledge*, this node's durable consent to a failover, is reported. The coordinator
/// repeats its request far more often than this while it needs one.
const PLEDGE_ERROR_LIFETIME: Duration = Duration::from_secs(5);

/// A period in which this node reaches no Raft leader. Only a leader logs what blocks a failover, so nothing else would
/// explain one that does not begin.
struct LeaderAbsence {
    since: Instant,
    /// The duration of the absence at which it is logged next.
    log_after: Duration,
}

impl LeaderAbsence {
    const FIRST_LINE_AFTER: Duration = Duration::from_secs(5);
    const LOG_INTERVAL: Duration = Duration::from_secs(30);

    fn begin() -> LeaderAbsence {
        LeaderAbsence {
            since: Instant::now(),
            log_after: Self::FIRST_LINE_AFTER,
        }
    }

    fn log_if_due(&mut self) {
        let absent = self.since.elapsed();
        if absent >= self.log_after {
            self.log_after = absent + Self::LOG_INTERVAL;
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
    let mut leader_absence: Option<LeaderAbsence> = None;
    let mut last_broadcast = Instant::now();
    // The IDs of the details that the leader has listed in its last reply.
    let mut known = Vec::new();
    loop {
        let earliest_next_report = tokio::time::Instant::now() + MIN_REPORT_INTERVAL;
        let sent = send_with_retry(&node, &peers, &mut known).await;
        if reaches_leader(&node, &sent) {
            leader_absence = None;
        } else {
            let absence = leader_absence.get_or_insert_with(LeaderAbsence::begin);
            absence.log_if_due();
            // This node is stranded itself, so it no longer lists the others that are.
            node.lock_state().stranded.clear();
            if absence.since.elapsed() >= STRANDED_AFTER && last_broadcast.elapsed() >= BROADCAST_INTERVAL {
                last_broadcast = Instant::now();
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

/// Returns whether this node is the Raft leader, or is in contact with one and has just `sent` it a report.
fn reaches_leader(node: &Node, sent: &Result<(), PeerError>) -> bool {
    let is_follower = node.consensus.raft_leader().is_some_and(|id| id != node.id());
    node.consensus.leads() || (is_follower && sent.is_ok() && node.consensus.is_in_contact())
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
