//! The files of a restore, and which of their blocks a backup has been chosen to supply.

use super::WINDOW_BLOCKS;
use crate::backup::blocks::BLOCK;
use crate::backup::blocks::file_list::{Item, ItemKind};
use crate::backup::blocks::index::Run;
use std::collections::HashMap;

#[derive(Debug, Clone, Copy)]
pub(super) struct TargetFile {
    pub bytes: u64,
    pub mode: u32,
    /// Position of the file's first block in [`ClaimedBlocks`].
    first_bit: u64,
}

pub(super) type Files = HashMap<Box<str>, TargetFile>;

/// Returns the regular files among `items`. Each gets a range of bits in `ClaimedBlocks`, and only its owner's
/// permissions.
pub(super) fn target_files(items: &[Item]) -> Files {
    let mut next_bit = 0;
    let files = items.iter().filter_map(|item| {
        let ItemKind::File { bytes, mode, .. } = item.kind else {
            return None;
        };
        let first_bit = next_bit;
        next_bit += bytes.div_ceil(BLOCK);
        let mode = mode & 0o700;
        Some((
            item.path.as_str().into(),
            TargetFile {
                bytes,
                mode,
                first_bit,
            },
        ))
    });
    files.collect()
}

/// One bit per block of the restored files. A bit is set once a backup has been chosen to supply the block.
pub(super) struct ClaimedBlocks(Vec<u64>);

impl ClaimedBlocks {
    /// Creates a bitmap in which no block is claimed. Each word holds the bits of 64 blocks.
    pub(super) fn of(files: &Files) -> ClaimedBlocks {
        let ends = files
            .values()
            .map(|file| file.first_bit + file.bytes.div_ceil(BLOCK));
        ClaimedBlocks(vec![0; ends.max().unwrap_or(0).div_ceil(64) as usize])
    }

    pub(super) fn count(&self) -> u64 {
        self.0.iter().map(|word| u64::from(word.count_ones())).sum()
    }

    /// Returns the number of blocks, rounded up to whole words.
    pub(super) fn capacity(&self) -> u64 {
        self.0.len() as u64 * 64
    }

    fn is_set(&self, bit: u64) -> bool {
        self.0[(bit / 64) as usize] & 1 << (bit % 64) != 0
    }

    /// Claims and returns the blocks of `runs` that are within the restored files and that no newer record has claimed.
    pub(super) fn claim(&mut self, files: &Files, runs: &[Run]) -> Vec<Run> {
        let mut claimed = Vec::new();
        for run in runs {
            let Some(file) = files.get(&*run.path) else {
                continue;
            };
            claimed.extend(run.select(WINDOW_BLOCKS, |block| {
                let bit = file.first_bit + block;
                let is_free = block * BLOCK < file.bytes && !self.is_set(bit);
                if is_free {
                    self.0[(bit / 64) as usize] |= 1 << (bit % 64);
                }
                is_free
            }));
        }
        claimed
    }

    /// Returns the path and the number of a block that no backup supplies, if there is one.
    pub(super) fn first_unclaimed<'a>(&self, files: &'a Files) -> Option<(&'a str, u64)> {
        files.iter().find_map(|(path, file)| {
            let block = (0..file.bytes.div_ceil(BLOCK)).find(|block| !self.is_set(file.first_bit + block))?;
            Some((&**path, block))
        })
    }
}
