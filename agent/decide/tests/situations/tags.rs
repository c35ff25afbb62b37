//! Tests node tags (failover priority, synchronous membership, cascading replication) and timed pauses.
//!
//! In the fixtures, n1 is the primary (the `holder`) of epoch 1, its first term, and `at(timeline, lsn)` is a WAL
//! position. `primary` takes a position, the LSN at which its timeline forked, an epoch and each standby's flush LSN.
//! `standby` takes a position and whether it is streaming. A feature level is the protocol version of all agents.

use crate::fixtures::{
    N1, N2, N3, SYSTEM, at, bootstrapped, coordinator_view, down, healthy_holder, node_view, planned_target,
    pledged_at, primary, report, request, round, serving, standby,
};
use agent_core::cluster::{ClusterState, Command, FEATURE_LEVEL, Release, SyncMode, SyncSite};
use agent_core::ids::{DataId, NodeId};
use agent_core::time::WallTime;
use agent_core::view::{ClusterView, FenceReceipt, NodeReport, Server, Upstream};
use agent_decide::cluster::{ClusterAction, CoordinatorView};
use agent_decide::node::{Conf, NodeAction};
use std::collections::{BTreeMap, BTreeSet};

/// Returns a cluster with these tags, each given as (node, name, value), at a feature level that supports them.
fn tagged(tags: &[(NodeId, &str, &str)]) -> ClusterState {
    let mut state = serving(SyncMode::Quorum);
    state.level = 2;
    for (index, (node, name, value)) in tags.iter().enumerate() {
        let command = Command::TagMember {
            request: request(&format!("tag{index}")),
            node: *node,
            tags: BTreeMap::from([((*name).to_owned(), Some((*value).to_owned()))]),
            at: WallTime(0),
        };
        state.apply(&command).expect("a tag");
    }
    state
}

/// Returns the reply in which `node` gives up the old epoch before a failover, with its WAL ending at `lsn`.
fn pledge(node: NodeId, lsn: u64) -> (NodeId, Release) {
    let release = Release {
        data: Some(DataId(u32::try_from(node.0).expect("the node ID fits in u32"))),
        ..pledged_at(2, lsn)
    };
    (node, release)
}

/// Returns the node that is promoted after n1's server was stopped and the nodes in `released` have replied.
fn successor(state: &ClusterState, released: &[(NodeId, Release)]) -> NodeId {
    successor_among(
        state,
        released,
        [N2, N3].map(|node| report(node, standby(at(2, 300), false))),
    )
}

/// Like `successor`, with these status reports of n2 and n3.
fn successor_among(state: &ClusterState, released: &[(NodeId, Release)], reports: [NodeReport; 2]) -> NodeId {
    let mut view: CoordinatorView<'_> = coordinator_view(N2, state, reports.to_vec());
    // The coordinator knows that n1's server has stopped, and has collected the replies for epoch 2.
    view.memory.receipt = Some(FenceReceipt {
        epoch: state.epoch,
        node: N1,
        incarnation: 1,
        clean_end: None,
        data: None,
    });
    view.memory.round = Some(round(2, released));
    let decision = agent_decide::cluster::decide(&view);
    match decision.actions.first() {
        Some(ClusterAction::Propose(Command::ChangeEpoch(change))) => change.to,
        other => panic!("no grant: {other:?}, {:?}", decision.reasons),
    }
}

#[test]
fn priority_wins_only_without_commit_loss() {
    let preferred = tagged(&[(N3, "failover_priority", "5")]);
    assert_eq!(successor(&preferred, &[pledge(N2, 300), pledge(N3, 300)]), N3);
    assert_eq!(
        successor(&preferred, &[pledge(N2, 301), pledge(N3, 300)]),
        N2,
        "only n2 may have the last commit"
    );
    let mut asynchronous = preferred;
    asynchronous.settings.sync_mode = SyncMode::Async;
    assert_eq!(
        successor(&asynchronous, &[pledge(N2, 301), pledge(N3, 300)]),
        N2,
        "priority must not cause a loss, even within max_lag_bytes"
    );
    assert_eq!(successor(&tagged(&[]), &[pledge(N2, 300), pledge(N3, 300)]), N2);
}

#[test]
fn logical_slots_outrank_priority_but_not_commits() {
    let preferred = tagged(&[(N3, "failover_priority", "5")]);
    let n3_lacks_slot = || {
        let mut pg = standby(at(2, 300), false);
        pg.missing_slots.names.push("reader".to_owned());
        [report(N2, standby(at(2, 300), false)), report(N3, pg)]
    };
    assert_eq!(
        successor_among(&preferred, &[pledge(N2, 300), pledge(N3, 300)], n3_lacks_slot()),
        N2
    );
    assert_eq!(
        successor_among(&preferred, &[pledge(N2, 300), pledge(N3, 301)], n3_lacks_slot()),
        N3,
        "only n3 may have the last commit"
    );
}

/// Returns the synchronous set that the primary chooses when all standbys are caught up.
pub fn chosen_sync_set(state: &ClusterState) -> BTreeSet<NodeId> {
    // The primary runs with the current rule and accepts writes, so it only has to decide whether to change the set.
    let pg = primary(at(2, 300), 100, 1, &[(N2, 300), (N3, 300)]);
    let mut view = node_view(N1, state, pg);
    let conf = Conf {
        synchronous_standby_names: state.synchronous_standby_names(state.sync_rule().expect("a rule")),
        synchronous_slots: state.synchronous_slots(),
        ..Conf::without_upstream(state, N1)
    };
    crate::fixtures::configured(&mut view, conf);
    view.memory.client_gate_epoch = Some(state.epoch);
    let decision = agent_decide::node::decide(&view);
    match decision.actions.first() {
        Some(NodeAction::Propose(Command::SyncBegin { rule, .. })) => rule.members.clone(),
        None => state.sync_rule().expect("a rule").members.clone(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn sync_set_respects_nosync_and_site_tags() {
    let both = BTreeSet::from([N2, N3]);
    assert_eq!(chosen_sync_set(&tagged(&[])), both);
    assert_eq!(
        chosen_sync_set(&tagged(&[(N3, "nosync", "true")])),
        BTreeSet::from([N2])
    );
    let mut sites = tagged(&[(N1, "site", "east"), (N2, "site", "east"), (N3, "site", "west")]);
    assert_eq!(chosen_sync_set(&sites), both);
    sites.settings.sync_site = SyncSite::Other;
    assert_eq!(chosen_sync_set(&sites), BTreeSet::from([N3]));
    let one_site = tagged(&[(N1, "site", "east"), (N2, "site", "east")]);
    assert_eq!(
        chosen_sync_set(&one_site),
        both,
        "local standbys are used if no other site has one"
    );
}

/// Returns n3's upstream host and apply delay, given n2's report.
fn upstream_and_delay_of_n3(state: &ClusterState, n2_report: NodeReport) -> (String, u64) {
    let mut view = node_view(N3, state, standby(at(2, 300), true));
    view.holder = Some(healthy_holder(N1, 1, primary(at(2, 300), 100, 1, &[(N2, 300)])).into());
    view.peers = vec![n2_report.into()];
    let decision = agent_decide::node::decide(&view);
    match decision.actions.first() {
        Some(NodeAction::Configure { conf, .. }) => {
            let upstream = conf.upstream.as_ref().expect("the server has an upstream");
            (upstream.host.clone(), conf.apply_delay_ms)
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn cascades_only_while_upstream_standby_streams() {
    // While n2 streams from the primary, n3 streams from n2.
    let state = tagged(&[(N3, "replicatefrom", "n2"), (N3, "delay", "2h")]);
    let mut n2_server = standby(at(2, 300), true);
    if let Server::Standby(standby) = &mut n2_server.server {
        standby.upstream = Some(Upstream {
            host: "n1".to_owned(),
            port: 5432,
            application_name: state.application_name(N2, state.epoch, None),
            // The upstream's certificate is not verified, and the upstream is a node of this cluster.
            certified: false,
            outside: false,
        });
    }
    // The tag's two hours, in milliseconds.
    let delay = 2 * 3_600_000;
    assert_eq!(
        upstream_and_delay_of_n3(&state, report(N2, n2_server.clone())),
        ("n2".to_owned(), delay)
    );
    // In strict mode, also only while enough other standbys confirm commits.
    let mut strict = state.clone();
    strict.settings.sync_mode = SyncMode::Strict;
    for (standbys, source) in [(1, "n2"), (2, "n1")] {
        strict.settings.sync_standbys = standbys;
        assert_eq!(
            upstream_and_delay_of_n3(&strict, report(N2, n2_server.clone())).0,
            source
        );
    }
    // Once n2 stops streaming, n3 falls back to the primary.
    let cut_off = report(N2, standby(at(2, 300), false));
    assert_eq!(
        upstream_and_delay_of_n3(&state, cut_off),
        ("n1".to_owned(), delay)
    );
}

#[test]
fn a_pause_ends_at_its_time_even_without_a_primary() {
    let mut state = tagged(&[]);
    let until = Some(WallTime(5_000));
    for command in [
        Command::Pause {
            request: request("pause"),
            reason: "a new switch".to_owned(),
            at: WallTime(0),
            until,
        },
        Command::Maintenance {
            request: request("maintenance"),
            node: N2,
            on: true,
            at: WallTime(0),
            until,
        },
    ] {
        state.apply(&command).expect("the command is accepted");
    }
    let proposal_at = |state: &ClusterState, now: u64| {
        let mut view = coordinator_view(N3, state, Vec::new());
        view.wall = WallTime(now);
        match agent_decide::cluster::decide(&view).actions.first() {
            Some(ClusterAction::Propose(command)) => Some(command.clone()),
            _ => None,
        }
    };
    assert_eq!(proposal_at(&state, 4_999), None);
    // The pause and the maintenance each end with a command of their own.
    for _ in 0..2 {
        let command = proposal_at(&state, 5_000).expect("the pause or the maintenance expires");
        state.apply(&command).expect("the command is accepted");
    }
    assert!(state.pause.is_none() && state.maintenance.is_empty() && state.maintenance_until.is_empty());
    assert!(!matches!(
        proposal_at(&state, 5_000),
        Some(Command::Resume { .. } | Command::Maintenance { .. } | Command::ExpirePause { .. })
    ));
}

#[test]
fn rewinds_standby_that_followed_manual_promotion() {
    let state = tagged(&[(N3, "replicatefrom", "n2")]);
    // No epoch reserved timeline 3, so it stems from a manual promotion.
    let mut view = node_view(N3, &state, standby(at(3, 350), false));
    // The rewind is due although n3's data was earlier found to be in the primary's timeline history.
    view.memory.lineage = Some(state.epoch);
    view.holder = Some(healthy_holder(N1, 1, primary(at(2, 300), 100, 1, &[])).into());
    let decision = agent_decide::node::decide(&view);
    let [NodeAction::StopDiverged { .. }] = decision.actions.as_slice() else {
        panic!("{decision:?}");
    };
}

#[test]
fn rejects_switchover_to_nosync_node() {
    let state = tagged(&[(N3, "nosync", "true")]);
    let reports = ClusterView::default();
    let result = planned_target(&state, &reports, Some(N3));
    assert_eq!(result.map(|_| ()).unwrap_err().id, "not-in-the-synchronous-set");
}

#[test]
fn a_time_zone_in_a_schedule_requires_level_3() {
    for (level, accepted) in [(2, false), (3, true)] {
        let mut state = serving(SyncMode::Quorum);
        state.level = level;
        let mut settings = Box::new(state.settings.clone());
        // No host has this zone: `apply` must not look it up.
        settings.backup_schedule = "0 2 * * * Mars/Olympus".to_owned();
        let command = Command::ChangeSettings {
            request: request("zone"),
            settings,
            at: WallTime(0),
            by: String::new(),
        };
        assert_eq!(state.apply(&command).is_ok(), accepted, "level {level}");
    }
}

/// Returns a cluster that has no primary yet, in which n1 has `nofailover` set.
fn before_bootstrap() -> ClusterState {
    let mut state = bootstrapped(SyncMode::Quorum);
    state.level = FEATURE_LEVEL;
    state.members.get_mut(&N1).expect("a member").nofailover = true;
    state
}

#[test]
fn bootstrap_prefers_a_node_that_may_be_promoted() {
    let state = before_bootstrap();
    let empty = |node| {
        let mut pg = down();
        (pg.server, pg.control) = (Server::NoData, None);
        report(node, pg)
    };
    let view = coordinator_view(N1, &state, [N1, N2, N3].map(empty).to_vec());
    let actions = agent_decide::cluster::decide(&view).actions;
    assert!(
        matches!(
            actions[..],
            [ClusterAction::Propose(Command::ChooseCreator { node: N2, .. })]
        ),
        "{actions:?}"
    );
}

#[test]
fn a_nofailover_node_with_the_only_data_becomes_the_first_primary() {
    let mut state = before_bootstrap();
    (state.creator, state.system_id) = (Some(N1), Some(SYSTEM));
    let view = coordinator_view(N1, &state, vec![report(N1, standby(at(1, 100), false))]);
    assert_eq!(agent_decide::cluster::decide(&view).rule, "first-epoch");
}
