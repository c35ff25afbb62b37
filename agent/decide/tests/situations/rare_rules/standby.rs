//! Tests when the agent restarts or reconfigures the standby n2, and when it leaves that server alone.

use super::{assert_blocked_by, assert_node, node_action, starting};
use crate::fixtures::{N1, N2, N3, at, node_view, observed, report, rule, serving, standby};
use crate::not_streaming::not_streaming_for;
use crate::slots::{following, missing_slot};
use agent_core::cluster::{ClusterState, FEATURE_LEVEL, SyncMode};
use agent_core::ids::{Epoch, NodeId};
use agent_core::streaming_diagnosis::{ReplayProgress, StreamingDiagnosis, UpstreamAnswer};
use agent_core::view::{Server, ServerPhase};
use agent_decide::node::{Conf, NodeAction, NodeView};
use pg_formats::ControlState;

/// Both standbys, each with its flush LSN.
const BOTH_STANDBYS: [(NodeId, u64); 2] = [(N2, 300), (N3, 300)];

#[test]
fn a_standby_restarts_to_load_slots_only_while_another_confirms_commits() {
    let state = serving(SyncMode::Quorum);
    let spare = following(&state, N2, missing_slot(true), &BOTH_STANDBYS);
    assert_node(&spare, "start-with-logical-slots", &[NodeAction::Stop]);
    let needed = following(&state, N2, missing_slot(true), &[(N2, 300)]);
    assert_node(&needed, "streaming", &[]);
}

#[test]
fn a_standby_restarts_to_drop_slots_only_while_it_is_not_synchronous() {
    let mut state = serving(SyncMode::Quorum);
    let mut pg = standby(at(2, 300), true);
    pg.missing_slots.has_obsolete_copies = true;
    assert_node(
        &following(&state, N2, pg.clone(), &BOTH_STANDBYS),
        "streaming",
        &[],
    );
    state.sync = vec![rule(1, N1, 1, &[N3])];
    let view = following(&state, N2, pg, &BOTH_STANDBYS);
    assert_node(&view, "restart-to-drop-slots", &[NodeAction::Stop]);
}

/// Returns the diagnosis of a standby that waits for WAL although its upstream is ready to stream.
fn requests_no_wal() -> StreamingDiagnosis {
    StreamingDiagnosis {
        answer: Some(UpstreamAnswer::Streams),
        replay_wait_event: Some("RecoveryRetrieveRetryInterval".to_owned()),
        ..StreamingDiagnosis::default()
    }
}

#[test]
fn a_standby_that_requests_no_wal_is_restarted_after_a_minute() {
    let state = serving(SyncMode::Quorum);
    assert_node(
        &not_streaming_for(&state, 60, requests_no_wal()),
        "not-streaming",
        &[],
    );
    let view = not_streaming_for(&state, 61, requests_no_wal());
    assert_node(&view, "restart-to-stream", &[NodeAction::Stop]);
}

#[test]
fn settings_below_the_primarys_restart_a_standby_at_once() {
    let state = serving(SyncMode::Quorum);
    let too_low = StreamingDiagnosis {
        too_low: vec!["max_connections".to_owned()],
        ..StreamingDiagnosis::default()
    };
    let mut view = not_streaming_for(&state, 0, too_low);
    assert_node(&view, "start-with-the-primarys-settings", &[NodeAction::Stop]);
    view.pg.server = Server::STARTUP;
    assert_node(&view, "start-with-the-primarys-settings", &[NodeAction::Stop]);
}

#[test]
fn stalled_replay_is_restarted_only_if_it_waits_for_wal_outside_a_failover() {
    let state = serving(SyncMode::Quorum);
    let mut view = node_view(N2, &state, starting());
    view.pg.not_streaming = Some(StreamingDiagnosis {
        replays: Some(ReplayProgress {
            segment: at(2, 0),
            stalled_ms: 61_000,
        }),
        ..requests_no_wal()
    });
    assert_blocked_by(&assert_node(&view, "server-replays", &[]), "server-has-replayed");
    view.pg.server = Server::Starting {
        phase: ServerPhase::WaitingForWal,
    };
    assert_node(&view, "restart-to-stream", &[NodeAction::Stop]);
    view.pledge = Epoch(2);
    assert_node(&view, "server-replays", &[]);
}

#[test]
fn a_standby_waits_for_the_primarys_address() {
    let mut state = serving(SyncMode::Quorum);
    state.members.get_mut(&N1).expect("a member").postgres.clear();
    let mut view = node_view(N2, &state, standby(at(2, 300), false));
    view.memory.lineage = Some(Epoch(1));
    assert_blocked_by(
        &assert_node(&view, "holder-has-no-address", &[]),
        "holder-address-known",
    );
}

/// Returns a cluster in which n2 has the tag `delay`.
fn delayed_by(delay: &str) -> ClusterState {
    let mut state = serving(SyncMode::Quorum);
    state.level = FEATURE_LEVEL;
    let tags = &mut state.members.get_mut(&N2).expect("a member").tags;
    tags.insert("delay".to_owned(), delay.to_owned());
    state
}

/// Returns the view of n2, which answers queries but has not replayed its local WAL yet.
fn replaying(state: &ClusterState, conf: Option<Conf>) -> NodeView<'_> {
    let server = Server::Starting {
        phase: ServerPhase::Replaying,
    };
    let mut view = node_view(N2, state, observed(server, ControlState::InArchiveRecovery, 2));
    view.conf = conf;
    view
}

/// Asserts that the server is reconfigured under `rule_id` without a restart or an upstream, and returns the result.
#[track_caller]
fn reconfigured(view: &NodeView<'_>, rule_id: &str) -> Conf {
    let NodeAction::Configure { conf, lineage: None } = node_action(view, rule_id) else {
        panic!("the standby is not reconfigured");
    };
    assert!(conf.upstream.is_none(), "{conf:?}");
    conf
}

#[test]
fn a_delayed_standby_gets_new_settings_while_it_replays() {
    let mut state = delayed_by("2h");
    let old = reconfigured(&replaying(&state, None), "configure-delayed-standby");
    assert_node(&replaying(&state, Some(old.clone())), "server-starting", &[]);
    let parameters = &mut state.settings.postgres.parameters;
    parameters.insert("work_mem".to_owned(), "8MB".to_owned());
    let mut view = replaying(&state, Some(old));
    let new = reconfigured(&view, "configure-delayed-standby");
    assert_eq!(new.settings, state.settings.postgres);
    assert_eq!(new.apply_delay_ms, 2 * 3_600_000);
    // The change waits during a failover.
    view.pledge = Epoch(2);
    assert_node(&view, "server-starting", &[]);
}

#[test]
fn a_shorter_delay_applies_while_the_standby_replays() {
    let conf = Conf::without_upstream(&delayed_by("2h"), N2);
    let shorter = reconfigured(
        &replaying(&delayed_by("1h"), Some(conf.clone())),
        "shorten-the-delay",
    );
    assert_eq!(shorter.apply_delay_ms, 3_600_000);
    assert_node(&replaying(&delayed_by("3h"), Some(conf)), "server-starting", &[]);
}

#[test]
fn the_delay_is_suspended_only_if_a_failover_depends_on_the_standby() {
    let state = delayed_by("2h");
    let mut view = replaying(&state, Some(Conf::without_upstream(&state, N2)));
    view.pledge = Epoch(2);
    // No other node could be promoted, so replaying the delayed WAL would not help.
    assert_node(&view, "server-starting", &[]);
    // n3 could be promoted, but n2 may have confirmed a commit that n3 lacks.
    view.peers = vec![report(N3, standby(at(2, 300), false)).into()];
    assert_eq!(reconfigured(&view, "shorten-the-delay").apply_delay_ms, 1);
}
