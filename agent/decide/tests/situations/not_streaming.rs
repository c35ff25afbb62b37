//! Tests standbys that do not stream. Each cause has its own remedy, and only one requires a new copy.
//!
//! The primary, n1, is at LSN 300 on timeline 2, which forked at LSN 100. The standby, n2, is at LSN 250; `at(timeline,
//! lsn)` builds such a position. Most tests give n2 a diagnosis, and check its action and the ID of the reason that it
//! reports. An ID states the condition that does not hold: `wal-is-to-be-had` is reported when WAL is missing, and
//! `primary-has-room` when no connection is free.

use crate::fixtures::{N1, N2, NOW, at, down, node_view, observed, primary, report, serving, standby};
use agent_core::cluster::{ClusterState, SyncMode};
use agent_core::ids::Epoch;
use agent_core::streaming_diagnosis::{
    OutdatedBinaries, ReplayProgress, StreamingDiagnosis, UpstreamAnswer, UpstreamSlotState,
};
use agent_core::time::MonoTime;
use agent_core::view::Server;
use agent_decide::Decision;
use agent_decide::node::{NodeAction, NodeView, decide};
use pg_formats::{ControlState, Lsn, SystemId};

/// Returns the view of n2, which is configured to follow n1 but has not streamed for `seconds`.
pub fn not_streaming_for<'a>(
    state: &'a ClusterState,
    seconds: u64,
    diagnosis: StreamingDiagnosis,
) -> NodeView<'a> {
    let mut view = node_view(N2, state, standby(at(2, 250), false));
    view.holder = Some(report(N1, primary(at(2, 300), 100, 1, &[])).into());
    // The standby's data has already been found to belong to the primary's timeline history.
    view.memory.lineage = Some(Epoch(1));
    // Install the configuration that the node asks for, so that it has nothing left to reconfigure.
    let follow = decide(&view).actions;
    let [NodeAction::Configure { conf, .. }] = follow.as_slice() else {
        panic!("expected a Configure action first: {follow:?}");
    };
    view.conf = Some(conf.clone());
    view.memory.not_streaming_since = Some(MonoTime(NOW.0 - seconds * 1_000));
    view.pg.not_streaming = Some(diagnosis);
    view
}

fn answer(answer: UpstreamAnswer) -> StreamingDiagnosis {
    StreamingDiagnosis {
        answer: Some(answer),
        ..StreamingDiagnosis::default()
    }
}

fn refused(sqlstate: &str) -> StreamingDiagnosis {
    let sqlstate = sqlstate.to_owned();
    let why = "FATAL".to_owned();
    answer(UpstreamAnswer::Refused { sqlstate, why })
}

/// Returns a diagnosis in which replay is blocked on the wait event `event`.
fn replay_waits_on(event: &str) -> StreamingDiagnosis {
    StreamingDiagnosis {
        replay_wait_event: Some(event.to_owned()),
        ..answer(UpstreamAnswer::Streams)
    }
}

fn slot(slot: UpstreamSlotState) -> StreamingDiagnosis {
    StreamingDiagnosis {
        slot: Some(slot),
        ..answer(UpstreamAnswer::Streams)
    }
}

/// Returns a diagnosis in which the primary has removed required WAL. `elsewhere` is whether the archive has it, if
/// known.
fn wal_removed(elsewhere: Option<bool>) -> StreamingDiagnosis {
    let file = "000000020000000000000003".to_owned();
    answer(UpstreamAnswer::WalRemoved { file, elsewhere })
}

/// Returns the ID of the first reason and the kind of action.
fn outcome(decision: &Decision<NodeAction>) -> (&str, &str) {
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
fn only_unavailable_wal_causes_a_copy() {
    let unreachable = UpstreamAnswer::Unreachable {
        why: "Connection refused".to_owned(),
    };
    let rejected = UpstreamAnswer::StreamingRefused {
        sqlstate: "XX000".to_owned(),
        why: "ahead of the flush position".to_owned(),
    };
    let outdated = StreamingDiagnosis {
        outdated: Some(OutdatedBinaries {
            runs: 150_017,
            installed: 150_018,
        }),
        ..answer(UpstreamAnswer::Streams)
    };
    // Each row has a label, the diagnosis, the expected reason ID, and the action after a grace period of a minute.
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
        (
            "the primary is starting",
            refused("57P03"),
            "primary-is-reached",
            "wait",
        ),
        ("no network", answer(unreachable), "primary-is-reached", "wait"),
        (
            "another cluster at the primary's address",
            answer(UpstreamAnswer::OtherCluster {
                system_id: SystemId(7),
            }),
            "primary-is-of-this-cluster",
            "wait",
        ),
        (
            "a configured apply delay",
            replay_waits_on("RecoveryApplyDelay"),
            "replay-goes-on",
            "wait",
        ),
        (
            "paused",
            replay_waits_on("RecoveryPause"),
            "replay-goes-on",
            "wait",
        ),
        (
            "a recovery conflict with a query",
            replay_waits_on("RecoveryConflictSnapshot"),
            "replay-goes-on",
            "wait",
        ),
        (
            "a missing slot",
            slot(UpstreamSlotState::Missing),
            "slot-is-ready",
            "wait",
        ),
        (
            "a slot in use",
            slot(UpstreamSlotState::Active),
            "slot-is-ready",
            "wait",
        ),
        (
            "a lost slot",
            slot(UpstreamSlotState::Lost),
            "slot-is-ready",
            "wait",
        ),
        (
            "no known cause",
            slot(UpstreamSlotState::Free),
            "standby-streams",
            "wait",
        ),
        (
            "replay cannot read received WAL",
            StreamingDiagnosis {
                replay_wait_event: Some("RecoveryRetrieveRetryInterval".into()),
                ..slot(UpstreamSlotState::Free)
            },
            "standby-streams",
            "restart",
        ),
        (
            "no diagnosis yet",
            StreamingDiagnosis::default(),
            "standby-streams",
            "wait",
        ),
        (
            "an answer of a later version",
            answer(UpstreamAnswer::Other),
            "standby-streams",
            "wait",
        ),
        (
            "a refusal for another reason",
            answer(rejected),
            "standby-streams",
            "wait",
        ),
        (
            "the binaries were replaced",
            outdated,
            "server-runs-its-programs",
            "restart",
        ),
        (
            "WAL is in the archive",
            wal_removed(Some(true)),
            "wal-is-to-be-had",
            "wait",
        ),
        (
            "the archive does not answer",
            wal_removed(None),
            "wal-is-to-be-had",
            "wait",
        ),
        (
            "the WAL is unavailable",
            wal_removed(Some(false)),
            "wal-is-to-be-had",
            "copy",
        ),
    ];
    let state = serving(SyncMode::Quorum);
    for (cause, diagnosis, id, action) in table {
        let early = decide(&not_streaming_for(&state, 59, diagnosis.clone()));
        assert_eq!(outcome(&early), (id, "wait"), "{cause}, early");
        // After the grace period, only the cause determines the action.
        let late = decide(&not_streaming_for(&state, 100, diagnosis));
        assert_eq!(outcome(&late), (id, action), "{cause}");
        // The reason must be a failed check (not `open`) with a detail (`found`) and a hint (`next`).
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
fn major_version_mismatch_is_only_reported() {
    let state = serving(SyncMode::Quorum);
    let mut view = not_streaming_for(&state, 90, answer(UpstreamAnswer::Streams));
    view.pg.version_num = 160_002;
    assert_eq!(outcome(&decide(&view)), ("versions-match", "wait"));
}

#[test]
fn restarts_immediately_if_settings_block_replay() {
    let state = serving(SyncMode::Quorum);
    let diagnosis = StreamingDiagnosis {
        too_low: vec!["max_connections is 40 here and 100 on the primary".to_owned()],
        ..StreamingDiagnosis::default()
    };
    let mut view = not_streaming_for(&state, 0, diagnosis.clone());
    assert_eq!(
        outcome(&decide(&view)),
        ("settings-suffice-for-replay", "restart")
    );
    // The same applies while the standby is streaming.
    view.pg = standby(at(2, 250), true);
    view.pg.not_streaming = Some(diagnosis);
    assert_eq!(
        outcome(&decide(&view)),
        ("settings-suffice-for-replay", "restart")
    );
}

/// `standby-is-on-the-line` is the check that the timelines are compatible.
#[test]
fn standby_beyond_fork_is_rewound_despite_lineage() {
    let state = serving(SyncMode::Quorum);
    let mut view = not_streaming_for(&state, 90, answer(UpstreamAnswer::Streams));
    // The standby received WAL beyond the fork at LSN 100 after it started following.
    let diagnosis = view.pg.not_streaming.take();
    view.pg = standby(at(1, 150), false);
    view.pg.not_streaming = diagnosis;
    assert_eq!(outcome(&decide(&view)), ("standby-is-on-the-line", "rewind"));
    // Within the grace period, the node only waits.
    view.memory.not_streaming_since = Some(NOW);
    assert_eq!(outcome(&decide(&view)), ("standby-is-on-the-line", "wait"));
}

#[test]
fn starting_server_reports_what_blocks_it() {
    let state = serving(SyncMode::Strict);
    // Returns the view of a starting server that has not reached consistency, and whose replay has stalled for
    // `seconds`.
    let starting = |seconds: u64, diagnosis: StreamingDiagnosis| {
        let mut view = not_streaming_for(&state, 0, diagnosis);
        let diagnosis = view.pg.not_streaming.take();
        let phase = agent_core::view::ServerPhase::WaitingForWal;
        view.pg = observed(Server::Starting { phase }, ControlState::InArchiveRecovery, 2);
        view.pg.control.as_mut().expect("has data").min_recovery = Lsn(300);
        view.pg.not_streaming = diagnosis.map(|diagnosis| StreamingDiagnosis {
            replays: Some(ReplayProgress {
                segment: at(2, 200),
                stalled_ms: seconds * 1_000,
            }),
            ..diagnosis
        });
        view
    };
    let replaying = decide(&starting(1, wal_removed(Some(false))));
    assert_eq!(
        outcome(&replaying),
        ("server-has-replayed", "wait"),
        "replay is making progress"
    );
    assert!(
        replaying.reasons[0].found.contains("consistent state"),
        "{replaying:?}"
    );
    // Once replay has stalled, the diagnosis is reported. Only missing WAL leads to a copy, after the grace period.
    let stuck = decide(&starting(20, refused("28P01")));
    assert_eq!(outcome(&stuck), ("primary-admits-standby", "wait"));
    assert_eq!(
        outcome(&decide(&starting(90, refused("28P01")))),
        ("primary-admits-standby", "wait")
    );
    assert_eq!(
        outcome(&decide(&starting(20, wal_removed(Some(false))))),
        ("wal-is-to-be-had", "wait")
    );
    let mut lost = starting(90, wal_removed(Some(false)));
    assert_eq!(outcome(&decide(&lost)), ("wal-is-to-be-had", "copy"));
    // The node has reported this data's position for a failover (pledged it), so the data must be kept.
    lost.pledge = Epoch(2);
    assert_eq!(outcome(&decide(&lost)).1, "wait");
    lost.pg.not_streaming = None;
    assert!(
        decide(&lost).reasons.is_empty(),
        "a normal start must report no reason"
    );
}

#[test]
fn copy_after_failed_rewind_reports_the_error() {
    let state = serving(SyncMode::Quorum);
    let mut view = node_view(N2, &state, down());
    view.holder = Some(report(N1, primary(at(2, 300), 100, 1, &[])).into());
    view.memory.diverged = Some(Epoch(1));
    view.pg.last_error = Some("could not find previous WAL record".to_owned());
    view.memory.job_failed_at = Some(NOW);
    // Right after the failure, the node waits. `last-attempt-came-off` is the check that the last attempt succeeded.
    let pausing = decide(&view);
    assert_eq!(outcome(&pausing), ("last-attempt-came-off", "wait"));
    // After the pause, it rewinds the diverged data.
    view.memory.job_failed_at = None;
    assert!(matches!(
        decide(&view).actions.as_slice(),
        [NodeAction::Rewind { .. }]
    ));
    // If the rewind is known to have failed, it takes a new copy instead.
    view.memory.rewind_failed = Some(Epoch(1));
    let decision = decide(&view);
    let [NodeAction::SetDataAside { why, .. }] = decision.actions.as_slice() else {
        panic!("{decision:?}");
    };
    assert!(why.contains("could not find previous WAL record"), "{why}");
}
