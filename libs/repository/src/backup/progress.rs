//! The counters of a running backup.

use parking_lot::{Mutex, MutexGuard};

/// The progress of a running backup.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// The size of the parts that are durable in every repository, before compression.
    pub bytes: u64,
    /// The size of those parts as stored in the first repository.
    pub stored_bytes: u64,
    /// The bytes that were read from the data directory.
    pub read_bytes: u64,
    /// The size of the files that were not read, because they have not changed since the parent.
    pub unchanged_bytes: u64,
    /// The size of all files when they were listed. `None` until then.
    pub total_bytes: Option<u64>,
}

/// The [`Progress`] that the workers and uploads of one backup share.
#[derive(Debug, Default)]
pub struct ProgressMeter(Mutex<Progress>);

impl ProgressMeter {
    #[must_use]
    pub fn read(&self) -> Progress {
        *self.lock()
    }

    pub(super) fn add_stored(&self, bytes: u64, stored_bytes: u64) {
        let mut progress = self.lock();
        progress.bytes += bytes;
        progress.stored_bytes += stored_bytes;
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Progress> {
        self.0.lock()
    }
}
