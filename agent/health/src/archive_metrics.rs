//! The metrics of the scheduled backup jobs and of WAL archiving.
//!
//! A *drill* is a scheduled test restore. `page.gauge` adds one value, and `page.labeled` one value per set of labels.
//! Job times are Unix times in milliseconds.

use super::prometheus::{MetricsPage, count, from_bool, seconds};
use super::request_context::RequestContext;
use agent_core::cluster::{DrilledBackup, JobKind, JobOutcome, JobRecord};
use agent_core::view::ArchiveReport;
use std::time::Duration;

pub(super) fn archive(page: &mut MetricsPage, context: &RequestContext<'_>) {
    let snapshot = context.snapshot;
    last_successes(page, context);
    if let Some(record) = snapshot.state.jobs.last_done.get(&JobKind::Drill) {
        last_drill(page, record);
    }
    verify_alarm(page, context);
    let local_report = snapshot.view.reports.get(&snapshot.node);
    if let Some(report) = local_report.and_then(|(_, report)| report.archive.as_ref()) {
        wal_archiving(page, report);
    }
}

fn last_successes(page: &mut MetricsPage, context: &RequestContext<'_>) {
    for (kind, metric, help) in [
        (
            JobKind::Backup,
            "pgctl_backup_last_success_timestamp_seconds",
            "Unix time of the last successful backup.",
        ),
        (
            JobKind::Drill,
            "pgctl_drill_last_success_timestamp_seconds",
            "Unix time of the last successful restore drill.",
        ),
        (
            JobKind::Dump,
            "pgctl_dump_last_success_timestamp_seconds",
            "Unix time of the last successful scheduled dump.",
        ),
        (
            JobKind::Expire,
            "pgctl_expire_last_success_timestamp_seconds",
            "Unix time of the last successful scheduled backup expiration.",
        ),
        (
            JobKind::Verify,
            "pgctl_verify_last_success_timestamp_seconds",
            "Unix time of the last successful scheduled repository verification.",
        ),
    ] {
        if let Some(record) = context.snapshot.state.jobs.last_done.get(&kind) {
            page.gauge(metric, help, count(record.ended.0 / 1_000));
        }
    }
}

fn last_drill(page: &mut MetricsPage, record: &JobRecord) {
    page.gauge(
        "pgctl_drill_last_duration_seconds",
        "Duration of the last restore drill.",
        count(record.ended.0.saturating_sub(record.began.0) / 1_000),
    );
    // `reached` is the time of the latest recovered commit. `which` is `newest` for the repository's latest backup,
    // and otherwise `older`.
    let reached_series = |drilled: &DrilledBackup| {
        let labels = vec![
            ("repository", drilled.repository.clone()),
            ("which", drilled.which.clone()),
        ];
        Some((labels, count(drilled.reached?.0 / 1_000)))
    };
    page.labeled(
        "pgctl_drill_last_reached_timestamp_seconds",
        "Unix time of the latest commit recovered by the last restore drill, for the newest backup \
             and an older one.",
        record.drilled.iter().filter_map(reached_series),
    );
}

fn verify_alarm(page: &mut MetricsPage, context: &RequestContext<'_>) {
    let snapshot = context.snapshot;
    // `Alarm` means that the verification completed but found a problem.
    let is_completed_verify = |record: &&JobRecord| {
        record.kind == JobKind::Verify && matches!(record.outcome, JobOutcome::Done | JobOutcome::Alarm)
    };
    let last = snapshot.state.jobs.records.iter().rev().find(is_completed_verify);
    let reports = snapshot.view.reports.values();
    let archives = reports.filter_map(|(_, report)| report.archive.as_ref());
    // Prefer the primary's listing of the repositories, which alone counts the missing segments, and then the latest
    // one.
    let newest_listing = archives.max_by_key(|it| (it.missing_segments.is_some(), it.listed_at));
    let has_damage = newest_listing.is_some_and(|it| it.damaged_objects.is_some());
    let has_alarm = last.is_some_and(|it| it.outcome == JobOutcome::Alarm);
    if last.is_some() || has_damage {
        page.gauge(
            "pgctl_verify_alarm",
            "1 if a repository has damage that could not be repaired.",
            from_bool(has_damage || has_alarm),
        );
    }
}

fn wal_archiving(page: &mut MetricsPage, report: &ArchiveReport) {
    page.gauge(
        "pgctl_archive_ready_files",
        "Number of WAL files waiting to be archived.",
        count(report.ready),
    );
    page.gauge(
        "pgctl_archive_oldest_ready_seconds",
        "Age of the oldest WAL file waiting to be archived; 0 if there is none.",
        seconds(Duration::from_millis(report.oldest_ready_ms.unwrap_or(0))),
    );
    page.gauge(
        "pgctl_archive_archived_files",
        "Files archived since the agent started.",
        count(report.archived),
    );
    page.gauge(
        "pgctl_archive_failed_files",
        "Failed attempts to archive a file since the agent started.",
        count(report.failed),
    );
    page.gauge(
        "pgctl_archive_quarantined_files",
        "Files quarantined because they differed from the archived copy, since the agent started.",
        count(report.quarantined),
    );
    page.gauge(
        "pgctl_archive_damage_found",
        "Damaged WAL segments, and backups with damaged pages, found since the agent started.",
        count(report.damaged),
    );
    if let Some(missing) = report.missing_segments {
        page.gauge(
            "pgctl_archive_missing_segments",
            "WAL segments missing from the repositories at the last check; reported on the primary only.",
            count(missing),
        );
    }
    page.gauge(
        "pgctl_archive_given_up_segments",
        "Segments that this node did not archive because wal_queue_max_bytes was exceeded, since its agent started.",
        count(report.discarded),
    );
}
