//! `pgctl backup list` and `pgctl backup show`: read the backup metadata directly from a repository, without an agent.
//!
//! `incarnation_key` selects the part of the repository that belongs to one cluster name and system identifier. The
//! `Inventory` lists the archived WAL, and a backup's `chain` consists of the backups that are needed to restore it. A
//! pin exempts a backup from retention, and a restore drill is a test restore.

use crate::failure::Failure;
use crate::output::{self, Format, bytes, text_or_dash};
use crate::repositories::{OpenedRepository, RepositoryArgs, repository_failure};
use crate::wall_time::{format_duration, utc};
use repository::{
    BackupMetadata, DrillProof, Inventory, Pin, Tablespace, WalGap, chain, deletion_due_times, drill_proofs,
    inventory_for_all, pins, unreliable,
};
use serde::Serialize;
use std::collections::BTreeMap;

/// A backup as printed by `list` and `show`.
#[derive(Serialize)]
struct BackupSummary<'a> {
    id: &'a str,
    /// `complete`, `waiting-for-wal`, or `broken` if a backup that it depends on is missing.
    state: &'a str,
    node: &'a str,
    from_standby: bool,
    timeline: u32,
    start_lsn: String,
    stop_lsn: String,
    begun_unix_ms: i64,
    ended_unix_ms: i64,
    bytes: u64,
    /// The size in the repository, after compression.
    stored_bytes: u64,
    /// The number of objects into which the backup is split in the repository.
    parts: usize,
    server_version: u32,
    missing_wal: Vec<WalGap>,
    /// Tablespaces outside the data directory, with their size in this backup.
    tablespaces: &'a [Tablespace],
    /// For an incremental backup, the backup on which it is based.
    parent: Option<&'a str>,
    /// The earliest time at which retention may delete the backup.
    expires_unix_ms: Option<i64>,
    /// The time of the last successful restore drill.
    proven_unix_ms: Option<i64>,
    pins: Vec<Pin>,
    /// Whether the backup contains damaged pages.
    damaged_pages: bool,
    /// Set if a restore of this backup may produce wrong rows, with the reason.
    warning: Option<String>,
}

/// Deletion marks, pins and drill results, which are stored separately from the backups.
struct BackupAnnotations {
    /// The earliest deletion time in Unix milliseconds, by backup ID.
    marked_for_deletion: BTreeMap<String, i64>,
    pins: Vec<Pin>,
    /// The records of successful restore drills (test restores).
    proofs: Vec<DrillProof>,
}

impl BackupAnnotations {
    async fn read(opened: &OpenedRepository) -> Result<BackupAnnotations, Failure> {
        let (repository, incarnation_key) = (&opened.repository, &opened.incarnation_key);
        Ok(BackupAnnotations {
            marked_for_deletion: deletion_due_times(repository, incarnation_key)
                .await
                .map_err(repository_failure)?,
            pins: pins(repository, incarnation_key)
                .await
                .map_err(repository_failure)?,
            proofs: drill_proofs(repository, incarnation_key)
                .await
                .map_err(repository_failure)?,
        })
    }
}

impl BackupSummary<'_> {
    /// Returns the text of the NOTE column.
    fn note(&self) -> String {
        let mut notes = Vec::new();
        if self.damaged_pages {
            notes.push("damaged pages".to_owned());
        }
        if self.warning.is_some() {
            notes.push("may restore wrong rows".to_owned());
        }
        if let Some(parent) = self.parent {
            notes.push(format!("incremental, based on {parent}"));
        }
        match self.tablespaces.len() {
            0 => {}
            1 => notes.push("1 tablespace".to_owned()),
            many => notes.push(format!("{many} tablespaces")),
        }
        if let Some(at) = self.expires_unix_ms {
            notes.push(format!("expires {}", utc(milliseconds(at))));
        }
        if self.pins.iter().any(|pin| pin.hold) {
            notes.push("legal hold".to_owned());
        } else if !self.pins.is_empty() {
            notes.push("pinned".to_owned());
        }
        if self.proven_unix_ms.is_some() {
            notes.push("restore-tested".to_owned());
        }
        notes.join(", ")
    }
}

fn summarize<'a>(
    entry: &'a BackupMetadata,
    all_backups: &[BackupMetadata],
    inventory: &Inventory,
    annotations: &BackupAnnotations,
) -> BackupSummary<'a> {
    let missing_wal = entry.missing_wal(inventory);
    BackupSummary {
        id: &entry.id,
        state: match (chain(all_backups, &entry.id), missing_wal.is_empty()) {
            (None, _) => "broken",
            (Some(_), true) => "complete",
            (Some(_), false) => "waiting-for-wal",
        },
        node: &entry.node,
        from_standby: entry.from_standby,
        timeline: entry.timeline.0,
        start_lsn: entry.start.to_string(),
        stop_lsn: entry.stop.to_string(),
        begun_unix_ms: entry.begun_ms,
        ended_unix_ms: entry.ended_ms,
        bytes: entry.bytes,
        stored_bytes: entry.stored_bytes,
        parts: entry.parts.len(),
        server_version: entry.server_version,
        missing_wal,
        damaged_pages: entry.damaged_pages,
        warning: unreliable(all_backups, &entry.id).map(|reason| reason.to_string()),
        tablespaces: &entry.tablespaces,
        parent: entry.parent.as_deref(),
        expires_unix_ms: annotations.marked_for_deletion.get(&entry.id).copied(),
        proven_unix_ms: annotations
            .proofs
            .iter()
            .filter(|proof| proof.backup == entry.id)
            .map(|proof| proof.at_ms)
            .max(),
        pins: annotations
            .pins
            .iter()
            .filter(|pin| pin.backup == entry.id)
            .cloned()
            .collect(),
    }
}

pub async fn list(format: Format, repository_args: &RepositoryArgs) -> Result<(), Failure> {
    let opened = repository_args.open().await?;
    let entries = opened.backups().await?;
    let inventory = inventory_for_all(&opened.repository, &opened.incarnation_key, &entries)
        .await
        .map_err(repository_failure)?;
    let annotations = BackupAnnotations::read(&opened).await?;
    let summaries: Vec<BackupSummary> = entries
        .iter()
        .map(|entry| summarize(entry, &entries, &inventory, &annotations))
        .collect();
    if let Some(newest) = summaries.iter().rev().find_map(|backup| backup.warning.as_ref()) {
        eprintln!("warning: {newest}");
    }
    if format == Format::Json {
        return output::json(&summaries);
    }
    let headings = [
        "BACKUP", "STATE", "ENDED", "DURATION", "NODE", "TIMELINE", "STOP", "SIZE", "STORED", "NOTE",
    ];
    let rows = summaries.iter().map(|backup| {
        vec![
            backup.id.to_owned(),
            backup.state.to_owned(),
            utc(milliseconds(backup.ended_unix_ms)),
            format_duration(milliseconds(backup.ended_unix_ms - backup.begun_unix_ms)),
            backup.node.to_owned(),
            backup.timeline.to_string(),
            backup.stop_lsn.clone(),
            bytes(backup.bytes),
            bytes(backup.stored_bytes),
            backup.note(),
        ]
    });
    output::table(&headings, rows)
}

pub async fn show(format: Format, repository_args: &RepositoryArgs, id: &str) -> Result<(), Failure> {
    let opened = repository_args.open().await?;
    let entries = opened.backups().await?;
    let inventory = inventory_for_all(&opened.repository, &opened.incarnation_key, &entries)
        .await
        .map_err(repository_failure)?;
    let entry = entries.iter().find(|entry| entry.id == id).ok_or_else(|| {
        Failure::refused(
            "no-such-backup",
            format!("backup \"{id}\" does not exist or is unfinished: see `pgctl backup list`"),
        )
    })?;
    let annotations = BackupAnnotations::read(&opened).await?;
    let backup = summarize(entry, &entries, &inventory, &annotations);
    if let Some(warning) = &backup.warning {
        eprintln!("warning: {warning}");
    }
    if format == Format::Json {
        return output::json(&backup);
    }
    let missing: Vec<String> = backup
        .missing_wal
        .iter()
        .map(|gap| format!("{} to {}", gap.first, gap.last))
        .collect();
    let lines = [
        ("backup", backup.id.to_owned()),
        ("state", backup.state.to_owned()),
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
        ("hash", entry.hash.clone()),
        ("note", text_or_dash(&backup.note())),
    ];
    for (name, value) in lines {
        output::one_line(format!("{name:<15} {value}"))?;
    }
    for tablespace in backup.tablespaces {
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
