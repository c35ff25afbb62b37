//! Tests when the lease holder, n1, keeps its lease, and what happens to a server that is shutting down.

use crate::fixtures::*;
use agent_core::cluster::{ClusterState, Command, Pause, SyncMode};
use agent_core::ids::{Epoch, NodeId};
use agent_core::probe_results::Disk;
use agent_core::time::{MonoTime, WallTime};
use agent_core::view::{PgObservation, Server, ServerPhase};
use agent_decide::node::{NodeAction, NodeView, decide, decide_while_busy, fence_if_unhealthy};
use pg_formats::ControlState::{self, InArchiveRecovery, InProduction};
use pg_formats::{SystemId, TimelineId};
use std::time::Duration;

fn in_phase(phase: ServerPhase, control: ControlState) -> PgObservation {
    let mut pg = observed(Server::Starting { phase }, control, 2);
    pg.postmaster_pid = Some(7);
    pg
}

fn unresponsive() -> PgObservation {
    PgObservation {
        server: Server::Unresponsive { why: String::new() },
        ..in_phase(ServerPhase::Unknown, InProduction)
    }
}

fn not_running() -> [PgObservation; 5] {
    let mut foreign = down();
    foreign.control.as_mut().expect("has data").system_id = SystemId(7);
    let other = |server| observed(server, InProduction, 2);
    let why = "the control file is damaged".to_owned();
    let job = "rewind".to_owned();
    [
        down(),
        foreign,
        other(Server::NoData),
        other(Server::Unusable { why }),
        other(Server::Busy { job }),
    ]
}

fn running() -> Vec<PgObservation> {
    use ServerPhase::{RefusingAgent, Replaying, Startup, Stopping, WaitingForWal};
    let phases = [Startup, WaitingForWal, Replaying, RefusingAgent, Stopping];
    let mut all: Vec<_> = phases.map(|phase| in_phase(phase, InProduction)).into();
    all.extend([unresponsive(), primary(at(2, 300), 100, 1, &[])]);
    all
}

/// Returns the view of a node whose server has made no progress for `seconds`. n2 and n3 could take over.
fn stalled(me: NodeId, state: &ClusterState, pg: PgObservation, seconds: u64) -> NodeView<'_> {
    let mut view = node_view(me, state, pg);
    view.peers = [N2, N3]
        .map(|node| report(node, standby(at(2, 300), true)).into())
        .into();
    let since = MonoTime(NOW.0 - seconds * 1_000);
    view.memory
        .stall
        .track(&view.pg, &view.lease, Duration::MAX, since);
    view
}

/// Returns the cause for which the lease is released; `None` if it is kept. `pgctl explain` must show either.
#[track_caller]
fn released(view: &NodeView<'_>) -> Option<String> {
    let decision = decide(view);
    let check = decision
        .reasons
        .iter()
        .find(|it| it.id == "holder-may-keep-lease");
    let check = check.unwrap_or_else(|| panic!("{decision:?}"));
    let Some(NodeAction::Fence { why, .. }) = decision.actions.first() else {
        return None;
    };
    assert_eq!((check.open, &check.found), (false, why));
    Some(why.clone())
}

fn paused() -> ClusterState {
    let mut state = serving(SyncMode::Quorum);
    state.pause = Some(Pause {
        reason: "a test".to_owned(),
        since: WallTime(0),
        until: None,
    });
    state
}

/// Returns a state in which n1 has been granted the epoch, but has not accepted writes.
fn granted(timeline: u32) -> ClusterState {
    let mut state = serving(SyncMode::Quorum);
    (state.promotion, state.timeline) = (None, TimelineId(timeline));
    state
}

#[test]
fn holder_without_a_server_releases_its_lease_unless_paused() {
    for pg in not_running() {
        let state = serving(SyncMode::Quorum);
        assert!(released(&node_view(N1, &state, pg.clone())).is_some(), "{pg:?}");
        assert_eq!(released(&node_view(N1, &paused(), pg)), None);
    }
}

#[test]
fn fence_and_failover_apply_in_every_state() {
    let fence = Command::FenceNode {
        request: request("r"),
        node: N1,
        reason: "a test".to_owned(),
        at: WallTime(0),
    };
    let failover = Command::RequestFailover {
        request: request("r"),
        to: N2,
        accept_data_loss: false,
        at: WallTime(0),
    };
    for (command, rule) in [(fence, "fenced-by-hand"), (failover, "ordered-to-yield")] {
        let mut state = paused();
        state.apply(&command).expect("the request is accepted");
        for pg in running()
            .into_iter()
            .chain(not_running())
            .chain([standby(at(1, 100), false)])
        {
            let view = stalled(N1, &state, pg, 0);
            assert_eq!(decide(&view).rule, rule, "{:?}", view.pg);
            assert_eq!(decide_while_busy(&view, "a test").rule, rule);
            assert_eq!(fence_if_unhealthy(&view).map(|it| it.rule).as_deref(), Some(rule));
        }
    }
}

#[test]
fn switchover_stops_the_server_in_every_state() {
    let mut state = serving(SyncMode::Quorum);
    let (request, at) = (request("r"), WallTime(0));
    let start = Command::StartSwitchover {
        request: request.clone(),
        to: N2,
        at,
        keeps_slots: false,
    };
    for command in [start, Command::StopForSwitchover { request, at }] {
        state.apply(&command).expect("the switchover proceeds");
    }
    for pg in running() {
        let view = stalled(N1, &state, pg, 60);
        assert_eq!(decide(&view).actions, [NodeAction::Shutdown { epoch: Epoch(1) }]);
        assert_eq!(decide_while_busy(&view, "a shutdown").actions, []);
    }
    for pg in not_running() {
        assert!(released(&node_view(N1, &state, pg)).is_some());
    }
}

#[test]
fn primary_that_cannot_be_observed_keeps_its_lease() {
    let state = serving(SyncMode::Quorum);
    for mut pg in [in_phase(ServerPhase::RefusingAgent, InProduction), unresponsive()] {
        pg.probes.fresh.silent_ms = 90_000;
        assert_eq!(released(&stalled(N1, &state, pg.clone(), 90)), None);
        // The control file is unreadable.
        pg.control = None;
        assert_eq!(released(&stalled(N1, &state, pg.clone(), 90)), None);
        pg.files_deleted = true;
        assert!(released(&stalled(N1, &state, pg, 90)).is_some());
    }
}

#[test]
fn steps_are_bounded_by_their_progress() {
    let (serving, granted) = (serving(SyncMode::Quorum), granted(3));
    let recovering = |phase| in_phase(phase, InArchiveRecovery);
    for (state, pg, limit) in [
        (&serving, in_phase(ServerPhase::Stopping, InProduction), 5),
        (&serving, recovering(ServerPhase::RefusingAgent), 20),
        (&granted, recovering(ServerPhase::Startup), 20),
        (&granted, recovering(ServerPhase::WaitingForWal), 20),
        (&granted, recovering(ServerPhase::Replaying), 20),
        (&granted, standby(at(2, 300), false), 20),
    ] {
        assert_eq!(
            released(&stalled(N1, state, pg.clone(), limit - 1)),
            None,
            "{pg:?}"
        );
        let mut view = stalled(N1, state, pg, limit);
        // The restarted server can be granted the next epoch, so this needs no successor.
        view.peers.clear();
        assert!(released(&view).is_some(), "{:?}", view.pg);
        view.memory
            .stall
            .track(&view.pg, &view.lease, Duration::from_secs(1), NOW);
        assert_eq!(released(&view), None, "{:?}", view.pg);
    }
}

#[test]
fn primary_without_a_first_commit_yields_only_to_a_successor() {
    let state = granted(2);
    let view = |seconds| stalled(N1, &state, primary(at(2, 300), 100, 1, &[]), seconds);
    assert_eq!(released(&view(29)), None);
    assert!(released(&view(30)).is_some());
    let mut alone = view(30);
    alone.peers.clear();
    assert_eq!(released(&alone), None);
    let mut in_use = view(30);
    in_use.pg.probes.client_served_ms_ago = Some(100);
    assert_eq!(released(&in_use), None);
}

#[test]
fn clients_of_a_strict_primary_count_only_if_they_can_commit() {
    let state = strict_without_first_commit();
    for (standbys, is_released) in [(&[][..], true), (&[(N2, 300)], false)] {
        let mut view = stalled(N1, &state, primary(at(2, 300), 100, 1, standbys), 30);
        view.pg.probes.client_served_ms_ago = Some(100);
        assert_eq!(released(&view).is_some(), is_released);
    }
}

/// Returns a `strict` cluster whose primary n1 has not made its first commit.
fn strict_without_first_commit() -> ClusterState {
    let mut state = serving(SyncMode::Strict);
    (state.promotion, state.timeline) = (None, TimelineId(2));
    state
}

#[test]
fn a_replay_backlog_excuses_the_first_commit_only_if_it_will_shrink() {
    for (delay, members, is_released) in [
        ("0", &[N2, N3][..], false),
        ("1h", &[N2, N3], true),
        ("0", &[N2], true),
    ] {
        let mut state = strict_without_first_commit();
        state.level = agent_core::cluster::FEATURE_LEVEL;
        state.sync = vec![rule(1, N1, 1, members)];
        state
            .tags
            .entry(N3)
            .or_default()
            .insert("delay".to_owned(), delay.to_owned());
        let mut view = stalled(N1, &state, primary(at(2, 1 << 30), 100, 1, &[]), 30);
        let mut behind = standby(at(2, 1 << 30), false);
        if let Server::Standby(standby) = &mut behind.server {
            standby.replay = pg_formats::Lsn(300);
        }
        view.peers = vec![
            report(N2, standby(at(2, 1 << 30), false)).into(),
            report(N3, behind).into(),
        ];
        assert_eq!(released(&view).is_some(), is_released, "{delay} {members:?}");
    }
}

/// Otherwise a standby that returns would get no time to connect.
#[test]
fn a_delayed_standby_does_not_count_as_running_for_the_first_commit() {
    let mut state = strict_without_first_commit();
    state.level = agent_core::cluster::FEATURE_LEVEL;
    state
        .tags
        .entry(N3)
        .or_default()
        .insert("delay".to_owned(), "1h".to_owned());
    state.sync = vec![rule(1, N1, 2, &[N2, N3])];
    let view = stalled(N1, &state, primary(at(2, 300), 100, 1, &[]), 30);
    assert_eq!(released(&view), None);
}

#[test]
fn a_strict_primary_without_standbys_gains_time_only_by_the_checkpoint_that_a_rewind_needs() {
    let state = strict_without_first_commit();
    for (checkpointed_timeline, is_released) in [(2, true), (1, false)] {
        let mut pg = primary(at(2, 300), 100, 1, &[]);
        pg.control.as_mut().expect("has data").timeline = TimelineId(checkpointed_timeline);
        let mut view = stalled(N1, &state, pg, 30);
        view.memory
            .stall
            .track(&view.pg, &view.lease, Duration::ZERO, NOW);
        assert_eq!(released(&view).is_some(), is_released);
    }
}

#[test]
fn primary_that_lacks_synchronous_standbys_does_not_pass_the_problem_on() {
    let mut state = granted(2);
    state.sync.iter_mut().for_each(|rule| rule.k = 2);
    let mut view = stalled(N1, &state, primary(at(2, 300), 100, 1, &[]), 30);
    assert!(released(&view).is_some());
    view.peers.pop();
    assert_eq!(released(&view), None);
}

#[test]
fn promotion_that_hangs_on_its_disk_yields() {
    let state = granted(3);
    let mut pg = standby(at(2, 300), false);
    let mut disk = Disk::default();
    disk.write_probe.silent_ms = 19_000;
    pg.probes.disks = vec![disk];
    let rule = |seconds| decide_while_busy(&stalled(N1, &state, pg.clone(), seconds), "a promotion").rule;
    assert_eq!(rule(19), "server-at-work");
    assert_eq!(rule(20), "disk-stalls");
}

#[test]
fn tolerated_health_problem_does_not_protect_a_primary_of_an_earlier_epoch() {
    let state = granted(3);
    let mut view = node_view(N1, &state, primary(at(2, 300), 100, 1, &[]));
    view.peers.clear();
    view.pg.probes.kept.silent_ms = 60_000;
    view.pg.probes.fresh.silent_ms = 60_000;
    assert_eq!(decide(&view).rule, "not-promoted-under-this-epoch");
}

#[test]
fn shutdown_is_hastened_and_then_aborted_unless_paused() {
    let state = serving(SyncMode::Quorum);
    let stopping = |control| in_phase(ServerPhase::Stopping, control);
    for (node, control) in [(N1, InProduction), (N2, InArchiveRecovery)] {
        let mut view = stalled(node, &state, stopping(control), 1);
        assert_eq!(decide(&view).actions, [NodeAction::HastenShutdown]);
        view.memory.hastened_postmaster = view.pg.postmaster_pid;
        assert_eq!(decide(&view).actions, []);
        assert_eq!(
            decide(&stalled(node, &paused(), stopping(control), 60)).actions,
            []
        );
    }
    let hung = stalled(N2, &state, stopping(InArchiveRecovery), 5);
    assert_eq!(decide(&hung).actions, [NodeAction::AbortShutdown]);
    // Sessions must not keep writing without the lease.
    let actions = decide(&stalled(N2, &paused(), stopping(InProduction), 0)).actions;
    assert_eq!(actions, [NodeAction::HastenShutdown]);
}

#[test]
fn writable_server_without_the_epoch_is_fenced_although_it_rejects_the_agent() {
    let state = serving(SyncMode::Quorum);
    let rule = |control| {
        decide(&node_view(
            N2,
            &state,
            in_phase(ServerPhase::RefusingAgent, control),
        ))
        .rule
    };
    assert_eq!(rule(InProduction), "writable-without-the-epoch");
    assert_eq!(rule(InArchiveRecovery), "server-unresponsive");
}

#[test]
fn phase_is_compatible_with_other_versions() {
    let written = serde_json::to_string(&Server::STARTUP).expect("serialize the state");
    assert_eq!(written, r#"{"is":"starting","phase":"startup"}"#);
    for text in [r#"{"is":"starting"}"#, r#"{"is":"starting","phase":"later"}"#] {
        let server: Server = serde_json::from_str(text).expect("parse the state");
        assert_eq!(server.phase(), Some(ServerPhase::Unknown));
    }
}

#[test]
fn a_strict_primary_that_no_standby_reaches_yields_after_one_window() {
    let mut state = granted(2);
    state.settings.sync_mode = SyncMode::Strict;
    let yields = |seconds, standbys| {
        released(&stalled(
            N1,
            &state,
            primary(at(2, 300), 100, 1, standbys),
            seconds,
        ))
        .is_some()
    };
    assert_eq!(
        [yields(14, &[]), yields(15, &[]), yields(29, &[(N2, 300)])],
        [false, true, false]
    );
}

#[test]
fn a_strict_primary_yields_to_a_standby_that_can_only_be_its_primary() {
    let mut state = granted(2);
    state.settings.sync_mode = SyncMode::Strict;
    state.sync = vec![rule(1, N1, 1, &[]).with_data_ids(|_| Some(agent_core::ids::DataId(1)))];
    state
        .tags
        .insert(N2, [("nosync".to_owned(), "true".to_owned())].into());
    let mut view = stalled(N1, &state, primary(at(2, 300), 100, 1, &[]), 30);
    view.peers.retain(|peer| peer.node == N2);
    assert!(released(&view).is_some());
}
