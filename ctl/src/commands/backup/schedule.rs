//! `pgctl backup schedule show`: prints the scheduled jobs and their recent results. In the protocol, `ScheduledWork`
//! is one kind of job, such as backups or restore drills, and a `WorkRecord` is one finished run.

use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Format, or_dash, text_or_dash};
use crate::request_error::RequestError;
use crate::session::Session;
use crate::wall_time::{format_duration, utc};
use agent_core::cluster::JobKind;
use proto::archive::archive_client::ArchiveClient;
use proto::archive::{ScheduleReply, ScheduleRequest, ScheduledWork, WorkRecord};
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of finished runs that the table shows.
const MAX_TABLE_RECORDS: usize = 10;

pub async fn show(globals: &Globals) -> Result<(), Failure> {
    print(globals.output, &fetch_schedule(globals).await?)
}

/// Returns the IDs of the running jobs, which include unfinished backups.
pub async fn running_job_ids(globals: &Globals) -> Result<Vec<String>, Failure> {
    let work = fetch_schedule(globals).await?.work.into_iter();
    Ok(work.filter_map(|work| Some(work.running?.id)).collect())
}

/// Returns whether a backup is queued or running, or has succeeded since `since_unix_ms`.
pub async fn has_backup_since(globals: &Globals, since_unix_ms: u64) -> Result<bool, Failure> {
    let work = fetch_schedule(globals).await?.work;
    Ok(work
        .iter()
        .filter(|work| JobKind::from_name(&work.kind) == Some(JobKind::Backup))
        .any(|work| {
            work.requested_unix_ms.is_some()
                || work.running.is_some()
                || work
                    .last_done
                    .as_ref()
                    .is_some_and(|done| done.began_unix_ms >= since_unix_ms)
        }))
}

pub(super) async fn fetch_schedule(globals: &Globals) -> Result<ScheduleReply, Failure> {
    let session = globals.session()?;
    let cluster = session.cluster().await?;
    let mut errors = Vec::new();
    for member in &cluster.members {
        match fetch_from_peer(&session, &member.peer).await {
            Ok(reply) => return Ok(reply),
            Err(error) => errors.push(error.at_member(member)),
        }
    }
    Err(Failure::Unreachable { tried: errors })
}

async fn fetch_from_peer(session: &Session, peer: &str) -> Result<ScheduleReply, RequestError> {
    let request = async {
        let channel = session.connect(peer).await?;
        let reply = ArchiveClient::new(channel).schedule(ScheduleRequest {}).await;
        reply.map_err(RequestError::from)
    };
    match tokio::time::timeout(REQUEST_TIMEOUT, request).await {
        Ok(answer) => answer.map(tonic::Response::into_inner),
        Err(_) => Err(RequestError::TimedOut),
    }
}

fn print(format: Format, reply: &ScheduleReply) -> Result<(), Failure> {
    if format == Format::Json {
        return output::json(reply);
    }
    let headings = ["JOB", "SCHEDULE", "NEXT", "RUNNING", "LAST SUCCESS", "NODE"];
    output::fitted_table(
        &headings,
        &["NODE", "RUNNING", "NEXT"],
        reply.work.iter().map(job_row),
    )?;
    if reply.records.is_empty() {
        return Ok(());
    }
    output::line("")?;
    let headings = ["ENDED", "JOB", "OUTCOME", "ATTEMPT", "NODE", "DURATION", "DETAIL"];
    let skipped = reply.records.len().saturating_sub(MAX_TABLE_RECORDS);
    output::fitted_table(
        &headings,
        &["ATTEMPT", "DURATION", "NODE"],
        reply.records.iter().skip(skipped).map(record_row),
    )
}

fn job_row(work: &ScheduledWork) -> Vec<String> {
    let running = work
        .running
        .as_ref()
        .map(|running| format!("{} on {}", running.id, running.node));
    let last_success = work.last_done.as_ref();
    vec![
        work.kind.clone(),
        match work.full_every {
            2.. if !work.schedule.is_empty() => format!("{}, 1 in {} full", work.schedule, work.full_every),
            _ => text_or_dash(&work.schedule),
        },
        match (work.requested_unix_ms, &work.running) {
            (Some(since), None) => format!("queued since {}", utc(since)),
            _ => or_dash(work.next_due_unix_ms.map(utc)),
        },
        or_dash(running),
        or_dash(last_success.map(|last_success| utc(last_success.ended_unix_ms))),
        or_dash(last_success.map(|last_success| last_success.node.clone())),
    ]
}

fn record_row(record: &WorkRecord) -> Vec<String> {
    let detail = if record.id.is_empty() {
        record.text.clone()
    } else {
        format!("{}: {}", record.id, record.text)
    };
    vec![
        utc(record.ended_unix_ms),
        record.kind.clone(),
        record.outcome.clone(),
        record.attempt.to_string(),
        text_or_dash(&record.node),
        format_duration(record.ended_unix_ms.saturating_sub(record.began_unix_ms)),
        detail,
    ]
}
