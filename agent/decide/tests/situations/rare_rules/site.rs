//! Tests the rules of a standby cluster. Its standby leader, n1, streams from host `a` of the source cluster.

use super::{assert_coordinator_waits, assert_node, no_data, node_action, proposed, starting};
use crate::fixtures::{N1, N2, N3, NOW, at, coordinator_view, down, node_view, report, standby};
use crate::procedures::{healthy, started};
use crate::site::{apply_site, following};
use agent_core::cluster::{ClusterState, Command, SiteCommand, SyncRule};
use agent_core::ids::{Epoch, NodeId};
use agent_core::streaming_diagnosis::{StreamingDiagnosis, UpstreamAnswer};
use agent_core::time::MonoTime;
use agent_core::view::{PgObservation, Server, ServerPhase};
use agent_decide::node::{Conf, NodeAction, NodeView};

/// Returns the view of a running standby after it has applied the configuration that its agent asks for.
fn configured_standby(me: NodeId, state: &ClusterState, pg: PgObservation) -> NodeView<'_> {
    let mut view = node_view(me, state, pg);
    let NodeAction::Configure { conf, lineage: None } = node_action(&view, "follow-the-other-site") else {
        panic!("the standby is not configured");
    };
    if let Server::Standby(server) = &mut view.pg.server {
        server.upstream.clone_from(&conf.upstream);
    }
    view.conf = Some(conf);
    view
}

#[test]
fn the_stopped_primary_stays_down_until_a_majority_confirms_the_stop() {
    let state = started("site-follow");
    assert_coordinator_waits(&healthy(&state), "site-stopping");
    let mut view = node_view(N1, &state, down());
    view.lease.fenced = Epoch(1);
    assert_node(&view, "site-stopping", &[]);
    // The standbys keep streaming, to receive the primary's last WAL.
    let mut view = node_view(N2, &state, standby(at(2, 300), true));
    view.memory.lineage = Some(Epoch(1));
    let action = node_action(&view, "follow");
    assert!(matches!(action, NodeAction::Configure { .. }), "{action:?}");
}

#[test]
fn no_node_starts_or_copies_without_a_standby_leader() {
    let mut state = following();
    state.creator = None;
    for pg in [down(), no_data()] {
        assert_node(&node_view(N2, &state, pg), "no-leader-of-the-site", &[]);
    }
}

#[test]
fn only_the_standby_leader_copies_the_source_cluster() {
    let state = following();
    let action = node_action(&node_view(N1, &state, no_data()), "copy-from-the-other-site");
    assert!(
        matches!(&action, NodeAction::Copy { from, .. } if from.host == "a" && from.outside),
        "{action:?}"
    );
    assert_node(&node_view(N2, &state, no_data()), "wait-for-a-source", &[]);
}

#[test]
fn the_standby_leader_tries_every_source_server_before_it_backs_off() {
    let mut state = following();
    let hosts = ["a", "b", "c", "d", "e"];
    state.following.as_mut().expect("a standby cluster").site.servers =
        hosts.map(|host| (host.to_owned(), 1)).into();
    let after_failures = |failures, ms_ago: u64| {
        let mut view = node_view(N1, &state, no_data());
        view.memory.jobs_failed = failures;
        view.memory.job_failed_at = Some(MonoTime(NOW.0 - ms_ago));
        view.memory.not_streaming_since = Some(MonoTime(NOW.0 - 100 * u64::from(failures)));
        view
    };
    assert_eq!(
        agent_decide::node::decide(&after_failures(50, 2_000)).rule,
        "job-failed"
    );
    for (failures, host) in (50..).zip(hosts) {
        let view = after_failures(failures, if failures == 50 { 30_000 } else { 2_000 });
        let action = node_action(&view, "copy-from-the-other-site");
        assert!(
            matches!(&action, NodeAction::Copy { from, .. } if from.host == host),
            "{action:?}"
        );
    }
}

#[test]
fn only_the_standby_leader_streams_from_the_source_cluster() {
    let state = following();
    for (node, host, outside) in [(N1, "a", true), (N2, "n1", false)] {
        let view = configured_standby(node, &state, standby(at(2, 300), true));
        assert_node(&view, "streaming", &[]);
        let conf = view.conf.expect("a configuration");
        // A server that someone promotes manually must acknowledge no commit.
        assert_eq!(conf.synchronous_standby_names, SyncRule::unsatisfiable());
        let upstream = conf.upstream.expect("an upstream");
        assert_eq!((upstream.host.as_str(), upstream.outside), (host, outside));
    }
}

#[test]
fn the_standby_leader_streams_from_a_demoted_source_only_until_it_has_its_wal() {
    let (state, end) = (following(), at(2, 400).lsn);
    let mut view = configured_standby(N1, &state, standby(at(2, 300), false));
    let ordinary = view.conf.clone().expect("a configuration");
    let diagnosis = |demoted_source_end| StreamingDiagnosis {
        answer: Some(UpstreamAnswer::Streams),
        demoted_source_end,
        ..StreamingDiagnosis::default()
    };
    for nothing_missed in [None, Some(at(2, 300).lsn)] {
        view.pg.not_streaming = Some(diagnosis(nothing_missed));
        assert_node(&view, "not-streaming", &[]);
    }

    // The leader keeps this server, although it is the turn of the next one.
    view.memory.not_streaming_since = Some(MonoTime(NOW.0 - 6_000));
    view.pg.not_streaming = Some(diagnosis(Some(end)));
    let fetching = Conf {
        slot: None,
        missed_wal_end: Some(end),
        ..ordinary.clone()
    };
    let configure = |conf| [NodeAction::Configure { conf, lineage: None }];
    assert_node(&view, "follow-the-other-site", &configure(fetching.clone()));

    let streaming_at = |lsn| {
        let mut view = configured_standby(N1, &state, standby(at(2, lsn), true));
        view.conf = Some(fetching.clone());
        view
    };
    // Such a stream is never reported as healthy.
    for decision in [
        assert_node(&streaming_at(399), "streaming", &[]),
        assert_node(&streaming_at(400), "follow-the-other-site", &configure(ordinary)),
    ] {
        assert!(
            decision
                .reasons
                .iter()
                .any(|it| !it.open && it.id == "standby-streams"),
            "{decision:?}"
        );
    }
}

#[test]
fn the_standby_leader_is_not_rewound_against_another_standby_cluster() {
    let state = following();
    let mut view = configured_standby(N1, &state, standby(at(2, 300), false));
    view.memory.not_streaming_since = Some(MonoTime(NOW.0 - 61_000));
    let diagnosis = |demoted_source_end| StreamingDiagnosis {
        answer: Some(UpstreamAnswer::Diverged { at: at(2, 200).lsn }),
        demoted_source_end,
        ..StreamingDiagnosis::default()
    };
    for end in [250, 400] {
        view.pg.not_streaming = Some(diagnosis(Some(at(3, end).lsn)));
        let decision = assert_node(&view, "not-streaming", &[]);
        assert!(
            decision
                .reasons
                .iter()
                .any(|it| it.next.contains("pgctl site promote")),
            "{decision:?}"
        );
    }
    view.pg.not_streaming = Some(diagnosis(None));
    let action = node_action(&view, "stop-to-rewind");
    assert!(matches!(action, NodeAction::StopDiverged { .. }), "{action:?}");
}

#[test]
fn a_rewound_node_is_not_rewound_again_for_a_leader_on_an_earlier_timeline() {
    let state = following();
    let rule_after = |waited_ms: u64, leader: PgObservation| {
        let mut view = configured_standby(N2, &state, standby(at(3, 300), false));
        view.memory.not_streaming_since = Some(MonoTime(NOW.0 - waited_ms));
        view.pg.not_streaming = Some(StreamingDiagnosis {
            answer: Some(UpstreamAnswer::Diverged { at: at(3, 0).lsn }),
            ..StreamingDiagnosis::default()
        });
        view.peers = vec![report(N1, leader).into()];
        agent_decide::node::decide(&view).rule
    };
    assert_eq!(rule_after(61_000, standby(at(2, 250), false)), "not-streaming");
    assert_eq!(rule_after(61_000, down()), "not-streaming");
    assert_eq!(rule_after(11_000, standby(at(2, 250), true)), "not-streaming");
    // The leader has arrived since the diagnosis.
    assert_eq!(rule_after(11_000, standby(at(3, 300), true)), "not-streaming");
    // The source has abandoned timeline 3.
    assert_eq!(rule_after(11_000, standby(at(4, 300), true)), "stop-to-rewind");
    assert_eq!(rule_after(61_000, standby(at(2, 400), true)), "stop-to-rewind");
}

#[test]
fn the_standby_leader_is_not_restarted_while_it_has_all_wal_of_a_demoted_source() {
    let state = following();
    let mut view = configured_standby(N1, &state, standby(at(2, 300), false));
    view.memory.not_streaming_since = Some(MonoTime(NOW.0 - 61_000));
    let diagnosis = |demoted_source_end| StreamingDiagnosis {
        answer: Some(UpstreamAnswer::Streams),
        replay_wait_event: Some("RecoveryRetrieveRetryInterval".to_owned()),
        demoted_source_end,
        ..StreamingDiagnosis::default()
    };
    view.pg.not_streaming = Some(diagnosis(None));
    assert_node(&view, "restart-to-stream", &[NodeAction::Stop]);
    view.pg.not_streaming = Some(diagnosis(Some(at(2, 300).lsn)));
    assert_node(&view, "not-streaming", &[]);
}

#[test]
fn slot_copies_are_dropped_once_after_the_source_cluster_has_taken_over() {
    let mut state = following();
    state.logical_slots.insert("reader".to_owned(), Epoch(1));
    let on_timeline = |timeline| {
        let mut pg = standby(at(timeline, 300), true);
        pg.consumer_slots.insert("reader".to_owned(), false);
        configured_standby(N2, &state, pg)
    };
    // Timeline 2 is this cluster's own, so it may still be promoted again with its slots.
    assert_node(&on_timeline(2), "streaming", &[]);
    let mut view = on_timeline(3);
    assert_node(&view, "restart-to-drop-slots", &[NodeAction::Stop]);
    view.memory.removed_slots_of = Some(state.epoch);
    assert_node(&view, "streaming", &[]);
}

#[test]
fn an_inconsistent_server_is_restarted_only_for_another_upstream() {
    let state = following();
    let mut view = configured_standby(N3, &state, standby(at(2, 300), false));
    view.pg = starting();
    view.pg.not_streaming = Some(StreamingDiagnosis {
        answer: Some(UpstreamAnswer::Unreachable { why: String::new() }),
        ..StreamingDiagnosis::default()
    });
    assert_node(&view, "server-replays", &[]);
    view.state.to_mut().creator = Some(N2);
    assert_node(&view, "restart-to-stream", &[NodeAction::Stop]);
}

#[test]
fn an_inconsistent_server_is_copied_again_once_its_wal_is_gone() {
    let state = following();
    let rule = |elsewhere, stalled_ms| {
        let mut view = configured_standby(N3, &state, standby(at(2, 300), false));
        view.pg = starting();
        view.pg.server = agent_core::view::Server::Starting {
            phase: agent_core::view::ServerPhase::WaitingForWal,
        };
        let (file, segment) = ("000000020000000000000003".to_owned(), at(2, 300));
        view.pg.not_streaming = Some(StreamingDiagnosis {
            answer: Some(UpstreamAnswer::WalRemoved { file, elsewhere }),
            replays: Some(agent_core::streaming_diagnosis::ReplayProgress { segment, stalled_ms }),
            ..StreamingDiagnosis::default()
        });
        agent_decide::node::decide(&view).rule
    };
    assert_eq!(rule(Some(false), 61_000), "set-data-aside");
    assert_eq!(rule(Some(false), 60_000), "server-replays");
    assert_eq!(rule(Some(true), 61_000), "server-replays");
    assert_eq!(rule(None, 61_000), "server-replays");
}

#[test]
fn a_standby_that_requests_no_wal_is_restarted_after_a_minute() {
    let state = following();
    let mut view = configured_standby(N1, &state, standby(at(2, 300), false));
    view.pg.not_streaming = Some(StreamingDiagnosis {
        answer: Some(UpstreamAnswer::Streams),
        replay_wait_event: Some("RecoveryRetrieveRetryInterval".to_owned()),
        ..StreamingDiagnosis::default()
    });
    // The leader tries the two servers of the source cluster in turn, and is back at the first one every ten seconds.
    view.memory.not_streaming_since = Some(MonoTime(NOW.0 - 60_000));
    assert_node(&view, "not-streaming", &[]);
    view.memory.not_streaming_since = Some(MonoTime(NOW.0 - 61_000));
    assert_node(&view, "restart-to-stream", &[NodeAction::Stop]);
}

#[test]
fn a_standby_restarts_for_the_source_clusters_higher_settings() {
    let state = following();
    let mut view = configured_standby(N1, &state, standby(at(2, 300), true));
    view.pg.not_streaming = Some(StreamingDiagnosis {
        too_low: vec!["max_connections".to_owned()],
        ..StreamingDiagnosis::default()
    });
    assert_node(&view, "start-with-the-primarys-settings", &[NodeAction::Stop]);
    view.pg.server = Server::Starting {
        phase: ServerPhase::Replaying,
    };
    assert_node(&view, "start-with-the-primarys-settings", &[NodeAction::Stop]);
}

#[test]
fn the_standby_leader_is_promoted_only_after_it_has_left_the_source_cluster() {
    let mut state = following();
    let connected = configured_standby(N1, &state, standby(at(7, 300), true)).pg;
    apply_site(&mut state, SiteCommand::TakeOver).expect("request the promotion");
    let with_leader = |pg| {
        let reports = vec![
            report(N1, pg),
            report(N2, standby(at(7, 300), false)),
            report(N3, standby(at(7, 100), false)),
        ];
        coordinator_view(N1, &state, reports)
    };
    assert_coordinator_waits(&with_leader(connected), "wait-for-the-end-of-the-stream");
    let grant = proposed(&with_leader(standby(at(7, 300), false)), "first-epoch");
    assert!(
        matches!(&grant, Command::ChangeEpoch(change) if change.to == N1),
        "{grant:?}"
    );
}
