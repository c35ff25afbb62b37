//! Tests scheduled jobs, such as backups: when they are due, which node runs them, and that none runs twice.
//!
//! The coordinator, a part of the Raft leader, assigns a job to a node with a *claim*. Before the node publishes its
//! result, it *seals* the claim: it confirms in the Raft log that the job is still its own. IDs in the public API call
//! a job a `duty`. `state.jobs.handled` holds the due time of the last run of each kind that was dealt with.
//!
//! In the fixtures, n1 is the primary, and `at(timeline, lsn)` is a WAL position. `standby` takes a position and
//! whether it is streaming. `primary` takes a position, the LSN at which its timeline forked, its epoch (term as
//! primary), and its standbys with their flush LSNs.

mod missed_runs;

use crate::fixtures::{
    N1, N2, N3, NOW, at, coordinator_view, healthy_holder, primary, report, request, serving, standby,
};
use agent_core::cluster::{
    Applied, ClusterState, Command, JobCommand, JobKind, JobOutcome, JobRecord, JobRun, Rejected, Settings,
    SyncMode,
};
use agent_core::ids::NodeId;
use agent_core::time::{MonoTime, WallTime};
use agent_core::view::{ArchiveReport, NodeReport};
use agent_decide::cluster::{ClusterAction, CoordinatorView, decide, is_reported};

const HOUR: u64 = 3_600_000;
/// 02:00 on an arbitrary day.
const DUE: WallTime = WallTime(20_000 * 24 * HOUR + 2 * HOUR);
const MINUTE: u64 = 60_000;

/// Returns the time `ms` milliseconds after `DUE`.
fn after(ms: u64) -> WallTime {
    WallTime(DUE.0 + ms)
}

/// Returns a cluster whose backup has been scheduled for 02:00 daily since two days before `DUE`.
fn scheduled(change: impl FnOnce(&mut Settings)) -> ClusterState {
    let mut state = serving(SyncMode::Quorum);
    let mut settings = Settings {
        backup_schedule: "0 2 * * *".to_owned(),
        ..state.settings.clone()
    };
    change(&mut settings);
    let command = Command::ChangeSettings {
        request: request("schedule"),
        settings: Box::new(settings),
        at: WallTime(DUE.0 - 48 * HOUR),
        by: String::new(),
    };
    state.apply(&command).expect("a schedule");
    state
}

/// Marks the report as that of a node with a backup repository.
fn archiving(mut report: NodeReport) -> NodeReport {
    report.archive = Some(ArchiveReport::default());
    report
}

/// Returns the reports of a healthy cluster. The standby n2 is caught up, and n3 is slightly behind.
fn reports() -> Vec<NodeReport> {
    vec![
        archiving(healthy_holder(
            N1,
            1,
            primary(at(2, 900), 100, 1, &[(N2, 900), (N3, 900)]),
        )),
        archiving(report(N2, standby(at(2, 900), true))),
        archiving(report(N3, standby(at(2, 850), true))),
    ]
}

/// Returns what the coordinator sees at the wall-clock time `wall`.
fn view_at<'a>(state: &'a ClusterState, reports: Vec<NodeReport>, wall: WallTime) -> CoordinatorView<'a> {
    let mut view = coordinator_view(N1, state, reports);
    view.wall = wall;
    view
}

/// Returns the job commands that the coordinator proposes.
fn proposed_commands(view: &CoordinatorView<'_>) -> Vec<JobCommand> {
    let decided = decide(view).actions;
    let proposed_commands = decided.into_iter().filter_map(|action| match action {
        ClusterAction::Propose(Command::Job(change)) => Some(*change),
        _ => None,
    });
    proposed_commands.collect()
}

/// Returns the job that the coordinator proposes to assign. Panics if it proposes anything else.
#[track_caller]
fn expect_claim(view: &CoordinatorView<'_>) -> JobRun {
    match proposed_commands(view).as_slice() {
        [JobCommand::Claim { job }] => job.clone(),
        other => panic!("{other:?} instead of a claim: {:?}", decide(view)),
    }
}

fn apply(state: &mut ClusterState, change: JobCommand) -> Result<Applied, Rejected> {
    state.apply(&Command::Job(Box::new(change)))
}

/// Returns the command that reports the end of `job`.
fn ended(job: &JobRun, outcome: JobOutcome, at: WallTime) -> JobCommand {
    JobCommand::End {
        record: JobRecord {
            kind: job.kind,
            id: job.id.clone(),
            node: format!("n{}", job.node),
            due: Some(job.due),
            attempt: job.attempt,
            began: job.claimed_at,
            ended: at,
            outcome,
            text: "a test".to_owned(),
            drilled: Vec::new(),
            resumed: None,
        },
    }
}

#[test]
fn standby_claims_job_once_due() {
    let state = scheduled(|_| ());
    assert_eq!(
        proposed_commands(&view_at(&state, reports(), after(0)))[..].len(),
        1
    );
    let before = WallTime(DUE.0 - 1);
    // The previous day's run has missed its window.
    assert!(matches!(
        proposed_commands(&view_at(&state, reports(), before))[..],
        [JobCommand::Skip { .. }]
    ));
    let job = expect_claim(&view_at(&state, reports(), after(MINUTE)));
    assert_eq!((job.node, job.due, job.attempt), (N2, DUE, 1));
    let unscheduled = serving(SyncMode::Quorum);
    assert!(proposed_commands(&view_at(&unscheduled, reports(), after(0))).is_empty());
}

#[test]
fn job_is_claimed_and_run_only_once() {
    let mut state = scheduled(|_| ());
    let job = expect_claim(&view_at(&state, reports(), after(MINUTE)));
    let other = JobRun {
        node: N3,
        id: "other".to_owned(),
        ..job.clone()
    };
    assert_eq!(
        apply(&mut state, JobCommand::Claim { job: job.clone() }),
        Ok(Applied::Done)
    );
    assert!(apply(&mut state, JobCommand::Claim { job: other.clone() }).is_err());
    assert!(
        proposed_commands(&view_at(&state, reports(), after(2 * MINUTE))).is_empty(),
        "a running job must not be claimed again"
    );
    apply(&mut state, ended(&job, JobOutcome::Done, after(3 * MINUTE))).expect("ends");
    assert!(
        proposed_commands(&view_at(&state, reports(), after(4 * MINUTE))).is_empty(),
        "a completed job must not be claimed again"
    );
    assert!(
        apply(&mut state, JobCommand::Claim { job: other }).is_err(),
        "a second claim for a completed job must be rejected"
    );
    assert_eq!(
        expect_claim(&view_at(&state, reports(), after(24 * HOUR))).due,
        after(24 * HOUR)
    );
}

#[test]
fn reassigns_job_of_lost_node() {
    let mut state = scheduled(|_| ());
    let job = expect_claim(&view_at(&state, reports(), after(MINUTE)));
    apply(&mut state, JobCommand::Claim { job: job.clone() }).expect("claimed");
    let without_n2 = || {
        reports()
            .into_iter()
            .filter(|report| report.node != N2)
            .collect::<Vec<_>>()
    };
    // Returns a view in which n2 has not reported its job for this many milliseconds. After 30 seconds, the job is
    // lost.
    let view_after_silence = |silent_ms: u64| {
        let mut view = view_at(&state, without_n2(), after(2 * MINUTE));
        view.memory
            .job_unreported_since
            .insert(JobKind::Backup, MonoTime(NOW.0 - silent_ms));
        view
    };
    assert!(
        proposed_commands(&view_after_silence(29_000)).is_empty(),
        "the node may still return"
    );
    let lost = proposed_commands(&view_after_silence(30_000));
    assert!(
        matches!(&lost[..], [JobCommand::End { record }] if record.outcome == JobOutcome::Lost && record.id == job.id),
        "{lost:?}"
    );
    for change in lost {
        apply(&mut state, change).expect("end the lost job");
    }
    assert!(
        proposed_commands(&view_at(&state, without_n2(), after(2 * MINUTE + 1))).is_empty(),
        "the retry must be delayed"
    );
    // After the delay, the other standby gets the job.
    let second = expect_claim(&view_at(&state, without_n2(), after(4 * MINUTE)));
    assert_eq!((second.node, second.attempt, second.due), (N3, 2, DUE));
    assert_ne!(second.id, job.id);
    // The first node returns, and its result is discarded.
    apply(&mut state, JobCommand::Claim { job: second.clone() }).expect("claimed");
    let seal = |job: &JobRun| JobCommand::Seal {
        kind: job.kind,
        id: job.id.clone(),
        node: job.node,
    };
    assert!(apply(&mut state, seal(&job)).is_err());
    assert_eq!(
        apply(&mut state, ended(&job, JobOutcome::Done, after(5 * MINUTE))),
        Ok(Applied::Unchanged)
    );
    assert_eq!(apply(&mut state, seal(&second)), Ok(Applied::Done));
    assert!(state.jobs.running[&JobKind::Backup].sealed);
}

#[test]
fn sealed_claim_has_longer_timeout() {
    let mut state = scheduled(|_| ());
    let job = expect_claim(&view_at(&state, reports(), after(MINUTE)));
    let (kind, id, node) = (job.kind, job.id.clone(), job.node);
    apply(&mut state, JobCommand::Claim { job }).expect("claimed");
    apply(&mut state, JobCommand::Seal { kind, id, node }).expect("sealed");
    // A minute without a report would end a claim that is not sealed.
    let mut view = view_at(&state, reports(), after(2 * MINUTE));
    view.memory
        .job_unreported_since
        .insert(kind, MonoTime(NOW.0 - 60_000));
    assert!(proposed_commands(&view).is_empty());
}

#[test]
fn failed_job_retries_elsewhere_up_to_limit() {
    let mut state = scheduled(|_| ());
    let mut wall = after(MINUTE);
    // Five attempts fail, after which the run is skipped.
    let mut nodes = Vec::new();
    for _ in 0..5 {
        let job = expect_claim(&view_at(&state, reports(), wall));
        nodes.push(job.node);
        apply(&mut state, JobCommand::Claim { job: job.clone() }).expect("claimed");
        apply(&mut state, ended(&job, JobOutcome::Failed, wall)).expect("ended");
        wall = WallTime(wall.0 + 5 * MINUTE);
    }
    assert_eq!(nodes[..2], [N2, N3], "the first retry must use another node");
    let skipped = proposed_commands(&view_at(&state, reports(), wall));
    assert!(
        matches!(&skipped[..], [JobCommand::Skip { why, .. }] if why.contains("a test")),
        "the reason must include the last error: {skipped:?}"
    );
    for change in skipped {
        apply(&mut state, change).expect("skip the job");
    }
    assert!(proposed_commands(&view_at(&state, reports(), wall)).is_empty());
}

#[test]
fn a_dump_that_failed_on_every_standby_runs_on_the_primary() {
    let mut state =
        scheduled(|settings| settings.dump_schedule = std::mem::take(&mut settings.backup_schedule));
    for (minutes, node) in [(1, N2), (6, N3), (11, N1)] {
        let wall = after(minutes * MINUTE);
        let job = expect_claim(&view_at(&state, reports(), wall));
        assert_eq!(job.node, node);
        apply(&mut state, JobCommand::Claim { job: job.clone() }).expect("claimed");
        apply(&mut state, ended(&job, JobOutcome::Failed, wall)).expect("ended");
    }
}

#[test]
fn backup_uses_primary_only_if_allowed() {
    // Returns reports in which the standby `node` is unsuitable for the reason `why`. `N1` stands for both standbys.
    let with_unsuitable = |node: NodeId, why: &str| -> Vec<NodeReport> {
        let mut all = reports();
        for report in all.iter_mut().filter(|report| {
            if node == N1 {
                report.node != N1
            } else {
                report.node == node
            }
        }) {
            match why {
                "no repository" => report.archive = None,
                "does not stream" => {
                    *report = archiving(crate::fixtures::report(report.node, standby(at(2, 900), false)))
                }
                // The remaining reason is "behind".
                _ => *report = archiving(crate::fixtures::report(report.node, standby(at(2, 1), true))),
            }
        }
        all
    };
    // If one standby is unsuitable, the other takes the backup.
    let state = scheduled(|settings| settings.backup_lag_bytes = 100);
    assert_eq!(
        expect_claim(&view_at(
            &state,
            with_unsuitable(N2, "no repository"),
            after(MINUTE)
        ))
        .node,
        N3
    );
    assert_eq!(
        expect_claim(&view_at(
            &state,
            with_unsuitable(N2, "does not stream"),
            after(MINUTE)
        ))
        .node,
        N3
    );
    assert_eq!(
        expect_claim(&view_at(&state, with_unsuitable(N2, "behind"), after(MINUTE))).node,
        N3
    );
    // If both are behind, the backup waits at first, and has moved to the primary by the eleventh minute.
    let early = view_at(&state, with_unsuitable(N1, "behind"), after(MINUTE));
    assert!(proposed_commands(&early).is_empty());
    let reason = decide(&early).reasons.pop().expect("the decision has a reason");
    assert!(
        reason.found.contains("\"n2\" is 899 B behind"),
        "{}",
        reason.found
    );
    assert_eq!(
        expect_claim(&view_at(
            &state,
            with_unsuitable(N1, "behind"),
            after(11 * MINUTE)
        ))
        .node,
        N1
    );
    // With `standby-only`, the primary is not used even then.
    let standby_only = scheduled(|settings| {
        settings.backup_lag_bytes = 100;
        assert!(settings.assign("backup_from", "standby-only").is_ok());
    });
    assert!(
        proposed_commands(&view_at(
            &standby_only,
            with_unsuitable(N1, "behind"),
            after(11 * MINUTE)
        ))
        .is_empty()
    );
    // With `any`, the primary is used without waiting.
    let any_node = scheduled(|settings| {
        settings.backup_lag_bytes = 100;
        assert!(settings.assign("backup_from", "any").is_ok());
    });
    assert_eq!(
        expect_claim(&view_at(&any_node, with_unsuitable(N1, "behind"), after(MINUTE))).node,
        N1
    );
}

#[test]
fn skips_maintenance_node_and_only_sync_standby() {
    let mut state = scheduled(|_| ());
    state.maintenance.insert(N2);
    assert_eq!(expect_claim(&view_at(&state, reports(), after(MINUTE))).node, N3);
    state.maintenance.clear();
    // n2 is the only synchronous standby.
    state.sync = vec![crate::fixtures::rule(1, N1, 1, &[N2])];
    assert_eq!(expect_claim(&view_at(&state, reports(), after(MINUTE))).node, N3);
}

#[test]
fn a_node_without_the_encryption_key_is_reported_and_gets_no_backup() {
    let state = scheduled(|_| ());
    let mut reports = reports();
    assert_eq!(
        expect_claim(&view_at(&state, reports.clone(), after(MINUTE))).node,
        N2
    );
    reports[1].archive = Some(ArchiveReport {
        lacks_key: true,
        ..ArchiveReport::default()
    });
    let latest = |node| {
        Some((
            std::time::Duration::ZERO,
            reports.iter().find(|it| it.node == node)?,
        ))
    };
    let safety = agent_health::assess(&agent_health::Evidence::new(&state, N2, latest));
    let about_key = safety
        .problems
        .iter()
        .filter(|it| it.id == "repository-key-missing");
    assert_eq!(about_key.count(), 1, "{safety:?}");
    assert_eq!(expect_claim(&view_at(&state, reports, after(MINUTE))).node, N3);
}

#[test]
fn restarted_agent_no_longer_counts_as_running_job() {
    let state = scheduled(|_| ());
    let job = expect_claim(&view_at(&state, reports(), after(MINUTE)));
    let mut running_report = archiving(report(N2, standby(at(2, 900), true)));
    assert!(!is_reported(&job, None));
    assert!(
        !is_reported(&job, Some(&running_report)),
        "the report does not list the job"
    );
    running_report.archive = Some(ArchiveReport {
        jobs: vec![job.id.clone()],
        ..ArchiveReport::default()
    });
    assert!(is_reported(&job, Some(&running_report)));
    // The agent has restarted.
    running_report.incarnation += 1;
    assert!(!is_reported(&job, Some(&running_report)));
}

#[test]
fn clock_jump_does_not_block_future_backups() {
    let mut state = scheduled(|_| ());
    // A run was recorded while the clock was far ahead.
    state.jobs.handled.insert(JobKind::Backup, after(1_000 * HOUR));
    let job = expect_claim(&view_at(&state, reports(), after(MINUTE)));
    apply(&mut state, JobCommand::Claim { job: job.clone() }).expect("claimed");
    apply(&mut state, ended(&job, JobOutcome::Done, after(2 * MINUTE))).expect("ended");
    assert!(proposed_commands(&view_at(&state, reports(), after(3 * MINUTE))).is_empty());
}

#[test]
fn failover_takes_precedence_over_jobs() {
    let state = scheduled(|_| ());
    let mut view = view_at(&state, reports(), after(MINUTE));
    view.reports.reports.remove(&N1);
    // The primary is silent, and the other nodes no longer support its lease.
    for report in view.reports.reports.values_mut() {
        report.1.voter.bound_for = std::time::Duration::ZERO;
    }
    assert_eq!(decide(&view).rule, "ask-the-voters");
}

#[test]
fn verify_job_runs_on_any_node_with_repository() {
    let state = scheduled(|settings| {
        settings.backup_schedule.clear();
        settings.verify_schedule = "0 2 * * *".to_owned();
        settings.backup_lag_bytes = 0;
    });
    let mut behind = reports();
    behind.retain(|report| report.node != N2);
    let job = expect_claim(&view_at(&state, behind, after(MINUTE)));
    assert_eq!((job.kind, job.node), (JobKind::Verify, N3));
    let mut primary_only = reports();
    primary_only.retain(|report| report.node == N1);
    assert_eq!(
        expect_claim(&view_at(&state, primary_only, after(MINUTE))).node,
        N1,
        "the primary runs the job if no standby can"
    );
    let mut without_repository = reports();
    for report in &mut without_repository {
        report.archive = None;
    }
    let waits = decide(&view_at(&state, without_repository, after(MINUTE)));
    assert_eq!(waits.rule, "duty-waits");
}

#[test]
fn waiting_backup_does_not_block_other_jobs() {
    let state = scheduled(|settings| {
        settings.backup_lag_bytes = 100;
        settings.expire_schedule = "0 2 * * *".to_owned();
    });
    let mut behind = reports();
    for report in behind.iter_mut().filter(|report| report.node != N1) {
        *report = archiving(crate::fixtures::report(report.node, standby(at(2, 1), true)));
    }
    assert_eq!(
        expect_claim(&view_at(&state, behind, after(MINUTE))).kind,
        JobKind::Expire
    );
}

#[test]
fn alarm_is_recorded_and_not_retried() {
    let mut state = scheduled(|settings| {
        settings.backup_schedule.clear();
        settings.verify_schedule = "0 2 * * *".to_owned();
    });
    let job = expect_claim(&view_at(&state, reports(), after(MINUTE)));
    apply(&mut state, JobCommand::Claim { job: job.clone() }).expect("claimed");
    apply(&mut state, ended(&job, JobOutcome::Alarm, after(2 * MINUTE))).expect("ended");
    assert!(proposed_commands(&view_at(&state, reports(), after(HOUR))).is_empty());
    assert!(
        !state.jobs.last_done.contains_key(&JobKind::Verify),
        "an alarm must not count as a success"
    );
    assert!(state.events.iter().any(|event| event.kind == "verify-alarm"));
}

#[test]
fn requested_job_retries_until_it_succeeds() {
    let mut state = scheduled(|settings| settings.backup_schedule.clear());
    let job_request = |at| JobCommand::Request {
        kind: JobKind::Backup,
        why: "a hole".to_owned(),
        at,
    };
    assert_eq!(apply(&mut state, job_request(after(0))), Ok(Applied::Done));
    assert_eq!(
        apply(&mut state, job_request(after(1))),
        Ok(Applied::Unchanged),
        "a second request must change nothing"
    );
    let mut wall = after(MINUTE);
    // Unlike a scheduled run, a request is not given up after five failures.
    for attempt in 1..=8 {
        let job = expect_claim(&view_at(&state, reports(), wall));
        assert_eq!((job.due, job.attempt), (after(0), attempt));
        apply(&mut state, JobCommand::Claim { job: job.clone() }).expect("claimed");
        apply(&mut state, ended(&job, JobOutcome::Failed, wall)).expect("ended");
        wall = WallTime(wall.0 + 30 * MINUTE);
    }
    // The request is still served days later, even though a later scheduled run was handled.
    wall = WallTime(wall.0 + 72 * HOUR);
    state
        .jobs
        .handled
        .insert(JobKind::Backup, WallTime(wall.0 - MINUTE));
    let job = expect_claim(&view_at(&state, reports(), wall));
    apply(&mut state, JobCommand::Claim { job: job.clone() }).expect("claimed");
    apply(
        &mut state,
        ended(
            &JobRun {
                claimed_at: wall,
                ..job
            },
            JobOutcome::Done,
            wall,
        ),
    )
    .expect("ended");
    assert!(state.jobs.requested.is_empty());
    assert!(proposed_commands(&view_at(&state, reports(), WallTime(wall.0 + HOUR))).is_empty());
}

#[test]
fn earlier_backup_does_not_satisfy_request() {
    let mut state = scheduled(|_| ());
    let job = expect_claim(&view_at(&state, reports(), after(MINUTE)));
    apply(&mut state, JobCommand::Claim { job: job.clone() }).expect("claimed");
    let job_request = JobCommand::Request {
        kind: JobKind::Backup,
        why: "a hole".to_owned(),
        at: after(2 * MINUTE),
    };
    apply(&mut state, job_request).expect("request a backup");
    apply(&mut state, ended(&job, JobOutcome::Done, after(3 * MINUTE))).expect("ended");
    assert_eq!(
        expect_claim(&view_at(&state, reports(), after(4 * MINUTE))).due,
        after(2 * MINUTE)
    );
}
