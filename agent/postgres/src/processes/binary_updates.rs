//! Detects a minor update of the binaries under a running server, which takes effect at its next start.

use crate::Instance;
use crate::processes::binaries::Binaries;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The inode, size and modification time of a file.
type Stamp = (u64, u64, i64);

/// The last seen version of the binaries on disk.
#[derive(Debug, Default)]
pub(crate) struct Installed(Mutex<Option<(Stamp, u32)>>);

impl Installed {
    fn known(&self) -> MutexGuard<'_, Option<(Stamp, u32)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs the binary to read its version, if the file has changed.
    fn look(&self, dir: &Path) {
        let Ok(file) = std::fs::metadata(dir.join("postgres")) else {
            // The file can be missing during a package upgrade.
            return;
        };
        let stamp = (file.ino(), file.size(), file.mtime());
        if self.known().is_some_and(|(last, _)| last == stamp) {
            return;
        }
        if let Some(found) = Binaries::inspect(dir) {
            *self.known() = Some((stamp, found.version_num()));
        }
    }
}

impl Instance {
    /// Describes the version that a server of version `runs` would have after a restart. Returns `None` if it is the
    /// same.
    pub(crate) fn newer_programs(&self, runs: u32) -> Option<String> {
        let instance = self.clone();
        // Refresh in the background for the next observation, so that this one does not wait for a disk.
        tokio::spawn(async move {
            let looking = instance.clone();
            let dir = instance.binaries().dir().to_owned();
            instance
                .on_disk(move || looking.memory().installed.look(&dir))
                .await;
        });
        let (_, installed) = (*self.memory().installed.known())?;
        let same_major = installed / 10_000 == runs / 10_000;
        (same_major && installed != runs)
            .then(|| format!("PostgreSQL {}.{}", installed / 10_000, installed % 10_000))
    }
}
