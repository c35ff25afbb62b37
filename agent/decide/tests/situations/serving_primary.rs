//! Tests the decisions of a primary that accepts writes: its synchronous set, and requests to step down.
//!
//! `node` describes the fixtures.

use crate::fixtures::{
    N1, N2, N3, NOW, at, configured, down, node_view, primary, report, request, rule, serving, standby,
};
use crate::node::{assert_decides, writable_conf};
use agent_core::cluster::{Command, SyncMode};
use agent_core::ids::{Epoch, NodeId};
use agent_core::time::{MonoTime, WallTime};
use agent_decide::node::{Conf, NodeAction, NodeView, decide};
use pg_formats::Lsn;

/// Returns the view of n1, which accepts writes under its current rule and has these standbys.
fn serving_primary_view<'a>(
    state: &'a agent_core::cluster::ClusterState,
    names: &str,
    standbys: &[(NodeId, u64)],
) -> NodeView<'a> {
    let mut view = node_view(N1, state, primary(at(2, 300), 100, 1, standbys));
    let conf = Conf {
        synchronous_slots: state.synchronous_slots(),
        ..writable_conf(names)
    };
    configured(&mut view, conf);
    view.memory.client_gate_epoch = Some(Epoch(1));
    view
}

/// The `synchronous_standby_names` under which commits wait for n2 or n3 in epoch 1.
const ANY_ONE_OF_N2_N3: &str = "ANY 1 (\"n2_e1\", \"n3_e1\")";

#[test]
fn with_all_standbys_there_is_nothing_to_do() {
    let state = serving(SyncMode::Quorum);
    assert_decides(
        &serving_primary_view(&state, ANY_ONE_OF_N2_N3, &[(N2, 300), (NodeId(3), 300)]),
        "primary-serves",
        &[],
    );
}

/// The timeout is 1,000 ms. One millisecond earlier, the node only schedules its next decision.
#[test]
fn lost_standby_leaves_sync_set_after_timeout() {
    let state = serving(SyncMode::Quorum);
    let mut view = serving_primary_view(&state, ANY_ONE_OF_N2_N3, &[(N2, 300)]);
    view.memory.absent_since.insert(NodeId(3), MonoTime(NOW.0 - 999));
    assert_decides(&view, "primary-serves", &[]);
    assert_eq!(decide(&view).wake_at.map(|(at, _)| at), Some(MonoTime(NOW.0 + 1)));
    view.memory
        .absent_since
        .insert(NodeId(3), MonoTime(NOW.0 - 1_000));
    let decision = decide(&view);
    let expected = rule(1, N1, 1, &[N2]);
    assert!(
        matches!(&decision.actions[..],
            [NodeAction::Propose(Command::SyncBegin { rule, .. })] if *rule == expected),
        "{decision:?}"
    );
}

#[test]
fn a_silent_standby_leaves_the_set_although_it_is_connected() {
    let state = serving(SyncMode::Quorum);
    let mut view = serving_primary_view(&state, ANY_ONE_OF_N2_N3, &[(N2, 300), (N3, 200)]);
    view.memory.standby_liveness.silent.insert(N3);
    view.memory.absent_since.insert(N3, MonoTime(NOW.0 - 1_000));
    let decision = decide(&view);
    assert!(
        matches!(&decision.actions[..],
            [NodeAction::Propose(Command::SyncBegin { rule, .. })] if rule.members == [N2].into()),
        "{decision:?}"
    );
}

#[test]
fn without_standbys_quorum_degrades_and_strict_waits() {
    let degrade = |mode| {
        let state = serving(mode);
        let mut view = serving_primary_view(&state, ANY_ONE_OF_N2_N3, &[]);
        for node in [N2, NodeId(3)] {
            view.memory.absent_since.insert(node, MonoTime(0));
        }
        decide(&view).actions
    };
    assert!(matches!(&degrade(SyncMode::Quorum)[..],
            [NodeAction::Propose(Command::SyncBegin { rule, .. })] if rule.k == 0 && rule.members.is_empty()));
    assert!(degrade(SyncMode::Strict).is_empty());
}

#[test]
fn new_rule_is_recorded_before_it_is_configured() {
    let mut state = serving(SyncMode::Quorum);
    state.sync.push(rule(1, N1, 1, &[N2]));
    assert_decides(
        &serving_primary_view(&state, ANY_ONE_OF_N2_N3, &[(N2, 300)]),
        "configure-primary",
        &["Configure"],
    );
}

/// The primary writes a WAL marker. Once the new set has confirmed it, that set has all earlier commits.
#[test]
fn old_rule_is_dropped_after_marker_is_confirmed() {
    let mut state = serving(SyncMode::Quorum);
    let newer = rule(1, N1, 1, &[N2]);
    state.sync.push(newer.clone());
    let mut view = serving_primary_view(&state, "ANY 1 (\"n2_e1\")", &[(N2, 300)]);
    assert_decides(&view, "mark-the-wal", &["MarkSync"]);
    view.memory.sync_mark = Some((newer.clone(), Lsn(301)));
    assert_decides(&view, "wait-for-the-mark", &[]);
    view.memory.sync_mark = Some((newer, Lsn(300)));
    assert_decides(&view, "synchronous-set-changed", &["Propose"]);
}

#[test]
fn a_rule_does_not_return_while_its_unnumbered_confirmation_may_arrive() {
    let mut state = serving(SyncMode::Quorum);
    state.sync = vec![rule(1, N1, 0, &[])];
    let mut view = serving_primary_view(&state, "", &[(N2, 300)]);
    assert_decides(&view, "change-the-synchronous-set", &["Propose"]);
    let until = MonoTime(NOW.0 + 1);
    view.memory.unnumbered_confirmations = vec![(rule(1, N1, 1, &[N3]), until)];
    assert_decides(&view, "change-the-synchronous-set", &["Propose"]);
    view.memory.unnumbered_confirmations = vec![(rule(1, N1, 1, &[N2]), until)];
    assert_decides(&view, "primary-serves", &[]);
}

/// `open-the-gate` is the step with which a primary starts to accept writes.
#[test]
fn first_commit_precedes_accepting_writes() {
    let state = serving(SyncMode::Quorum);
    let mut view = serving_primary_view(&state, ANY_ONE_OF_N2_N3, &[(N2, 300), (NodeId(3), 300)]);
    view.memory.client_gate_epoch = None;
    assert_decides(&view, "open-the-gate", &["OpenClientGate"]);
}

#[test]
fn switchover_checkpoints_then_stops_primary() {
    let mut state = serving(SyncMode::Quorum);
    let start = Command::StartSwitchover {
        request: request("r"),
        to: N2,
        at: WallTime(0),
        keeps_slots: false,
    };
    state.apply(&start).expect("a switchover starts");
    let standbys = [(N2, 300), (NodeId(3), 300)];
    assert_decides(
        &serving_primary_view(&state, ANY_ONE_OF_N2_N3, &standbys),
        "checkpoint-for-switchover",
        &["Checkpoint"],
    );
    let stop = Command::StopForSwitchover {
        request: request("r"),
        at: WallTime(0),
    };
    state.apply(&stop).expect("the switchover is in progress");
    assert_decides(
        &serving_primary_view(&state, ANY_ONE_OF_N2_N3, &standbys),
        "stop-for-switchover",
        &["Shutdown"],
    );
}

/// The primary stops (`ordered-to-yield`) only once the failover's target is running as a standby.
#[test]
fn manual_failover_fences_primary_once_target_is_ready() {
    let mut state = serving(SyncMode::Quorum);
    let failover = Command::RequestFailover {
        request: request("r"),
        to: N2,
        accept_data_loss: false,
        at: WallTime(0),
    };
    state.apply(&failover).expect("request a failover");
    let mut view = serving_primary_view(&state, ANY_ONE_OF_N2_N3, &[(N2, 300)]);
    assert_decides(&view, "primary-serves", &[]);
    view.peers = vec![report(N2, down()).into()];
    assert_decides(&view, "primary-serves", &[]);
    view.peers = vec![report(N2, standby(at(2, 300), true)).into()];
    assert_decides(&view, "ordered-to-yield", &["Fence"]);
}
