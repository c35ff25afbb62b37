//! The file list of a backup: the directories, links and files that a restore creates. It is stored as one JSON object
//! per line.

use crate::backup::backup_metadata::BackupMetadata;
use crate::error::{ArchiveError, Error};
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Item {
    pub path: String,
    #[serde(flatten)]
    pub kind: ItemKind,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "lowercase")]
pub(crate) enum ItemKind {
    Directory,
    Link {
        target: String,
    },
    File {
        bytes: u64,
        mode: u32,
        /// The restored file is combined from several backups and may differ from the one that the server sent, so the
        /// checksum in the server's manifest does not apply.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        combined: bool,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        source: Option<SourceState>,
    },
}

/// Lets the next incremental backup skip a file that has not changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SourceState {
    /// The file's stamp before it was read; see `files::stamp`.
    pub stamp: String,
    /// The checksum in the manifest.
    pub crc32c: u32,
}

impl Item {
    /// Appends this item to an encoded file list.
    pub(crate) fn append_to(&self, list: &mut Vec<u8>) -> Result<(), ArchiveError> {
        serde_json::to_writer(&mut *list, self).map_err(ArchiveError::FileList)?;
        list.push(b'\n');
        Ok(())
    }
}

/// Reads the file list of `backup`. A hash that differs from the metadata or an unsafe path is reported as damage.
pub(super) async fn read(repository: &Repository, backup: &BackupMetadata) -> Result<Vec<Item>, Error> {
    let key = IncarnationKey::new(&backup.cluster, backup.system_id).files(&backup.id);
    let (header, content) = repository.read(&key).await?;
    if backup
        .blocks
        .as_ref()
        .is_none_or(|blocks| blocks.files_hash != header.hash)
    {
        return Err(repository.damaged(&key, "file list does not match the backup metadata"));
    }
    let items = serde_json::Deserializer::from_slice(&content).into_iter::<Item>();
    let items = items.map(|item| {
        let item = item.map_err(ArchiveError::FileList)?;
        crate::backup::tar::sanitize_path(&item.path).map(|_| item)
    });
    let items: Result<Vec<Item>, ArchiveError> = items.collect();
    items.map_err(|why| repository.damaged(&key, format!("invalid file list: {why}")))
}
