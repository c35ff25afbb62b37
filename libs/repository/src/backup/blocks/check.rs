//! Compares one part of a backup with its block index, for `pgctl backup verify`.
//!
//! A backup is stored as several objects, called parts. Each has an index with the location and hash of every 8 KiB
//! file block in it.

use super::index::Run;
use crate::error::Damage;

/// Checks the hash of each stored block. Passes each run of consecutive blocks to `visit`, with its file path and first
/// block number.
pub(crate) fn check_part(
    runs: &[Run],
    content: &[u8],
    mut visit: impl FnMut(&str, u32, &[u8]),
) -> Result<(), Damage> {
    for run in runs {
        // All-zero blocks are not stored, so there is nothing to check.
        let Some(range) = run.part_range() else { continue };
        let blocks = content.get(range.start as usize..range.end as usize);
        let blocks = blocks.ok_or(Damage::IndexOutOfRange)?;
        run.check(blocks)?;
        visit(&run.path, run.first_block, blocks);
    }
    Ok(())
}
