//! Stores logical dumps, the output of `pg_dump` and `pg_dumpall`, split into numbered objects called parts.
//!
//! Like backups, dumps belong to an incarnation (one cluster name and system identifier). In an encrypted repository,
//! each dump has its own random data key.

pub(super) mod directory_dump;
mod expiry;

pub use expiry::expire_dumps;

use crate::backup::backup_metadata::Part;
use crate::error::{EncodeError, Error};
use crate::format::envelope::{Kind, hash};
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::store::WRITE_MAX;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The size of one part before compression.
const PART_BYTES: usize = 16 << 20;

/// The format of a dump's content.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Format {
    /// The custom format of `pg_dump`, or plain SQL for global objects.
    #[default]
    Custom,
    /// A tar archive of `pg_dump`'s directory format.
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
    /// The locale in which `money` values are written. Releases before 0.6.0 did not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lc_monetary: Option<String>,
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
    pub fn new(id: &str, incarnation: &IncarnationKey) -> Dump {
        Dump {
            id: id.to_owned(),
            cluster: incarnation.cluster().to_owned(),
            incarnation: incarnation.incarnation().to_owned(),
            node: String::new(),
            database: String::new(),
            format: Format::Custom,
            server_version: 0,
            begun_ms: 0,
            ended_ms: 0,
            keep_until_ms: None,
            lc_monetary: None,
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
    incarnation: IncarnationKey,
    dump: Dump,
    buffer: Vec<u8>,
    hasher: blake3::Hasher,
}

impl DumpWriter {
    /// Begins a dump. `metadata` holds the fields that are known before the first byte.
    ///
    /// # Errors
    /// Fails if a data key cannot be written.
    pub async fn begin(
        repositories: &[Repository],
        incarnation: &IncarnationKey,
        metadata: Dump,
    ) -> Result<DumpWriter, Error> {
        let mut keyed_repositories = Vec::new();
        for repository in repositories {
            keyed_repositories.push(repository.with_new_data_key(incarnation, &metadata.id).await?);
        }
        Ok(DumpWriter {
            repositories: keyed_repositories,
            incarnation: incarnation.clone(),
            dump: metadata,
            buffer: Vec::with_capacity(PART_BYTES),
            hasher: blake3::Hasher::new(),
        })
    }

    /// Appends bytes to the dump, and uploads each part as it fills.
    pub async fn write(&mut self, mut bytes: &[u8]) -> Result<(), Error> {
        self.hasher.update(bytes);
        self.dump.bytes += bytes.len() as u64;
        while !bytes.is_empty() {
            let (chunk, rest) = bytes.split_at(bytes.len().min(PART_BYTES - self.buffer.len()));
            self.buffer.extend_from_slice(chunk);
            bytes = rest;
            if self.buffer.len() == PART_BYTES {
                self.upload_part().await?;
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
            self.upload_part().await?;
        }
        self.dump.ended_ms = ended_ms;
        self.dump.hash = self.hasher.finalize().to_hex().to_string();
        let json = serde_json::to_vec_pretty(&self.dump).map_err(|error| {
            Error::refused(format!("dump \"{}\"", self.dump.id), EncodeError::Json(error))
        })?;
        let key = self.incarnation.dump(&self.dump.id);
        for repository in &self.repositories {
            repository
                .create_unique(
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

    async fn upload_part(&mut self) -> Result<(), Error> {
        let content = Arc::new(std::mem::replace(
            &mut self.buffer,
            Vec::with_capacity(PART_BYTES),
        ));
        let number = self.dump.parts.len();
        let key = self.incarnation.dump_part(&self.dump.id, number);
        let name = format!("{}/{number:06}", self.dump.id);
        let content_hash = hash(&content);
        for (index, repository) in self.repositories.iter().enumerate() {
            let content = SharedBuffer(Arc::clone(&content));
            let bytes = repository
                .create_unique(key.clone(), Kind::Part, &name, content, content_hash.clone())
                .await?;
            // The stored size is that of one copy, so only the first repository counts.
            if index == 0 {
                self.dump.stored_bytes += bytes;
            }
        }
        self.dump.parts.push(Part {
            index: None,
            bytes: content.len() as u64,
            hash: content_hash,
        });
        Ok(())
    }
}

/// Lets the uploads to all repositories use one buffer without copying it.
struct SharedBuffer(Arc<Vec<u8>>);

impl AsRef<[u8]> for SharedBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Lists every finished dump of an incarnation, oldest first.
///
/// # Errors
/// Fails if the listing fails or any metadata is damaged.
pub async fn dumps(repository: &Repository, incarnation: &IncarnationKey) -> Result<Vec<Dump>, Error> {
    let mut found = Vec::new();
    for listed in repository.list(&incarnation.dumps()).await? {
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

/// Passes the content of a dump to `consume`, in chunks suitable for file writes. Each part is verified before any of
/// it is passed on.
///
/// # Errors
/// Fails if a part is missing or damaged, or if `consume` fails.
pub async fn read_dump(
    repository: &Repository,
    dump: &Dump,
    mut consume: impl FnMut(&[u8]) -> std::io::Result<()>,
) -> Result<(), Error> {
    let incarnation = IncarnationKey::from_parts(&dump.cluster, &dump.incarnation);
    let mut hasher = blake3::Hasher::new();
    for (number, part) in dump.parts.iter().enumerate() {
        let key = incarnation.dump_part(&dump.id, number);
        let (header, content) = repository.read(&key).await?;
        if header.hash != part.hash {
            return Err(repository.damaged(&key, "part does not match the dump metadata"));
        }
        hasher.update(&content);
        content
            .chunks(WRITE_MAX)
            .try_for_each(&mut consume)
            .map_err(|source| Error::File {
                action: "write",
                path: format!("dump \"{}\"", dump.id),
                source,
            })?;
    }
    if hasher.finalize().to_hex().as_str() != dump.hash {
        return Err(repository.damaged(
            &incarnation.dump(&dump.id),
            "parts do not match the hash of the dump",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use object_store::memory::InMemory;
    use pg_formats::SystemId;

    #[tokio::test]
    async fn keeps_newest_scheduled_runs_and_manual_dumps() {
        let repository = Repository::from_store(Arc::new(InMemory::new()))
            .await
            .expect("open the repository");
        let incarnation = IncarnationKey::new("demo", SystemId(77));
        let write_dump = async |id: &str, ended_ms: i64, finishes: bool| {
            let metadata = Dump::new(id, &incarnation);
            let mut writer = DumpWriter::begin(std::slice::from_ref(&repository), &incarnation, metadata)
                .await
                .expect("begin the dump");
            writer.write(&vec![7; PART_BYTES]).await.expect("write the dump");
            if finishes {
                writer.finish(ended_ms).await.expect("finish the dump");
            }
        };
        // Write three scheduled runs and a manual dump, oldest first, and then an unfinished dump.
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
            write_dump(id, number as i64, true).await;
        }
        write_dump("dump-3-1-shop-0", 0, false).await;
        let remaining = async || -> Vec<String> {
            let remaining = dumps(&repository, &incarnation)
                .await
                .expect("list the dumps")
                .into_iter();
            remaining.map(|dump| dump.id).collect()
        };
        for id in ["dump-1-1-shop-0", "dump-2-1-shop-0", "wal"] {
            let name = format!("{id}-0123456789abcdef");
            let key = incarnation.key(&name);
            // A repository without a key refuses to write data keys, so store the object directly.
            let object = repository.encode_object(Kind::Key, &name, Default::default(), b"{}", None);
            let object = object.await.expect("encode the data key");
            let creation = repository.store.create(&key, object);
            creation.await.expect("create the data key");
        }
        // Keep two runs, and treat no unfinished dump as abandoned. Both dumps of the run `dump-1-1` are deleted.
        let deleted = expire_dumps(&repository, &incarnation, "dump-", 2, 0)
            .await
            .expect("expire the dumps");
        assert_eq!(deleted, 2);
        let keys = repository
            .list(&incarnation.keys())
            .await
            .expect("list the data keys");
        assert_eq!(
            keys.len(),
            2,
            "a deleted dump's data key must be deleted too: {keys:?}"
        );
        assert_eq!(
            remaining().await,
            ["by-hand", "dump-2-1-shop-0", "dump-3-2-a-b-0"]
        );
        // Keep one run, and treat every unfinished dump as abandoned.
        let deleted = expire_dumps(&repository, &incarnation, "dump-", 1, i64::MAX)
            .await
            .expect("expire the dumps");
        assert_eq!(deleted, 2, "an older dump and an unfinished one must be deleted");
        assert_eq!(remaining().await, ["by-hand", "dump-3-2-a-b-0"]);
        let objects = repository
            .list(&incarnation.dumps())
            .await
            .expect("list the dump objects");
        // Each of the two remaining dumps has one part and its metadata.
        assert_eq!(objects.len(), 4, "{objects:?}");
    }
}
