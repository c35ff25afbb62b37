//! Reserves disk space in a directory repository, in the form of ballast files that are deleted when the disk is full.
//! Retention writes markers before it deletes, so without this reserve it could not free space on a full disk.

use crate::error::Error;
use crate::repository::Repository;
use bytes::Bytes;

/// The directory of the ballast files. It belongs to no cluster.
pub(crate) const BALLAST: &str = "ballast";
/// The ballast is released one file at a time, because other writers may take the freed space.
const FILE_COUNT: usize = 8;
/// Size of one ballast file. A retention marker has a few hundred bytes and occupies one or two disk blocks.
const FILE_BYTES: usize = 128 << 10;

impl Repository {
    /// Creates any missing ballast files if the repository is a directory. Ignores errors: the next object write
    /// reports a full disk.
    pub(crate) async fn refill_ballast(&self) {
        if !self.store.is_directory() {
            return;
        }
        for number in 0..FILE_COUNT {
            let key = ballast_key(number);
            if matches!(self.store.read_head(&key, 1).await, Ok(None)) {
                let mut content = vec![0; FILE_BYTES];
                // Use incompressible content, in case the file system compresses files.
                blake3::Hasher::new()
                    .update(key.as_bytes())
                    .finalize_xof()
                    .fill(&mut content);
                // Retention can run without ballast, and reports an error if it runs out of space.
                let _ = self.store.create(&key, Bytes::from(content)).await;
            }
        }
    }

    /// Deletes one ballast file. Returns `false` if none is left.
    pub(crate) async fn release_ballast_file(&self) -> Result<bool, Error> {
        if !self.store.is_directory() {
            return Ok(false);
        }
        for number in 0..FILE_COUNT {
            if self.store.read_head(&ballast_key(number), 1).await?.is_some() {
                self.store.delete(&ballast_key(number)).await?;
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn ballast_key(number: usize) -> String {
    format!("{BALLAST}/{number}")
}
