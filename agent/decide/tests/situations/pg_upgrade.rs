//! Tests upgrades with `pg_upgrade`, which builds the new cluster from the old one's files. The two versions never
//! accept writes at the same time, and a rollback is possible.
//!
//! An upgrade waits in the phase `Ready` until the operator requests the cutover. In `Stopping`, the old primary shuts
//! down. Once a majority of the voters no longer supports its lease (its permission to write), `pg_upgrade` runs. In
//! `Switched`, the new version has taken over. A reverted upgrade returns to `Building`.
//!
//! The promotion gate is the set of safety checks for naming a new primary. In the fixtures, n1 is the primary, and
//! `at` and `pledged_at` take a timeline and an LSN. `pledged_at` is the final WAL position that a node reports before
//! a new primary is chosen, and `round` is the coordinator's collection of those reports for an epoch.

use crate::fixtures::*;
use agent_core::cluster::{
    ClusterState, Command, Rejected, SyncMode, TransferMode, UPGRADE_LEVEL, UpgradeCommand, UpgradePhase,
    UpgradeRequest, promotion_gate,
};
use agent_core::ids::NodeId;
use agent_core::time::WallTime;
use agent_core::view::Server;
use agent_decide::cluster::{ClusterAction, decide as decide_for_cluster};
use agent_decide::node::{NodeAction, decide};
use pg_formats::ControlState;
use std::time::Duration;

const AT: WallTime = WallTime(0);

fn apply_upgrade(state: &mut ClusterState, upgrade_command: UpgradeCommand) -> Result<(), Rejected> {
    let command = Command::Upgrade {
        request: matches!(upgrade_command, UpgradeCommand::Begin { .. }).then(|| request("u")),
        action: Box::new(upgrade_command),
        at: AT,
    };
    state.apply(&command).map(drop)
}

/// Moves the upgrade to `phase`. The current `epoch` and `sequence` show that the command is not a delayed one.
fn enter_phase(state: &mut ClusterState, phase: UpgradePhase) -> Result<(), Rejected> {
    let upgrade_command = UpgradeCommand::Reach {
        id: request("u"),
        epoch: state.epoch,
        sequence: state.clients.sequence,
        phase,
    };
    apply_upgrade(state, upgrade_command)
}

/// Applies the operator's request for a cutover, a rollback or an abort.
fn request_action(state: &mut ClusterState, action: UpgradeRequest) -> Result<(), Rejected> {
    apply_upgrade(state, UpgradeCommand::Request { action })
}

/// Reports that the voters `nodes` no longer support the old primary's lease.
fn report_lease_released(state: &mut ClusterState, nodes: &[NodeId]) -> Result<(), Rejected> {
    let released = crate::fixtures::nodes(nodes);
    let id = request("u");
    apply_upgrade(state, UpgradeCommand::Stopped { id, released })
}

/// Reports that the new cluster's agent on `node` has stopped.
fn report_new_agent_stopped(state: &mut ClusterState, node: NodeId) {
    let id = request("u");
    apply_upgrade(state, UpgradeCommand::Ended { id, node }).expect("an upgrade is in progress");
}

fn phase(state: &ClusterState) -> UpgradePhase {
    state.upgrade.as_ref().expect("an upgrade").phase
}

/// Returns a cluster whose upgrade, with the request ID `u`, is ready for the cutover.
fn ready() -> ClusterState {
    let mut state = serving(SyncMode::Quorum);
    state.level = UPGRADE_LEVEL;
    let begin = UpgradeCommand::Begin {
        to: 18,
        bin_dir: None,
        port_offset: 1,
        password: "x".into(),
        transfer: Some(TransferMode::Link),
        copies_files: false,
        options: Default::default(),
    };
    apply_upgrade(&mut state, begin).expect("start the upgrade");
    enter_phase(&mut state, UpgradePhase::Ready).expect("enter the Ready phase");
    state
}

/// Returns a cluster whose old primary has stopped, and on which `pg_upgrade` is running.
pub fn converting() -> ClusterState {
    let mut state = ready();
    request_action(&mut state, UpgradeRequest::Cutover).expect("request the cutover");
    enter_phase(&mut state, UpgradePhase::Stopping).expect("enter the Stopping phase");
    report_lease_released(&mut state, &[N1, N3]).expect("a majority suffices to stop");
    state
}

/// Returns whether the upgrade allows n2 to be promoted in the old cluster. A check is `open` if it has passed.
fn upgrade_allows_promotion(state: &ClusterState) -> bool {
    let change = crate::promotion_gate::change(N2, &[(N1, pledged_at(2, 300)), (N2, pledged_at(2, 300))]);
    let checks = promotion_gate::check(state, &change);
    !checks
        .iter()
        .any(|reason| !reason.open && reason.id == "no-upgrade-in-the-way")
}

#[test]
fn at_most_one_cluster_accepts_writes() {
    // Cut over. The new version may take over only after a majority of the voters has released the old primary.
    let mut state = ready();
    assert!(
        enter_phase(&mut state, UpgradePhase::Stopping).is_err(),
        "no cutover was requested"
    );
    request_action(&mut state, UpgradeRequest::Cutover).expect("request the cutover");
    assert!(upgrade_allows_promotion(&state));
    enter_phase(&mut state, UpgradePhase::Stopping).expect("enter the Stopping phase");
    assert!(
        report_lease_released(&mut state, &[N3]).is_err(),
        "one of three voters is not a majority"
    );
    assert!(
        enter_phase(&mut state, UpgradePhase::Switched).is_err(),
        "the old primary may still write"
    );
    report_lease_released(&mut state, &[N1, N3]).expect("a majority suffices to stop");
    assert!(!upgrade_allows_promotion(&state));

    enter_phase(&mut state, UpgradePhase::Switched).expect("pg_upgrade is done");
    // `refused` is set while the old cluster rejects all clients.
    assert!(!upgrade_allows_promotion(&state) && state.clients.refused.is_some());
    assert!(
        request_action(&mut state, UpgradeRequest::Abort).is_err(),
        "after the cutover, only a rollback may discard writes"
    );
    // Roll back. The old cluster may resume only when a majority of the new agents has stopped. A repeated report
    // counts once.
    request_action(&mut state, UpgradeRequest::Rollback).expect("request the rollback");
    report_new_agent_stopped(&mut state, N1);
    report_new_agent_stopped(&mut state, N1);
    assert!(
        !upgrade_allows_promotion(&state),
        "two of the new agents may have a lease"
    );
    report_new_agent_stopped(&mut state, N2);
    assert_eq!(phase(&state), UpgradePhase::Aborting);
    assert!(upgrade_allows_promotion(&state) && state.clients.refused.is_none());

    // The old primary's files now belong to the new version, whatever position it has reported.
    let to_old_primary =
        crate::promotion_gate::change(N1, &[(N1, pledged_at(2, 300)), (N2, pledged_at(2, 300))]);
    assert!(!promotion_gate::all_passed(&promotion_gate::check(
        &state,
        &to_old_primary
    )));
    // The coordinator therefore chooses another node, although all three report the same position.
    let mut view = coordinator_view(N2, &state, Vec::new());
    view.memory.round = Some(round(
        2,
        &[
            (N1, pledged_at(2, 300)),
            (N2, pledged_at(2, 300)),
            (N3, pledged_at(2, 300)),
        ],
    ));
    let decided = decide_for_cluster(&view);
    let Some(ClusterAction::Propose(Command::ChangeEpoch(change))) = decided.actions.first() else {
        panic!("{decided:?}");
    };
    assert_ne!(change.to, N1);
}

#[test]
fn reverted_upgrade_keeps_old_version_and_reason() {
    let mut state = converting();
    let note = UpgradeCommand::Note {
        id: request("u"),
        text: "no room".to_owned(),
        request_dropped: false,
        pause_ms: None,
    };
    apply_upgrade(&mut state, note).expect("an upgrade is in progress");
    enter_phase(&mut state, UpgradePhase::Building).expect("the upgrade is reverted");
    assert!(upgrade_allows_promotion(&state));
    let upgrade = state.upgrade.as_ref().expect("an upgrade");
    assert_eq!(
        (upgrade.note.as_deref(), upgrade.pending_request),
        (Some("no room"), None)
    );

    // An abort during `pg_upgrade` also lets the old cluster resume.
    let mut state = converting();
    request_action(&mut state, UpgradeRequest::Abort)
        .expect("an abort is allowed before the new version accepts clients");
    assert!(upgrade_allows_promotion(&state));
}

#[test]
fn primary_shuts_down_before_standbys_stop() {
    let mut state = ready();
    request_action(&mut state, UpgradeRequest::Cutover).expect("request the cutover");
    enter_phase(&mut state, UpgradePhase::Stopping).expect("enter the Stopping phase");
    // The primary is at LSN 300 of timeline 2, which forked at LSN 100. It is in epoch 1, and n2 has caught up.
    let serving = || primary(at(2, 300), 100, 1, &[(N2, 300)]);
    let first_action =
        |state: &ClusterState, node, pg| decide(&node_view(node, state, pg)).actions.into_iter().next();
    // In the `Stopping` phase, the primary shuts down, while a standby that is streaming keeps running.
    let shuts_down = first_action(&state, N1, serving());
    assert!(
        matches!(shuts_down, Some(NodeAction::Shutdown { .. })),
        "{shuts_down:?}"
    );
    let follows = first_action(&state, N2, standby(at(2, 300), true));
    assert!(!matches!(follows, Some(NodeAction::Stop)), "{follows:?}");

    let state = converting();
    // Once `pg_upgrade` runs, a standby that no longer streams stops too.
    let stops = first_action(&state, N2, standby(at(2, 300), false));
    assert_eq!(stops, Some(NodeAction::Stop));
    let mut down = node_view(N1, &state, observed(Server::Down, ControlState::ShutDown, 2));
    // The agent has stopped the server of the current epoch.
    down.lease.fenced = state.epoch;
    assert!(
        decide(&down).actions.is_empty(),
        "the server must stay down while pg_upgrade uses its files"
    );
}

#[test]
fn upgrade_is_reverted_if_converting_node_dies() {
    let state = converting();
    // Returns the coordinator's view `after` seconds into the epoch, with no word from n1, the converting node.
    let view = |after: u64| {
        let mut view = coordinator_view(N2, &state, Vec::new());
        view.now = NOW.plus(Duration::from_secs(after));
        view.memory.epoch_since = Some(NOW);
        view.memory.round = Some(round(2, &[(N2, pledged_at(2, 300)), (N3, pledged_at(2, 300))]));
        view
    };
    // The coordinator waits for 30 seconds (`CONVERTER_TIMEOUT`) before it reverts the upgrade.
    let early = decide_for_cluster(&view(20));
    assert!(early.actions.is_empty(), "{early:?}");
    let late = decide_for_cluster(&view(40));
    let Some(ClusterAction::Propose(revert)) = late.actions.first() else {
        panic!("{late:?}");
    };
    let mut state = state.clone();
    state.apply(revert).expect("the revert is accepted");
    assert_eq!(phase(&state), UpgradePhase::Building);
    assert!(upgrade_allows_promotion(&state));
}
