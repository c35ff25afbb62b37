//! Tests standbys that do not stream. Each cause has its own remedy, and only one requires a new copy.

use crate::fixtures::{N1, N2, NOW, at, down, node_view, observed, primary, report, serving, standby};
use agent_core::cluster::{ClusterState, SyncMode};
use agent_core::decide::Decision;
use agent_core::decide::node::{NodeAction, NodeView, decide};
use agent_core::ids::Epoch;
use agent_core::not_streaming::{Answer, NotStreaming, Outdated, Replays, Slot};
use agent_core::pg::{ControlState, Lsn, SystemId};
use agent_core::time::MonoTime;
use agent_core::view::Server;

/// Returns the view of n2, which is configured to follow n1 but has not streamed for `seconds`.
fn silent<'a>(state: &'a ClusterState, seconds: u64, found: NotStreaming) -> NodeView<'a> {
    let mut view = node_view(N2, state, standby(at(2, 250), false));
    view.holder = Some(report(N1, primary(at(2, 300), 100, 1, &[])).into());
    view.memory.lineage = Some(Epoch(1));
    let follow = decide(&view).actions;
    let [NodeAction::Configure { conf, .. }] = follow.as_slice() else {
        panic!("it is to follow first: {follow:?}");
    };
    view.conf = Some(conf.clone());
    view.memory.not_streaming_since = Some(MonoTime(NOW.0 - seconds * 1_000));
    view.pg.not_streaming = Some(found);
    view
}

fn answer(answer: Answer) -> NotStreaming {
    NotStreaming {
        answer: Some(answer),
        ..NotStreaming::default()
    }
}

fn refused(sqlstate: &str) -> NotStreaming {
    let sqlstate = sqlstate.to_owned();
    let why = "FATAL".to_owned();
    answer(Answer::Refused { sqlstate, why })
}

fn waits(event: &str) -> NotStreaming {
    NotStreaming {
        replay_waits: Some(event.to_owned()),
        ..answer(Answer::Streams)
    }
}

fn slot(slot: Slot) -> NotStreaming {
    NotStreaming {
        slot: Some(slot),
        ..answer(Answer::Streams)
    }
}

fn removed(elsewhere: Option<bool>) -> NotStreaming {
    let file = "000000020000000000000003".to_owned();
    answer(Answer::WalRemoved { file, elsewhere })
}

/// Returns the ID of the first reason and the kind of action.
fn said(decision: &Decision<NodeAction>) -> (&str, &str) {
    let id = decision.reasons.first().map_or("", |reason| reason.id.as_str());
    let action = match decision.actions.as_slice() {
        [] => "wait",
        [NodeAction::Stop] => "restart",
        [NodeAction::StopDiverged { .. }] => "rewind",
        [NodeAction::SetDataAside { .. }] => "copy",
        other => panic!("{other:?}"),
    };
    (id, action)
}

#[test]
fn each_cause_has_its_mend_and_only_wal_that_is_nowhere_means_a_copy() {
    let unreachable = Answer::Unreachable {
        why: "Connection refused".to_owned(),
    };
    let unwilling = Answer::Unwilling {
        sqlstate: "XX000".to_owned(),
        why: "ahead of the flush position".to_owned(),
    };
    let outdated = NotStreaming {
        outdated: Some(Outdated {
            runs: 150_017,
            installed: 150_018,
        }),
        ..answer(Answer::Streams)
    };
    let table = [
        (
            "a changed password",
            refused("28P01"),
            "primary-admits-standby",
            "wait",
        ),
        (
            "no line in pg_hba.conf",
            refused("28000"),
            "primary-admits-standby",
            "wait",
        ),
        (
            "a role without REPLICATION",
            refused("42501"),
            "primary-admits-standby",
            "wait",
        ),
        (
            "no walsender is free",
            refused("53300"),
            "primary-has-room",
            "wait",
        ),
        ("it starts", refused("57P03"), "primary-is-reached", "wait"),
        ("no network", answer(unreachable), "primary-is-reached", "wait"),
        (
            "another server at its address",
            answer(Answer::Foreign {
                system_id: SystemId(7),
            }),
            "primary-is-of-this-cluster",
            "wait",
        ),
        (
            "its own delay",
            waits("RecoveryApplyDelay"),
            "replay-goes-on",
            "wait",
        ),
        ("paused", waits("RecoveryPause"), "replay-goes-on", "wait"),
        (
            "a query in the way",
            waits("RecoveryConflictSnapshot"),
            "replay-goes-on",
            "wait",
        ),
        ("a missing slot", slot(Slot::Missing), "slot-is-ready", "wait"),
        ("a slot in use", slot(Slot::Active), "slot-is-ready", "wait"),
        ("a lost slot", slot(Slot::Lost), "slot-is-ready", "wait"),
        (
            "nothing that is known",
            slot(Slot::Free),
            "standby-streams",
            "wait",
        ),
        (
            "no word of it yet",
            NotStreaming::default(),
            "standby-streams",
            "wait",
        ),
        (
            "an answer of a later version",
            answer(Answer::Other),
            "standby-streams",
            "wait",
        ),
        (
            "an answer that no row is for",
            answer(unwilling),
            "standby-streams",
            "wait",
        ),
        (
            "programs were replaced",
            outdated,
            "server-runs-its-programs",
            "restart",
        ),
        (
            "WAL is in the archive",
            removed(Some(true)),
            "wal-is-to-be-had",
            "wait",
        ),
        (
            "the archive does not answer",
            removed(None),
            "wal-is-to-be-had",
            "wait",
        ),
        ("WAL is nowhere", removed(Some(false)), "wal-is-to-be-had", "copy"),
    ];
    let state = serving(SyncMode::Quorum);
    for (cause, found, id, action) in table {
        let early = decide(&silent(&state, 59, found.clone()));
        assert_eq!(said(&early), (id, "wait"), "{cause}, early");
        // After the grace period, only the cause determines the action.
        let late = decide(&silent(&state, 100, found));
        assert_eq!(said(&late), (id, action), "{cause}");
        let reason = &late.reasons[0];
        assert!(
            !reason.open && !reason.found.is_empty() && !reason.next.is_empty(),
            "{cause}"
        );
        if let [NodeAction::SetDataAside { why, .. }] = late.actions.as_slice() {
            assert!(
                why.contains("removed required WAL"),
                "the event names the cause: {why}"
            );
        }
    }
}

#[test]
fn a_server_of_another_major_version_is_told_and_left_alone() {
    let state = serving(SyncMode::Quorum);
    let mut view = silent(&state, 90, answer(Answer::Streams));
    view.pg.version_num = 160_002;
    assert_eq!(said(&decide(&view)), ("versions-match", "wait"));
}

#[test]
fn a_replay_that_stands_still_for_want_of_settings_starts_again_at_once_even_while_it_streams() {
    let state = serving(SyncMode::Quorum);
    let found = NotStreaming {
        too_low: vec!["max_connections is 40 here and 100 on the primary".to_owned()],
        ..NotStreaming::default()
    };
    let mut view = silent(&state, 0, found.clone());
    assert_eq!(said(&decide(&view)), ("settings-suffice-for-replay", "restart"));
    view.pg = standby(at(2, 250), true);
    view.pg.not_streaming = Some(found);
    assert_eq!(said(&decide(&view)), ("settings-suffice-for-replay", "restart"));
}

#[test]
fn wal_of_a_line_that_was_left_is_rewound_whatever_was_known_of_the_data_before() {
    let state = serving(SyncMode::Quorum);
    let mut view = silent(&state, 90, answer(Answer::Streams));
    // The standby received WAL beyond the fork at LSN 100 after it started following.
    let found = view.pg.not_streaming.take();
    view.pg = standby(at(1, 150), false);
    view.pg.not_streaming = found;
    assert_eq!(said(&decide(&view)), ("standby-is-on-the-line", "rewind"));
    view.memory.not_streaming_since = Some(NOW);
    assert_eq!(said(&decide(&view)), ("standby-is-on-the-line", "wait"));
}

#[test]
fn a_server_that_does_not_come_up_says_what_it_waits_for() {
    let state = serving(SyncMode::Strict);
    let starting = |seconds: u64, found: NotStreaming| {
        let mut view = silent(&state, 0, found);
        let found = view.pg.not_streaming.take();
        view.pg = observed(Server::Starting, ControlState::InArchiveRecovery, 2);
        view.pg.control.as_mut().expect("has data").min_recovery = Lsn(300);
        view.pg.not_streaming = found.map(|found| NotStreaming {
            replays: Some(Replays {
                segment: at(2, 200),
                unmoved_ms: seconds * 1_000,
            }),
            ..found
        });
        view
    };
    let replaying = decide(&starting(1, removed(Some(false))));
    assert_eq!(said(&replaying), ("server-has-replayed", "wait"), "it goes on");
    assert!(
        replaying.reasons[0].found.contains("consistent state"),
        "{replaying:?}"
    );
    let stuck = decide(&starting(20, refused("28P01")));
    assert_eq!(said(&stuck), ("primary-admits-standby", "wait"));
    assert_eq!(
        said(&decide(&starting(90, refused("28P01")))),
        ("primary-admits-standby", "wait")
    );
    assert_eq!(
        said(&decide(&starting(20, removed(Some(false))))),
        ("wal-is-to-be-had", "wait")
    );
    let mut lost = starting(90, removed(Some(false)));
    assert_eq!(said(&decide(&lost)), ("wal-is-to-be-had", "copy"));
    // The data backs the position that the node has pledged, so it must be kept.
    lost.pledge = Epoch(2);
    assert_eq!(said(&decide(&lost)).1, "wait");
    lost.pg.not_streaming = None;
    assert!(
        decide(&lost).reasons.is_empty(),
        "an ordinary start is nothing to tell of"
    );
}

#[test]
fn a_copy_after_a_rewind_names_what_the_rewind_failed_of() {
    let state = serving(SyncMode::Quorum);
    let mut view = node_view(N2, &state, down());
    view.holder = Some(report(N1, primary(at(2, 300), 100, 1, &[])).into());
    view.memory.diverged = Some(Epoch(1));
    view.pg.trouble = Some("could not find previous WAL record".to_owned());
    view.memory.job_failed_at = Some(NOW);
    let pausing = decide(&view);
    assert_eq!(said(&pausing), ("last-attempt-came-off", "wait"));
    view.memory.job_failed_at = None;
    assert!(matches!(
        decide(&view).actions.as_slice(),
        [NodeAction::Rewind { .. }]
    ));
    view.memory.rewind_failed = Some(Epoch(1));
    let decision = decide(&view);
    let [NodeAction::SetDataAside { why, .. }] = decision.actions.as_slice() else {
        panic!("{decision:?}");
    };
    assert!(why.contains("could not find previous WAL record"), "{why}");
}
