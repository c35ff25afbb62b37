//! Tests decisions about servers that are running but unhealthy: hung, crashing, or on a stalled or full disk.
//!
//! Most tests give the primary, n1, some probe results. They then check whether it is *fenced* (killed, so that another
//! node can take over) or the problem is only reported. By default, a server counts as hung after five seconds, and a
//! disk as stalled after three. n1 is the `holder` of the lease, the permission to write, for epoch (term) 1.
//! `at(timeline, lsn)` is a WAL position.

mod next_primary;

use crate::fixtures::{
    N1, N2, N3, NOW, at, configured, coordinator_view, down, node_view, observed, pledged_at, primary,
    report, round, serving, standby,
};
use agent_core::cluster::{ClusterState, Command, Pause, Release, Switchover, SwitchoverPhase, SyncMode};
use agent_core::ids::{Epoch, NodeId};
use agent_core::probe_results::{Connections, Disk, ProbeResults, ProbeStatus};
use agent_core::time::{MonoTime, WallTime};
use agent_core::view::{FenceReceipt, NodeReport, Server};
use agent_decide::Decision;
use agent_decide::cluster::{self, ClusterAction};
use agent_decide::node::{Conf, NodeAction, NodeView, decide, fence_if_unhealthy};
use pg_formats::ControlState;

const GIB: u64 = 1 << 30;

/// Returns a probe that has had no response for `ms` milliseconds. With 0, the probe has just been answered.
fn no_response(ms: u64) -> ProbeStatus {
    ProbeStatus {
        silent_ms: ms,
        why: "no answer".to_owned(),
        slow_ms: None,
    }
}

/// Returns a 100 GiB volume that holds both WAL and data, and has `free_bytes` left.
fn disk(free_bytes: u64) -> Disk {
    Disk {
        wal: true,
        data: true,
        path: "/data".to_owned(),
        free_bytes: Some(free_bytes),
        total_bytes: 100 * GIB,
        ..Disk::default()
    }
}

/// Returns the report of a streaming standby whose disk has `free_bytes` left.
fn standby_report(node: NodeId, free_bytes: u64) -> NodeReport {
    let mut pg = standby(at(2, 300), true);
    pg.probes.disks = vec![disk(free_bytes)];
    report(node, pg)
}

/// Returns the view of n1, a serving primary with the probe results `probes`. n2 and n3 follow it and have plenty of
/// disk space.
fn primary_view(state: &ClusterState, probes: ProbeResults) -> NodeView<'_> {
    let (fork_lsn, epoch) = (100, 1);
    let flushed_lsns = [(N2, 300), (N3, 300)];
    let mut view = node_view(N1, state, primary(at(2, 300), fork_lsn, epoch, &flushed_lsns));
    let conf = Conf {
        upstream: None,
        slot: None,
        missed_wal_end: None,
        synchronous_standby_names: "ANY 1 (\"n2_e1\", \"n3_e1\")".to_owned(),
        synchronous_slots: ["pgctl_n2_2", "pgctl_n3_3"].map(str::to_owned).into(),
        slot_budget_bytes: 16 << 30,
        refuse_clients: false,
        login_block: None,
        standby_cluster: false,
        apply_delay_ms: 0,
        settings: Default::default(),
    };
    configured(&mut view, conf);
    // The primary already accepts writes in epoch 1.
    view.memory.client_gate_epoch = Some(Epoch(1));
    view.peers = vec![
        standby_report(N2, 50 * GIB).into(),
        standby_report(N3, 50 * GIB).into(),
    ];
    view.pg.probes = probes;
    view
}

/// Returns the probes of a server that has not responded for `ms` milliseconds, neither on a new connection (`fresh`)
/// nor on a persistent one (`kept`).
fn hung(ms: u64) -> ProbeResults {
    ProbeResults {
        fresh: no_response(ms),
        kept: no_response(ms),
        ..ProbeResults::default()
    }
}

/// Returns the probes of a server whose disk has stalled for `ms` milliseconds.
fn stalled(ms: u64) -> ProbeResults {
    ProbeResults {
        // A commit that waits for the disk does not return either.
        commit: no_response(ms),
        disks: vec![Disk {
            write_probe: no_response(ms),
            ..disk(50 * GIB)
        }],
        ..ProbeResults::default()
    }
}

/// Returns the probes of a server whose disk has only 1 MiB left, which counts as full.
fn nearly_full_disk() -> ProbeResults {
    ProbeResults {
        disks: vec![disk(1 << 20)],
        ..ProbeResults::default()
    }
}

/// Asserts that the decision rule with the ID `rule` fences the server.
#[track_caller]
fn assert_fenced(view: &NodeView<'_>, rule: &str) {
    let decision = decide(view);
    assert_eq!(decision.rule, rule, "{decision:?}");
    assert!(
        matches!(&decision.actions[..], [NodeAction::Fence { epoch: Epoch(1), .. }]),
        "{decision:?}"
    );
    // The health monitor reaches the same decision.
    assert_eq!(
        fence_if_unhealthy(view).map(|decision| decision.rule).as_deref(),
        Some(rule)
    );
}

/// Asserts that no action is taken, and that reason `id` is reported with all of `words`.
#[track_caller]
fn assert_only_reported(view: &NodeView<'_>, id: &str, words: &[&str]) {
    let decision: Decision<NodeAction> = decide(view);
    assert!(decision.actions.is_empty(), "{decision:?}");
    assert_eq!(fence_if_unhealthy(view), None);
    let reason = decision.reasons.iter().find(|reason| reason.id == id);
    let reason = reason.unwrap_or_else(|| panic!("{id} is not reported: {decision:?}"));
    // `open` means that the check passed. `found` is the reason's detail, and `next` its hint.
    assert!(!reason.open);
    let text = format!("{} | {}", reason.found, reason.next);
    for word in words {
        assert!(text.contains(word), "{word:?} is missing from: {text}");
    }
}

#[test]
fn slow_probe_below_hang_timeout_triggers_nothing() {
    let state = serving(SyncMode::Quorum);
    let decision = decide(&primary_view(&state, hung(999)));
    assert!(
        decision.actions.is_empty() && decision.reasons.iter().all(|reason| reason.open),
        "{decision:?}"
    );
    assert_only_reported(
        &primary_view(&state, hung(4_999)),
        "server-works",
        &["4.9 s", "\"n2\" takes over"],
    );
}

#[test]
fn fences_unresponsive_primary() {
    let state = serving(SyncMode::Quorum);
    assert_fenced(&primary_view(&state, hung(5_000)), "server-hangs");
    let mut view = primary_view(&state, hung(5_000));
    view.pg.server = Server::Unresponsive { why: String::new() };
    assert_fenced(&view, "server-hangs");
}

#[test]
fn any_sign_of_life_keeps_the_primary() {
    let state = serving(SyncMode::Quorum);
    let dead = || ProbeResults {
        commit: no_response(60_000),
        ..hung(60_000)
    };
    for alive in [
        ProbeResults {
            kept: no_response(0),
            ..dead()
        },
        ProbeResults {
            fresh: no_response(0),
            ..dead()
        },
        ProbeResults {
            wal_advanced_ms_ago: Some(4_999),
            ..dead()
        },
        ProbeResults {
            client_served_ms_ago: Some(4_999),
            ..dead()
        },
        ProbeResults {
            wal_advanced_ms_ago: Some(100),
            ..stalled(60_000)
        },
    ] {
        assert_only_reported(&primary_view(&state, alive), "server-works", &[]);
    }
}

#[test]
fn a_hung_primary_without_a_successor_is_left_running() {
    let state = serving(SyncMode::Quorum);
    let mut view = primary_view(&state, hung(600_000));
    view.peers.clear();
    assert_only_reported(&view, "server-works", &[]);
}

#[test]
fn hung_primary_is_kept_during_operator_actions() {
    let mut paused = serving(SyncMode::Quorum);
    paused.pause = Some(Pause {
        reason: "a debugger".to_owned(),
        since: WallTime(0),
        until: None,
    });
    assert_only_reported(
        &primary_view(&paused, hung(60_000)),
        "server-works",
        &["pgctl resume"],
    );
    let mut maintained = serving(SyncMode::Quorum);
    maintained.maintenance.insert(N1);
    assert_only_reported(
        &primary_view(&maintained, hung(60_000)),
        "server-works",
        &["maintenance"],
    );
    let mut stopping = serving(SyncMode::Quorum);
    stopping.switchover = Some(Switchover {
        request: crate::fixtures::request("r"),
        from: N1,
        to: N2,
        epoch: Epoch(1),
        phase: SwitchoverPhase::Stopping,
        since: WallTime(0),
        keeps_slots: false,
    });
    assert_eq!(fence_if_unhealthy(&primary_view(&stopping, hung(60_000))), None);
}

#[test]
fn node_without_lease_does_not_step_down() {
    let state = serving(SyncMode::Quorum);
    let mut view = primary_view(&state, hung(60_000));
    view.lease.valid = false;
    assert_eq!(fence_if_unhealthy(&view), None);
    view.lease.valid = true;
    // The node has already fenced its server in this epoch.
    view.lease.fenced = Epoch(1);
    assert_eq!(fence_if_unhealthy(&view), None);
}

#[test]
fn stalled_primary_steps_down_only_for_a_successor() {
    let state = serving(SyncMode::Quorum);
    assert_only_reported(
        &primary_view(&state, stalled(2_999)),
        "disk-takes-writes",
        &["\"n2\" takes over"],
    );
    assert_fenced(&primary_view(&state, stalled(3_000)), "disk-stalls");
    let mut without_peers = primary_view(&state, stalled(60_000));
    without_peers.peers.clear();
    // The server is not treated as hung either, although nothing commits: a restart cannot fix a disk.
    assert_only_reported(&without_peers, "disk-takes-writes", &["Failover is not possible"]);
    // A fenced node may have been replaced long ago.
    without_peers.lease.fenced = Epoch(1);
    let hints = format!("{:?}", decide(&without_peers).reasons);
    assert!(
        hints.contains("fix the disk") && !hints.contains("Failover is not possible"),
        "{hints}"
    );
}

#[test]
fn no_failover_when_all_disks_stall() {
    let state = serving(SyncMode::Quorum);
    let mut view = primary_view(&state, stalled(60_000));
    for standby_report in &mut view.peers {
        let pg = standby_report.pg.as_mut().expect("a server");
        pg.probes = stalled(60_000);
    }
    assert_only_reported(
        &view,
        "disk-takes-writes",
        &["Failover is not possible", "unhealthy"],
    );
}

#[test]
fn successor_must_be_eligible_and_have_all_commits() {
    let mut state = serving(SyncMode::Quorum);
    let mut view = primary_view(&state, stalled(3_000));
    // With `ANY 1 (n2, n3)`, either standby may lack commits that the other acknowledged.
    view.peers.pop();
    assert_only_reported(&view, "disk-takes-writes", &["may lack acknowledged commits"]);
    // Both standbys are present, but neither may be promoted.
    for node in [N2, N3] {
        state.members.get_mut(&node).expect("a member").nofailover = true;
    }
    assert_only_reported(
        &primary_view(&state, stalled(3_000)),
        "disk-takes-writes",
        &["excluded from failover"],
    );
    // Commits waited for no standby (`k` is the number of required acknowledgments), so both may lack some.
    let degraded = {
        let mut state = serving(SyncMode::Quorum);
        for rule in &mut state.sync {
            rule.k = 0;
        }
        state
    };
    let mut view = primary_view(&degraded, stalled(3_000));
    view.conf
        .as_mut()
        .expect("configured")
        .synchronous_standby_names
        .clear();
    view.pg.server = Server::Unresponsive { why: String::new() };
    assert_only_reported(&view, "disk-takes-writes", &["may lack"]);
}

#[test]
fn async_stall_failover_respects_max_lag() {
    let mut state = serving(SyncMode::Async);
    for rule in &mut state.sync {
        rule.k = 0;
    }
    state.settings.max_lag_bytes = 1_000;
    let mut view = primary_view(&state, stalled(3_000));
    // The standbys are at LSN 300, so they lag by exactly the limit here, and by one byte more below.
    view.pg = primary(at(2, 1_300), 100, 1, &[]);
    view.pg.probes = stalled(3_000);
    assert_eq!(
        fence_if_unhealthy(&view).map(|decision| decision.rule).as_deref(),
        Some("disk-stalls")
    );
    view.pg = primary(at(2, 1_301), 100, 1, &[]);
    view.pg.probes = stalled(3_000);
    assert_eq!(fence_if_unhealthy(&view), None);
}

#[test]
fn exhausted_connections_are_no_failure() {
    let state = serving(SyncMode::Quorum);
    let probes = ProbeResults {
        connections: Some(Connections { used: 42, limit: 42 }),
        ..ProbeResults::default()
    };
    let view = primary_view(&state, probes);
    assert_only_reported(&view, "connections-are-free", &["42 of 42", "pooler"]);
    assert_eq!(decide(&view).rule, "primary-serves");
}

#[test]
fn full_wal_volume_switches_to_node_with_space() {
    let state = serving(SyncMode::Quorum);
    let mut view = primary_view(&state, nearly_full_disk());
    let proposed_switchover = |view: &NodeView<'_>| match decide(view).actions.into_iter().next() {
        Some(NodeAction::Propose(Command::StartSwitchover { to, request, .. })) => Some((to, request)),
        _ => None,
    };
    assert_eq!(proposed_switchover(&view).map(|(to, _)| to), Some(N2));
    // n2 cannot archive either: 100 WAL files are waiting (`ready`), so it will be full soon.
    let mut filling = standby_report(N2, 1 << 30);
    filling.archive.get_or_insert_default().ready = 100;
    view.peers[0] = filling.into();
    assert_eq!(proposed_switchover(&view).map(|(to, _)| to), Some(N3));
    // n2 is just as full.
    view.peers[0] = standby_report(N2, 1 << 20).into();
    assert_eq!(proposed_switchover(&view).map(|(to, _)| to), Some(N3));
    // A target needs more free space than just enough not to count as full.
    view.peers[1] = standby_report(N3, 100 << 20).into();
    assert_only_reported(&view, "disk-has-room", &["cannot move", "Free disk space"]);
}

#[test]
fn disk_full_switchover_is_rate_limited_and_pausable() {
    let state = serving(SyncMode::Quorum);
    let request = |now_ms: u64| {
        let mut view = primary_view(&state, nearly_full_disk());
        view.now = MonoTime(now_ms);
        match decide(&view).actions.into_iter().next() {
            Some(NodeAction::Propose(Command::StartSwitchover { request, .. })) => request,
            other => panic!("no switchover: {other:?}"),
        }
    };
    // The request ID changes only once a minute, and a request that was already executed is not proposed again.
    assert_eq!(request(120_000), request(179_999));
    assert_ne!(request(179_999), request(180_000));
    let mut requested = serving(SyncMode::Quorum);
    requested
        .requests
        .push_back((request(NOW.0), Ok(agent_core::cluster::Applied::Done)));
    assert_only_reported(
        &primary_view(&requested, nearly_full_disk()),
        "disk-has-room",
        &["\"n2\" takes over"],
    );
    let mut paused = serving(SyncMode::Quorum);
    paused.pause = Some(Pause {
        reason: "a test".to_owned(),
        since: WallTime(0),
        until: None,
    });
    assert_only_reported(
        &primary_view(&paused, nearly_full_disk()),
        "disk-has-room",
        &["Free disk space"],
    );
}

#[test]
fn full_data_volume_causes_no_switchover() {
    let state = serving(SyncMode::Quorum);
    let mut probes = nearly_full_disk();
    probes.disks[0].wal = false;
    probes.disks.push(Disk {
        data: false,
        ..disk(50 * GIB)
    });
    assert_only_reported(
        &primary_view(&state, probes),
        "disk-has-room",
        &["(data)", "Free disk space"],
    );
}

#[test]
fn fences_crash_looping_lease_holder() {
    let mut state = serving(SyncMode::Quorum);
    // n1 holds the lease and is still to be promoted (`promotion` is `None`), but its server is down. It is restarted
    // after two crashes and fenced after the third.
    state.promotion = None;
    state.timeline = pg_formats::TimelineId(3);
    let mut view = node_view(N1, &state, down());
    view.pg.probes.crashes = 2;
    assert_eq!(decide(&view).rule, "start-to-be-promoted");
    view.pg.probes.crashes = 3;
    assert_eq!(decide(&view).rule, "holder-crash-loops");
    assert!(matches!(&decide(&view).actions[..], [NodeAction::Fence { .. }]));
}

#[test]
fn crash_looping_standby_restarts_with_backoff() {
    let state = serving(SyncMode::Quorum);
    let mut view = node_view(N2, &state, down());
    // Returns whether the server is started `ago` milliseconds after its last crash, and otherwise when to check again.
    let mut starts_or_wakes_at = |crashes, ago| {
        view.pg.probes.crashes = crashes;
        view.pg.probes.crashed_ms_ago = Some(ago);
        let decision = decide(&view);
        let reported = decision
            .reasons
            .iter()
            .any(|reason| reason.id == "server-stays-up");
        assert_eq!(reported, crashes >= 3);
        (!decision.actions.is_empty(), decision.wake_at.map(|(at, _)| at))
    };
    // From the third crash on, the delay starts at 5 seconds and doubles, up to 30 seconds.
    assert_eq!(starts_or_wakes_at(2, 0), (true, None));
    assert_eq!(
        starts_or_wakes_at(3, 1_000),
        (false, Some(MonoTime(NOW.0 + 4_000)))
    );
    assert_eq!(starts_or_wakes_at(3, 5_000), (true, None));
    assert_eq!(starts_or_wakes_at(4, 9_999), (false, Some(MonoTime(NOW.0 + 1))));
    assert_eq!(
        starts_or_wakes_at(60, 29_000),
        (false, Some(MonoTime(NOW.0 + 1_000)))
    );
    assert_eq!(starts_or_wakes_at(60, 30_000), (true, None));
}

#[test]
fn hung_standby_is_only_reported() {
    let state = serving(SyncMode::Quorum);
    let mut pg = observed(
        Server::Unresponsive { why: String::new() },
        ControlState::InArchiveRecovery,
        2,
    );
    pg.probes = hung(60_000);
    assert_only_reported(&node_view(N2, &state, pg), "server-works", &["pgctl restart n2"]);
}

#[test]
fn fences_hung_writable_server_without_epoch() {
    let state = serving(SyncMode::Quorum);
    let mut pg = observed(
        Server::Unresponsive { why: String::new() },
        ControlState::InProduction,
        2,
    );
    pg.probes = hung(4_999);
    assert!(decide(&node_view(N2, &state, pg.clone())).actions.is_empty());
    pg.probes = hung(5_000);
    let decision = decide(&node_view(N2, &state, pg));
    assert_eq!(decision.rule, "hung-without-the-epoch");
    assert!(matches!(
        &decision.actions[..],
        [NodeAction::Fence { epoch: Epoch(0), .. }]
    ));
}

#[test]
fn reinit_is_offered_only_for_damage_that_another_primary_can_replace() {
    let state = serving(SyncMode::Quorum);
    let offers_reinit = |node, error: &str| {
        let mut view = node_view(node, &state, down());
        (view.pg.probes.crashes, view.pg.probes.crashed_ms_ago) = (3, Some(0));
        view.pg.last_error = Some(error.to_owned());
        let reasons = decide(&view).reasons;
        let reason = reasons.iter().find(|reason| reason.id == "server-stays-up");
        format!("{:?}", reason.expect("the crash loop is reported")).contains("pgctl reinit")
    };
    let damage = "PANIC:  could not locate a valid checkpoint record";
    assert!(offers_reinit(N2, damage));
    assert!(!offers_reinit(N1, damage));
    assert!(!offers_reinit(N2, "FATAL:  could not create any TCP/IP sockets"));
    assert!(!offers_reinit(
        N2,
        "FATAL:  could not access file \"pg_cron\": No such file or directory"
    ));
}
