//! Describes every backup as 8 KiB blocks with hashes.
//!
//! A backup is stored in parts, and each part has an index with a record for each block that it stores. A block's
//! content is that of its newest record in the backup's chain (the backup and its ancestors). Incremental backups,
//! resumed backups, delta restores and resumed restores all compare hashes with these records, and transfer only the
//! blocks that differ.

mod check;
pub(super) mod file_list;
mod index;
mod map;
mod part_builder;
mod restore;
mod resume;
#[cfg(test)]
mod tests;

pub(crate) use check::check_part;
pub(crate) use index::read as read_index;
pub(crate) use map::BlockMap;
pub(crate) use part_builder::{BlockSource, PART_BYTES, PartBuilder, PartContext};
pub use restore::Seed;
pub(crate) use restore::restore;
pub use resume::{InterruptedBackup, find_interrupted};

/// Size of a block. Only the last block of a file can be shorter.
pub(crate) const BLOCK: u64 = 8192;
/// The file name of the backup manifest. It is stored as a separate object, so it has no blocks.
pub(crate) const MANIFEST: &str = "backup_manifest";
