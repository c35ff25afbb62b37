//! Reserves disk space in a directory repository. Retention writes markers before it deletes, so without this reserve
//! it could not free space on a full disk.

use crate::error::Error;
use crate::repository::Repository;
use bytes::Bytes;

/// The directory of the ballast files. It belongs to no cluster.
pub(crate) const BALLAST: &str = "ballast";
/// The ballast is released one file at a time, because other writers may take the freed space.
const PIECES: usize = 8;
/// Size of one ballast file. A retention marker has a few hundred bytes and occupies one or two disk blocks.
const BYTES: usize = 128 << 10;

impl Repository {
    /// Creates any missing ballast files if the repository is a directory. Ignores errors: the next object write
    /// reports a full disk.
    pub(crate) async fn keep_room(&self) {
        if !self.store.is_directory() {
            return;
        }
        for number in 0..PIECES {
            let key = piece(number);
            if matches!(self.store.beginning(&key, 1).await, Ok(None)) {
                let mut content = vec![0; BYTES];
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
    pub(crate) async fn give_room(&self) -> Result<bool, Error> {
        if !self.store.is_directory() {
            return Ok(false);
        }
        for number in 0..PIECES {
            if self.store.beginning(&piece(number), 1).await?.is_some() {
                self.store.delete(&piece(number)).await?;
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn piece(number: usize) -> String {
    format!("{BALLAST}/{number}")
}
