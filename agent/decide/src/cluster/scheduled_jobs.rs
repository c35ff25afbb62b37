//! Decides when a scheduled job, such as a backup, is due and assigns it to a node. A job runs on one node at a time,
//! is reassigned if that node is lost, and completes at most once per due time.
//!
//! Strings such as `duty-lost` label decisions. They are part of the public API, in which `duty` means job.

mod node_choice;

use super::{ClusterAction, CoordinatorView};
use crate::Decision;
use agent_core::catalog::check;
use agent_core::cluster::{
    Command, JobCommand, JobKind, JobOutcome, JobRecord, JobRun, ProcedureKind, Settings,
};
use agent_core::schedule::Schedule;
use agent_core::time::WallTime;
use agent_core::view::NodeReport;
use node_choice::choose_node;
use std::time::Duration;
use units::HumanDuration;

/// A job is lost when it has been missing from its node's reports for this long.
const LOST_AFTER: Duration = Duration::from_secs(30);
/// Like `LOST_AFTER`, for a job that was cleared to publish its result (`sealed`) and may be writing its last object.
const SEALED_LOST_AFTER: Duration = Duration::from_secs(180);
/// The delay after a failed attempt, multiplied by the number of attempts.
const RETRY_MS: u64 = 15_000;
/// The maximum of that delay. A requested job is retried until it succeeds.
const MAX_RETRY_MS: u64 = 1_800_000;
/// A due time is skipped after this many failed attempts.
const MAX_ATTEMPTS: u32 = 5;

/// Returns the next decision about scheduled jobs, if any.
pub(super) fn decide(view: &CoordinatorView<'_>) -> Option<Decision<ClusterAction>> {
    let decisions = JobKind::ALL
        .into_iter()
        .filter(|kind| view.state.may_start(ProcedureKind::Job(*kind)).is_ok())
        .filter_map(|kind| match view.state.jobs.running.get(&kind) {
            Some(running) => end_if_lost(view, running),
            None => start_if_due(view, kind),
        });
    // A job that waits for a node must not delay the others.
    let mut first_waiting = None;
    for decision in decisions {
        if !decision.actions.is_empty() {
            return Some(decision);
        }
        first_waiting = first_waiting.or(Some(decision));
    }
    first_waiting
}

/// Ends a job whose node is lost or no longer reports it.
fn end_if_lost(view: &CoordinatorView<'_>, running: &JobRun) -> Option<Decision<ClusterAction>> {
    let since = view.memory.job_unreported_since.get(&running.kind)?;
    let timeout = if running.sealed {
        SEALED_LOST_AFTER
    } else {
        LOST_AFTER
    };
    if view.now.since(*since) < timeout {
        return None;
    }
    let record = JobRecord {
        kind: running.kind,
        id: running.id.clone(),
        node: view.name(running.node),
        due: Some(running.due),
        attempt: running.attempt,
        began: running.claimed_at,
        ended: view.wall,
        outcome: JobOutcome::Lost,
        text: format!(
            "the job has not reported for {}",
            HumanDuration(view.now.since(*since))
        ),
        drilled: Vec::new(),
        resumed: None,
    };
    Some(propose_job_command("duty-lost", JobCommand::End { record }))
}

/// Returns whether the node that claimed `job` reports that it is running it. `incarnation` counts an agent's starts,
/// and a restarted agent does not continue the job.
#[must_use]
pub fn is_reported(job: &JobRun, report: Option<&NodeReport>) -> bool {
    report.is_some_and(|report| {
        report.incarnation == job.incarnation
            && report
                .archive
                .as_ref()
                .is_some_and(|archive| archive.jobs.contains(&job.id))
    })
}

/// Assigns the job to a node if it was requested or its schedule is due, and the delay after any failed attempt has
/// passed.
fn start_if_due(view: &CoordinatorView<'_>, kind: JobKind) -> Option<Decision<ClusterAction>> {
    let due = match view.state.jobs.requested.get(&kind) {
        Some(request) => request.at,
        None => match schedule_status(view, kind)? {
            ScheduleStatus::Due(due) => due,
            ScheduleStatus::Skipped(decision) => return Some(*decision),
        },
    };
    let late_ms = view.wall.0.saturating_sub(due.0);
    let attempts = view.state.jobs.attempts(kind, due);
    let last_attempt = view.state.jobs.attempts_for(kind, due).last();
    let retry_delay_ms = RETRY_MS.saturating_mul(u64::from(attempts)).min(MAX_RETRY_MS);
    if last_attempt
        .is_some_and(|last_attempt| view.wall.0 < last_attempt.ended.0.saturating_add(retry_delay_ms))
    {
        return None;
    }
    match choose_node(view, kind, due, late_ms) {
        Ok(report) => Some(propose_job_command(
            "duty-claimed",
            JobCommand::Claim {
                job: JobRun {
                    kind,
                    id: job_id(kind, due, attempts + 1),
                    node: report.node,
                    incarnation: report.incarnation,
                    due,
                    attempt: attempts + 1,
                    claimed_at: view.wall,
                    sealed: false,
                },
            },
        )),
        Err(why) => Some(Decision::wait(
            "duty-waits",
            check::SCHEDULED_WORK_HAS_A_NODE.blocked(
                format!(
                    "the scheduled {} was due {} min ago, but no node can run it: {why}",
                    kind.name(),
                    late_ms / 60_000
                ),
                "The job needs a streaming standby with low lag, a repository and free disk space. \
                 Check \"pgctl list\" and \"pgctl wal status\".",
            ),
        )),
    }
}

/// The state of a job's latest unhandled due time.
enum ScheduleStatus {
    Due(WallTime),
    /// The job is too late or has failed too often, and this decision skips it.
    Skipped(Box<Decision<ClusterAction>>),
}

/// Examines the job's latest scheduled time. Returns `None` if there is none, if it was completed or skipped already,
/// or if its start delay (jitter) has not passed yet.
fn schedule_status(view: &CoordinatorView<'_>, kind: JobKind) -> Option<ScheduleStatus> {
    let settings = &view.state.settings;
    // Schedules are validated before they are stored.
    let schedule = Schedule::parse(kind.schedule(settings)).ok().flatten()?;
    // Scheduled times from before the schedule took effect are ignored.
    let since = view.state.jobs.since.get(&kind).copied().unwrap_or_default();
    let due = WallTime(schedule.last_due(view.wall.0, since.0)?);
    if view.state.jobs.is_handled(kind, due, view.wall) {
        return None;
    }
    let late_ms = view.wall.0 - due.0;
    if late_ms < jitter_ms(&view.state.cluster_id, due, settings) {
        return None;
    }
    let skip = |why: String| {
        let at = view.wall;
        let decision = propose_job_command("duty-skipped", JobCommand::Skip { kind, due, why, at });
        Some(ScheduleStatus::Skipped(Box::new(decision)))
    };
    let window_ms = settings.backup_window_minutes.saturating_mul(60_000);
    if late_ms >= window_ms {
        if predates_cluster(view, kind, due, since) {
            return None;
        }
        return skip(format!(
            "the job was due {} min ago, and \"backup_window_minutes\" is {}",
            late_ms / 60_000,
            settings.backup_window_minutes
        ));
    }
    let attempts = view.state.jobs.attempts(kind, due);
    if attempts >= MAX_ATTEMPTS {
        let last = view.state.jobs.attempts_for(kind, due).last();
        let last = last.map(|last| format!("; last error on node \"{}\": {}", last.node, last.text));
        return skip(format!("{attempts} attempts failed{}", last.unwrap_or_default()));
    }
    Some(ScheduleStatus::Due(due))
}

/// Returns whether `due` is from before the cluster existed, so that no run was missed. `since` is when the schedule
/// took effect, and is zero for a schedule from the cluster's creation.
fn predates_cluster(view: &CoordinatorView<'_>, kind: JobKind, due: WallTime, since: WallTime) -> bool {
    let first_epoch = view.state.history.front().filter(|record| record.epoch.0 == 1);
    since == WallTime::default()
        && first_epoch.is_none_or(|record| due < record.granted_at)
        && !view.state.jobs.handled.contains_key(&kind)
}

fn propose_job_command(rule: &str, change: JobCommand) -> Decision<ClusterAction> {
    Decision::execute(rule, ClusterAction::Propose(Command::Job(Box::new(change))))
}

/// Returns a start delay that is the same on every node but differs between clusters, so that clusters sharing a store
/// do not all start at once.
fn jitter_ms(cluster_id: &str, due: WallTime, settings: &Settings) -> u64 {
    let limit = settings.backup_jitter_minutes.saturating_mul(60_000);
    if limit == 0 {
        return 0;
    }
    // This is the 64-bit FNV-1a hash.
    let mut hash: u64 = 0xcbf2_9ce4_8422_2325;
    for byte in cluster_id.bytes().chain(due.0.to_le_bytes()) {
        hash = (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    }
    hash % limit
}

/// Returns a job ID that sorts by due time and distinguishes attempts.
fn job_id(kind: JobKind, due: WallTime, attempt: u32) -> String {
    format!("{}-{:013}-{attempt}", kind.name(), due.0)
}
