//! Stores and fetches archived WAL files.
//!
//! Several nodes may archive the same file, so an object often exists already. If its content is the same, nothing more
//! is needed. If it is damaged, it is repaired. If it differs and that cannot be resolved, the local file is saved in
//! quarantine for an operator. A *key* here is an object's path in the repository.
//!
//! Invariants: storing is idempotent and never overwrites intact content. Fetching returns only verified content.

pub(super) mod discarded_wal;
pub(super) mod inventory;
pub(super) mod listing;
pub(super) mod page_header;
pub(super) mod read_ahead;
mod reportable_gaps;
pub(super) mod segment_set;
pub(super) mod snapshot_records;
pub(super) mod transaction_records;
pub(super) mod wal_check;
pub(super) mod wal_conflict;
pub(super) mod wal_name;
pub(super) mod wal_records;
pub(super) mod wal_repair;
pub(super) mod wal_scan;

use crate::error::{Error, Refusal};
use crate::format::envelope::{Header, Kind, hash};
use crate::format::key_owners::WAL_KEY_ID;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::store::CreateOutcome;
use page_header::check_segment;
use pg_formats::{SystemId, TimelineHistory};
use std::collections::BTreeMap;
use std::sync::Arc;
use wal_check::{WalDamage, check_records};
use wal_name::WalName;
use wal_repair::RepairOutcome;

/// A validated file from `pg_wal`, with its content. It is cheap to clone.
#[derive(Debug, Clone)]
pub struct WalFileContent {
    pub name: WalName,
    content: Arc<Vec<u8>>,
    hash: Arc<str>,
    /// The segment size, or 0 for other files.
    pub segment_bytes: u64,
}

/// The node that archives a file, and the incarnation (the repository area of one cluster name and system identifier)
/// that it archives into.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WalSource {
    pub incarnation: IncarnationKey,
    /// The node's name.
    pub node: String,
    /// The newest epoch (the numbered tenure of a primary) known to the node. It is informational.
    pub epoch: u64,
    /// The node's wall clock time, which is informational.
    pub now: String,
    /// The file is past the point where the cluster left its timeline, so it is stored separately under `diverged/`.
    pub diverged: bool,
}

impl WalSource {
    /// Returns the informational fields for the object header.
    fn header_fields(&self) -> BTreeMap<String, String> {
        BTreeMap::from([
            ("node".to_owned(), self.node.clone()),
            ("epoch".to_owned(), self.epoch.to_string()),
            ("at".to_owned(), self.now.clone()),
        ])
    }
}

/// The outcome of archiving a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PutOutcome {
    /// The file was written, with this stored size.
    Written(u64),
    /// The same content was already archived.
    AlreadyStored,
    /// The file replaced a damaged object, with this stored size.
    Repaired(u64),
    /// This copy is damaged, and another node has archived an intact one.
    Superseded(WalDamage),
}

/// How an archived object compares with the local file.
#[derive(PartialEq, Eq)]
enum Stored {
    Same,
    Different { hash: String },
}

/// A verified file from the archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchedWal {
    pub header: Header,
    pub content: Vec<u8>,
}

impl WalFileContent {
    /// Checks that a file's content matches its name and system identifier.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] if it does not.
    pub fn check(name: WalName, system_id: SystemId, content: Vec<u8>) -> Result<WalFileContent, Error> {
        let mut segment_bytes = 0;
        match name {
            WalName::Segment(segment) | WalName::Partial(segment) => {
                segment_bytes = check_segment(segment, system_id, &content)?.segment_bytes;
            }
            WalName::History(timeline) => {
                let text = std::str::from_utf8(&content).ok();
                if text
                    .and_then(|text| TimelineHistory::parse(timeline, text))
                    .is_none()
                {
                    return Err(Error::refused(name, Refusal::InvalidHistory));
                }
            }
            WalName::Label(..) => {}
        }
        Ok(WalFileContent {
            name,
            hash: hash(&content).into(),
            content: Arc::new(content),
            segment_bytes,
        })
    }

    /// Returns the first invalid record of a segment. Records that cross its boundaries are not checked.
    #[must_use]
    pub fn damage(&self) -> Option<WalDamage> {
        let WalName::Segment(segment) = self.name else {
            return None;
        };
        check_records(segment.start(self.segment_bytes), &self.content, None).err()
    }

    pub(crate) fn content(&self) -> &[u8] {
        &self.content
    }

    /// Returns the content's buffer for reuse, or `None` if a clone still uses it.
    #[must_use]
    pub fn into_buffer(self) -> Option<Vec<u8>> {
        Arc::into_inner(self.content)
    }

    /// Returns the BLAKE3 hash of the content, in hexadecimal.
    #[must_use]
    pub fn hash(&self) -> &str {
        &self.hash
    }

    /// Returns whether this is an empty history file, which stands in for an unused timeline number.
    #[must_use]
    pub fn is_placeholder(&self) -> bool {
        let WalName::History(timeline) = self.name else {
            return false;
        };
        let text = String::from_utf8_lossy(&self.content);
        TimelineHistory::parse(timeline, &text).is_some_and(|history| history.switches.is_empty())
    }

    fn kind(&self) -> Kind {
        match self.name {
            WalName::Segment(_) => Kind::Segment,
            WalName::Partial(_) => Kind::Partial,
            WalName::History(_) => Kind::History,
            WalName::Label(..) => Kind::Label,
        }
    }

    /// Returns the path under which the file is archived.
    fn key(&self, source: &WalSource) -> String {
        let (incarnation, name) = (&source.incarnation, self.name.to_string());
        match self.name {
            _ if source.diverged => incarnation.diverged(&name, &source.node, &self.hash),
            WalName::Segment(segment) => incarnation.segment(segment),
            WalName::Partial(_) => incarnation.partial(&name, &source.node, &self.hash),
            WalName::History(timeline) => incarnation.history(timeline),
            WalName::Label(..) => incarnation.label(&name),
        }
    }
}

impl Repository {
    /// Returns a handle that encrypts WAL with a new random key (a data key), if the repository is encrypted. An
    /// archiver calls this once.
    pub async fn with_wal_data_key(&self, incarnation: &IncarnationKey) -> Result<Repository, Error> {
        self.with_new_data_key(incarnation, WAL_KEY_ID).await
    }

    /// Archives a file, and returns once it is durable. Idempotent: an existing object with the same content counts as
    /// success, and a damaged one is repaired.
    ///
    /// # Errors
    /// Returns [`Error::Conflict`] if other content exists. Nothing is overwritten then, and the file is saved in
    /// quarantine. After any other error the file may or may not be stored, so retry.
    pub async fn put_wal(&self, file: &WalFileContent, source: &WalSource) -> Result<PutOutcome, Error> {
        let key = file.key(source);
        // Check first. On all nodes but the fastest the object already exists, and a check is cheaper than compressing.
        match self.compare_stored(&key, file).await {
            Ok(Stored::Same) => Ok(PutOutcome::AlreadyStored),
            Ok(Stored::Different { hash }) => self.handle_different(hash, &key, file, source).await,
            Err(error) if error.is_missing() => self.create_and_confirm(&key, file, source).await,
            Err(error @ Error::Damaged { .. }) => match self.repair_wal(&key, file, source).await? {
                RepairOutcome::Done(stored) => Ok(stored),
                // Other content than this file's is stored, or has been chosen as the replacement.
                RepairOutcome::OtherContent(hash) => self.handle_different(hash, &key, file, source).await,
                // The object has since become intact or been deleted. Report the original error, so that the caller
                // retries.
                RepairOutcome::NotNeeded => Err(error),
            },
            Err(error) => Err(error),
        }
    }

    /// Stores a file that was not archived when it was checked.
    async fn create_and_confirm(
        &self,
        key: &str,
        file: &WalFileContent,
        source: &WalSource,
    ) -> Result<PutOutcome, Error> {
        let (created, bytes) = self.create_wal_object(key.to_owned(), file, source).await?;
        // Confirm the result, whatever the store replied, because the server recycles the file afterward.
        let stored = match self.compare_stored(key, file).await {
            Err(error) if error.is_missing() => return Err(self.lost_write_error(key)),
            stored => stored?,
        };
        match stored {
            Stored::Same if created == CreateOutcome::New => Ok(PutOutcome::Written(bytes)),
            // Another node has created the object meanwhile.
            Stored::Same => Ok(PutOutcome::AlreadyStored),
            Stored::Different { hash } => self.handle_different(hash, key, file, source).await,
        }
    }

    /// Saves a file that failed [`WalFileContent::check`] in quarantine, the area for damaged or conflicting objects,
    /// and returns its key. Safe to repeat.
    ///
    /// # Errors
    /// Fails if the object cannot be written.
    pub async fn quarantine_wal(
        &self,
        name: WalName,
        content: Vec<u8>,
        source: &WalSource,
    ) -> Result<String, Error> {
        let file = WalFileContent {
            name,
            hash: hash(&content).into(),
            content: Arc::new(content),
            segment_bytes: 0,
        };
        let key = source
            .incarnation
            .quarantine(&name.to_string(), &source.node, &file.hash);
        self.create_wal_object(key.clone(), &file, source).await?;
        match self.compare_stored(&key, &file).await? {
            Stored::Same => Ok(key),
            Stored::Different { .. } => {
                Err(self.damaged(&key, "content does not match the hash in its name"))
            }
        }
    }

    /// Returns whether the file is already archived with the same content.
    ///
    /// # Errors
    /// Fails if the store is unavailable or the object is damaged.
    pub async fn has_wal(&self, file: &WalFileContent, source: &WalSource) -> Result<bool, Error> {
        match self.compare_stored(&file.key(source), file).await {
            Ok(stored) => Ok(stored == Stored::Same),
            Err(error) if error.is_missing() => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Compares the object `key` with the file. A missing object is an error.
    async fn compare_stored(&self, key: &str, file: &WalFileContent) -> Result<Stored, Error> {
        let header = self.header(key).await?;
        if header.hash == *file.hash && header.bytes == file.content.len() as u64 {
            return Ok(Stored::Same);
        }
        Ok(Stored::Different { hash: header.hash })
    }

    /// Handles an existing object whose content differs from the file's.
    async fn handle_different(
        &self,
        archived_hash: String,
        key: &str,
        file: &WalFileContent,
        source: &WalSource,
    ) -> Result<PutOutcome, Error> {
        // The conflict can be resolved if one of the two copies is damaged.
        if let Some(resolved) = self.resolve_conflict(key, file, source).await? {
            return Ok(resolved);
        }
        let quarantine = source
            .incarnation
            .quarantine(&file.name.to_string(), &source.node, &file.hash);
        // The key includes the hash, so retries do not create more copies.
        self.create_wal_object(quarantine.clone(), file, source).await?;
        Err(Error::Conflict {
            repository: self.name().to_owned(),
            key: key.to_owned(),
            hashes: format!("archived hash {archived_hash}, local hash {}", file.hash),
            quarantine,
        })
    }

    /// Stores the file under `key` unless that exists. Returns whether the object is new, and the stored size in bytes.
    async fn create_wal_object(
        &self,
        key: String,
        file: &WalFileContent,
        source: &WalSource,
    ) -> Result<(CreateOutcome, u64), Error> {
        let content = SharedContent(Arc::clone(&file.content));
        let (name, known_hash) = (file.name.to_string(), Some(file.hash.to_string()));
        self.create_hashed(
            key,
            file.kind(),
            &name,
            source.header_fields(),
            content,
            known_hash,
        )
        .await
    }

    /// Replaces a damaged object with the file.
    pub(crate) async fn replace_wal_object(
        &self,
        key: &str,
        file: &WalFileContent,
        source: &WalSource,
    ) -> Result<u64, Error> {
        let content = SharedContent(Arc::clone(&file.content));
        self.replace_object(
            key,
            file.kind(),
            &file.name.to_string(),
            source.header_fields(),
            content,
        )
        .await
    }

    /// Fetches and verifies a segment or history file.
    ///
    /// # Errors
    /// Returns [`Error::Missing`] only if the store was reachable, holds this repository, and has no such object.
    pub async fn get_wal(&self, incarnation: &IncarnationKey, name: WalName) -> Result<FetchedWal, Error> {
        let key = match name {
            WalName::Segment(segment) => incarnation.segment(segment),
            WalName::History(timeline) => incarnation.history(timeline),
            WalName::Label(..) => incarnation.label(&name.to_string()),
            WalName::Partial(_) => {
                return Err(Error::refused(name, Refusal::PartialSegment));
            }
        };
        let (header, content) = self.read(&key).await?;
        if header.name != name.to_string() {
            return Err(self.damaged(&key, format!("object contains \"{}\" instead", header.name)));
        }
        Ok(FetchedWal { header, content })
    }

    /// Returns whether a segment of this name is stored, without reading it.
    ///
    /// # Errors
    /// Fails if the store is unavailable.
    pub async fn has_segment(
        &self,
        incarnation: &IncarnationKey,
        segment: crate::Segment,
    ) -> Result<bool, Error> {
        self.exists(&incarnation.segment(segment)).await
    }
}

/// Lets a write use a file's buffer without copying it.
struct SharedContent(Arc<Vec<u8>>);

impl AsRef<[u8]> for SharedContent {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}
