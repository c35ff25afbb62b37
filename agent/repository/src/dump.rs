//! Stores logical dumps, the output of `pg_dump` and `pg_dumpall`, split into parts.

use crate::catalogue::Part;
use crate::envelope::{Kind, hash};
use crate::error::Error;
use crate::keys::is_key_of;
use crate::layout::Line;
use crate::repository::Repository;
use crate::store::WRITE_MAX;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The size of one part before compression.
const PART: usize = 16 << 20;

/// The format of a dump's content.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Format {
    /// The custom format of `pg_dump`, or plain SQL for global objects.
    #[default]
    Custom,
    /// A tar archive of pg_dump's directory format.
    Directory,
}

/// The metadata of a dump. It is written last, so a dump without metadata is unfinished.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dump {
    /// For example `20261121T072319Z-3f2a-shop`.
    pub id: String,
    pub cluster: String,
    pub incarnation: String,
    pub node: String,
    /// Empty for a dump of global objects: roles, their settings and tablespaces.
    pub database: String,
    #[serde(default)]
    pub format: Format,
    /// The `server_version_num`, for example 150018.
    pub server_version: u32,
    /// Unix time in milliseconds, from the agent's wall clock.
    pub begun_ms: i64,
    pub ended_ms: i64,
    /// When the dump may be deleted, in Unix milliseconds. If unset, a manual dump is kept forever, and a scheduled
    /// dump is kept as its schedule specifies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_until_ms: Option<i64>,
    pub parts: Vec<Part>,
    pub bytes: u64,
    /// BLAKE3 of the whole content.
    pub hash: String,
    /// The stored size, after compression and encryption.
    pub stored_bytes: u64,
}

impl Dump {
    /// Returns metadata with only the ID, cluster and incarnation set.
    #[must_use]
    pub fn begun(id: &str, line: &Line) -> Dump {
        Dump {
            id: id.to_owned(),
            cluster: line.cluster().to_owned(),
            incarnation: line.incarnation().to_owned(),
            node: String::new(),
            database: String::new(),
            format: Format::Custom,
            server_version: 0,
            begun_ms: 0,
            ended_ms: 0,
            keep_until_ms: None,
            parts: Vec::new(),
            bytes: 0,
            hash: String::new(),
            stored_bytes: 0,
        }
    }
}

/// Receives the output of `pg_dump` or `pg_dumpall` and stores it in every repository.
pub struct DumpWriter {
    repositories: Vec<Repository>,
    line: Line,
    dump: Dump,
    buffer: Vec<u8>,
    hasher: blake3::Hasher,
}

impl DumpWriter {
    /// Begins a dump. `of` holds the fields that are known before the first byte.
    ///
    /// # Errors
    /// Fails if a data key cannot be written.
    pub async fn begin(repositories: &[Repository], line: &Line, of: Dump) -> Result<DumpWriter, Error> {
        let mut encrypting = Vec::new();
        for repository in repositories {
            encrypting.push(repository.encrypting(line, &of.id).await?);
        }
        Ok(DumpWriter {
            repositories: encrypting,
            line: line.clone(),
            dump: of,
            buffer: Vec::with_capacity(PART),
            hasher: blake3::Hasher::new(),
        })
    }

    /// Appends bytes to the dump, and uploads each part as it fills.
    pub async fn write(&mut self, mut bytes: &[u8]) -> Result<(), Error> {
        self.hasher.update(bytes);
        self.dump.bytes += bytes.len() as u64;
        while !bytes.is_empty() {
            let (now, rest) = bytes.split_at(bytes.len().min(PART - self.buffer.len()));
            self.buffer.extend_from_slice(now);
            bytes = rest;
            if self.buffer.len() == PART {
                self.send().await?;
            }
        }
        Ok(())
    }

    /// Uploads the last part, then writes the dump's metadata to every repository.
    ///
    /// # Errors
    /// Fails if a part or the metadata cannot be written. The parts already written remain, without metadata.
    pub async fn finish(mut self, ended_ms: i64) -> Result<Dump, Error> {
        if !self.buffer.is_empty() {
            self.send().await?;
        }
        self.dump.ended_ms = ended_ms;
        self.dump.hash = self.hasher.finalize().to_hex().to_string();
        let json = serde_json::to_vec_pretty(&self.dump).map_err(|error| Error::Refused {
            name: format!("dump \"{}\"", self.dump.id),
            why: error.to_string(),
        })?;
        let key = self.line.dump(&self.dump.id);
        for repository in &self.repositories {
            repository
                .create_own(
                    key.clone(),
                    Kind::Backup,
                    &self.dump.id,
                    json.clone(),
                    hash(&json),
                )
                .await?;
        }
        Ok(self.dump)
    }

    async fn send(&mut self) -> Result<(), Error> {
        let content = Arc::new(std::mem::replace(&mut self.buffer, Vec::with_capacity(PART)));
        let number = self.dump.parts.len();
        let key = self.line.dump_part(&self.dump.id, number);
        let name = format!("{}/{number:06}", self.dump.id);
        let known = hash(&content);
        for (index, repository) in self.repositories.iter().enumerate() {
            let content = Whole(Arc::clone(&content));
            let bytes = repository
                .create_own(key.clone(), Kind::Part, &name, content, known.clone())
                .await?;
            if index == 0 {
                self.dump.stored_bytes += bytes;
            }
        }
        self.dump.parts.push(Part {
            index: None,
            bytes: content.len() as u64,
            hash: known,
        });
        Ok(())
    }
}

struct Whole(Arc<Vec<u8>>);

impl AsRef<[u8]> for Whole {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Lists every finished dump of an incarnation, oldest first.
///
/// # Errors
/// Fails if the listing fails or any metadata is damaged.
pub async fn dumps(repository: &Repository, line: &Line) -> Result<Vec<Dump>, Error> {
    let mut found = Vec::new();
    for listed in repository.list(&line.dumps()).await? {
        if listed.key.ends_with("/dump") {
            let (_, json) = repository.read(&listed.key).await?;
            let entry: Dump = serde_json::from_slice(&json)
                .map_err(|error| repository.damaged(&listed.key, error.to_string()))?;
            found.push(entry);
        }
    }
    found.sort_by(|a, b| (a.ended_ms, &a.id).cmp(&(b.ended_ms, &b.id)));
    Ok(found)
}

/// Deletes the dumps whose IDs begin with `prefix`, except those of the newest `keep` runs. Also deletes such dumps if
/// they are unfinished and were last written before `abandoned_ms`. Returns the number deleted.
///
/// # Errors
/// Fails if listing or deleting fails. The next call resumes.
pub async fn forget_dumps(
    repository: &Repository,
    line: &Line,
    prefix: &str,
    keep: usize,
    abandoned_ms: i64,
) -> Result<u64, Error> {
    // The IDs of one run share three components: the prefix, the due time and the attempt number.
    let run = |id: &str| id.splitn(4, '-').take(3).collect::<Vec<_>>().join("-");
    let finished = dumps(repository, line).await?;
    let mut kept: Vec<String> = Vec::new();
    for dump in finished.iter().rev().filter(|dump| dump.id.starts_with(prefix)) {
        let run = run(&dump.id);
        if !kept.contains(&run) && kept.len() < keep {
            kept.push(run);
        }
    }
    let of_entry = |id: &str| finished.iter().any(|dump| dump.id == id);
    let below = format!("{}/", line.dumps());
    let mut gone = std::collections::BTreeSet::new();
    let mut newest: std::collections::BTreeMap<String, i64> = std::collections::BTreeMap::new();
    let listed = repository.list(&line.dumps()).await?;
    let id_of = |key: &str| Some(key.strip_prefix(&below)?.split('/').next()?.to_owned());
    for one in &listed {
        if let Some(id) = id_of(&one.key).filter(|id| id.starts_with(prefix)) {
            let at = newest.entry(id).or_insert(i64::MIN);
            *at = (*at).max(one.modified_ms);
        }
    }
    let keys = repository.list(&line.keys()).await?;
    for (id, at) in newest {
        let goes = match of_entry(&id) {
            true => !kept.contains(&run(&id)),
            false => at < abandoned_ms,
        };
        if goes {
            // Delete the metadata first, so that a partly deleted dump is never listed. Delete the data key before the
            // parts, because a retry finds the dump by its parts.
            repository.delete(&line.dump(&id)).await?;
            for key in keys.iter().filter(|listed| is_key_of(&listed.key, &id)) {
                repository.delete(&key.key).await?;
            }
            gone.insert(id);
        }
    }
    for one in &listed {
        if id_of(&one.key).is_some_and(|id| gone.contains(&id)) {
            repository.delete(&one.key).await?;
        }
    }
    Ok(gone.len() as u64)
}

/// Passes the content of a dump to `take`, in chunks suitable for file writes. Each part is verified before any of it
/// is passed on.
///
/// # Errors
/// Fails if a part is missing or damaged, or if `take` fails.
pub async fn read_dump(
    repository: &Repository,
    dump: &Dump,
    mut take: impl FnMut(&[u8]) -> std::io::Result<()>,
) -> Result<(), Error> {
    let line = Line::of_parts(&dump.cluster, &dump.incarnation);
    let mut hasher = blake3::Hasher::new();
    for (number, part) in dump.parts.iter().enumerate() {
        let key = line.dump_part(&dump.id, number);
        let (header, content) = repository.read(&key).await?;
        if header.hash != part.hash {
            return Err(repository.damaged(&key, "part does not match the dump metadata"));
        }
        hasher.update(&content);
        content
            .chunks(WRITE_MAX)
            .try_for_each(&mut take)
            .map_err(|source| Error::File {
                action: "write",
                path: format!("dump \"{}\"", dump.id),
                source,
            })?;
    }
    if hasher.finalize().to_hex().as_str() != dump.hash {
        return Err(repository.damaged(&line.dump(&dump.id), "parts do not match the hash of the dump"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_core::pg::SystemId;
    use object_store::memory::InMemory;

    #[tokio::test]
    async fn the_newest_runs_of_the_schedule_are_kept_and_what_was_made_by_hand() {
        let repository = Repository::over(Arc::new(InMemory::new())).await.expect("opens");
        let line = Line::new("demo", SystemId(77));
        let run = async |id: &str, ended_ms: i64, finishes: bool| {
            let of = Dump::begun(id, &line);
            let mut writer = DumpWriter::begin(std::slice::from_ref(&repository), &line, of)
                .await
                .expect("begins");
            writer.write(&vec![7; PART]).await.expect("takes it");
            if finishes {
                writer.finish(ended_ms).await.expect("ends");
            }
        };
        for (number, id) in [
            "dump-1-1-shop-0",
            "dump-1-1-globals-1",
            "by-hand",
            "dump-2-1-shop-0",
            "dump-3-2-a-b-0",
        ]
        .iter()
        .enumerate()
        {
            run(id, number as i64, true).await;
        }
        run("dump-3-1-shop-0", 0, false).await;
        let left = async || -> Vec<String> {
            let left = dumps(&repository, &line).await.expect("lists").into_iter();
            left.map(|dump| dump.id).collect()
        };
        for id in ["dump-1-1-shop-0", "dump-2-1-shop-0", "wal"] {
            let name = format!("{id}-0123456789abcdef");
            let key = line.key(&name);
            let made = repository.create(
                key,
                Kind::Key,
                &name,
                std::collections::BTreeMap::new(),
                b"{}".to_vec(),
            );
            made.await.expect("is created");
        }
        let gone = forget_dumps(&repository, &line, "dump-", 2, 0)
            .await
            .expect("deletes");
        assert_eq!(gone, 2);
        let keys = repository.list(&line.keys()).await.expect("lists");
        assert_eq!(keys.len(), 2, "a deleted dump's data key must be deleted too: {keys:?}");
        assert_eq!(left().await, ["by-hand", "dump-2-1-shop-0", "dump-3-2-a-b-0"]);
        let gone = forget_dumps(&repository, &line, "dump-", 1, i64::MAX)
            .await
            .expect("deletes");
        assert_eq!(gone, 2, "an older dump and an unfinished one");
        assert_eq!(left().await, ["by-hand", "dump-3-2-a-b-0"]);
        let below = repository.list(&line.dumps()).await.expect("lists");
        assert_eq!(below.len(), 4, "{below:?}");
    }
}
