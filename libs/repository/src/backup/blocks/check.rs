//! Compares a part with its index, for `pgctl backup verify`.

use super::index::Run;

/// Checks the hash of each stored block, and passes each run to `visit` with its path and first block.
pub(crate) fn check_part(
    runs: &[Run],
    content: &[u8],
    mut visit: impl FnMut(&str, u32, &[u8]),
) -> Result<(), String> {
    for run in runs {
        let Some(range) = run.part_range() else { continue };
        let blocks = content.get(range.start as usize..range.end as usize);
        let blocks = blocks.ok_or("block index points beyond its part")?;
        run.check(blocks)?;
        visit(&run.path, run.first_block, blocks);
    }
    Ok(())
}
