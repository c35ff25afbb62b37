//! The refusals of `pgctl recover`, and the state with which the survivors continue.

use crate::fixtures::*;
use agent_core::cluster::recovery::{Options, Plan, Refusal, RepositorySurvey, RepositoryWal, Survey, plan};
use agent_core::cluster::{
    Cause, ClusterState, Command, EpochChange, FEATURE_LEVEL, Secrets, SyncMode, promotion_gate,
};
use agent_core::ids::{Epoch, NodeId};
use agent_core::time::WallTime;
use pg_formats::{Lsn, TimelineId, TimelineSwitch};

const SURVIVOR: NodeId = NodeId(2);

/// Describes a standby at LSN 1000 of the current timeline.
pub fn survey() -> Survey {
    let state = serving(SyncMode::Quorum);
    Survey {
        applied: 10,
        pledge: state.epoch,
        sees_majority: false,
        position: Ok(at(state.timeline.0, 1000)),
        forks: Vec::new(),
        marks: Default::default(),
        diverged: false,
        data: None,
        newest_timeline: None,
        primary_position: None,
        repositories: Default::default(),
        state,
    }
}

fn with_repository(repository: Result<RepositorySurvey, String>) -> Survey {
    Survey {
        repositories: [("main".to_owned(), repository)].into(),
        ..survey()
    }
}

fn plan_alone(survey: Survey, options: Options) -> Result<Plan, Refusal> {
    plan([(SURVIVOR, survey)].into(), options)
}

fn successor(survey: Survey) -> ClusterState {
    let plan = plan_alone(survey, Options::default()).unwrap();
    let secrets = Secrets {
        replication_password: "new".to_owned().into(),
        ..Secrets::default()
    };
    plan.successor("successor".to_owned(), secrets, WallTime(9))
        .unwrap()
}

#[test]
fn refuses_while_a_majority_is_alive() {
    let both = plan(
        [(SURVIVOR, survey()), (NodeId(3), survey())].into(),
        Options::default(),
    );
    assert!(matches!(both, Err(Refusal::MajorityResponds(_))));
    let in_contact = plan_alone(
        Survey {
            sees_majority: true,
            ..survey()
        },
        Options::default(),
    );
    assert!(matches!(in_contact, Err(Refusal::MajorityIsActive(_))));
}

#[test]
fn archived_wal_is_left_behind_only_on_request() {
    let timeline = survey().state.timeline.0;
    let with_gap = with_repository(Ok(RepositorySurvey {
        reachable: Some(at(timeline, 2000)),
        end: Some(at(timeline, 9000)),
        ..RepositorySurvey::default()
    }));
    let lsn = |repository_wal| {
        let plan = plan_alone(
            with_gap.clone(),
            Options {
                repository_wal,
                ..Options::default()
            },
        );
        plan.map(|plan| (plan.position.lsn.0, plan.known_end.lsn.0))
    };
    assert!(matches!(
        lsn(RepositoryWal::All),
        Err(Refusal::RepositoryAhead { .. })
    ));
    assert_eq!(lsn(RepositoryWal::Reachable), Ok((2000, 9000)));
    assert_eq!(lsn(RepositoryWal::None), Ok((1000, 9000)));

    let unreadable = with_repository(Err("no key".to_owned()));
    let refused = plan_alone(unreadable.clone(), Options::default());
    assert!(matches!(refused, Err(Refusal::RepositoryUnreadable { .. })));
    assert!(
        plan_alone(
            unreadable,
            Options {
                ignore_unreadable_repositories: true,
                ..Options::default()
            }
        )
        .is_ok()
    );
}

#[test]
fn the_successor_shares_no_epoch_timeline_or_password_with_the_old_cluster() {
    let repository = RepositorySurvey {
        timelines: vec![TimelineId(500)],
        ..RepositorySurvey::default()
    };
    let state = successor(Survey {
        pledge: Epoch(7),
        ..with_repository(Ok(repository))
    });
    assert!(state.epoch > Epoch(7) && state.timeline > TimelineId(500));
    assert_ne!(state.secrets, survey().state.secrets);
    assert_eq!(state.former_cluster_ids, [survey().state.cluster_id]);
    assert_eq!(state.voters.sets, [nodes(&[SURVIVOR])]);
    assert!(state.was_removed(state.holder.unwrap()) && state.recovers_from(SURVIVOR));
}

#[test]
fn the_operator_is_told_to_wait_while_the_survivor_replays() {
    let mut survey = survey();
    survey.state.level = FEATURE_LEVEL;
    let timeline = survey.state.timeline.0;
    let state = successor(survey);
    let change = EpochChange {
        from: state.epoch,
        to: SURVIVOR,
        cause: Cause::ManualFailover,
        why: "a test".to_owned(),
        released: [(SURVIVOR, pledged_at(timeline, 999))].into(),
        receipt: None,
        sync: rule(state.epoch.next().0, SURVIVOR, 0, &[]),
        may_lose_bytes: None,
        at: WallTime(0),
        decided: None,
    };
    let checks = promotion_gate::check(&state, &change);
    let hints: Vec<&str> = checks
        .iter()
        .filter(|it| !it.open)
        .map(|it| it.next.as_str())
        .collect();
    assert!(
        matches!(hints[..], [hint] if hint.starts_with("Wait for replay")),
        "{hints:?}"
    );
}

#[test]
fn only_a_newer_record_of_the_same_cluster_changes_the_state() {
    let state = survey().state;
    for (cluster_id, sequence, is_merged) in [
        (state.cluster_id.as_str(), state.next_event + 1, true),
        (state.cluster_id.as_str(), state.next_event, false),
        ("another", state.next_event + 1, false),
    ] {
        let mut record = state.record(Default::default(), None);
        (record.cluster_id, record.sequence) = (cluster_id.to_owned(), sequence);
        record
            .state
            .credentials
            .revoked
            .insert("eve".to_owned(), WallTime(5));
        let repository = RepositorySurvey {
            record: Some(record),
            ..RepositorySurvey::default()
        };
        let revoked = successor(with_repository(Ok(repository))).credentials.revoked;
        assert_eq!(revoked.contains_key("eve"), is_merged);
    }
}

#[test]
fn requests_to_the_old_cluster_end() {
    let (mut survey, at) = (survey(), WallTime(5));
    for command in [
        Command::RaiseLevel {
            level: FEATURE_LEVEL,
            at,
            auto_standbys: false,
        },
        Command::StartSwitchover {
            request: request("switch"),
            to: NodeId(3),
            at,
            keeps_slots: false,
        },
        Command::FenceNode {
            request: request("fence"),
            node: SURVIVOR,
            reason: String::new(),
            at,
        },
    ] {
        survey.state.apply(&command).unwrap();
    }
    let state = successor(survey);
    let unfinished: Vec<_> = state
        .procedures
        .unfinished()
        .map(|it| it.key.kind.name())
        .collect();
    assert_eq!(unfinished, ["manual-failover"]);
    assert!(state.fenced.is_empty());
}

#[test]
fn a_manual_promotion_counts_only_up_to_its_fork() {
    let timeline = survey().state.timeline;
    let promoted = |archived_lsn| {
        let mut survey = with_repository(Ok(RepositorySurvey {
            timelines: vec![timeline, TimelineId(timeline.0 + 1)],
            end: Some(at(timeline.0, archived_lsn)),
            ..RepositorySurvey::default()
        }));
        survey.state.level = FEATURE_LEVEL;
        survey.position = Ok(at(timeline.0 + 1, 5000));
        survey.forks = vec![TimelineSwitch {
            timeline,
            end: Lsn(1000),
        }];
        plan_alone(
            Survey {
                diverged: true,
                ..survey
            },
            Options::default(),
        )
    };
    assert_eq!(promoted(900).map(|plan| plan.trusted), Ok(at(timeline.0, 1000)));
    assert!(matches!(promoted(2000), Err(Refusal::RepositoryAhead { .. })));
    let without_fork = plan_alone(
        Survey {
            diverged: true,
            ..survey()
        },
        Options::default(),
    );
    assert!(matches!(without_fork, Err(Refusal::NoData(_))));
}
