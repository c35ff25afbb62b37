//! Writes a base backup. Its content is split into objects, called parts, which are uploaded to all repositories
//! concurrently, in bounded memory. Each part has a block index, which lists the hashes of its file blocks.
//!
//! `BackupWriter::copy_files` lets workers read the data directory, each into its own parts. Then
//! `BackupWriter::finish_copy` adds the control file, the label and the manifest. It writes the metadata last, which
//! marks the backup as finished.
//!
//! The parts of a full backup form a tar archive. An incremental or resumed backup is packed: it stores only the blocks
//! that are not stored yet, and finds those through the block indexes of the earlier backups.

pub(super) mod attempts;
pub(super) mod backup_metadata;
pub(super) mod blocks;
pub(super) mod chains;
pub(super) mod changed_templates;
pub(super) mod control_file;
pub(super) mod drill_results;
pub(super) mod files;
pub(super) mod finish_backup;
pub(super) mod incremental;
pub(super) mod manifest;
pub(super) mod outline;
pub(super) mod part_list;
pub(super) mod part_reader;
pub(super) mod progress;
pub(super) mod summary;
pub(super) mod tar;
pub(super) mod uploads;
pub(super) mod verdict;

use crate::error::{EncodeError, Error, Refusal};
use crate::format::envelope::{Kind, hash};
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::restore::tablespaces::TablespaceCollector;
use backup_metadata::{BackupMetadata, BlockIndexInfo, combined_hash};
use blocks::{BlockMap, InterruptedBackup, PartContext};
use manifest::WalRange;
use pg_formats::SystemId;
use progress::{Progress, ProgressMeter};
use std::path::PathBuf;
use std::sync::Arc;
use uploads::{UploadTargets, Uploads};

/// The metadata of a backup that is known before its first byte is received.
#[derive(Debug, Clone)]
pub struct BackupIdentity {
    pub id: String,
    /// Identifies the part of the repository that belongs to this cluster name and system identifier.
    pub incarnation: IncarnationKey,
    pub system_id: SystemId,
    pub node: String,
    pub from_standby: bool,
    pub server_version: u32,
    pub segment_bytes: u64,
    pub begun_ms: i64,
    /// The ID of the parent, if this is an incremental backup.
    pub parent: Option<String>,
}

/// The already stored blocks that a new backup can reuse.
#[derive(Debug, Clone, Default)]
pub struct BlockReuse {
    /// The parent with its ancestors, oldest first. They must have block indexes.
    pub chain: Vec<BackupMetadata>,
    /// An interrupted backup to resume. The new backup must have the same ID.
    pub interrupted: Option<InterruptedBackup>,
    /// Whether `chain` is in this server's timeline history, and the new backup ends after every backup in it. If so, a
    /// page that another node stored with the same LSN differs only in hint bits, which are valid on this server too.
    pub follows_chain: bool,
    /// Whether the server has data checksums.
    pub checksums: Option<bool>,
    /// A directory for the temporary table of block hashes. It needs free space for 0.3% of the database.
    pub temp_dir: PathBuf,
}

impl BlockReuse {
    fn has_indexed_chain_of(&self, identity: &BackupIdentity) -> bool {
        self.chain.last().map(|parent| &parent.id) == identity.parent.as_ref()
            && self.chain.iter().all(|entry| entry.blocks.is_some())
    }

    fn has_blocks(&self) -> bool {
        !self.chain.is_empty() || self.interrupted.is_some()
    }

    async fn load_blocks(
        &self,
        repository: &Repository,
        identity: &BackupIdentity,
    ) -> Result<BlockMap, Error> {
        // A page in another node's backup can be reused if its LSN is the same. Only checksums show that both copies
        // are intact, and pg_checksums rewrites pages without changing their LSNs.
        let may_combine = self.follows_chain && self.checksums == Some(true);
        let trusts_lsns = |entry: &BackupMetadata| {
            let checksums = entry.blocks.as_ref().and_then(|blocks| blocks.checksums);
            may_combine && entry.node != identity.node && checksums == Some(true)
        };
        BlockMap::load(
            repository,
            &identity.incarnation,
            &self.chain,
            self.interrupted.as_ref(),
            trusts_lsns,
            may_combine,
            &self.temp_dir,
        )
        .await
    }
}

/// Stores one backup in every repository.
pub struct BackupWriter {
    identity: BackupIdentity,
    /// The repositories that receive this backup.
    stores: UploadTargets,
    /// The uploads in progress, and the list of the parts that are already stored.
    uploads: Uploads,
    context: Arc<PartContext>,
    /// The encoded file list.
    file_list: Vec<u8>,
    tablespaces: TablespaceCollector,
    /// Describes the block indexes for the metadata. `finish` fills in `files_hash` and `source_bytes`.
    blocks: BlockIndexInfo,
    /// The size that the entries so far have in a tar archive.
    bytes: u64,
    damage: Vec<String>,
    behind_bytes: Option<u64>,
}

impl BackupWriter {
    /// Begins a backup that stores every block.
    ///
    /// # Errors
    /// Fails if a data key cannot be written.
    pub async fn begin(repositories: &[Repository], identity: BackupIdentity) -> Result<BackupWriter, Error> {
        BackupWriter::begin_with_reuse(repositories, identity, BlockReuse::default()).await
    }

    /// Begins a backup that stores only the blocks that `reuse` does not have.
    ///
    /// # Errors
    /// Fails if a data key cannot be written, a block index cannot be read, or `reuse` lacks the chain of the
    /// parent.
    pub async fn begin_with_reuse(
        repositories: &[Repository],
        identity: BackupIdentity,
        reuse: BlockReuse,
    ) -> Result<BackupWriter, Error> {
        if !reuse.has_indexed_chain_of(&identity) {
            return Err(Error::refused(
                format!("backup \"{}\"", identity.id),
                Refusal::UnindexedParent,
            ));
        }
        // Each repository gets a new data key for this backup.
        let mut keyed_repositories = Vec::new();
        for repository in repositories {
            let keyed = repository
                .with_new_data_key(&identity.incarnation, &identity.id)
                .await?;
            attempts::announce(&keyed, &identity).await?;
            keyed_repositories.push(keyed);
        }
        let stored_blocks = match repositories.first() {
            Some(repository) if reuse.has_blocks() => Some(reuse.load_blocks(repository, &identity).await?),
            _ => None,
        };
        // A resumed backup starts with the parts of the interrupted attempt.
        let (parts, stored_bytes) = reuse
            .interrupted
            .map(|it| (it.parts, it.stored_bytes))
            .unwrap_or_default();
        let stores = UploadTargets {
            repositories: Arc::new(keyed_repositories),
            incarnation: identity.incarnation.clone(),
            id: identity.id.clone(),
        };
        let context = Arc::new(PartContext::new(stores.clone(), stored_blocks, parts.len()));
        Ok(BackupWriter {
            stores,
            identity,
            blocks: BlockIndexInfo {
                files_hash: String::new(),
                packed: context.is_packed(),
                source_bytes: 0,
                resumed_parts: parts.len(),
                checksums: reuse.checksums,
            },
            uploads: Uploads::new(parts, stored_bytes),
            file_list: Vec::new(),
            tablespaces: TablespaceCollector::default(),
            context,
            bytes: 0,
            damage: Vec::new(),
            behind_bytes: None,
        })
    }

    /// Records in the backup metadata what is wrong with the server's data, and how far it was behind the primary.
    pub fn describe_source(&mut self, damage: Vec<String>, behind_bytes: Option<u64>) {
        (self.damage, self.behind_bytes) = (damage, behind_bytes);
    }

    /// Returns the counters of this backup, which can be read while it runs.
    #[must_use]
    pub fn meter(&self) -> Arc<ProgressMeter> {
        Arc::clone(&self.uploads.meter)
    }

    /// Waits until all parts are durable, then writes the manifest, the file list and the backup metadata.
    async fn finish(
        mut self,
        manifest: Vec<u8>,
        range: WalRange,
        ended_ms: i64,
    ) -> Result<BackupMetadata, Error> {
        self.uploads.wait_for_all(&self.stores).await?;
        let (incarnation, id) = (&self.identity.incarnation, &self.identity.id);
        let (file_list, list_name) = (std::mem::take(&mut self.file_list), format!("{id}/files"));
        // `put` takes the object's key, its name and its content, and returns the content's hash.
        let (manifest_hash, files_hash) = tokio::join!(
            self.stores.put(incarnation.manifest(id), id, manifest),
            self.stores.put(incarnation.files(id), &list_name, file_list)
        );
        let (manifest_hash, files_hash) = (manifest_hash?, files_hash?);
        let Progress {
            bytes, stored_bytes, ..
        } = self.uploads.meter.read();
        let parts = std::mem::take(&mut self.uploads.parts);
        let metadata = BackupMetadata {
            marks: Default::default(),
            id: id.clone(),
            cluster: incarnation.cluster().to_owned(),
            incarnation: incarnation.incarnation().to_owned(),
            system_id: self.identity.system_id,
            node: self.identity.node.clone(),
            from_standby: self.identity.from_standby,
            server_version: self.identity.server_version,
            segment_bytes: self.identity.segment_bytes,
            timeline: range.timeline,
            start: range.start,
            stop: range.stop,
            begun_ms: self.identity.begun_ms,
            ended_ms,
            hash: combined_hash(&parts),
            parts: parts.into(),
            bytes,
            stored_bytes,
            manifest_hash,
            parent: self.identity.parent.clone(),
            tablespaces: self.tablespaces.all(),
            damaged_pages: !self.damage.is_empty(),
            damage: self.damage.clone(),
            behind_bytes: self.behind_bytes,
            blocks: Some(BlockIndexInfo {
                files_hash,
                source_bytes: self.bytes,
                ..self.blocks.clone()
            }),
        };
        self.publish(&metadata).await?;
        Ok(metadata)
    }

    /// Writes the metadata to every repository, which marks the backup as finished.
    async fn publish(&self, metadata: &BackupMetadata) -> Result<(), Error> {
        let (incarnation, id) = (&self.identity.incarnation, &self.identity.id);
        let json = serde_json::to_vec_pretty(metadata)
            .map_err(|error| self.stores.refused(EncodeError::Json(error)))?;
        for repository in self.stores.repositories.iter() {
            // Also check beforehand, because credentials that cannot delete could not withdraw the metadata.
            if let Some(refusal) = self.check_concurrent_deletion(repository, metadata).await? {
                return Err(self.stores.refused(refusal));
            }
            outline::write_outline(repository, incarnation, metadata, &json).await?;
            let key = incarnation.backup(id);
            repository
                .create_unique(key.clone(), Kind::Backup, id, json.clone(), hash(&json))
                .await?;
            if let Some(refusal) = self.check_concurrent_deletion(repository, metadata).await? {
                repository.delete(&key).await?;
                return Err(self.stores.refused(refusal));
            }
            attempts::withdraw(repository, &self.identity).await;
        }
        Ok(())
    }

    /// Returns the reason to fail if retention has begun to delete this backup or its parent. Retention creates a
    /// deletion marker before it checks for this backup's metadata, and removes the marker only after the deletion. So
    /// either retention sees the metadata, or this check sees the deletion.
    async fn check_concurrent_deletion(
        &self,
        repository: &Repository,
        metadata: &BackupMetadata,
    ) -> Result<Option<Refusal>, Error> {
        let (incarnation, id) = (&self.identity.incarnation, &self.identity.id);
        if repository.exists(&incarnation.deletion_marker(id)).await? {
            return Ok(Some(Refusal::DeletedAsAbandoned));
        }
        // Without a marker, a missing first part shows that a deletion has already run.
        if let Some(first_part) = metadata.parts.stored().first()
            && !repository
                .exists(&incarnation.part(id, first_part as usize))
                .await?
        {
            return Ok(Some(Refusal::DeletedAsAbandoned));
        }
        if let Some(parent) = &self.identity.parent {
            let is_being_deleted = repository.exists(&incarnation.deletion_marker(parent)).await?;
            if is_being_deleted || !repository.exists(&incarnation.backup(parent)).await? {
                return Ok(Some(Refusal::ParentDeleted(parent.clone())));
            }
        }
        Ok(None)
    }
}
