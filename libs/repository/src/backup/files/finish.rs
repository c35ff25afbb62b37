//! Completes a backup after `pg_backup_stop`: stores the control file, the backup label and PostgreSQL's manifest from
//! memory, and then the backup's metadata.
//!
//! A *part* is one of the numbered objects in which a backup is stored. The parts of a full backup form a tar archive.
//! A *packed* backup stores only changed blocks, without the tar headers and padding (the *framing*). A file is
//! *combined* if it takes pages with other hint bits from an earlier backup.

use super::{CopiedFiles, tar_entry};
use crate::backup::BackupWriter;
use crate::backup::backup_metadata::BackupMetadata;
use crate::backup::blocks::file_list::ItemKind;
use crate::backup::blocks::{BLOCK, BlockSource, MANIFEST, PartBuilder};
use crate::backup::manifest::{Manifest, ManifestFile, WalRange, serialize_manifest};
use crate::backup::tar::{Entry, EntryKind};
use crate::error::{ArchiveError, EncodeError, Error};
use crate::format::envelope::CONTENT_MAX;
use crate::restore::delta_restore::CONTROL_FILE;
use pg_formats::tar_header::BLOCK_BYTES;
use std::sync::Arc;

/// Two empty blocks end a tar archive.
const END_MARKER: &[u8] = &[0; 2 * BLOCK_BYTES];

impl BackupWriter {
    /// Stores the control file, the `label` that `pg_backup_stop` has returned, the manifest and the backup metadata.
    /// `wal` is the WAL that the backup needs, in timeline order. The backup is complete only once that WAL is archived
    /// too; see [`BackupMetadata::missing_wal`].
    ///
    /// # Errors
    /// Fails if a part or the metadata cannot be written. The parts already written remain, without metadata.
    pub async fn finish_copy(
        mut self,
        copied: CopiedFiles,
        label: &str,
        wal: &[WalRange],
        ended_ms: i64,
    ) -> Result<BackupMetadata, Error> {
        let range = WalRange::spanning(wal).ok_or_else(|| self.stores.refused(ArchiveError::NoWalRange))?;
        let (mut files, modified) = (copied.manifest_files, ended_ms / 1000);
        let mut part = PartBuilder::new(Arc::clone(&self.context));
        for (path, content) in [
            (CONTROL_FILE, &copied.control_file[..]),
            ("backup_label", label.as_bytes()),
        ] {
            files.push(ManifestFile::new(
                path,
                content.len() as u64,
                modified,
                crc32c::crc32c(content),
            ));
            self.add_file(&mut part, path, content, modified).await?;
        }
        let manifest = self.encode_manifest(files, wal)?;
        self.end_archive(&mut part, &manifest, modified).await?;
        self.finish(manifest, range, ended_ms).await
    }

    fn encode_manifest(&self, files: Vec<ManifestFile>, wal: &[WalRange]) -> Result<Vec<u8>, Error> {
        let manifest = Manifest::new(self.identity.server_version, self.identity.system_id, files, wal);
        let text =
            serialize_manifest(&manifest).map_err(|error| self.stores.refused(EncodeError::Json(error)))?;
        if text.len() > CONTENT_MAX {
            // The manifest is also stored as one object.
            let limit = CONTENT_MAX as u64;
            return Err(self.stores.refused(ArchiveError::ManifestTooLarge { limit }));
        }
        Ok(text.into_bytes())
    }

    /// Adds the manifest, which is neither indexed nor listed, and the end marker. Then sends the last part.
    async fn end_archive(
        &mut self,
        part: &mut PartBuilder,
        manifest: &[u8],
        modified: i64,
    ) -> Result<(), Error> {
        let entry = generated_entry(MANIFEST, manifest);
        let header = tar_entry::header(&entry, modified).map_err(|why| self.stores.refused(why))?;
        for bytes in [&header[..], manifest, tar_entry::padding(entry.bytes), END_MARKER] {
            self.add_framing(part, bytes).await?;
            self.bytes += bytes.len() as u64;
        }
        if !part.is_empty() {
            self.send_part(part).await?;
        }
        Ok(())
    }

    /// Stores, indexes and lists a file from memory.
    async fn add_file(
        &mut self,
        part: &mut PartBuilder,
        path: &str,
        content: &[u8],
        modified: i64,
    ) -> Result<(), Error> {
        let entry = generated_entry(path, content);
        let header = tar_entry::header(&entry, modified).map_err(|why| self.stores.refused(why))?;
        self.add_framing(part, &header).await?;
        let (file, mut combined) = (BlockSource::new(path, entry.bytes), false);
        for (number, block) in content.chunks(BLOCK as usize).enumerate() {
            if part.room() < block.len() {
                self.send_part(part).await?;
            }
            let added = part.add_blocks(file, number as u64 * BLOCK, block);
            combined |= added.map_err(|why| self.stores.refused(why))?;
        }
        self.add_framing(part, tar_entry::padding(entry.bytes)).await?;
        let kind = ItemKind::File {
            bytes: entry.bytes,
            mode: entry.mode,
            combined,
            source: None,
        };
        self.record_entry(entry, kind)
            .map_err(|why| self.stores.refused(why))
    }

    /// Adds bytes that only a tar archive has, and continues in a new part whenever one is full.
    async fn add_framing(&mut self, part: &mut PartBuilder, mut bytes: &[u8]) -> Result<(), Error> {
        while !bytes.is_empty() && !self.context.is_packed() {
            if part.room() == 0 {
                self.send_part(part).await?;
            }
            let (chunk, rest) = bytes.split_at(bytes.len().min(part.room()));
            part.add_framing(chunk);
            bytes = rest;
        }
        Ok(())
    }

    async fn send_part(&mut self, part: &mut PartBuilder) -> Result<(), Error> {
        let encoded = part
            .finish(self.context.take_number())
            .map_err(|why| self.stores.refused(why))?;
        self.uploads.send(&self.stores, encoded).await
    }
}

/// Describes a file that is stored from memory.
fn generated_entry(path: &str, content: &[u8]) -> Entry {
    Entry {
        path: path.to_owned(),
        kind: EntryKind::File,
        mode: 0o600,
        bytes: content.len() as u64,
    }
}
