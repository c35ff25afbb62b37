//! Estimates the disk space that a new copy of the data directory needs on each volume.

use crate::PgError;
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use units::Size;

/// The size of a directory tree in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Usage {
    pub allocated: u64,
    /// The sum of the file lengths, which is larger on a file system that compresses.
    length: u64,
}

impl Usage {
    /// Measures the files below `path`, without temporary ones. A running server may delete files concurrently.
    pub(crate) fn of(path: &Path) -> io::Result<Usage> {
        let measure = || -> io::Result<Usage> {
            let metadata = fs::symlink_metadata(path)?;
            let mut usage = Usage {
                allocated: metadata.blocks() * 512,
                length: metadata.len(),
            };
            if metadata.is_dir() && !path.ends_with("pgsql_tmp") {
                for entry in fs::read_dir(path)? {
                    let below = Usage::of(&entry?.path())?;
                    usage.allocated += below.allocated;
                    usage.length += below.length;
                }
            }
            Ok(usage)
        };
        match measure() {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Usage::default()),
            result => result,
        }
    }

    /// Estimates the space for files of `source_length` bytes that replace these. Without it, they are assumed to have
    /// the same size.
    pub(crate) fn replaced_by(self, source_length: Option<u64>) -> u64 {
        match source_length {
            None => self.allocated,
            Some(length) if self.allocated >= self.length => length,
            Some(length) => {
                let compressed = u128::from(length) * u128::from(self.allocated) / u128::from(self.length);
                u64::try_from(compressed).unwrap_or(length)
            }
        }
    }
}

/// The demand on one volume, in bytes.
struct Demand {
    path: PathBuf,
    copy: u64,
    old_data: u64,
}

impl Demand {
    /// Fails unless `free` bytes can hold the copy plus a margin of 5%.
    fn require(self, free: u64, deletes_old_data: bool) -> Result<(), PgError> {
        let needed = self.copy + self.copy / 20;
        let after_deletion = free.saturating_add(self.old_data);
        let available = if deletes_old_data { after_deletion } else { free };
        if needed <= available {
            return Ok(());
        }
        Err(PgError::NoSpaceForCopy {
            path: self.path,
            needed: Size(needed).to_string(),
            free: Size(available).to_string(),
            fits_after_deletion: needed <= after_deletion,
        })
    }
}

/// The demand on each volume, by device number.
#[derive(Default)]
pub(crate) struct SpaceBudget(BTreeMap<u64, Demand>);

impl SpaceBudget {
    /// Adds the bytes that the `copy` writes below `path`, and those that the `old_data` occupies there.
    pub(crate) fn add(&mut self, path: &Path, copy: u64, old_data: u64) -> Result<(), PgError> {
        let path = nearest_existing(path);
        let device = fs::metadata(path).map_err(PgError::file("access", path))?.dev();
        let demand = self.0.entry(device).or_insert_with(|| Demand {
            path: path.to_owned(),
            copy: 0,
            old_data: 0,
        });
        demand.copy += copy;
        demand.old_data += old_data;
        Ok(())
    }

    /// Fails unless each volume has room for its part of the copy.
    pub(crate) fn require(self, deletes_old_data: bool) -> Result<(), PgError> {
        self.0.into_values().try_for_each(|demand| {
            let volume = nix::sys::statvfs::statvfs(&demand.path)
                .map_err(io::Error::from)
                .map_err(PgError::file("determine the free space of", &demand.path))?;
            demand.require(
                volume.blocks_available() * volume.fragment_size(),
                deletes_old_data,
            )
        })
    }
}

/// Returns `path`, or the directory in which it would be created with its parents.
pub(crate) fn nearest_existing(path: &Path) -> &Path {
    let exists = |it: &&Path| it.symlink_metadata().is_ok();
    path.ancestors().find(exists).unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deletion_is_recommended_only_if_it_makes_enough_room() {
        // `None` means that the copy fits.
        for (copy, deletes, recommends) in [
            (400, false, None),
            (500, false, Some(true)),
            (500, true, None),
            (1_000, false, Some(false)),
            (1_000, true, Some(false)),
        ] {
            let demand = Demand {
                path: PathBuf::new(),
                copy,
                old_data: 500,
            };
            let found = demand.require(500, deletes).err().map(|error| match error {
                PgError::NoSpaceForCopy {
                    fits_after_deletion, ..
                } => fits_after_deletion,
                other => panic!("{other}"),
            });
            assert_eq!(found, recommends, "{copy} bytes, deletion: {deletes}");
        }
    }

    #[test]
    fn the_estimate_follows_the_source_and_the_local_compression() {
        let usage = |allocated, length| Usage { allocated, length };
        assert_eq!(usage(110, 100).replaced_by(None), 110);
        assert_eq!(usage(110, 100).replaced_by(Some(900)), 900);
        assert_eq!(usage(25, 100).replaced_by(Some(800)), 200);
        assert_eq!(usage(0, 0).replaced_by(Some(900)), 900);
    }
}
