//! Cuts the server's tar archive into parts, the objects in which a backup is stored.
//!
//! The tar parser passes each file to the `Splitter`, which collects it in 8 KiB blocks and hashes each block. A full
//! backup keeps every byte, including the tar headers. In `Mode::Changes`, only the blocks that earlier backups lack
//! are kept. A part never ends within a block.
//!
//! The splitter also builds each part's index, which lists the hashes of its blocks in runs of consecutive blocks, and
//! the list of files that a restore creates.

use super::file_list::{Item, ItemKind};
use super::index::{self, Digest, Run};
use super::map::BlockMap;
use super::{BLOCK, MANIFEST};
use crate::backup::tar::{Entry, EntryKind, Visitor};
use crate::error::ArchiveError;
use agent_core::pg::relation_file;
use std::collections::VecDeque;

/// The maximum size of a part before compression.
const PART_BYTES: usize = 16 << 20;

/// Selects what the parts contain.
#[derive(Debug)]
pub(crate) enum Mode {
    /// The server's unchanged tar archive, for a full backup.
    Archive,
    /// Only the blocks that differ from those in the map.
    Changes(BlockMap),
}

pub(crate) struct FinishedPart {
    pub content: Vec<u8>,
    pub index: Vec<u8>,
}

/// Receives the archive from the tar parser, and queues each completed part in `finished`.
pub(crate) struct Splitter {
    mode: Mode,
    buffer: Vec<u8>,
    /// The index entries of the part in `buffer`.
    runs: Vec<Run>,
    file: Option<OpenFile>,
    /// The encoded file list.
    pub list: Vec<u8>,
    /// The parts that are waiting to be uploaded.
    pub finished: VecDeque<FinishedPart>,
    /// Buffers of stored parts. Reusing them avoids page faults.
    pub spare_buffers: Vec<Vec<u8>>,
}

/// The file of the archive that is being received.
struct OpenFile {
    path: String,
    bytes: u64,
    is_main_fork: bool,
    /// The digests of this file's blocks in earlier backups.
    stored_digests: Vec<Digest>,
    /// A block was skipped because of its LSN although its bytes differ, so the restored file will not match the
    /// manifest's checksum.
    combined: bool,
    /// The number of complete blocks received.
    complete_blocks: u32,
    /// The number of bytes received of the next block. They are at the end of the buffer.
    partial_block_bytes: usize,
}

impl Splitter {
    pub(crate) fn new(mode: Mode) -> Splitter {
        Splitter {
            mode,
            buffer: Vec::with_capacity(PART_BYTES),
            runs: Vec::new(),
            file: None,
            list: Vec::new(),
            finished: VecDeque::new(),
            spare_buffers: Vec::new(),
        }
    }

    /// Returns whether the parts hold only changed blocks instead of a tar archive.
    pub(crate) fn is_packed(&self) -> bool {
        matches!(self.mode, Mode::Changes(_))
    }

    /// Queues the current part with its index, unless it is empty, and starts a new one.
    pub(crate) fn finish_part(&mut self) {
        if self.buffer.is_empty() && self.runs.is_empty() {
            return;
        }
        let mut next = self
            .spare_buffers
            .pop()
            .unwrap_or_else(|| Vec::with_capacity(PART_BYTES));
        next.clear();
        self.finished.push_back(FinishedPart {
            content: std::mem::replace(&mut self.buffer, next),
            index: index::encode(&std::mem::take(&mut self.runs)),
        });
    }

    /// Adds a block, stored at `offset` in the current part, to that part's index.
    fn index_block(&mut self, file: &OpenFile, block: u32, offset: u32, digest: Digest) {
        // The block extends the last run if it follows that run both in the same file and in the part.
        let continues = |run: &Run| {
            let next = run.part_range().map(|range| range.end);
            run.blocks().end == u64::from(block) && next == Some(u64::from(offset)) && run.path == file.path
        };
        match self.runs.last_mut() {
            Some(run) if continues(run) => run.digests.push(digest),
            _ => self.runs.push(Run {
                path: file.path.clone(),
                file_bytes: file.bytes,
                first_block: block,
                offset: Some(offset),
                digests: vec![digest],
            }),
        }
    }

    /// Appends `piece` of the file to the buffer. Each completed block is either indexed or, if an earlier backup has
    /// it, removed from the buffer again.
    fn read_blocks(&mut self, file: &mut OpenFile, mut piece: &[u8]) {
        while !piece.is_empty() {
            let block = file.complete_blocks;
            // The file's last block may be shorter than `BLOCK`.
            let block_bytes = (file.bytes - u64::from(block) * BLOCK).min(BLOCK) as usize;
            // Start a new part if the next block would not fit.
            if file.partial_block_bytes == 0 && self.buffer.len() + block_bytes > PART_BYTES {
                self.finish_part();
            }
            let (chunk, rest) = piece.split_at(piece.len().min(block_bytes - file.partial_block_bytes));
            self.buffer.extend_from_slice(chunk);
            (file.partial_block_bytes, piece) = (file.partial_block_bytes + chunk.len(), rest);
            if file.partial_block_bytes < block_bytes {
                break;
            }
            // The block is complete, and is at the end of the buffer.
            (file.partial_block_bytes, file.complete_blocks) = (0, file.complete_blocks + 1);
            let block_start = self.buffer.len() - block_bytes;
            let digest = Digest::of(&self.buffer[block_start..], file.is_main_fork);
            match file.stored_digests.get(block as usize) {
                Some(stored) if stored.hash == digest.hash => self.buffer.truncate(block_start),
                // Another node has stored this page with the same LSN (`version`, 0 if unknown). Only hint bits and
                // unused space differ.
                Some(stored) if stored.version != 0 && stored.version == digest.version => {
                    file.combined = true;
                    self.buffer.truncate(block_start);
                }
                // The block is new or has changed, so it stays in the buffer.
                _ => self.index_block(file, block, block_start as u32, digest),
            }
        }
    }
}

impl Visitor for Splitter {
    /// Stores the bytes that are not file blocks (tar headers, padding and the manifest), without indexing them. A
    /// backup in `Mode::Changes` omits them.
    fn framing(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() && !self.is_packed() {
            if self.buffer.len() == PART_BYTES {
                self.finish_part();
            }
            let (chunk, rest) = bytes.split_at(bytes.len().min(PART_BYTES - self.buffer.len()));
            self.buffer.extend_from_slice(chunk);
            bytes = rest;
        }
    }

    /// Adds a directory or link to the file list. For a regular file, prepares to receive its blocks; `end` lists it.
    fn begin(&mut self, entry: &Entry) -> Result<(), ArchiveError> {
        let kind = match &entry.kind {
            EntryKind::Directory => ItemKind::Directory,
            EntryKind::Link(target) => ItemKind::Link {
                target: target.clone(),
            },
            // The manifest is neither indexed nor listed.
            EntryKind::File if entry.path == MANIFEST => return Ok(()),
            EntryKind::File => {
                let stored_digests = match &self.mode {
                    Mode::Archive => Ok(Vec::new()),
                    Mode::Changes(map) => map.digests(&entry.path),
                };
                let path = entry.path.clone();
                self.file = Some(OpenFile {
                    is_main_fork: relation_file::parse(&path).is_some_and(|file| file.is_main_fork),
                    path,
                    bytes: entry.bytes,
                    stored_digests: stored_digests.map_err(ArchiveError::io("read the block hashes"))?,
                    combined: false,
                    complete_blocks: 0,
                    partial_block_bytes: 0,
                });
                return Ok(());
            }
        };
        let path = entry.path.clone();
        Item { path, kind }.append_to(&mut self.list)
    }

    fn content(&mut self, _: &Entry, piece: &[u8]) -> Result<(), ArchiveError> {
        // Only the manifest has content but no open file.
        let Some(mut file) = self.file.take() else {
            self.framing(piece);
            return Ok(());
        };
        self.read_blocks(&mut file, piece);
        self.file = Some(file);
        Ok(())
    }

    fn end(&mut self, entry: &Entry) -> Result<(), ArchiveError> {
        let Some(file) = self.file.take() else {
            return Ok(());
        };
        let kind = ItemKind::File {
            bytes: file.bytes,
            mode: entry.mode,
            combined: file.combined,
        };
        Item {
            path: file.path,
            kind,
        }
        .append_to(&mut self.list)
    }
}
