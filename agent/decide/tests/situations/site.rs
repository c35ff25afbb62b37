//! Tests standby clusters, which follow a source cluster at another site.
//!
//! `Follow` asks a cluster to become a standby, and `Stopped` confirms that its own primary has lost its lease. One
//! node, called the lead or the standby leader, then streams from the source, and the others stream from it. The state
//! stores that node as `creator`. `TakeOver` promotes the standby cluster, which ends with a grant: the command that
//! names a primary (the `holder`) and starts its term, an epoch.
//!
//! `decide` returns one node's decision, and `decide_for_all` that of the Raft leader's coordinator. Standby clusters
//! need the protocol version (`level`) 2. `at(timeline, lsn)` is a WAL position.

use crate::fixtures::*;
use agent_core::cluster::{ClusterState, Command, Rejected, SiteCommand, SourceSite, SyncMode};
use agent_core::ids::{Epoch, NodeId};
use agent_core::streaming_diagnosis::{StreamingDiagnosis, UpstreamAnswer};
use agent_core::time::WallTime;
use agent_core::view::Server;
use agent_decide::cluster::{ClusterAction, decide as decide_for_all};
use agent_decide::node::{NodeAction, decide};
use pg_formats::ControlState;
use std::collections::BTreeMap;

fn source_site() -> SourceSite {
    SourceSite {
        servers: vec![("a".to_owned(), 1), ("b".to_owned(), 2)],
        user: "site".to_owned(),
        password: "secret".into(),
        tls: BTreeMap::new(),
        slot: Some("second".to_owned()),
    }
}

pub fn apply_site(state: &mut ClusterState, site_command: SiteCommand) -> Result<(), Rejected> {
    let command = Command::Site {
        request: None,
        action: site_command,
        at: WallTime(0),
    };
    state.apply(&command).map(drop)
}

fn follow() -> SiteCommand {
    SiteCommand::Follow { site: source_site() }
}

/// Returns the report that the voters `nodes` no longer support the old primary's lease.
fn stopped(nodes: &[NodeId]) -> SiteCommand {
    SiteCommand::Stopped {
        epoch: Epoch(1),
        released: crate::fixtures::nodes(nodes),
    }
}

/// Returns a standby cluster in which n1, the former primary, streams from the source and cascades to the others.
pub fn following() -> ClusterState {
    let mut state = serving(SyncMode::Quorum);
    state.level = 2;
    apply_site(&mut state, follow()).expect("start following the source");
    apply_site(&mut state, stopped(&[N1, N2])).expect("a majority suffices to stop");
    state
}

#[test]
fn follows_only_after_own_primary_has_stopped() {
    let mut state = serving(SyncMode::Quorum);
    assert!(
        apply_site(&mut state, follow()).is_err(),
        "older agents do not support standby clusters"
    );
    state.level = 2;
    apply_site(&mut state, follow()).expect("start following the source");
    assert!(!state.is_standby_cluster() && state.holder == Some(N1));
    assert!(
        apply_site(&mut state, stopped(&[N1])).is_err(),
        "one of three voters is not a majority"
    );
    assert!(
        apply_site(&mut state, SiteCommand::TakeOver).is_err(),
        "the primary has not stopped yet"
    );
    apply_site(&mut state, stopped(&[N2, N3])).expect("a majority suffices to stop");
    assert!(state.is_standby_cluster() && state.holder.is_none() && state.sync.is_empty());
    assert_eq!(
        state.creator,
        Some(N1),
        "the former primary has all WAL, so it must be the lead"
    );
    assert!(
        !format!("{state:?}").contains("secret\""),
        "the debug output contains the password"
    );
}

#[test]
fn one_node_streams_from_source_and_cascades() {
    let state = following();
    // Returns the node's upstream host, whether that host is outside this cluster, and the replication slot.
    let upstream_of = |node: NodeId| {
        let pg = observed(Server::Down, ControlState::ShutDown, 2);
        let decision = decide(&node_view(node, &state, pg));
        match decision.actions.first() {
            Some(NodeAction::Start { conf }) => {
                let upstream = conf.upstream.clone().expect("the server has an upstream");
                (upstream.host, upstream.outside, conf.slot.clone())
            }
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(upstream_of(N1), ("a".to_owned(), true, Some("second".to_owned())));
    assert_eq!(
        upstream_of(N2),
        ("n1".to_owned(), false, Some("pgctl_n2_2".to_owned()))
    );
}

#[test]
fn promotes_most_advanced_node_after_streaming_stops() {
    let mut state = following();
    // n1 is at LSN 300 and n3 at 100. If n2 is ahead, it first becomes the standby leader. Otherwise n1 is promoted.
    let add_reports = |reports: &mut Vec<_>, n2_lsn: u64| {
        reports.push(report(N1, standby(at(7, 300), false)));
        reports.push(report(N2, standby(at(7, n2_lsn), false)));
        reports.push(report(N3, standby(at(7, 100), false)));
    };
    // Returns the ID of the rule that the coordinator applies, and its first action.
    let rule = |state: &ClusterState, n2_lsn: u64| {
        let mut reports = Vec::new();
        add_reports(&mut reports, n2_lsn);
        let decision = decide_for_all(&coordinator_view(N1, state, reports));
        (decision.rule.to_string(), decision.actions.first().cloned())
    };
    assert_eq!(rule(&state, 400).0, "follows-the-other-site");
    apply_site(&mut state, SiteCommand::TakeOver).expect("request the promotion");
    let (rule_id, action) = rule(&state, 400);
    assert_eq!(rule_id, "lead-the-site");
    assert!(matches!(
        action,
        Some(ClusterAction::Propose(Command::Site {
            action: SiteCommand::SetStandbyLeader { node: N2 },
            ..
        }))
    ));
    let (rule_id, action) = rule(&state, 300);
    assert_eq!(rule_id, "first-epoch", "{action:?}");
    let Some(ClusterAction::Propose(grant)) = action else {
        panic!("{action:?}")
    };
    state.apply(&grant).expect("the grant is accepted");
    assert_eq!((state.holder, state.epoch), (Some(N1), Epoch(2)));
    assert!(state.following.is_none() && state.timeline > at(7, 0).timeline);
    // The standbys may still be on the source cluster's timeline.
    assert!(state.was_granted(at(7, 0).timeline));
}

#[test]
fn empty_node_waits_before_becoming_lead() {
    let mut state = following();
    state.creator = None;
    let mut empty = observed(Server::NoData, ControlState::ShutDown, 2);
    empty.control = None;
    // Returns the node that the coordinator chooses as the lead `waited_ms` after its start.
    let chosen_lead = |waited_ms: u64, reports| {
        let mut view = coordinator_view(N1, &state, reports);
        view.wall = WallTime(1_800_000_000_000);
        view.memory.epoch_since = Some(agent_core::time::MonoTime(NOW.0 - waited_ms));
        match decide_for_all(&view).actions.first() {
            Some(ClusterAction::Propose(Command::Site {
                action: SiteCommand::SetStandbyLeader { node },
                ..
            })) => Some(*node),
            _ => None,
        }
    };
    // n1 has no data. The coordinator prefers a node with data, and settles for n1 only after a wait.
    let empty_n1_report = || report(N1, empty.clone());
    assert_eq!(chosen_lead(1_000, vec![empty_n1_report()]), None);
    assert_eq!(
        chosen_lead(1_000, vec![empty_n1_report(), report(N2, down())]),
        Some(N2)
    );
    assert_eq!(chosen_lead(30_000, vec![empty_n1_report()]), Some(N1));
    // A disk that has not responded yet may hold data.
    let with_n2 = |pg| vec![empty_n1_report(), report(N2, pg), report(N3, empty.clone())];
    let mut unread = empty.clone();
    unread.server = Server::Unresponsive { why: String::new() };
    assert_eq!(chosen_lead(1_000, with_n2(unread)), None);
    assert_eq!(chosen_lead(1_000, with_n2(empty.clone())), Some(N1));
}

#[test]
fn the_lead_is_replaced_if_it_hangs_but_not_for_one_late_answer() {
    let state = following();
    let rule = |silent_ms| {
        let server = Server::Unresponsive { why: String::new() };
        let mut slow = observed(server, ControlState::InArchiveRecovery, 2);
        slow.postmaster_pid = Some(1);
        slow.probes.kept.silent_ms = silent_ms;
        let reports = vec![report(N1, slow), report(N2, standby(at(7, 100), true))];
        decide_for_all(&coordinator_view(N1, &state, reports)).rule
    };
    assert_eq!(rule(700), "follows-the-other-site");
    assert_eq!(rule(state.settings.hang_after_ms), "lead-the-site");
}

#[test]
fn inconsistent_node_restarts_for_new_lead() {
    let mut state = following();
    // Get the configuration with which n3 starts while n1 is the lead.
    let down = decide(&node_view(N3, &state, down())).actions;
    let [NodeAction::Start { conf }] = down.as_slice() else {
        panic!("{down:?}");
    };
    // n3's server has not reached consistency, and cannot reach its upstream. It is stopped only if the lead has
    // changed.
    let mut waiting = observed(Server::STARTUP, ControlState::InArchiveRecovery, 2);
    waiting.not_streaming = Some(StreamingDiagnosis {
        answer: Some(UpstreamAnswer::Unreachable { why: String::new() }),
        ..StreamingDiagnosis::default()
    });
    for (lead, expected) in [(N1, vec![]), (N2, vec![NodeAction::Stop])] {
        state.creator = Some(lead);
        let mut view = node_view(N3, &state, waiting.clone());
        view.conf = Some(conf.clone());
        assert_eq!(decide(&view).actions, expected);
    }
}

#[test]
fn a_paused_standby_cluster_starts_no_server_that_an_operator_stopped() {
    let mut state = following();
    state.pause = Some(agent_core::cluster::Pause {
        reason: "maintenance".to_owned(),
        since: WallTime(0),
        until: None,
    });
    for node in [N1, N2] {
        let mut view = node_view(node, &state, observed(Server::Down, ControlState::ShutDown, 2));
        assert_eq!(decide(&view).rule, "paused");
        // A server that the agent itself has stopped is started again.
        view.memory.stopped_by_agent = true;
        assert!(matches!(decide(&view).actions[..], [NodeAction::Start { .. }]));
    }
}

#[test]
fn a_node_whose_wal_was_reset_is_copied_again() {
    let (state, mut pg) = (following(), down());
    pg.wal_reset = Some(agent_core::view::WalReset {
        is_accepted: false,
        checkpoint: None,
        signal_file: String::new(),
    });
    assert_eq!(decide(&node_view(N2, &state, pg)).rule, "set-data-aside");
}

#[test]
fn a_timeline_that_the_source_has_abandoned_is_forgotten() {
    let (state, mut pg) = (following(), standby(at(2, 300), false));
    pg.timeline_marks = Some([(pg_formats::TimelineId(3), None)].into());
    pg.not_streaming = Some(StreamingDiagnosis {
        answer: Some(UpstreamAnswer::Streams),
        ..StreamingDiagnosis::default()
    });
    let mut view = node_view(N2, &state, pg);
    let (Some(NodeAction::Configure { conf, .. }), Server::Standby(server)) =
        (decide(&view).actions.pop(), &mut view.pg.server)
    else {
        panic!("the standby is not configured");
    };
    server.upstream.clone_from(&conf.upstream);
    view.conf = Some(conf);
    assert_eq!(decide(&view).rule, "not-streaming");
    view.memory.not_streaming_since = Some(agent_core::time::MonoTime(NOW.0 - 11_000));
    for (event, forgets) in [
        ("RecoveryPause", false),
        ("RecoveryApplyDelay", false),
        ("RecoveryRetrieveRetryInterval", true),
    ] {
        view.pg
            .not_streaming
            .as_mut()
            .expect("a diagnosis")
            .replay_wait_event = Some(event.to_owned());
        assert_eq!(
            decide(&view).actions == [NodeAction::ForgetLaterTimelines],
            forgets,
            "{event}"
        );
    }
}
