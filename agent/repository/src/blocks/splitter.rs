//! Cuts the server's tar archive into parts at block boundaries, and builds their indexes and the file list.

use super::file_list::{Item, ItemKind};
use super::index::{self, Digest, Run};
use super::map::BlockMap;
use super::{BLOCK, MANIFEST};
use crate::increment::{self, HeaderReader};
use crate::tar::{Entry, EntryKind, Visitor};
use agent_core::pg::relation_file;
use std::collections::{HashMap, VecDeque};

/// The maximum size of a part before compression.
const PART: usize = 16 << 20;

/// What the parts contain.
#[derive(Debug)]
pub(crate) enum Mode {
    /// The archive of a full backup.
    Archive,
    /// The archive of `BASE_BACKUP INCREMENTAL`. The value has the number of blocks in each file of the parent.
    ServerIncrement(HashMap<Box<str>, u64>),
    /// Only the blocks that differ from these.
    Changes(BlockMap),
}

/// A finished part.
pub(crate) struct Cut {
    pub content: Vec<u8>,
    pub index: Vec<u8>,
}

pub(crate) struct Splitter {
    mode: Mode,
    buffer: Vec<u8>,
    runs: Vec<Run>,
    file: Option<OpenFile>,
    pub list: Vec<u8>,
    pub finished: VecDeque<Cut>,
    /// Buffers of stored parts. Reusing them avoids page faults.
    pub spare: Vec<Vec<u8>>,
}

struct OpenFile {
    path: String,
    bytes: u64,
    is_main_fork: bool,
    /// Until the header of an `INCREMENTAL.` file is complete.
    header: Option<HeaderReader>,
    /// The blocks that an `INCREMENTAL.` file contains.
    listed: Option<Vec<u32>>,
    known: Vec<Digest>,
    combined: bool,
    /// The number of complete blocks received.
    received: u32,
    /// Bytes of the next block, which are at the end of the buffer.
    pending: usize,
}

impl Splitter {
    pub(crate) fn new(mode: Mode) -> Splitter {
        Splitter {
            mode,
            buffer: Vec::with_capacity(PART),
            runs: Vec::new(),
            file: None,
            list: Vec::new(),
            finished: VecDeque::new(),
            spare: Vec::new(),
        }
    }

    pub(crate) fn is_packed(&self) -> bool {
        matches!(self.mode, Mode::Changes(_))
    }

    /// Finishes the current part.
    pub(crate) fn cut(&mut self) {
        if self.buffer.is_empty() && self.runs.is_empty() {
            return;
        }
        let mut next = self.spare.pop().unwrap_or_else(|| Vec::with_capacity(PART));
        next.clear();
        self.finished.push_back(Cut {
            content: std::mem::replace(&mut self.buffer, next),
            index: index::encode(&std::mem::take(&mut self.runs)),
        });
    }

    fn record(&mut self, file: &OpenFile, block: u32, offset: Option<u32>, digest: Digest) {
        let continues = |run: &Run| {
            let next = run.in_part().map(|range| range.end);
            run.blocks().end == u64::from(block) && next == offset.map(u64::from) && run.path == file.path
        };
        match self.runs.last_mut() {
            Some(run) if continues(run) => run.digests.push(digest),
            _ => self.runs.push(Run {
                path: file.path.clone(),
                file_bytes: file.bytes,
                first: block,
                offset,
                digests: vec![digest],
            }),
        }
    }

    /// Consumes header bytes of an `INCREMENTAL.` file from `piece`.
    fn read_header(&mut self, file: &mut OpenFile, piece: &mut &[u8]) -> Result<(), String> {
        let Some(reader) = &mut file.header else {
            return Ok(());
        };
        let before = *piece;
        let header = reader.take(piece)?;
        self.framing(&before[..before.len() - piece.len()]);
        let Some(header) = header else { return Ok(()) };
        file.header = None;
        file.bytes = u64::from(header.length()) * BLOCK;
        let in_parent = match &self.mode {
            Mode::ServerIncrement(lengths) => lengths.get(&*file.path).copied().unwrap_or(0),
            Mode::Archive | Mode::Changes(_) => 0,
        };
        let inherited = header
            .truncation
            .min(u32::try_from(in_parent).unwrap_or(u32::MAX));
        let zeros = Digest::of(&[0; BLOCK as usize], false);
        for block in inherited..header.length() {
            if header.pages.binary_search(&block).is_err() {
                self.record(file, block, None, zeros);
            }
        }
        file.listed = Some(header.pages);
        Ok(())
    }

    fn read_blocks(&mut self, file: &mut OpenFile, mut piece: &[u8]) -> Result<(), String> {
        while !piece.is_empty() {
            let block = match &file.listed {
                None => Some(file.received),
                Some(listed) => listed.get(file.received as usize).copied(),
            };
            let block = block.ok_or("incremental file has more blocks than its header lists")?;
            let length = (file.bytes - u64::from(block) * BLOCK).min(BLOCK) as usize;
            if file.pending == 0 && self.buffer.len() + length > PART {
                self.cut();
            }
            let (now, rest) = piece.split_at(piece.len().min(length - file.pending));
            self.buffer.extend_from_slice(now);
            (file.pending, piece) = (file.pending + now.len(), rest);
            if file.pending < length {
                break;
            }
            (file.pending, file.received) = (0, file.received + 1);
            let start = self.buffer.len() - length;
            let digest = Digest::of(&self.buffer[start..], file.is_main_fork);
            match file.known.get(block as usize) {
                Some(known) if known.hash == digest.hash => self.buffer.truncate(start),
                // The same page from another node. Only hint bits and unused space differ.
                Some(known) if known.version != 0 && known.version == digest.version => {
                    file.combined = true;
                    self.buffer.truncate(start);
                }
                _ => self.record(file, block, Some(start as u32), digest),
            }
        }
        Ok(())
    }
}

impl Visitor for Splitter {
    fn framing(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() && !self.is_packed() {
            if self.buffer.len() == PART {
                self.cut();
            }
            let (now, rest) = bytes.split_at(bytes.len().min(PART - self.buffer.len()));
            self.buffer.extend_from_slice(now);
            bytes = rest;
        }
    }

    fn begin(&mut self, entry: &Entry) -> Result<(), String> {
        let kind = match &entry.kind {
            EntryKind::Folder => ItemKind::Directory,
            EntryKind::Link(target) => ItemKind::Link {
                target: target.clone(),
            },
            EntryKind::File if entry.path == MANIFEST => return Ok(()),
            EntryKind::File => {
                let (combined_name, known) = match &self.mode {
                    Mode::Archive => (None, Ok(Vec::new())),
                    Mode::ServerIncrement(_) => (increment::name_of(&entry.path), Ok(Vec::new())),
                    Mode::Changes(map) => (None, map.digests(&entry.path)),
                };
                let combined = combined_name.is_some();
                let path = combined_name.unwrap_or_else(|| entry.path.clone());
                self.file = Some(OpenFile {
                    is_main_fork: relation_file::parse(&path).is_some_and(|file| file.is_main_fork),
                    path,
                    bytes: entry.bytes,
                    header: combined.then(HeaderReader::default),
                    listed: None,
                    known: known.map_err(|error| format!("could not read the block hashes: {error}"))?,
                    combined,
                    received: 0,
                    pending: 0,
                });
                return Ok(());
            }
        };
        let path = entry.path.clone();
        Item { path, kind }.append_to(&mut self.list)
    }

    fn content(&mut self, entry: &Entry, mut piece: &[u8]) -> Result<(), String> {
        let Some(mut file) = self.file.take() else {
            self.framing(piece);
            return Ok(());
        };
        self.read_header(&mut file, &mut piece)
            .and_then(|()| self.read_blocks(&mut file, piece))
            .map_err(|why| format!("{}: {why}", entry.path))?;
        self.file = Some(file);
        Ok(())
    }

    fn end(&mut self, entry: &Entry) -> Result<(), String> {
        let Some(file) = self.file.take() else {
            return Ok(());
        };
        let lacks_blocks = file
            .listed
            .is_some_and(|listed| listed.len() != file.received as usize);
        if file.header.is_some() || lacks_blocks {
            return Err(format!("incremental file \"{}\" is truncated", entry.path));
        }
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
