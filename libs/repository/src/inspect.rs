//! Summarizes the contents of a repository for `pgctl repo inspect`, without requiring any knowledge of the clusters
//! that wrote it.
//!
//! The field names are released JSON keys, so the unusual ones cannot change: `lines` (incarnations), `heaps` (totals
//! by directory) and `strange` (unrecognized objects).

use crate::config::{RepositoryConfig, StoreLocation};
use crate::error::Error;
use crate::format::encryption::{read_plain, recorded_key};
use crate::format::keys::{self, WrappedKey};
use crate::format::layout::{IncarnationKey, MARKER};
use crate::owner::Owner;
use crate::repository::read_marker;
use crate::store::ballast::BALLAST;
use crate::store::{ListedObject, Store};
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The maximum number of unrecognized keys that are reported.
const MAX_UNKNOWN_KEYS: usize = 50;

/// The number and total size of some objects.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct ObjectTotals {
    pub objects: u64,
    pub stored_bytes: u64,
}

impl ObjectTotals {
    fn add(&mut self, listed: &ListedObject) {
        self.objects += 1;
        self.stored_bytes += listed.bytes;
    }
}

/// A summary of the objects of one incarnation, that is, of one cluster name and system identifier.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct IncarnationSummary {
    pub cluster: String,
    pub incarnation: String,
    /// Totals by directory: `wal`, `backups`, `history`, `keys` and so on.
    pub heaps: BTreeMap<String, ObjectTotals>,
    /// The number of data keys wrapped by each repository key, by key ID.
    pub keys: BTreeMap<String, u64>,
    /// The ID of the current encryption key, if it is recorded.
    pub current_key: Option<String>,
    /// The ID of the owning cluster.
    pub owner: Option<String>,
    /// The write time of the oldest object, in Unix milliseconds by the store's clock.
    pub oldest_ms: Option<i64>,
    pub newest_ms: Option<i64>,
}

impl IncarnationSummary {
    /// Counts an object of the directory `dir`.
    async fn add(&mut self, store: &Store, dir: &str, listed: &ListedObject) -> Result<(), Error> {
        self.heaps.entry(dir.to_owned()).or_default().add(listed);
        let written_ms = listed.modified_ms;
        self.oldest_ms = Some(self.oldest_ms.unwrap_or(written_ms).min(written_ms));
        self.newest_ms = Some(self.newest_ms.unwrap_or(written_ms).max(written_ms));
        // The listing is sorted, so the current owner comes last.
        if dir == "owners" {
            let owner = read_plain::<Owner>(store, &listed.key).await?;
            self.owner = Some(owner.map_or_else(|| "damaged".to_owned(), |it| it.cluster_id));
        }
        if dir == "keys" {
            let data_key = read_plain::<WrappedKey>(store, &listed.key).await?;
            let wrapping_key_id = data_key.map_or_else(|| "damaged".to_owned(), |key| key.by);
            *self.keys.entry(wrapping_key_id).or_default() += 1;
        }
        Ok(())
    }
}

/// A summary of the content of a repository.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct RepositorySummary {
    /// The repository ID. `None` if the marker is missing, which makes the repository unusable; see
    /// [`adopt`](crate::adopt).
    pub id: Option<String>,
    pub format: Option<u32>,
    /// The incarnations in the repository.
    pub lines: Vec<IncarnationSummary>,
    /// The ID of the configured repository key.
    pub key: Option<String>,
    /// The temporary files that interrupted writes left in a directory repository.
    pub temporary: Vec<PathBuf>,
    /// The first few object keys that are not part of pgctl's layout.
    pub strange: Vec<String>,
}

/// The directories of an incarnation. `mended` holds records of repairs, and `given-up` records of discarded WAL.
const INCARNATION_DIRS: [&str; 19] = [
    "wal",
    "history",
    "labels",
    "partial",
    "diverged",
    "quarantine",
    "mended",
    "backups",
    "keys",
    "owners",
    "configuration",
    "pins",
    "damaged",
    "drills",
    "dumps",
    "expiring",
    "expired",
    "given-up",
    "verified",
];

enum ObjectClass<'a> {
    /// The repository marker, a write probe, the ballast (reserved space) or one of two per-incarnation records.
    Bookkeeping,
    InDirectory {
        cluster: &'a str,
        incarnation: &'a str,
        dir: &'a str,
    },
    Unrecognized,
}

fn classify(key: &str) -> ObjectClass<'_> {
    let components: Vec<&str> = key.split('/').collect();
    match components[..] {
        [MARKER] | ["probe" | BALLAST, _] | [_, _, "encryption" | "successor"] => ObjectClass::Bookkeeping,
        [cluster, incarnation, dir, _, ..] if INCARNATION_DIRS.contains(&dir) => ObjectClass::InDirectory {
            cluster,
            incarnation,
            dir,
        },
        _ => ObjectClass::Unrecognized,
    }
}

/// Lists and summarizes all objects. Needs neither the repository marker nor the key.
pub async fn inspect(config: &RepositoryConfig) -> Result<RepositorySummary, Error> {
    let store = Store::connect(config).await?;
    let mut summary = RepositorySummary::default();
    if let Ok(Some(marker)) = read_marker(&store).await {
        summary.id = Some(marker.id);
        summary.format = Some(marker.format);
    }
    summary.key = keys::load_repository_key(config)
        .await
        .ok()
        .flatten()
        .map(|key| key.id());
    let mut incarnations: BTreeMap<(String, String), IncarnationSummary> = BTreeMap::new();
    for listed in store.list("").await? {
        match classify(&listed.key) {
            ObjectClass::Bookkeeping => {}
            ObjectClass::Unrecognized => {
                if summary.strange.len() < MAX_UNKNOWN_KEYS {
                    summary.strange.push(listed.key.clone());
                }
            }
            ObjectClass::InDirectory {
                cluster,
                incarnation,
                dir,
            } => {
                let entry = incarnations
                    .entry((cluster.to_owned(), incarnation.to_owned()))
                    .or_insert_with(|| IncarnationSummary {
                        cluster: cluster.to_owned(),
                        incarnation: incarnation.to_owned(),
                        ..IncarnationSummary::default()
                    });
                entry.add(&store, dir, &listed).await?;
            }
        }
    }
    summary.lines = incarnations.into_values().collect();
    for entry in &mut summary.lines {
        entry.current_key = recorded_key(
            &store,
            &IncarnationKey::from_parts(&entry.cluster, &entry.incarnation),
        )
        .await?;
    }
    if let Ok(StoreLocation::Directory(path)) = config.location() {
        find_temporary_files(path, &mut summary.temporary);
        summary.temporary.sort();
    }
    Ok(summary)
}

/// Collects the files that the store writes under a temporary name such as `name#1`.
fn find_temporary_files(dir: &Path, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() {
            find_temporary_files(&path, found);
        } else if let Some((_, suffix)) = entry.file_name().to_string_lossy().rsplit_once('#')
            && !suffix.is_empty()
            && suffix.bytes().all(|byte| byte.is_ascii_digit())
        {
            found.push(path);
        }
    }
}
