//! Prints the result of `pgctl backup expire` as text.

use super::{AUXILIARY_LABELS, RepositoryExpiry, expired_segments};
use crate::failure::Failure;
use crate::output::{self, bytes};
use crate::wall_time::utc;
use repository::{ExpiringItem, ExpiryReport, KeepReason, KeptBackup, RestoreWindow};

pub(super) fn print(result: &RepositoryExpiry) -> Result<(), Failure> {
    let expiry = &result.expiry;
    output::line(match &result.aborted_upgrade {
        Some(incarnation) => format!("repository {}, aborted upgrade {incarnation}", result.repository),
        None => format!("repository {}", result.repository),
    })?;
    for kept in &expiry.verdict.kept {
        output::one_line(format!("  keep    {}  {}", kept.backup, reasons(kept)))?;
    }
    print_expiring_backups(result)?;
    let segments = expired_segments(expiry);
    if segments > 0 {
        output::line(format!(
            "  expire  WAL that is no longer needed: {segments} segments, {}",
            bytes(expiry.wal_bytes)
        ))?;
    }
    print_expiring_others(expiry)?;
    for item in &expiry.put_off {
        output::line(format!("  deletion postponed: {}: {}", item.backup, item.why))?;
    }
    for id in &expiry.rescued {
        output::line(format!("  no longer marked for deletion: {id}"))?;
    }
    print_windows(expiry)?;
    let deleted = &expiry.deleted;
    if !result.preview {
        output::line(format!(
            "  deleted: {} backups, {} segments, {} other objects, {}",
            deleted.backups.len(),
            deleted.segments,
            deleted.beside,
            bytes(deleted.stored_bytes)
        ))?;
    }
    Ok(())
}

fn print_expiring_backups(result: &RepositoryExpiry) -> Result<(), Failure> {
    for expiring in &result.expiry.going {
        // `marked_ms` is set if an earlier run marked the backup, and `due_ms` is when its grace period ends.
        let marking = match expiring.marked_ms {
            Some(_) => "already marked",
            None if result.preview => "would be marked",
            None => "now marked",
        };
        let state = format!("{marking} for deletion after {}", time(expiring.due_ms));
        let unfinished = if expiring.finished {
            ""
        } else {
            "  (never finished)"
        };
        output::line(format!(
            "  expire  {}  {}, {state}{unfinished}",
            expiring.backup,
            bytes(expiring.stored_bytes)
        ))?;
    }
    Ok(())
}

/// Prints one line for each kind of object other than backups and WAL.
fn print_expiring_others(expiry: &ExpiryReport) -> Result<(), Failure> {
    for (kind, label) in AUXILIARY_LABELS {
        let items: Vec<&ExpiringItem> = expiry.beside.iter().filter(|item| item.sort == kind).collect();
        let marked = items.iter().filter(|item| item.marked_ms.is_some()).count();
        let Some(first_due_ms) = items.iter().map(|item| item.due_ms).min() else {
            continue;
        };
        let stored = bytes(items.iter().map(|item| item.stored_bytes).sum());
        output::line(format!(
            "  expire  {} {label}, {stored}, {marked} already marked; first deletion after {}",
            items.len(),
            time(first_due_ms)
        ))?;
    }
    Ok(())
}

fn print_windows(expiry: &ExpiryReport) -> Result<(), Failure> {
    for (when, windows) in [("before", &expiry.before), ("after", &expiry.after)] {
        let Some(windows) = windows else { continue };
        if windows.is_empty() {
            output::line(format!("  recovery window {when} expiration: none"))?;
        }
        for window in windows {
            output::line(format!(
                "  recovery window {when} expiration: {}",
                format_window(window)
            ))?;
        }
    }
    Ok(())
}

pub fn format_window(window: &RestoreWindow) -> String {
    // Round inward, so that both times are possible targets.
    let from_ms = (window.from_ms + 999) / 1_000 * 1_000;
    let to_ms = window.last_commit_us.map(|it| it / 1_000_000 * 1_000);
    let period = match to_ms.filter(|to_ms| *to_ms >= from_ms) {
        Some(to_ms) => format!("{} to {}", time(from_ms), time(to_ms)),
        None => format!(
            "from the end of a backup at {} to segment {}",
            window.from_lsn, window.to
        ),
    };
    format!(
        "{period}, on timeline {} ({} backups)",
        window.timeline,
        window.backups.len()
    )
}

fn reasons(kept: &KeptBackup) -> String {
    let words: Vec<String> = kept.reasons.iter().map(reason).collect();
    words.join(", ")
}

fn reason(reason: &KeepReason) -> String {
    match reason {
        KeepReason::Last => "within the retention count".to_owned(),
        KeepReason::Within => "within the recovery window".to_owned(),
        KeepReason::BeginsWindow => "starts the recovery window".to_owned(),
        KeepReason::Daily => "daily".to_owned(),
        KeepReason::Weekly => "weekly".to_owned(),
        KeepReason::Monthly => "monthly".to_owned(),
        KeepReason::Yearly => "yearly".to_owned(),
        KeepReason::Pinned(None) => "pinned".to_owned(),
        KeepReason::Pinned(Some(until)) => format!("pinned until {}", time(*until)),
        KeepReason::Held => "legal hold".to_owned(),
        KeepReason::Newest => "newest complete backup".to_owned(),
        KeepReason::NewestProven => "newest restore-tested backup".to_owned(),
        KeepReason::WaitingForWal => "waiting for WAL".to_owned(),
        KeepReason::UnderWay => "in progress".to_owned(),
        KeepReason::NeededBy(id) => format!("required by incremental backup {id}"),
    }
}

fn time(ms: i64) -> String {
    utc(u64::try_from(ms).unwrap_or(0))
}
