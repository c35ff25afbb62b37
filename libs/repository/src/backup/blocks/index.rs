//! The block index of one part of a backup. A backup is stored as several objects, called parts, and each part's index
//! lists the 8 KiB file blocks that it stores, with their hashes. `docs/repository.md` specifies the encoding.

use super::BLOCK;
use crate::backup::backup_metadata::Part;
use crate::error::{Damage, Error};
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use futures::{Stream, StreamExt, stream};
use std::ops::Range;
use twox_hash::XxHash3_128;

/// The number of indexes that are fetched concurrently.
const CONCURRENCY: usize = 32;
/// The special offset that marks a run of all-zero blocks, which are not stored.
const ZEROS: u32 = u32::MAX;
/// The `PD_ALL_VISIBLE` bit in `pd_flags`. Without `wal_log_hints`, PostgreSQL sets it without a new LSN.
const ALL_VISIBLE: u8 = 0x04;

/// Identifies the content of a block.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Digest {
    pub hash: u128,
    /// A value that changes when the page changes: its LSN, with the lowest bit set if the page is all-visible. That
    /// bit is free because LSNs of WAL records are multiples of 8. The value 0 means that the block has no usable LSN,
    /// so that only `hash` identifies its content.
    pub version: u64,
}

impl Digest {
    /// The size of an encoded digest.
    pub(super) const BYTES: usize = 24;

    /// Computes the digest of `block`. Only a complete page of a relation's main fork gets a `version`.
    pub(super) fn of(block: &[u8], is_main_fork: bool) -> Digest {
        // The page header starts with `pd_lsn` (two 32-bit halves), `pd_checksum` and, at byte 10, `pd_flags`.
        let header = block.first_chunk::<12>();
        let header = header.filter(|_| is_main_fork && block.len() as u64 == BLOCK);
        let version = header.map_or(0, |page| {
            let read_u32 =
                |at: usize| u32::from_le_bytes([page[at], page[at + 1], page[at + 2], page[at + 3]]);
            match u64::from(read_u32(0)) << 32 | u64::from(read_u32(4)) {
                // WAL records are aligned, so an unaligned LSN is a placeholder, as in a GiST index that is being
                // built.
                lsn if lsn == 0 || lsn % 8 != 0 => 0,
                lsn => lsn | u64::from(page[10] & ALL_VISIBLE != 0),
            }
        });
        Digest {
            hash: XxHash3_128::oneshot(block),
            version,
        }
    }

    pub(super) fn matches(&self, block: &[u8]) -> bool {
        XxHash3_128::oneshot(block) == self.hash
    }

    pub(super) fn encode(&self, into: &mut Vec<u8>) {
        into.extend(self.hash.to_le_bytes());
        into.extend(self.version.to_le_bytes());
    }

    pub(super) fn decode(input: &mut &[u8]) -> Option<Digest> {
        Some(Digest {
            hash: u128::from_le_bytes(take(input)?),
            version: u64::from_le_bytes(take(input)?),
        })
    }
}

/// Consecutive blocks of one file that are also stored consecutively in the part.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Run {
    pub path: String,
    /// The file's size when it was read.
    pub file_bytes: u64,
    pub first_block: u32,
    /// The byte offset in the part. `None` for all-zero blocks, which are not stored.
    pub offset: Option<u32>,
    pub digests: Vec<Digest>,
}

impl Run {
    /// Returns the run's block numbers within its file.
    pub(super) fn blocks(&self) -> Range<u64> {
        u64::from(self.first_block)..u64::from(self.first_block) + self.digests.len() as u64
    }

    /// Returns the run's byte range within its file.
    pub(super) fn file_range(&self) -> Range<u64> {
        self.blocks().start * BLOCK..(self.blocks().end * BLOCK).min(self.file_bytes)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.file_range().end - self.file_range().start
    }

    /// Returns the run's byte range within the part, or `None` for all-zero blocks.
    pub(super) fn part_range(&self) -> Option<Range<u64>> {
        self.offset
            .map(u64::from)
            .map(|start| start..start + self.bytes())
    }

    /// Returns the blocks for which `keep` is true, as runs of at most `max_blocks` blocks.
    pub(super) fn select(&self, max_blocks: usize, mut keep: impl FnMut(u64) -> bool) -> Vec<Run> {
        let mut runs: Vec<Run> = Vec::new();
        for (block, digest) in (self.first_block..).zip(&self.digests) {
            if !keep(block.into()) {
                continue;
            }
            // Extend the last run if this block directly follows it and there is room. Otherwise, start a new run.
            match runs.last_mut() {
                Some(run) if run.blocks().end == u64::from(block) && run.digests.len() < max_blocks => {
                    run.digests.push(*digest);
                }
                _ => runs.push(Run {
                    path: self.path.clone(),
                    file_bytes: self.file_bytes,
                    first_block: block,
                    offset: self
                        .offset
                        .map(|offset| offset + (block - self.first_block) * BLOCK as u32),
                    digests: vec![*digest],
                }),
            }
        }
        runs
    }

    /// Checks the content of the whole run.
    pub(super) fn check(&self, content: &[u8]) -> Result<(), Damage> {
        let mut blocks = content.chunks(BLOCK as usize);
        for (number, digest) in self.blocks().zip(&self.digests) {
            if !blocks.next().is_some_and(|block| digest.matches(block)) {
                return Err(Damage::BlockHash {
                    path: self.path.clone(),
                    block: number,
                });
            }
        }
        Ok(())
    }
}

/// Encodes an index. Each run consists of the path's length, the path, the file size, the first block number, the
/// offset, the number of blocks and their digests. Numbers are little-endian.
pub(super) fn encode(runs: &[Run]) -> Vec<u8> {
    let mut index = Vec::new();
    for run in runs {
        index.extend((run.path.len() as u16).to_le_bytes());
        index.extend(run.path.as_bytes());
        index.extend(run.file_bytes.to_le_bytes());
        for word in [
            run.first_block,
            run.offset.unwrap_or(ZEROS),
            run.digests.len() as u32,
        ] {
            index.extend(word.to_le_bytes());
        }
        for digest in &run.digests {
            digest.encode(&mut index);
        }
    }
    index
}

/// Decodes an index. Returns `None` unless every run fits within its file and within a part of `part_bytes`.
pub(super) fn decode(mut index: &[u8], part_bytes: u64) -> Option<Vec<Run>> {
    let input = &mut index;
    let mut runs = Vec::new();
    while !input.is_empty() {
        let length = u16::from_le_bytes(take(input)?);
        let path = std::str::from_utf8(input.split_off(..usize::from(length))?).ok()?;
        let file_bytes = u64::from_le_bytes(take(input)?);
        let mut word = || take(input).map(u32::from_le_bytes);
        let (first_block, offset, count) = (word()?, word()?, word()?);
        let run = Run {
            path: path.to_owned(),
            file_bytes,
            first_block,
            offset: (offset != ZEROS).then_some(offset),
            digests: (0..count).map(|_| Digest::decode(input)).collect::<Option<_>>()?,
        };
        let is_in_file =
            count > 0 && u64::from(first_block.checked_add(count)?) <= file_bytes.div_ceil(BLOCK);
        if !is_in_file || run.part_range().is_some_and(|range| range.end > part_bytes) {
            return None;
        }
        runs.push(run);
    }
    Some(runs)
}

/// Removes the first `N` bytes from `input` and returns them, or `None` if there are too few.
fn take<const N: usize>(input: &mut &[u8]) -> Option<[u8; N]> {
    input.split_off(..N)?.try_into().ok()
}

/// Reads the index of part `number` of backup `id`.
pub(crate) async fn read(
    repository: &Repository,
    incarnation: &IncarnationKey,
    id: &str,
    number: usize,
    part: &Part,
) -> Result<Vec<Run>, Error> {
    let key = incarnation.index(id, number);
    let (header, content) = repository.read(&key).await?;
    if Some(&header.hash) != part.index.as_ref() {
        return Err(repository.damaged(&key, "block index does not match the backup metadata"));
    }
    decode(&content, part.bytes).ok_or_else(|| repository.damaged(&key, "invalid block index"))
}

/// Reads the indexes of the parts with these `numbers`, in that order, and yields each with its part number. Omits the
/// numbers that a resumed backup skipped.
pub(super) fn read_all<'a>(
    repository: &'a Repository,
    incarnation: &'a IncarnationKey,
    id: &'a str,
    parts: &'a [Part],
    mut numbers: Vec<usize>,
) -> impl Stream<Item = Result<(usize, Vec<Run>), Error>> + Send + 'a {
    numbers.retain(|number| parts[*number].exists());
    stream::iter(numbers)
        .map(move |number| async move {
            Ok((
                number,
                read(repository, incarnation, id, number, &parts[number]).await?,
            ))
        })
        .buffered(CONCURRENCY)
}
