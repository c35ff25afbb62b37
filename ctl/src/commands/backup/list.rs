//! `pgctl backup list` and `pgctl backup show`. They read a repository directly if this machine has its configuration,
//! and otherwise ask an agent. A pin exempts a backup from retention, and a restore drill is a test restore.

use super::remote_list;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::local_node::DEFAULT_CONFIG;
use crate::output::{self, Format, bytes, escape_control, text_or_dash};
use crate::repositories::{Repositories, repository_failure};
use crate::wall_time::{format_duration, utc};
use repository::{BackupSummary, list_backups};
use std::path::Path;

/// Returns the reason to ask an agent: the default configuration file is absent or unreadable, or names no repository.
/// An error in that file, or any problem with another file, is reported instead.
fn reason_to_ask_agent(which: &Repositories) -> Option<Failure> {
    if which.config != Path::new(DEFAULT_CONFIG) {
        return None;
    }
    let failure = which.read().err()?;
    let has_no_repository = which.read_each().is_ok_and(|(all, _)| all.is_empty());
    (has_no_repository || std::fs::File::open(&which.config).is_err()).then_some(failure)
}

/// Returns the readable backups, oldest first, and warns about the others.
async fn summaries(globals: &Globals, which: &Repositories) -> Result<Vec<BackupSummary>, Failure> {
    let list = match reason_to_ask_agent(which) {
        Some(reason) => remote_list::fetch(globals, which, &reason).await?,
        None => {
            let opened = which.open().await?;
            let list = list_backups(&opened.repository, &opened.incarnation_key).await;
            list.map_err(repository_failure)?
        }
    };
    for error in &list.unreadable {
        eprintln!("pgctl: skipping unreadable backup: {}", escape_control(error));
    }
    Ok(list.backups)
}

/// Returns the text of the NOTE column.
fn note(backup: &BackupSummary) -> String {
    let mut notes = Vec::new();
    if backup.damaged_pages {
        notes.push("damaged pages or missing files".to_owned());
    }
    if backup.warning.is_some() {
        notes.push("may restore wrong rows".to_owned());
    }
    if let Some(behind) = backup.behind_bytes.filter(|behind| *behind > 0) {
        notes.push(format!("{} behind the primary", bytes(behind)));
    }
    if let Some(parent) = &backup.parent {
        notes.push(format!("incremental, based on {parent}"));
    }
    if !backup.tablespaces.is_empty() {
        notes.push(units::counted(backup.tablespaces.len(), "tablespace"));
    }
    if let Some(at) = backup.expires_unix_ms {
        notes.push(format!("expires {}", utc(milliseconds(at))));
    }
    if backup.pins.iter().any(|pin| pin.hold) {
        notes.push("legal hold".to_owned());
    } else if !backup.pins.is_empty() {
        notes.push("pinned".to_owned());
    }
    if backup.proven_unix_ms.is_some() {
        notes.push("restore-tested".to_owned());
    }
    notes.join(", ")
}

pub async fn list(globals: &Globals, which: &Repositories) -> Result<(), Failure> {
    let summaries = summaries(globals, which).await?;
    if let Some(newest) = summaries.iter().rev().find_map(|backup| backup.warning.as_ref()) {
        eprintln!("warning: {newest}");
    }
    if globals.output == Format::Json {
        return output::json(&summaries);
    }
    let headings = [
        "BACKUP", "STATE", "ENDED", "DURATION", "NODE", "TIMELINE", "STOP", "SIZE", "STORED", "NOTE",
    ];
    let rows = summaries.iter().map(|backup| {
        vec![
            backup.id.clone(),
            backup.state.clone(),
            utc(milliseconds(backup.ended_unix_ms)),
            format_duration(milliseconds(backup.ended_unix_ms - backup.begun_unix_ms)),
            backup.node.clone(),
            backup.timeline.to_string(),
            backup.stop_lsn.clone(),
            bytes(backup.bytes),
            bytes(backup.stored_bytes),
            note(backup),
        ]
    });
    output::fitted_table(
        &headings,
        &["STOP", "TIMELINE", "DURATION", "STORED", "NODE", "SIZE"],
        rows,
    )
}

pub async fn show(globals: &Globals, which: &Repositories, id: &str) -> Result<(), Failure> {
    let summaries = summaries(globals, which).await?;
    let backup = summaries.iter().find(|backup| backup.id == id).ok_or_else(|| {
        Failure::refused(
            "no-such-backup",
            format!("backup \"{id}\" does not exist or is unfinished: see `pgctl backup list`"),
        )
    })?;
    if let Some(warning) = &backup.warning {
        eprintln!("warning: {warning}");
    }
    if globals.output == Format::Json {
        return output::json(backup);
    }
    let missing: Vec<String> = backup
        .missing_wal
        .iter()
        .map(|gap| format!("{} to {}", gap.first, gap.last))
        .collect();
    let lines = [
        ("backup", backup.id.clone()),
        ("state", backup.state.clone()),
        (
            "node",
            format!(
                "{} ({})",
                backup.node,
                if backup.from_standby { "standby" } else { "primary" }
            ),
        ),
        ("started", utc(milliseconds(backup.begun_unix_ms))),
        ("ended", utc(milliseconds(backup.ended_unix_ms))),
        ("server version", backup.server_version.to_string()),
        ("timeline", backup.timeline.to_string()),
        (
            "WAL needed",
            format!("{} to {}", backup.start_lsn, backup.stop_lsn),
        ),
        (
            "WAL missing",
            if missing.is_empty() {
                "none".to_owned()
            } else {
                missing.join(", ")
            },
        ),
        (
            "size",
            format!(
                "{} in {} parts, {} stored",
                bytes(backup.bytes),
                backup.parts,
                bytes(backup.stored_bytes)
            ),
        ),
        ("hash", backup.hash.clone()),
        ("note", text_or_dash(&note(backup))),
    ];
    for (name, value) in lines {
        output::one_line(format!("{name:<15} {value}"))?;
    }
    for tablespace in &backup.tablespaces {
        let location = tablespace.location.display();
        let value = format!("{} at {location}, {}", tablespace.oid, bytes(tablespace.bytes));
        output::line(format!("{:<15} {value}", "tablespace"))?;
    }
    Ok(())
}

/// Converts to an unsigned value for formatting. A negative value becomes 0.
fn milliseconds(ms: i64) -> u64 {
    u64::try_from(ms).unwrap_or(0)
}
