//! Builds the parts of a backup, the objects in which it is stored, and their block indexes. Each worker has its own
//! builder.
//!
//! A full backup keeps every byte, including the tar headers. A packed backup keeps only the blocks that earlier
//! backups lack. A part never ends within a block.

use super::BLOCK;
use super::index::{self, Digest, Run};
use super::map::BlockMap;
use crate::backup::uploads::{EncodedObject, EncodedPart, UploadTargets};
use crate::error::{ArchiveError, EncodeError};
use crate::format::codec::FRAME_BYTES;
use crate::format::envelope::{Kind, hash, seal};
use crate::format::part_encoder::{PartEncoder, SpareBuffers};
use pg_formats::relation_file;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The maximum size of a part before compression.
pub(crate) const PART_BYTES: usize = 16 << 20;

/// What the builders of one backup share.
pub(crate) struct PartContext {
    pub targets: UploadTargets,
    /// The blocks that are already stored. `None` for a full backup.
    pub stored: Option<BlockMap>,
    next_number: AtomicUsize,
    spares: SpareBuffers,
}

impl PartContext {
    pub(crate) fn new(targets: UploadTargets, stored: Option<BlockMap>, first_number: usize) -> PartContext {
        PartContext {
            targets,
            stored,
            next_number: AtomicUsize::new(first_number),
            spares: SpareBuffers::default(),
        }
    }

    /// Returns whether the parts hold only changed blocks instead of a tar archive.
    pub(crate) fn is_packed(&self) -> bool {
        self.stored.is_some()
    }

    /// Reserves the next part number. A part with that number must then be stored.
    pub(crate) fn take_number(&self) -> usize {
        self.next_number.fetch_add(1, Ordering::Relaxed)
    }
}

/// The file that blocks belong to.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BlockSource<'a> {
    path: &'a str,
    bytes: u64,
    is_main_fork: bool,
}

impl BlockSource<'_> {
    pub(crate) fn new(path: &str, bytes: u64) -> BlockSource<'_> {
        let is_main_fork = relation_file::parse(path).is_some_and(|file| file.is_main_fork);
        BlockSource {
            path,
            bytes,
            is_main_fork,
        }
    }
}

pub(crate) struct PartBuilder {
    context: Arc<PartContext>,
    /// One for each repository. Empty until the part has a frame, so that an idle builder holds no buffer.
    encoders: Vec<PartEncoder>,
    hasher: Box<blake3::Hasher>,
    /// The content that does not fill a frame yet.
    frame: Vec<u8>,
    /// The size of the content so far.
    bytes: usize,
    runs: Vec<Run>,
    /// The first failure to compress, which `finish` reports.
    failure: Option<io::Error>,
}

impl PartBuilder {
    pub(crate) fn new(context: Arc<PartContext>) -> PartBuilder {
        PartBuilder {
            context,
            encoders: Vec::new(),
            hasher: Box::default(),
            frame: Vec::with_capacity(FRAME_BYTES),
            bytes: 0,
            runs: Vec::new(),
            failure: None,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Returns how many more bytes fit into the part.
    pub(crate) fn room(&self) -> usize {
        PART_BYTES.saturating_sub(self.bytes)
    }

    /// Adds bytes that are not file blocks, such as tar headers, without indexing them. A packed backup omits them.
    pub(crate) fn add_framing(&mut self, bytes: &[u8]) {
        if !self.context.is_packed() {
            self.append(bytes);
        }
    }

    /// Adds those blocks of `content` that no earlier backup has. `offset` is its position in the file, and a multiple
    /// of the block size.
    ///
    /// Returns whether a block was omitted because of its LSN although its bytes differ. The restored file then does
    /// not match the checksum in the manifest.
    pub(crate) fn add_blocks(
        &mut self,
        file: BlockSource<'_>,
        offset: u64,
        content: &[u8],
    ) -> Result<bool, ArchiveError> {
        let numbers = offset / BLOCK..(offset + content.len() as u64).div_ceil(BLOCK);
        let stored = match &self.context.stored {
            Some(map) => map.digests(file.path, numbers.clone()),
            None => Ok(Vec::new()),
        };
        let mut stored = stored
            .map_err(ArchiveError::io("read the block hashes"))?
            .into_iter();
        let mut combined = false;
        for (number, block) in numbers.zip(content.chunks(BLOCK as usize)) {
            let digest = Digest::of(block, file.is_main_fork);
            match stored.next() {
                Some(stored) if stored.hash == digest.hash => {}
                // Another node has stored this page with the same LSN (`version`, 0 if unknown). Only hint bits and
                // unused space differ.
                Some(stored) if stored.version != 0 && stored.version == digest.version => combined = true,
                _ => {
                    self.index_block(file, number, digest);
                    self.append(block);
                }
            }
        }
        Ok(combined)
    }

    /// Adds the block that is appended next to the part's index.
    fn index_block(&mut self, file: BlockSource<'_>, number: u64, digest: Digest) {
        let offset = self.bytes as u64;
        // The block extends the last run if it follows that run both in the same file and in the part.
        let continues = |run: &Run| {
            let next = run.part_range().map(|range| range.end);
            run.blocks().end == number && next == Some(offset) && run.path == file.path
        };
        match self.runs.last_mut() {
            Some(run) if continues(run) => run.digests.push(digest),
            _ => self.runs.push(Run {
                path: file.path.to_owned(),
                file_bytes: file.bytes,
                first_block: number as u32,
                offset: Some(offset as u32),
                digests: vec![digest],
            }),
        }
    }

    fn append(&mut self, mut bytes: &[u8]) {
        self.bytes += bytes.len();
        while !bytes.is_empty() {
            let (chunk, rest) = bytes.split_at(bytes.len().min(FRAME_BYTES - self.frame.len()));
            self.frame.extend_from_slice(chunk);
            bytes = rest;
            if self.frame.len() == FRAME_BYTES {
                self.encode_frame();
            }
        }
    }

    fn encode_frame(&mut self) {
        if self.encoders.is_empty() {
            let repositories = self.context.targets.repositories.iter();
            let encoders = repositories.map(|it| PartEncoder::new(it.encoding.clone(), &self.context.spares));
            self.encoders.extend(encoders);
        }
        if self.frame.is_empty() {
            return;
        }
        self.hasher.update(&self.frame);
        for encoder in &mut self.encoders {
            if let Err(error) = encoder.push(&self.frame) {
                self.failure.get_or_insert(error);
            }
        }
        self.frame.clear();
    }

    /// Returns the current part with its index, and starts a new one.
    pub(crate) fn finish(&mut self, number: usize) -> Result<EncodedPart, EncodeError> {
        self.encode_frame();
        let (encoders, runs) = (std::mem::take(&mut self.encoders), std::mem::take(&mut self.runs));
        let bytes = std::mem::take(&mut self.bytes) as u64;
        let content_hash = self.hasher.finalize().to_hex().to_string();
        self.hasher.reset();
        if let Some(error) = self.failure.take() {
            return Err(EncodeError::Compress(error));
        }
        let UploadTargets {
            repositories,
            incarnation,
            id,
            ..
        } = &self.context.targets;
        let name = format!("{id}/{number:06}");
        let objects = encoders
            .into_iter()
            .map(|encoder| encoder.finish(&name, bytes, &content_hash));
        let content = EncodedObject {
            key: incarnation.part(id, number),
            objects: objects.collect::<Result<_, _>>()?,
            hash: content_hash,
        };
        let (name, index) = (format!("{id}/index/{number:06}"), index::encode(&runs));
        // `Kind::Manifest` is also the object kind of block indexes and file lists.
        let objects = repositories.iter().map(|it| {
            seal(Kind::Manifest, &name, BTreeMap::new(), &index, None, &it.encoding).map(Into::into)
        });
        let index = EncodedObject {
            key: incarnation.index(id, number),
            objects: objects.collect::<Result<_, _>>()?,
            hash: hash(&index),
        };
        Ok(EncodedPart {
            number,
            bytes,
            content,
            index,
        })
    }
}
