//! Tests a node's decisions about its server. Each assertion names the decision rule that must fire, and its actions.
//!
//! A failover works as follows. The standbys *pledge* to the next *epoch*, and stop streaming from the old primary. A
//! *grant* then makes one of them the `holder` of that epoch: it may be primary while a majority keeps renewing its
//! lease. A primary that loses its lease is *fenced* (killed), which its agent confirms with a *receipt*. See
//! `docs/safety.md`, sections 2 and 3.
//!
//! The fixtures are:
//!
//! * `serving(mode)`: a cluster in which n1 is the primary of epoch 1. Clearing `promotion` means that n1 has its
//!   grant, but no acknowledged write yet.
//! * `at(timeline, lsn)`: a WAL position.
//! * `primary(position, fork_lsn, epoch, standbys)`: a running primary, with each standby's flush LSN.
//! * `standby(position, is_streaming)`: a running standby.
//! * `rule(epoch, primary, k, members)`: a synchronous rule that makes commits wait for `k` of `members`.
//! * `down()`: a stopped server. `observed(server, control_state, timeline)` also sets its control file.
//!
//! In a view, `holder` is the primary's latest report, and `lease.fenced` is the last epoch that this node has fenced.
//! `memory.client_gate_epoch` is the epoch in which it accepts writes, `memory.diverged` an epoch whose primary's
//! history does not include its data, and `memory.absent_since` the time since which each standby has been missing.
//! `state.granted_at` is the new primary's WAL position at its grant. The action `SetDataAside` renames the data
//! directory so that a new copy can be made.

use crate::fixtures::{
    N1, N2, N3, NOW, at, bootstrapped, configured, down, node_view, observed, primary, report, serving,
    standby,
};
use agent_core::cluster::SlotPlan;
use agent_core::cluster::{Pause, SyncMode, SyncRule};
use agent_core::ids::{DataId, Epoch};
use agent_core::time::{MonoTime, WallTime};
use agent_core::view::Server;
use agent_decide::node::{Conf, NodeAction, NodeView, decide};
use agent_decide::node::{PromotionProgress, PromotionStep, Recovery};
use pg_formats::{ControlState, SystemId, TimelineId};

/// Returns the rule that fires and the variant name of each action.
fn rule_and_actions(view: &NodeView<'_>) -> (String, Vec<String>) {
    let decision = decide(view);
    let names = decision
        .actions
        .iter()
        .map(|action| format!("{action:?}"))
        .map(|text| text.split([' ', '(', '{']).next().unwrap_or_default().to_owned());
    (decision.rule.clone(), names.collect())
}

#[track_caller]
pub(crate) fn assert_decides(view: &NodeView<'_>, rule: &str, actions: &[&str]) {
    let (fired, actual) = rule_and_actions(view);
    assert_eq!(fired, rule);
    assert_eq!(actual, actions);
}

/// Returns the configuration of a primary whose `synchronous_standby_names` is `names`.
pub(crate) fn writable_conf(names: &str) -> Conf {
    Conf {
        upstream: None,
        slot: None,
        missed_wal_end: None,
        synchronous_standby_names: names.to_owned(),
        synchronous_slots: ["pgctl_n2_2", "pgctl_n3_3"].map(str::to_owned).into(),
        slot_budget_bytes: 16 << 30,
        refuse_clients: false,
        login_block: None,
        standby_cluster: false,
        apply_delay_ms: 0,
        settings: Default::default(),
    }
}

#[test]
fn foreign_data_directory_is_left_untouched() {
    let state = serving(SyncMode::Quorum);
    let mut pg = down();
    pg.control.as_mut().expect("has data").system_id = SystemId(7);
    assert_decides(&node_view(N2, &state, pg), "foreign-data", &[]);
}

#[test]
fn the_creator_creates_and_the_others_wait() {
    let mut state = bootstrapped(SyncMode::Quorum);
    state.creator = Some(N1);
    let empty = || observed(Server::NoData, ControlState::ShutDown, 1);
    assert_decides(
        &node_view(N1, &state, empty()),
        "create-the-database",
        &["CreateDatabase"],
    );
    assert_decides(&node_view(N2, &state, empty()), "another-node-creates", &[]);
}

#[test]
fn restores_externally_changed_sync_setting() {
    let state = serving(SyncMode::Quorum);
    let mut view = node_view(N1, &state, primary(at(2, 300), 100, 1, &[(N2, 300), (N3, 300)]));
    configured(&mut view, writable_conf("ANY 1 (\"n2_e1\", \"n3_e1\")"));
    view.memory.client_gate_epoch = Some(Epoch(1));
    assert_decides(&view, "primary-serves", &[]);
    if let Server::Primary(primary) = &mut view.pg.server {
        primary.synchronous_standby_names = String::new();
    }
    assert_decides(&view, "configure-primary", &["Configure"]);
}

#[test]
fn a_standby_becomes_primary_only_with_a_valid_lease() {
    let mut state = serving(SyncMode::Quorum);
    state.promotion = None;
    let mut view = node_view(N1, &state, standby(at(1, 100), false));
    configured(&mut view, writable_conf("ANY 1 (\"n2_e1\", \"n3_e1\")"));
    assert_decides(&view, "promote", &["Promote"]);
    view.lease.valid = false;
    assert_decides(&view, "no-lease-yet", &[]);
    view.lease.valid = true;
    view.lease.epoch = Epoch(0);
    assert_decides(&view, "no-lease-yet", &[]);
}

#[test]
fn rule_is_unsatisfiable_until_promotion() {
    let mut state = serving(SyncMode::Async);
    state.promotion = None;
    let view = node_view(N1, &state, standby(at(1, 100), false));
    let NodeAction::Promote { conf, .. } = decide(&view).actions.remove(0) else {
        panic!("expected a Promote action");
    };
    assert_ne!(conf.synchronous_standby_names, SyncRule::unsatisfiable());
    let progress = PromotionProgress {
        applied: None,
        slots: None,
        recovery: Recovery::Running,
    };
    let Some(PromotionStep::Configure(first)) = progress.next_step(&conf) else {
        panic!("expected a Configure step");
    };
    assert_eq!(first.synchronous_standby_names, SyncRule::unsatisfiable());
}

#[test]
fn a_restarted_agent_does_not_release_consumers_during_a_promotion() {
    let mut state = serving(SyncMode::Quorum);
    state.promotion = None;
    let view = node_view(N1, &state, standby(at(1, 100), false));
    let NodeAction::Promote { conf, .. } = decide(&view).actions.remove(0) else {
        panic!("expected a Promote action");
    };
    for recovery in [Recovery::Running, Recovery::Ending] {
        let slots = Some(SlotPlan {
            has_failover_slot: true,
            ..SlotPlan::default()
        });
        let progress = PromotionProgress {
            applied: None,
            slots,
            recovery,
        };
        let Some(PromotionStep::Configure(first) | PromotionStep::EndRecovery(first)) =
            progress.next_step(&conf)
        else {
            panic!("expected a step that configures the server");
        };
        assert_eq!(
            first.synchronous_slots,
            [state.slot_name(N2), state.slot_name(N3)]
        );
    }
}

#[test]
fn a_holder_that_lost_wal_since_its_grant_is_not_promoted() {
    let mut state = serving(SyncMode::Quorum);
    state.promotion = None;
    state.timeline = pg_formats::TimelineId(3);
    state.granted_at = Some(at(2, 300));
    let view = node_view(N1, &state, standby(at(2, 299), false));
    assert_decides(&view, "behind-its-grant", &["Fence"]);
}

#[test]
fn demoted_primary_needs_new_epoch() {
    let state = serving(SyncMode::Quorum);
    assert_decides(
        &node_view(N1, &state, standby(at(2, 300), false)),
        "promoted-once-already",
        &["Fence"],
    );
}

#[test]
fn a_primary_whose_server_died_gives_its_receipt() {
    let state = serving(SyncMode::Quorum);
    assert_decides(&node_view(N1, &state, down()), "server-died", &["Fence"]);
}

#[test]
fn after_the_fence_the_server_starts_as_a_standby_and_waits() {
    let state = serving(SyncMode::Quorum);
    let mut view = node_view(N1, &state, down());
    view.lease.fenced = Epoch(1);
    assert_decides(&view, "start-to-be-promoted", &["Start"]);
    if let Some(NodeAction::Start { conf }) = decide(&view).actions.pop() {
        view.conf = Some(conf);
    }
    view.pg = standby(at(2, 300), false);
    assert_decides(&view, "needs-a-new-epoch", &[]);
}

/// `adopting` means waiting for a lease for a primary that is already running.
#[test]
fn fences_primary_whose_lease_is_not_confirmed() {
    let state = serving(SyncMode::Quorum);
    let mut view = node_view(N1, &state, primary(at(2, 300), 100, 1, &[]));
    view.lease.valid = false;
    assert_decides(&view, "adopting", &[]);
    view.memory.adopting_since = Some(NOW);
    assert_decides(&view, "adopting", &[]);
    view.memory.adopting_since = Some(MonoTime(NOW.0 - 2_000));
    assert_decides(&view, "adoption-failed", &["Fence"]);
    // The guard (a separate process) kills the server at the previous agent's deadline, so this agent can wait longer.
    view.lease.inherited = true;
    assert_decides(&view, "adopting", &[]);
    view.memory.adopting_since = Some(MonoTime(NOW.0 - 10_000));
    assert_decides(&view, "adoption-failed", &["Fence"]);
}

#[test]
fn fences_writable_server_without_epoch() {
    let state = serving(SyncMode::Quorum);
    let view = node_view(N2, &state, primary(at(1, 300), 50, 0, &[]));
    assert_decides(&view, "writable-without-the-epoch", &["Fence", "MarkDiverged"]);
}

#[test]
fn ungranted_writes_are_marked_then_rewound() {
    let state = serving(SyncMode::Quorum);
    let mut view = node_view(N2, &state, down());
    let control = view.pg.control.as_mut().expect("the server has a control file");
    (control.state, control.timeline) = (ControlState::InProduction, TimelineId(3));
    assert_decides(&view, "written-without-a-grant", &["MarkDiverged"]);
    // Once marked, the data is rewound. `lineage` is the epoch whose timeline history is known to include the node's
    // data.
    view.pg.diverged = Some("pg_promote".to_owned());
    view.memory.lineage = Some(Epoch(1));
    view.holder = Some(report(N1, primary(at(2, 400), 150, 1, &[])).into());
    assert_decides(&view, "rewind", &["Rewind"]);
    assert_eq!(view.pg.position(), None);
}

#[test]
fn ungranted_writes_on_granted_timeline_force_reinit() {
    let mut state = serving(SyncMode::Quorum);
    let mut next = state.history[0].clone();
    (next.epoch, next.timeline) = (Epoch(2), TimelineId(3));
    state.history.push_back(next);
    let mut view = node_view(N2, &state, down());
    // An operator removed `standby.signal` and started the server, which then wrote on the cluster's own timeline.
    let control = view.pg.control.as_mut().expect("the server has a control file");
    (control.state, control.timeline) = (ControlState::InProduction, state.timeline);
    view.pg.diverged = Some("it was writable".to_owned());
    view.holder = Some(report(N1, primary(at(2, 400), 150, 1, &[])).into());
    assert_decides(&view, "set-data-aside", &["SetDataAside"]);
    // The server was promoted manually twice, and the first promotion took the timeline number that was granted next.
    view.memory.lineage = Some(Epoch(1));
    view.pg
        .control
        .as_mut()
        .expect("the server has a control file")
        .timeline = TimelineId(4);
    assert_decides(&view, "set-data-aside", &["SetDataAside"]);
}

#[test]
fn waits_for_unknown_grant_before_marking_diverged() {
    let state = serving(SyncMode::Quorum);
    let mut view = node_view(N2, &state, down());
    view.pg
        .control
        .as_mut()
        .expect("the server has a control file")
        .state = ControlState::InProduction;
    // The node pledged to epoch 2, was granted it, and restarted with the state of epoch 1.
    view.pledge = Epoch(2);
    assert_decides(&view, "wait-for-the-newest-epoch", &[]);
    view.pg = primary(at(3, 300), 250, 2, &[]);
    assert_decides(&view, "writable-without-the-epoch", &["Fence"]);
}

#[test]
fn unstarted_copy_is_not_diverged() {
    let state = serving(SyncMode::Quorum);
    let mut view = node_view(N2, &state, down());
    view.pg
        .control
        .as_mut()
        .expect("the server has a control file")
        .state = ControlState::InProduction;
    // The data is a copy that has never been started, so its control file is still the primary's.
    view.pg.unrecovered = true;
    assert_decides(&view, "start-to-compare", &["Start"]);
}

#[test]
fn crash_before_first_checkpoint_is_not_divergence() {
    let state = serving(SyncMode::Quorum);
    let mut pg = down();
    pg.control
        .as_mut()
        .expect("the server has a control file")
        .timeline = TimelineId(1);
    assert_decides(&node_view(N1, &state, pg), "server-died", &["Fence"]);
}

#[test]
fn pledged_standby_disconnects_from_upstream() {
    let state = serving(SyncMode::Quorum);
    let mut view = node_view(N2, &state, standby(at(2, 300), true));
    view.pledge = Epoch(2);
    assert_decides(&view, "cut-off-as-pledged", &["Configure"]);
}

/// The standby is at LSN 150, but the new timeline forked at 100. If the rewind fails, the standby gets a new copy.
#[test]
fn standby_ahead_of_the_new_primary_is_rewound() {
    let mut state = serving(SyncMode::Quorum);
    state.granted_at = Some(at(1, 100));
    let mut view = node_view(N2, &state, standby(at(1, 150), false));
    assert_decides(&view, "compare-with-the-primary", &[]);
    view.holder = Some(report(N1, primary(at(2, 300), 100, 1, &[])).into());
    assert_decides(&view, "stop-to-rewind", &["StopDiverged"]);
    view.pg = observed(Server::Down, ControlState::ShutDownInRecovery, 1);
    view.memory.diverged = Some(Epoch(1));
    assert_decides(&view, "rewind", &["Rewind"]);
    view.memory.rewind_failed = Some(Epoch(1));
    assert_decides(&view, "set-data-aside", &["SetDataAside"]);
    view.pg = observed(Server::NoData, ControlState::ShutDown, 1);
    assert_decides(&view, "copy-from-primary", &["Copy"]);
}

#[test]
fn standby_before_fork_follows_without_rewind() {
    let mut state = serving(SyncMode::Quorum);
    state.granted_at = Some(at(1, 100));
    let mut view = node_view(N2, &state, standby(at(1, 100), false));
    assert_decides(&view, "follow", &["Configure"]);
    view.pg = standby(at(1, 90), false);
    view.holder = Some(report(N1, primary(at(2, 300), 100, 1, &[])).into());
    assert_decides(&view, "follow", &["Configure"]);
}

#[test]
fn rewind_waits_for_checkpoint_on_new_primary() {
    let state = serving(SyncMode::Quorum);
    let mut view = node_view(N2, &state, down());
    view.memory.diverged = Some(Epoch(1));
    let mut new_primary = primary(at(2, 300), 100, 1, &[]);
    new_primary.control.as_mut().expect("has data").timeline = pg_formats::TimelineId(1);
    view.holder = Some(report(N1, new_primary).into());
    assert_decides(&view, "wait-to-rewind", &[]);
}

#[test]
fn strict_mode_copies_before_first_commit() {
    let mut state = serving(SyncMode::Strict);
    state.promotion = None;
    let mut view = node_view(N2, &state, observed(Server::NoData, ControlState::ShutDown, 1));
    view.holder = Some(report(N1, primary(at(2, 300), 100, 1, &[])).into());
    assert_decides(&view, "copy-from-primary", &["Copy"]);
}

#[test]
fn nothing_is_copied_from_a_server_on_an_older_timeline() {
    let mut state = serving(SyncMode::Quorum);
    state.timeline = pg_formats::TimelineId(3);
    let mut view = node_view(N2, &state, observed(Server::NoData, ControlState::ShutDown, 1));
    view.holder = Some(report(N1, primary(at(2, 300), 100, 1, &[])).into());
    assert_decides(&view, "wait-for-a-source", &[]);
}

#[test]
fn a_paused_cluster_does_not_start_servers() {
    let mut state = serving(SyncMode::Quorum);
    state.pause = Some(Pause {
        reason: "a test".to_owned(),
        since: WallTime(0),
        until: None,
    });
    assert_decides(&node_view(N2, &state, down()), "paused", &[]);
}

#[test]
fn partially_rewound_data_is_never_started() {
    // Check three nodes in turn: the one that bootstraps the cluster, a standby, and a node that was just granted an
    // epoch.
    let mut bootstrapping = bootstrapped(SyncMode::Quorum);
    bootstrapping.creator = Some(N1);
    let mut view = node_view(N1, &bootstrapping, down());
    view.memory.rewind_incomplete = true;
    assert_decides(&view, "data-broken", &[]);
    let state = serving(SyncMode::Quorum);
    let mut view = node_view(N2, &state, down());
    view.memory.rewind_incomplete = true;
    assert_decides(&view, "wait-for-a-source", &[]);
    let mut granted = serving(SyncMode::Quorum);
    granted.promotion = None;
    granted.timeline = pg_formats::TimelineId(3);
    let mut view = node_view(N1, &granted, down());
    view.memory.rewind_incomplete = true;
    assert_decides(&view, "holder-cannot-start", &["Fence"]);
    view.lease.fenced = Epoch(1);
    assert_decides(&view, "data-broken", &[]);
}

#[test]
fn fences_holder_whose_server_cannot_start() {
    let mut state = serving(SyncMode::Quorum);
    state.promotion = None;
    state.timeline = pg_formats::TimelineId(3);
    let mut view = node_view(N1, &state, down());
    assert_decides(&view, "start-to-be-promoted", &["Start"]);
    view.memory.job_failed_at = Some(NOW);
    assert_decides(&view, "holder-cannot-start", &["Fence"]);
}

/// `start-to-complete` starts the server in order to fetch the WAL that its data needs to become consistent.
#[test]
fn rewound_standby_gets_wal_from_successor() {
    let mut state = serving(SyncMode::Quorum);
    state.timeline = pg_formats::TimelineId(3);
    // The data needs WAL of timeline 2 up to LSN 200.
    let needing_wal = |server| {
        let mut pg = observed(server, ControlState::InArchiveRecovery, 2);
        pg.control.as_mut().expect("has data").min_recovery = pg_formats::Lsn(200);
        pg
    };
    let mut view = node_view(N2, &state, needing_wal(Server::Down));
    view.memory.needs_wal = true;
    assert_decides(&view, "compare-with-the-primary", &[]);

    let primary_forked_at = |lsn| Some(report(N1, primary(at(3, 300), lsn, 1, &[])));
    view.holder = primary_forked_at(250).map(Into::into);
    assert_decides(&view, "start-to-complete", &["Start"]);
    // The server was started without an upstream or for a lost primary. It accepts no connections yet, so it must be
    // restarted to change that.
    view.pg = needing_wal(Server::STARTUP);
    assert_decides(&view, "stop-to-complete", &["Stop"]);

    // The missing WAL was lost with the rewind source. A second rewind would not detect the pages already copied.
    view.holder = primary_forked_at(150).map(Into::into);
    view.memory.diverged = Some(Epoch(1));
    assert_decides(&view, "stop-to-complete", &["Stop"]);
    view.pg = needing_wal(Server::Down);
    assert_decides(&view, "set-data-aside", &["SetDataAside"]);

    // A pledge to the next epoch also applies here.
    view.holder = primary_forked_at(250).map(Into::into);
    view.memory.diverged = None;
    view.pledge = Epoch(2);
    assert_decides(&view, "pledged", &[]);
}

#[test]
fn a_rewound_standby_is_not_restarted_when_its_data_directory_gets_an_id() {
    let mut state = serving(SyncMode::Quorum);
    for rule in &mut state.sync {
        rule.data = [(N2, DataId(2)), (N3, DataId(3))].into();
    }
    assert!(state.uses_data_ids());
    let mut view = node_view(
        N2,
        &state,
        observed(Server::Down, ControlState::InArchiveRecovery, state.timeline.0),
    );
    (view.memory.needs_wal, view.memory.lineage, view.pg.data) = (true, Some(state.epoch), None);
    let decision = agent_decide::node::decide(&view);
    let [agent_decide::node::NodeAction::Start { conf }] = decision.actions.as_slice() else {
        panic!("{decision:?}");
    };
    (view.conf, view.pg.server, view.pg.data) = (Some(conf.clone()), Server::STARTUP, Some(DataId(7)));
    assert_decides(&view, "server-starting", &[]);
}

#[test]
fn a_former_primary_that_was_started_manually_is_closed() {
    let state = serving(SyncMode::Quorum);
    let mut view = node_view(N1, &state, standby(at(2, 300), false));
    view.lease.fenced = state.epoch;
    view.conf = Some(writable_conf(""));
    let Some(NodeAction::Configure { conf, .. }) = decide(&view).actions.pop() else {
        panic!("the server is not configured");
    };
    assert!(conf.refuse_clients);
    view.conf = Some(conf);
    assert!(decide(&view).actions.is_empty() && view.upkeep().close_port);
}
