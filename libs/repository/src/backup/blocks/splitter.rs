//! Cuts a sequence of tar entries into parts, the objects in which a backup is stored, and lists the entries.

use super::file_list::{Item, ItemKind};
use super::part_builder::{BlockSource, PartBuilder, PartContext};
use super::{BLOCK, MANIFEST};
use crate::backup::tar::{Entry, EntryKind, Visitor};
use crate::backup::uploads::EncodedPart;
use crate::error::{ArchiveError, EncodeError};
use std::collections::VecDeque;
use std::sync::Arc;

/// Receives entries from the tar parser, and queues each completed part in `finished`.
pub(crate) struct Splitter {
    context: Arc<PartContext>,
    builder: PartBuilder,
    /// The position in the current file at which `block` starts.
    offset: u64,
    /// The bytes of a block that has not arrived completely yet.
    block: Vec<u8>,
    /// Whether the current file is `combined`.
    combined: bool,
    /// The encoded file list.
    pub list: Vec<u8>,
    /// The parts that are waiting to be uploaded.
    pub finished: VecDeque<Result<EncodedPart, EncodeError>>,
}

impl Splitter {
    pub(crate) fn new(context: Arc<PartContext>) -> Splitter {
        Splitter {
            builder: PartBuilder::new(Arc::clone(&context)),
            context,
            offset: 0,
            block: Vec::new(),
            combined: false,
            list: Vec::new(),
            finished: VecDeque::new(),
        }
    }

    /// Queues the current part, unless it is empty.
    pub(crate) fn finish_part(&mut self) {
        if !self.builder.is_empty() {
            self.finished
                .push_back(self.builder.finish(self.context.take_number()));
        }
    }
}

impl Visitor for Splitter {
    fn framing(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() && !self.context.is_packed() {
            if self.builder.room() == 0 {
                self.finish_part();
            }
            let (chunk, rest) = bytes.split_at(bytes.len().min(self.builder.room()));
            self.builder.add_framing(chunk);
            bytes = rest;
        }
    }

    fn begin(&mut self, _: &Entry) -> Result<(), ArchiveError> {
        (self.offset, self.combined) = (0, false);
        Ok(())
    }

    fn content(&mut self, entry: &Entry, mut piece: &[u8]) -> Result<(), ArchiveError> {
        // The manifest is neither indexed nor listed.
        if entry.path == MANIFEST {
            self.framing(piece);
            return Ok(());
        }
        let file = BlockSource::new(&entry.path, entry.bytes);
        while !piece.is_empty() {
            // The file's last block may be shorter than `BLOCK`.
            let block_bytes = (entry.bytes - self.offset).min(BLOCK) as usize;
            let (chunk, rest) = piece.split_at(piece.len().min(block_bytes - self.block.len()));
            self.block.extend_from_slice(chunk);
            piece = rest;
            if self.block.len() == block_bytes {
                if self.builder.room() < block_bytes {
                    self.finish_part();
                }
                self.combined |= self.builder.add_blocks(file, self.offset, &self.block)?;
                self.offset += block_bytes as u64;
                self.block.clear();
            }
        }
        Ok(())
    }

    fn end(&mut self, entry: &Entry) -> Result<(), ArchiveError> {
        let kind = match &entry.kind {
            EntryKind::Directory => ItemKind::Directory,
            EntryKind::Link(target) => ItemKind::Link {
                target: target.clone(),
            },
            EntryKind::File if entry.path == MANIFEST => return Ok(()),
            EntryKind::File => ItemKind::File {
                bytes: entry.bytes,
                mode: entry.mode,
                combined: self.combined,
                source: None,
            },
        };
        let path = entry.path.clone();
        Item { path, kind }.append_to(&mut self.list)
    }
}
