//! Converts the state of the scheduled jobs (such as backups and restore drills) into the reply for `pgctl`. The
//! released protobuf API calls a job "work".

use agent_core::cluster::{ClusterState, JobKind, JobOutcome, JobRecord};
use agent_core::schedule::Schedule;
use agent_core::time::WallTime;
use proto::archive::{RunningWork, ScheduleReply, ScheduledWork, WorkRecord};

/// Returns each job's schedule and state, and its next due time after `now`.
pub(super) fn schedule_reply(state: &ClusterState, now: WallTime) -> ScheduleReply {
    let work = JobKind::ALL.into_iter().map(|kind| {
        let schedule = kind.schedule(&state.settings);
        let next = Schedule::parse(schedule).ok().flatten();
        let running = state.jobs.running.get(&kind).map(|job| RunningWork {
            id: job.id.clone(),
            node: state.name_of(job.node),
            attempt: job.attempt,
            due_unix_ms: job.due.0,
            claimed_at_unix_ms: job.claimed_at.0,
        });
        ScheduledWork {
            kind: kind.name().to_owned(),
            schedule: schedule.to_owned(),
            next_due_unix_ms: next.and_then(|next| next.next_after(now.0)),
            running,
            last_done: state.jobs.last_done.get(&kind).map(to_work_record),
            requested_unix_ms: state.jobs.requested.get(&kind).map(|request| request.at.0),
            full_every: match kind {
                JobKind::Backup => state.settings.backup_full_every,
                _ => 0,
            },
            ..Default::default()
        }
    });
    ScheduleReply {
        work: work.collect(),
        records: state.jobs.records.iter().map(to_work_record).collect(),
    }
}

fn to_work_record(record: &JobRecord) -> WorkRecord {
    let outcome = match record.outcome {
        JobOutcome::Done => "done",
        JobOutcome::Failed => "failed",
        JobOutcome::Lost => "lost",
        JobOutcome::Skipped => "skipped",
        JobOutcome::Alarm => "alarm",
    };
    WorkRecord {
        kind: record.kind.name().to_owned(),
        id: record.result_id().to_owned(),
        node: record.node.clone(),
        due_unix_ms: record.due.map(|due| due.0),
        attempt: record.attempt,
        began_unix_ms: record.began.0,
        ended_unix_ms: record.ended.0,
        outcome: outcome.to_owned(),
        text: record.text.clone(),
        ..Default::default()
    }
}
