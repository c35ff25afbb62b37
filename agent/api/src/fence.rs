//! Handlers for manual fencing, which keeps a node's server stopped, and for tests of the fence devices that power off
//! a machine.

use super::validate_request::member;
use super::{errors, milliseconds};
use agent_core::cluster::{ClusterState, StonithProof};
use agent_core::ids::NodeId;
use agent_core::time::WallTime;
use agent_ports::{DeviceTest, FenceDevices, Overview};
use proto::control as wire;
use std::time::Duration;
use tonic::Status;

/// A node that has reported within this time is considered powered on.
const ALIVE_WITHIN: Duration = Duration::from_secs(5);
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
