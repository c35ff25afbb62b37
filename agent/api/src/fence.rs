//! Handlers for manual fencing, which keeps a node's server stopped, and for tests of the fence devices that power off
//! a machine.

use super::control_service::ControlService;
use super::validate_request::{member, previous_result};
use super::{errors, milliseconds};
use agent_core::cluster::{ClusterState, Command, MemberKind, StonithProof};
use agent_core::ids::NodeId;
use agent_core::time::WallTime;
use agent_core::view::{NodeReport, Server};
use agent_ports::grpc_error::request_id;
use agent_ports::{Consensus, DeviceTest, FenceDevices, Overview};
use proto::control as wire;
use std::time::Duration;
use tonic::{Response, Status};

/// A node that has reported within this time is considered powered on.
const ALIVE_WITHIN: Duration = Duration::from_secs(5);
/// How long a fenced node may take to stop its server. `pgctl fence` waits longer than this.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The maximum length of a stored reason, in characters.
const REASON_MAX: usize = 200;

/// Resolves the node to fence. Rejects the primary unless `even_primary` is set.
pub(super) fn target(
    state: &ClusterState,
    name: &str,
    even_primary: bool,
    action: &str,
) -> Result<NodeId, Status> {
    let node = member(state, name)?;
    if state.holder == Some(node) && !even_primary {
        return Err(errors::conflict(
            "is-the-primary",
            format!("cannot {action} node \"{name}\" without causing a failover: it is the primary"),
            "Run \"pgctl switchover\" first, or retry with --yes-fence-primary.",
        ));
    }
    Ok(node)
}

/// Fences a node, and replies once its server has stopped. A repeated request waits for that again.
pub(super) async fn fence_node(
    service: &ControlService,
    fence: wire::FenceNodeRequest,
) -> Result<Response<wire::Change>, Status> {
    let request = request_id(fence.request)?;
    let state = service.consensus.state();
    let node = member(&state, &fence.name)?;
    let response = if previous_result(&state, &request)?.is_some() {
        Response::new(wire::Change { changed: true })
    } else {
        target(&state, &fence.name, fence.even_primary, "fence")?;
        let command = Command::FenceNode {
            request,
            node,
            reason: reason(&fence.reason),
            at: agent_ports::wall_time::stamp(),
        };
        service.change(command).await?
    };
    wait_until_stopped(service.consensus.as_ref(), service.overview.as_ref(), node).await?;
    Ok(response)
}

/// Waits until the fenced `node` reports that no server is running. Fails at once if its agent is silent.
async fn wait_until_stopped(
    consensus: &dyn Consensus,
    overview: &dyn Overview,
    node: NodeId,
) -> Result<(), Status> {
    let (state, index) = (consensus.state(), consensus.applied_index());
    let member = state.members.get(&node);
    if member.is_none_or(|member| member.kind == MemberKind::Witness) {
        return Ok(());
    }
    let deadline = tokio::time::Instant::now() + STOP_TIMEOUT;
    let (cause, hint) = loop {
        if overview.report_age(node).is_none_or(|age| age >= ALIVE_WITHIN) {
            break (
                "its agent is not reporting".to_owned(),
                "The node cannot be promoted, and its agent stops PostgreSQL when it returns. If the machine is \
                 running, stop PostgreSQL there.",
            );
        }
        let view = overview.view();
        let report = view.reports.get(&node);
        if report.is_some_and(|(_, report)| has_stopped(report, index)) {
            return Ok(());
        }
        if tokio::time::Instant::now() >= deadline {
            break (
                format!("the server is still running after {} s", STOP_TIMEOUT.as_secs()),
                "The node cannot be promoted, and its agent keeps trying. Check \"pgctl explain\" and the agent log.",
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let message = format!(
        "node \"{}\" is fenced, but PostgreSQL is not confirmed to have stopped: {cause}",
        state.name_of(node)
    );
    Err(errors::conflict("fence-not-confirmed", message, hint))
}

/// Returns whether a report shows no server on a node that has applied the log up to `index`, and so starts none.
fn has_stopped(report: &NodeReport, index: u64) -> bool {
    let is_down = report.pg.as_ref().is_some_and(|pg| {
        let is_idle = matches!(
            pg.server,
            Server::Down | Server::NoData | Server::Unusable { .. } | Server::Busy { .. }
        );
        is_idle && pg.postmaster_pid.is_none()
    });
    // While a server is being started, the report still shows it as down, but `effective` does not advance.
    is_down
        && report
            .progress
            .map_or(report.applied, |progress| progress.effective)
            >= index
}

/// Normalizes a fence reason for storage: a single line of limited length.
pub(super) fn reason(given: &str) -> String {
    let line: String = given.split_whitespace().collect::<Vec<_>>().join(" ");
    if line.is_empty() {
        "no reason was given".to_owned()
    } else {
        line.chars().take(REASON_MAX).collect()
    }
}

/// Builds the record that the old primary's machine is off (a STONITH proof) from an operator's confirmation.
pub(super) fn operator_proof(
    state: &ClusterState,
    overview: &dyn Overview,
    name: &str,
    now: WallTime,
) -> Result<StonithProof, Status> {
    let node = member(state, name)?;
    if state.holder != Some(node) {
        return Err(errors::conflict(
            "not-the-holder",
            format!("node \"{name}\" is not the lease holder and needs no fence confirmation"),
            "Run \"pgctl explain\" to see what the cluster is waiting for.",
        ));
    }
    if let Some(age) = overview.report_age(node).filter(|age| *age < ALIVE_WITHIN) {
        return Err(errors::conflict(
            "it-is-on",
            format!(
                "node \"{name}\" is not powered off: it sent a report {} ms ago",
                age.as_millis()
            ),
            "Power off the machine and verify that it is off, then retry.",
        ));
    }
    Ok(StonithProof {
        epoch: state.epoch,
        node,
        by: "an operator".to_owned(),
        device: "pgctl fence confirm".to_owned(),
        exit_code: None,
        output: String::new(),
        began: now,
        at: now,
    })
}

/// Asks every other agent to query its fence devices for `node`. With `off`, one agent that reached its device then
/// powers the node off.
pub(super) async fn test(
    state: &ClusterState,
    devices: &dyn FenceDevices,
    node: NodeId,
    off: bool,
    raft_leader: Option<NodeId>,
) -> wire::FenceTest {
    let results = devices.test(node).await;
    let reached_device = |attempt: &DeviceTest| attempt.error.is_empty();
    let mut turned_off = None;
    if off {
        // Prefer the Raft leader, whose coordinator would operate the device in a real failover.
        let leader = results
            .iter()
            .find(|attempt| reached_device(attempt) && Some(attempt.by) == raft_leader);
        if let Some(attempt) = leader.or_else(|| results.iter().find(|attempt| reached_device(attempt))) {
            turned_off = Some(result(state, &devices.turn_off(node, attempt.by).await));
        }
    }
    wire::FenceTest {
        node: state.name_of(node),
        results: results.iter().map(|one| result(state, one)).collect(),
        turned_off,
    }
}

fn result(state: &ClusterState, test: &DeviceTest) -> wire::FenceTestResult {
    wire::FenceTestResult {
        by: state.name_of(test.by),
        power: test.power.clone(),
        device: test.device.clone(),
        output: test.output.clone(),
        error: test.error.clone(),
        elapsed_ms: milliseconds(test.elapsed),
    }
}
