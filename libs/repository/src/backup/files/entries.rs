//! Records what the workers of a backup have copied: in the *file list*, which is pgctl's record of the backup's
//! contents, and in the file entries of PostgreSQL's `backup_manifest`.
//!
//! An *entry* is a listed file, directory or link. A *piece* is the range of a file that one worker has copied. A file
//! is *combined* if it takes pages with other hint bits from an earlier backup. Its *stamp* is a hash of its inode,
//! size and timestamps, by which the next backup recognizes that it has not changed.

use super::source_file::FileState;
use super::tar_entry;
use super::worker::Piece;
use crate::backup::BackupWriter;
use crate::backup::blocks::file_list::{Item, ItemKind, SourceState};
use crate::backup::manifest::ManifestFile;
use crate::backup::tar::{Entry, EntryKind};
use crate::error::ArchiveError;
use std::iter::Peekable;

impl BackupWriter {
    /// Adds the entries to the file list, and returns those of the manifest. A file without pieces has vanished.
    pub(super) fn record_entries(
        &mut self,
        entries: &[Entry],
        mut pieces: Vec<Piece>,
    ) -> Result<Vec<ManifestFile>, ArchiveError> {
        pieces.sort_unstable_by_key(|piece| (piece.entry, piece.range.start));
        let mut pieces = pieces.into_iter().peekable();
        let mut manifest_files = Vec::new();
        for (position, entry) in entries.iter().enumerate() {
            let mut entry = entry.clone();
            let kind = match &entry.kind {
                EntryKind::Directory => ItemKind::Directory,
                EntryKind::Link(target) => ItemKind::Link {
                    target: target.clone(),
                },
                EntryKind::File => {
                    let Some(WholeFile {
                        state,
                        crc32c,
                        combined,
                    }) = join_pieces(&mut pieces, position)
                    else {
                        continue;
                    };
                    entry.bytes = state.bytes;
                    manifest_files.push(ManifestFile::new(
                        &entry.path,
                        state.bytes,
                        state.modified,
                        crc32c,
                    ));
                    let source = state.stamp.map(|stamp| SourceState { stamp, crc32c });
                    ItemKind::File {
                        bytes: state.bytes,
                        mode: state.mode,
                        combined,
                        source,
                    }
                }
            };
            self.record_entry(entry, kind)?;
        }
        Ok(manifest_files)
    }

    /// Adds one entry to the file list, and to the sizes of the backup and its tablespaces.
    pub(super) fn record_entry(&mut self, entry: Entry, kind: ItemKind) -> Result<(), ArchiveError> {
        self.bytes += tar_entry::archived_size(entry.bytes);
        match &entry.kind {
            EntryKind::Link(target) => self.tablespaces.record_link(&entry.path, target)?,
            EntryKind::File | EntryKind::Directory => self.tablespaces.record_file(&entry.path, entry.bytes),
        }
        let path = entry.path;
        Item { path, kind }.append_to(&mut self.file_list)
    }
}

/// A file whose pieces have been joined.
struct WholeFile {
    state: FileState,
    crc32c: u32,
    combined: bool,
}

/// Takes the pieces of the file at `position` from the front of the sorted `pieces`.
fn join_pieces(pieces: &mut Peekable<impl Iterator<Item = Piece>>, position: usize) -> Option<WholeFile> {
    let first = pieces.next_if(|piece| piece.entry == position)?;
    let mut file = WholeFile {
        state: first.state?,
        crc32c: first.crc32c,
        combined: first.combined,
    };
    while let Some(piece) = pieces.next_if(|piece| piece.entry == position) {
        let length = (piece.range.end - piece.range.start) as usize;
        file.crc32c = crc32c::crc32c_combine(file.crc32c, piece.crc32c, length);
        file.combined |= piece.combined;
    }
    Some(file)
}
