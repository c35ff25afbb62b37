//! Measures free disk space for drills and dumps, which write next to the data directory.

use crate::error::FileError;
use std::path::Path;

/// Returns the free space on the volume of `path`.
pub(crate) fn free_bytes(path: &Path) -> Result<u64, FileError> {
    let volume = nix::sys::statvfs::statvfs(path).map_err(|errno| FileError::at(path)(errno.into()))?;
    #[expect(clippy::useless_conversion, reason = "its width differs between systems")]
    let free = u64::from(volume.blocks_available()).saturating_mul(u64::from(volume.fragment_size()));
    Ok(free)
}
