//! Summarizes the backups of an incarnation for `pgctl backup list` and `show`, which read a repository either directly
//! or through an agent.

use crate::backup::backup_metadata::{Tablespace, readable_backups};
use crate::backup::chains::Chains;
use crate::error::Error;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::retention::expiry::deletion_due_times;
use crate::retention::pins::{Pin, drill_proofs, pins};
use crate::wal::inventory::WalGap;
use crate::wal::listing::inventory_for_all;
use serde::Serialize;

/// The finished backups of an incarnation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupList {
    /// Oldest first.
    pub backups: Vec<BackupSummary>,
    /// The error of each backup whose metadata is damaged.
    pub unreadable: Vec<String>,
}

/// A backup and its state. The field names are part of the public JSON output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct BackupSummary {
    pub id: String,
    /// `complete`, `waiting-for-wal`, or `broken` if a backup that it depends on is missing.
    pub state: String,
    pub node: String,
    pub from_standby: bool,
    pub timeline: u32,
    pub start_lsn: String,
    pub stop_lsn: String,
    pub begun_unix_ms: i64,
    pub ended_unix_ms: i64,
    pub bytes: u64,
    /// The size in the repository, after compression.
    pub stored_bytes: u64,
    /// The number of objects into which the backup is split in the repository.
    pub parts: u64,
    pub server_version: u32,
    pub missing_wal: Vec<WalGap>,
    /// Tablespaces outside the data directory, with their size in this backup.
    pub tablespaces: Vec<Tablespace>,
    /// For an incremental backup, the backup on which it is based.
    pub parent: Option<String>,
    /// The earliest time at which retention may delete the backup.
    pub expires_unix_ms: Option<i64>,
    /// The time of the last successful restore drill.
    pub proven_unix_ms: Option<i64>,
    pub pins: Vec<Pin>,
    /// Whether the node's data had invalid pages or lacked files.
    pub damaged_pages: bool,
    /// How much of the primary's WAL a standby had not replayed when the backup began, if known.
    pub behind_bytes: Option<u64>,
    /// Set if a restore of this backup may produce wrong rows, with the reason.
    pub warning: Option<String>,
    #[serde(skip)]
    pub hash: String,
}

/// Lists the finished backups of an incarnation.
///
/// # Errors
/// Fails if the store is unavailable, a key is missing, or a pin, deletion mark or drill result is damaged.
pub async fn list_backups(
    repository: &Repository,
    incarnation: &IncarnationKey,
) -> Result<BackupList, Error> {
    let (entries, damaged) = readable_backups(repository, incarnation).await?;
    let inventory = inventory_for_all(repository, incarnation, &entries).await?;
    let due_times = deletion_due_times(repository, incarnation).await?;
    let pins = pins(repository, incarnation).await?;
    let proofs = drill_proofs(repository, incarnation).await?;
    let chains = Chains::new(&entries);
    let summaries = entries.iter().map(|entry| {
        let missing_wal = entry.missing_wal(&inventory);
        let state = match (chains.of(&entry.id), missing_wal.is_empty()) {
            (None, _) => "broken",
            (Some(_), true) => "complete",
            (Some(_), false) => "waiting-for-wal",
        };
        let own_proofs = proofs.iter().filter(|proof| proof.backup == entry.id);
        let own_pins = pins.iter().filter(|pin| pin.backup == entry.id);
        BackupSummary {
            id: entry.id.clone(),
            state: state.to_owned(),
            node: entry.node.clone(),
            from_standby: entry.from_standby,
            timeline: entry.timeline.0,
            start_lsn: entry.start.to_string(),
            stop_lsn: entry.stop.to_string(),
            begun_unix_ms: entry.begun_ms,
            ended_unix_ms: entry.ended_ms,
            bytes: entry.bytes,
            stored_bytes: entry.stored_bytes,
            parts: entry.parts.count() as u64,
            server_version: entry.server_version,
            missing_wal,
            tablespaces: entry.tablespaces.clone(),
            parent: entry.parent.clone(),
            expires_unix_ms: due_times.get(&entry.id).copied(),
            proven_unix_ms: own_proofs.map(|proof| proof.at_ms).max(),
            pins: own_pins.cloned().collect(),
            damaged_pages: entry.damaged_pages,
            behind_bytes: entry.behind_bytes,
            warning: chains.unreliable(&entry.id).map(|reason| reason.to_string()),
            hash: entry.hash.clone(),
        }
    });
    Ok(BackupList {
        backups: summaries.collect(),
        unreadable: damaged.iter().map(Error::to_string).collect(),
    })
}
