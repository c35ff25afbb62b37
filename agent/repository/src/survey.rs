//! What lies in a repository, for whoever finds one.

use crate::ballast::BALLAST;
use crate::config::{Place, RepositoryConfig};
use crate::encryption::{read_plain, recorded_key};
use crate::error::Error;
use crate::keys::{self, WrappedKey};
use crate::layout::{Line, MARKER};
use crate::owner::Owner;
use crate::repository::read_marker;
use crate::store::{Listed, Store};
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The maximum number of unrecognized keys that are reported.
const NAMED: usize = 50;

/// The number and total size of some objects.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Heap {
    pub objects: u64,
    pub stored_bytes: u64,
}

impl Heap {
    fn add(&mut self, listed: &Listed) {
        self.objects += 1;
        self.stored_bytes += listed.bytes;
    }
}

/// A summary of the objects of one incarnation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct LineSurvey {
    pub cluster: String,
    pub incarnation: String,
    /// Totals by directory: `wal`, `backups`, `history`, `keys` and so on.
    pub heaps: BTreeMap<String, Heap>,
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

/// A summary of the content of a repository.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Survey {
    /// The repository ID. `None` if the marker is missing, which makes the repository unusable; see
    /// [`adopt`](crate::adopt).
    pub id: Option<String>,
    pub format: Option<u32>,
    pub lines: Vec<LineSurvey>,
    /// The ID of the configured repository key.
    pub key: Option<String>,
    /// The temporary files that interrupted writes left in a directory repository.
    pub temporary: Vec<PathBuf>,
    /// The first few keys that pgctl does not create.
    pub strange: Vec<String>,
}

/// The directories of an incarnation.
const FOLDERS: [&str; 16] = [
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
    "pins",
    "drills",
    "dumps",
    "expiring",
    "expired",
    "given-up",
];

/// Lists and summarizes all objects. Needs neither the repository marker nor the key.
pub async fn survey(config: &RepositoryConfig) -> Result<Survey, Error> {
    let store = Store::connect(config).await?;
    let mut survey = Survey::default();
    if let Ok(Some(marker)) = read_marker(&store).await {
        survey.id = Some(marker.id);
        survey.format = Some(marker.format);
    }
    survey.key = keys::operators(config).await.ok().flatten().map(|key| key.id());
    let mut lines: BTreeMap<(String, String), LineSurvey> = BTreeMap::new();
    for listed in store.list("").await? {
        let words: Vec<&str> = listed.key.split('/').collect();
        let (cluster, incarnation, folder) = match words.as_slice() {
            [MARKER] | ["probe" | BALLAST, _] | [_, _, "encryption" | "successor"] => continue,
            [cluster, incarnation, folder, _, ..] => (*cluster, *incarnation, *folder),
            _ => ("", "", ""),
        };
        if !FOLDERS.contains(&folder) {
            if survey.strange.len() < NAMED {
                survey.strange.push(listed.key);
            }
            continue;
        }
        let line = lines
            .entry((cluster.to_owned(), incarnation.to_owned()))
            .or_insert_with(|| LineSurvey {
                cluster: cluster.to_owned(),
                incarnation: incarnation.to_owned(),
                ..LineSurvey::default()
            });
        line.heaps.entry(folder.to_owned()).or_default().add(&listed);
        let at = listed.modified_ms;
        line.oldest_ms = Some(line.oldest_ms.unwrap_or(at).min(at));
        line.newest_ms = Some(line.newest_ms.unwrap_or(at).max(at));
        // The listing is sorted, so the current owner comes last.
        if folder == "owners" {
            let owner = read_plain::<Owner>(&store, &listed.key).await?;
            line.owner = Some(owner.map_or_else(|| "damaged".to_owned(), |it| it.cluster_id));
        }
        if folder == "keys" {
            let by = read_plain::<WrappedKey>(&store, &listed.key)
                .await?
                .map_or_else(|| "damaged".to_owned(), |key| key.by);
            *line.keys.entry(by).or_default() += 1;
        }
    }
    survey.lines = lines.into_values().collect();
    for line in &mut survey.lines {
        line.current_key = recorded_key(&store, &Line::of_parts(&line.cluster, &line.incarnation)).await?;
    }
    if let Ok(Place::Directory(path)) = config.place() {
        temporary(path, &mut survey.temporary);
        survey.temporary.sort();
    }
    Ok(survey)
}

/// Collects the files that the store writes under a temporary name such as `name#1`.
fn temporary(folder: &Path, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() {
            temporary(&path, found);
        } else if let Some((_, suffix)) = entry.file_name().to_string_lossy().rsplit_once('#')
            && !suffix.is_empty()
            && suffix.bytes().all(|byte| byte.is_ascii_digit())
        {
            found.push(path);
        }
    }
}
