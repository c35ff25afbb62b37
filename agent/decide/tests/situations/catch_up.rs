//! Tests failovers that depend on WAL or knowledge on another node: catching up before the grant, a primary that has
//! lost its state directory, and the log of a blocked failover. The primary n1 has failed in epoch 1, on timeline 2.

mod failed_primary;

use crate::fixtures::{
    N1, N2, N3, NOW, at, conflict_id, coordinator_view, down, healthy_holder, node_view, pledged_at, primary,
    report, request, round, rule, serving, standby,
};
use agent_core::cluster::{
    Applied, CatchUp, Cause, ClusterState, Command, EpochRecord, FEATURE_LEVEL, Release, StonithMode,
    SyncMode,
};
use agent_core::ids::{DataId, Epoch, NodeId};
use agent_core::readiness::{Check, CheckOutcome, CheckResult, Problem, Readiness};
use agent_core::time::{MonoTime, WallTime};
use agent_core::view::{FenceReceipt, Server, ServerPhase};
use agent_decide::cluster::{
    Blocker, ClusterAction, CoordinatorView, OutageLog, PrimaryWalEstimate, blocker, decide,
};
use agent_decide::node::{self, NodeAction};
use pg_formats::TimelineId;
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Debug, PartialEq)]
enum Next {
    Grant(NodeId),
    /// The first node streams from the second.
    Stream(NodeId, NodeId),
    Wait,
}

fn data_id(node: NodeId) -> Option<DataId> {
    u32::try_from(node.0).ok().map(DataId)
}

/// Returns a cluster whose commits wait for `k` of n2 and n3.
fn cluster(mode: SyncMode, k: u32, tags: &[(NodeId, &str, &str)]) -> ClusterState {
    let mut state = serving(mode);
    state.level = FEATURE_LEVEL;
    state.sync = vec![rule(1, N1, k, &[N2, N3]).with_data_ids(data_id)];
    for (node, name, value) in tags {
        let tags = state.tags.entry(*node).or_default();
        tags.insert((*name).to_owned(), (*value).to_owned());
    }
    state
}

fn pledge(node: NodeId, lsn: u64) -> Release {
    Release {
        data: data_id(node),
        ..pledged_at(2, lsn)
    }
}

/// Returns the coordinator's view after n1's server was killed, and each node has pledged with its LSN.
fn pledged<'a>(state: &'a ClusterState, ends: &[(NodeId, u64)]) -> CoordinatorView<'a> {
    let reports = ends
        .iter()
        .map(|(node, lsn)| report(*node, standby(at(2, *lsn), false)));
    let mut view = coordinator_view(N2, state, reports.collect());
    let released: Vec<_> = ends
        .iter()
        .map(|(node, lsn)| (*node, pledge(*node, *lsn)))
        .collect();
    view.memory.round = Some(round(2, &released));
    view.memory.receipt = Some(FenceReceipt {
        epoch: Epoch(1),
        node: N1,
        incarnation: 1,
        clean_end: None,
        data: None,
    });
    view
}

/// Decides, and records a release request as the agent does.
fn next(view: &mut CoordinatorView<'_>) -> Next {
    match decide(view).actions.first() {
        Some(ClusterAction::Propose(Command::ChangeEpoch(change))) => Next::Grant(change.to),
        Some(ClusterAction::AskRelease { catch_up, .. }) => {
            view.memory.catch_up.record_request(*catch_up, view.now);
            catch_up.map_or(Next::Wait, |it| Next::Stream(it.target, it.source))
        }
        _ => Next::Wait,
    }
}

/// Lets time pass, in which every node repeats its report.
fn pass(view: &mut CoordinatorView<'_>, seconds: u64) {
    view.now = view.now.plus(Duration::from_secs(seconds));
    for (at, _) in view.reports.reports.values_mut() {
        *at = view.now;
    }
    view.memory.record_reports(&view.state, &view.reports);
}

fn request_failover(state: &mut ClusterState, to: NodeId, accept_data_loss: bool) {
    let command = Command::RequestFailover {
        request: request("manual"),
        to,
        accept_data_loss,
        at: WallTime(0),
    };
    state.apply(&command).expect("the request is valid");
}

#[test]
fn eligible_standby_catches_up_from_an_ineligible_one() {
    let tagged = |name, value| cluster(SyncMode::Quorum, 1, &[(N3, name, value)]);
    let mut in_maintenance = cluster(SyncMode::Quorum, 1, &[]);
    in_maintenance.maintenance.insert(N3);
    for mut state in [
        tagged("nofailover", "true"),
        tagged("failover_priority", "0"),
        tagged("delay", "1h"),
        in_maintenance,
    ] {
        let far_behind = [(N2, 300), (N3, 1 << 40)];
        assert_eq!(next(&mut pledged(&state, &far_behind)), Next::Stream(N2, N3));
        assert_eq!(
            next(&mut pledged(&state, &[(N2, 400), (N3, 400)])),
            Next::Grant(N2)
        );
        state.level = 3;
        assert_eq!(next(&mut pledged(&state, &far_behind)), Next::Wait);
    }
}

#[test]
fn equal_candidates_do_not_catch_up() {
    let state = cluster(SyncMode::Quorum, 1, &[]);
    assert_eq!(
        next(&mut pledged(&state, &[(N2, 300), (N3, 400)])),
        Next::Grant(N3)
    );
}

#[test]
fn preferred_standby_gets_a_bounded_chance() {
    for (mode, k) in [(SyncMode::Quorum, 1), (SyncMode::Async, 1)] {
        let state = cluster(mode, k, &[(N2, "failover_priority", "5")]);
        let mut view = pledged(&state, &[(N2, 300), (N3, 400)]);
        assert_eq!(next(&mut view), Next::Stream(N2, N3));
        pass(&mut view, 5);
        assert_eq!(next(&mut view), Next::Grant(N3));
        assert_eq!(
            next(&mut pledged(&state, &[(N2, 300), (N3, 1 << 30)])),
            Next::Grant(N3)
        );
    }
}

#[test]
fn stalled_source_is_replaced_and_retried_later() {
    let state = cluster(
        SyncMode::Quorum,
        1,
        &[(N1, "nofailover", "true"), (N3, "nofailover", "true")],
    );
    let mut view = pledged(&state, &[(N1, 500), (N2, 300), (N3, 400)]);
    assert_eq!(next(&mut view), Next::Stream(N2, N1));
    pass(&mut view, 5);
    assert_eq!(next(&mut view), Next::Stream(N2, N3));
    pass(&mut view, 5);
    assert_eq!(next(&mut view), Next::Stream(N2, N1));
}

#[test]
fn manual_failover_waits_while_its_target_advances() {
    let mut state = cluster(SyncMode::Quorum, 1, &[]);
    request_failover(&mut state, N2, true);
    let mut view = pledged(&state, &[(N2, 300), (N3, 1 << 30)]);
    for lsn in 300..320 {
        assert_eq!(next(&mut view), Next::Stream(N2, N3));
        let advanced = report(N2, standby(at(2, lsn), true));
        view.reports.reports.insert(N2, (view.now, advanced.into()));
        pass(&mut view, 2);
    }
    pass(&mut view, 5);
    assert_eq!(next(&mut view), Next::Grant(N2), "the operator accepted the loss");
}

#[test]
fn manual_failover_during_a_long_outage_gets_its_full_time() {
    let mut state = cluster(SyncMode::Quorum, 1, &[]);
    request_failover(&mut state, N2, false);
    let mut view = pledged(&state, &[(N2, 300), (N3, 400)]);
    pass(&mut view, 600);
    // The round is 600 s old when the coordinator first sees the request.
    assert_eq!(next(&mut view), Next::Stream(N2, N3));
    pass(&mut view, 30);
    let actions = decide(&view).actions;
    assert!(
        matches!(
            actions.first(),
            Some(ClusterAction::Propose(Command::DropFailoverRequest { .. }))
        ),
        "{actions:?}"
    );
}

#[test]
fn manual_failover_waits_for_a_restarting_primary_before_it_loses_commits() {
    let mut state = cluster(SyncMode::Async, 0, &[]);
    request_failover(&mut state, N2, true);
    let mut view = pledged(&state, &[(N2, 300), (N3, 300)]);
    let mut pg = down();
    pg.data = data_id(N1);
    view.reports.reports.insert(N1, (NOW, report(N1, pg).into()));
    assert_eq!(next(&mut view), Next::Wait);
    pass(&mut view, 5);
    assert_eq!(next(&mut view), Next::Grant(N2));
}

#[test]
fn failed_takeover_check_only_changes_the_preference() {
    let state = cluster(SyncMode::Quorum, 1, &[]);
    let failed = CheckOutcome::Failed {
        cause: String::new(),
        remedy: String::new(),
    };
    let unknown = CheckOutcome::Unknown { why: String::new() };
    for (outcome, nodes, n3_end, expected) in [
        (&failed, vec![N2], 400, Next::Grant(N3)),
        (&failed, vec![N2], 300, Next::Stream(N3, N2)),
        (&failed, vec![N2, N3], 300, Next::Grant(N2)),
        (&unknown, vec![N2], 400, Next::Grant(N2)),
    ] {
        let mut view = pledged(&state, &[(N2, 400), (N3, n3_end)]);
        for node in nodes {
            let (_, report) = view.reports.reports.get_mut(&node).expect("a report");
            let result = CheckResult {
                check: Check::Tls,
                outcome: outcome.clone(),
            };
            report.readiness = Some(Readiness {
                results: vec![result],
                ..Readiness::default()
            });
        }
        assert_eq!(next(&mut view), expected);
    }
}

#[test]
fn outdated_collations_count_only_against_some_standbys() {
    let state = cluster(SyncMode::Quorum, 1, &[]);
    let (stale, both) = (&[Check::Collations][..], &[Check::Collations, Check::Tls][..]);
    for (on_n2, on_n3, expected) in [(stale, &[][..], N3), (stale, stale, N2), (both, stale, N3)] {
        let mut view = pledged(&state, &[(N2, 400), (N3, 400)]);
        for (node, checks) in [(N2, on_n2), (N3, on_n3)] {
            let (_, report) = view.reports.reports.get_mut(&node).expect("a report");
            let readiness = report.readiness.insert(Readiness::default());
            for check in checks {
                readiness.record(*check, Err(Problem::failed("", "")));
            }
        }
        assert_eq!(next(&mut view), Next::Grant(expected));
    }
}

#[test]
fn target_connects_only_within_the_history_of_the_source_and_before_the_grant() {
    let mut state = cluster(SyncMode::Quorum, 1, &[]);
    // Timelines 6 and 10 both fork from timeline 2.
    for (timeline, fork) in [(6, 500), (10, 400)] {
        let record = EpochRecord {
            timeline: TimelineId(timeline),
            position: Some(at(2, fork)),
            ..state.history[0].clone()
        };
        state.history.push_back(record);
    }
    let catch_up = CatchUp {
        target: N2,
        source: N3,
        end: at(10, 900),
        certified: true,
    };
    for (position, connects) in [
        (at(10, 800), true),
        (at(10, 900), false),
        (at(2, 400), true),
        (at(2, 401), false),
        (at(6, 600), false),
        (at(3, 300), false),
    ] {
        assert_eq!(
            catch_up.upstream(&state, Epoch(2), position).is_some(),
            connects,
            "{position}"
        );
    }
    assert_eq!(
        catch_up.upstream(&state, Epoch(1), at(10, 800)),
        None,
        "a late request"
    );
}

#[test]
fn interrupted_catch_up_ends_before_the_standby_follows() {
    let state = cluster(SyncMode::Quorum, 1, &[]);
    let catch_up = CatchUp {
        target: N2,
        source: N3,
        end: at(2, 400),
        certified: false,
    };
    let mut pg = standby(at(2, 300), true);
    if let Server::Standby(standby) = &mut pg.server {
        standby.upstream = catch_up.upstream(&state, Epoch(2), at(2, 300));
    }
    let actions = node::decide(&node_view(N2, &state, pg)).actions;
    assert!(
        matches!(&actions[..], [NodeAction::Configure { conf, lineage: None }] if conf.upstream.is_none()),
        "{actions:?}"
    );
}

#[test]
fn restarted_delayed_standby_replays_only_if_the_failover_depends_on_it() {
    let new_delay = |k, peers: &[NodeId]| {
        let state = cluster(SyncMode::Quorum, k, &[(N3, "delay", "1h")]);
        let observe = |node| {
            let mut pg = standby(at(2, 300), false);
            pg.data = data_id(node);
            pg
        };
        let mut view = node_view(N3, &state, observe(N3));
        view.pg.server = Server::Starting {
            phase: ServerPhase::Replaying,
        };
        view.pledge = Epoch(2);
        view.conf = Some(node::Conf::without_upstream(&state, N3));
        view.peers = peers
            .iter()
            .map(|node| report(*node, observe(*node)).into())
            .collect();
        match &node::decide(&view).actions[..] {
            [NodeAction::Configure { conf, .. }] if conf.upstream.is_none() => Some(conf.apply_delay_ms),
            [] => None,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(new_delay(1, &[N2]), Some(1));
    assert_eq!(new_delay(2, &[N2]), None, "n2 has every commit");
    assert_eq!(new_delay(1, &[N1, N2]), None, "the old primary has returned");
    assert_eq!(new_delay(1, &[]), None, "no node could be promoted");
}

#[test]
fn async_manual_failover_outlasts_the_crash_recovery_of_the_old_primary() {
    let mut state = cluster(SyncMode::Async, 0, &[]);
    request_failover(&mut state, N2, false);
    let expires = |server: Server| {
        let mut view = pledged(&state, &[(N2, 300), (N3, 300)]);
        let mut pg = down();
        pg.server = server;
        view.reports.reports.insert(N1, (NOW, report(N1, pg).into()));
        // The deadline starts when the coordinator first sees the request.
        pass(&mut view, 0);
        pass(&mut view, 600);
        let actions = decide(&view).actions;
        actions
            .iter()
            .any(|action| matches!(action, ClusterAction::Propose(_)))
    };
    assert!(!expires(Server::STARTUP));
    assert!(expires(Server::Down));
}

#[test]
fn restarted_leader_bounds_an_async_loss_from_the_pledges() {
    let state = cluster(SyncMode::Async, 0, &[]);
    // The other node's clock reads 9 s. It got the primary's last report 5 s ago.
    for (renewed_at, expected) in [(4_200, Next::Grant(N2)), (7_000, Next::Wait)] {
        let mut view = pledged(&state, &[(N2, 300), (N3, 300)]);
        assert_eq!(next(&mut view), Next::Wait);
        let other = PrimaryWalEstimate {
            end: Some(at(2, 400)),
            reported_at: Some(MonoTime(4_000)),
            renewed_at: Some(MonoTime(renewed_at)),
        };
        view.memory.primary_wal.merge(other.report(MonoTime(9_000)), NOW);
        assert_eq!(next(&mut view), expected);
    }
}

fn replace(state: &ClusterState, old: NodeId) -> Command {
    Command::ReplaceMember {
        request: request(&format!("join-{old}")),
        old,
        member: state.members[&old].clone(),
        at: WallTime(0),
    }
}

#[test]
fn degraded_primary_rejoins_with_its_data_directory() {
    let mut state = cluster(SyncMode::Quorum, 0, &[]);
    let Ok(Applied::Member { node: new }) = state.apply(&replace(&state, N1)) else {
        panic!("the primary was not replaced");
    };
    assert_eq!(state.holder, Some(N1), "the new agent must not resume the epoch");
    let start = node::decide(&node_view(new, &state, down())).actions;
    assert!(matches!(start[..], [NodeAction::Start { .. }]), "{start:?}");
    let decide_with = |node: NodeId, data| {
        let mut view = pledged(&state, &[(N2, 300), (N3, 300)]);
        let release = Release {
            data,
            ..pledged_at(2, 400)
        };
        view.memory
            .round
            .as_mut()
            .expect("a round")
            .released
            .insert(node, release);
        next(&mut view)
    };
    assert_eq!(decide_with(new, data_id(N1)), Next::Grant(new));
    assert_eq!(
        decide_with(new, Some(DataId(99))),
        Next::Wait,
        "another data directory"
    );
    assert_eq!(
        decide_with(N1, data_id(N1)),
        Next::Wait,
        "a pledge that the node has forgotten"
    );
}

#[test]
fn replaced_standby_stays_in_the_rule_with_its_data_directory() {
    let mut state = cluster(SyncMode::Quorum, 1, &[]);
    let names = state.synchronous_standby_names(&state.sync[0]);
    let Ok(Applied::Member { node: new }) = state.apply(&replace(&state, N3)) else {
        panic!("the standby was not replaced");
    };
    assert_eq!(state.synchronous_standby_names(&state.sync[0]), names);
    let pledges = BTreeMap::from([(N2, data_id(N2)), (new, data_id(N3))]);
    assert!(state.sync[0].quorum().covered_by(&pledges));
}

#[test]
fn primary_is_not_replaced_with_older_agents_or_before_its_power_off() {
    let (mut old_agents, mut stonith) = (
        cluster(SyncMode::Quorum, 0, &[]),
        cluster(SyncMode::Quorum, 0, &[]),
    );
    old_agents.level = 3;
    stonith.settings.stonith = StonithMode::Required;
    for mut state in [old_agents, stonith] {
        assert_eq!(conflict_id(state.apply(&replace(&state, N1))), "holder-stays");
    }
}

#[test]
fn blocker_names_the_check_and_its_end() {
    let mut state = cluster(SyncMode::Quorum, 1, &[]);
    state.history[0].cause = Cause::Failover;
    let healthy = healthy_holder(N1, 1, primary(at(2, 300), 100, 1, &[(N2, 300)]));
    let view = coordinator_view(N2, &state, vec![healthy, report(N2, standby(at(2, 300), true))]);
    assert_eq!(blocker(&view, &decide(&view)), None);

    let mut view = pledged(&state, &[(N2, 300), (N3, 300)]);
    view.memory.receipt = None;
    view.memory.short_epochs = 3;
    view.memory.epoch_since = Some(MonoTime(NOW.0 - 3_000));
    let found = blocker(&view, &decide(&view)).expect("there is no primary");
    assert_eq!(
        (found.check.id.as_str(), found.remaining),
        ("no-flapping", Some(Duration::from_secs(5)))
    );

    let (mut log, other) = (OutageLog::default(), Blocker::no_raft_leader());
    let blockers = (0..10).map(|second| (second, if second < 8 && second != 3 { &found } else { &other }));
    let logged = blockers.filter(|(second, it)| log.record(Some(it), MonoTime(second * 1_000)).is_some());
    assert_eq!(logged.map(|(second, _)| second).collect::<Vec<_>>(), [1, 6, 9]);
}

#[test]
fn async_switchover_waits_for_the_commits_of_a_killed_primary() {
    for (id, expected) in [("planned", Next::Wait), ("machine-stops", Next::Grant(N2))] {
        let mut state = cluster(SyncMode::Async, 0, &[]);
        let (request, time) = (request(id), WallTime(0));
        let start = Command::StartSwitchover {
            request: request.clone(),
            to: N2,
            at: time,
            keeps_slots: false,
        };
        state.apply(&start).expect("accepted");
        let stop = Command::StopForSwitchover { request, at: time };
        state.apply(&stop).expect("accepted");
        let mut view = pledged(&state, &[(N2, 300), (N3, 300)]);
        let mut killed = down();
        killed.data = data_id(N1);
        view.reports.reports.insert(N1, (NOW, report(N1, killed).into()));
        let estimate = PrimaryWalEstimate {
            end: Some(at(2, 400)),
            reported_at: Some(MonoTime(4_000)),
            renewed_at: Some(MonoTime(4_200)),
        };
        view.memory
            .primary_wal
            .merge(estimate.report(MonoTime(9_000)), NOW);
        pass(&mut view, 600);
        assert_eq!(next(&mut view), expected, "{id}");
    }
}

#[test]
fn a_target_that_cannot_reach_the_most_advanced_node_tries_another() {
    let state = cluster(
        SyncMode::Strict,
        2,
        &[(N1, "nofailover", "true"), (N3, "nofailover", "true")],
    );
    let mut view = pledged(&state, &[(N1, 500), (N2, 300), (N3, 400)]);
    // n2 has another data directory than the one that confirmed commits.
    let round = view.memory.round.as_mut().expect("a round");
    round.released.get_mut(&N2).expect("a pledge").data = Some(DataId(99));
    assert_eq!(next(&mut view), Next::Stream(N2, N1));
    pass(&mut view, 6);
    assert_eq!(next(&mut view), Next::Stream(N2, N3));
}

#[test]
fn leadership_stays_while_the_target_of_a_manual_failover_catches_up() {
    let mut state = cluster(SyncMode::Quorum, 1, &[]);
    request_failover(&mut state, N2, false);
    let mut view = pledged(&state, &[(N2, 300), (N3, 400)]);
    assert_eq!(next(&mut view), Next::Stream(N2, N3));
    let mut hears_n1 = report(N3, standby(at(2, 400), false));
    hears_n1.stranded.insert(N1);
    view.reports.reports.insert(N3, (view.now, hears_n1.into()));
    pass(&mut view, 3);
    assert_eq!(next(&mut view), Next::Stream(N2, N3));
    pass(&mut view, 20);
    assert_eq!(decide(&view).rule, "transfer-leadership");
}

#[test]
fn an_accepted_loss_outlasts_a_stalled_source_despite_a_short_deadline() {
    let mut state = cluster(SyncMode::Quorum, 0, &[]);
    state.settings.switchover_deadline_ms = 2_000;
    request_failover(&mut state, N2, true);
    let mut view = pledged(&state, &[(N2, 300), (N3, 400)]);
    for _ in 0..5 {
        assert_eq!(next(&mut view), Next::Stream(N2, N3));
        pass(&mut view, 1);
    }
    assert_eq!(next(&mut view), Next::Grant(N2));
}

#[test]
fn a_new_raft_leader_does_not_prolong_the_wait_for_a_missing_target() {
    let mut state = cluster(SyncMode::Quorum, 2, &[]);
    request_failover(&mut state, N2, false);
    let mut view = pledged(&state, &[(N1, 400), (N3, 400)]);
    pass(&mut view, 2);
    let is_dropped = [29_000, 30_000].map(|wall| {
        view.wall = WallTime(wall);
        matches!(
            decide(&view).actions.first(),
            Some(ClusterAction::Propose(Command::DropFailoverRequest { .. }))
        )
    });
    assert_eq!(is_dropped, [false, true]);
}
