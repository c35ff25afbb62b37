//! Detects that a package upgrade has installed another minor version of PostgreSQL while the server is running. The
//! server keeps running the old version until it restarts, so the agent reports that a restart is pending.

use crate::Observer;
use crate::processes::binaries::Binaries;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The inode, size and modification time of a file.
type FileStamp = (u64, u64, i64);

/// The `server_version_num` of the `postgres` binary on disk, cached with the stamp of the file it was read from.
#[derive(Debug, Default)]
pub(crate) struct InstalledVersion(Mutex<Option<(FileStamp, u32)>>);

impl InstalledVersion {
    fn lock(&self) -> MutexGuard<'_, Option<(FileStamp, u32)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs the binary to read its version, if the file has changed.
    fn refresh(&self, dir: &Path) {
        let Ok(file) = std::fs::metadata(dir.join("postgres")) else {
            // The file can be missing during a package upgrade.
            return;
        };
        let stamp = (file.ino(), file.size(), file.mtime());
        if self.lock().is_some_and(|(last, _)| last == stamp) {
            return;
        }
        if let Some(found) = Binaries::inspect(dir) {
            *self.lock() = Some((stamp, found.version_num()));
        }
    }
}

impl Observer<'_> {
    /// Describes the version that a server of version `running_version` would have after a restart. Returns `None` if
    /// it is the same.
    pub(crate) fn pending_binary_version(self, running_version: u32) -> Option<String> {
        let instance = self.instance.clone();
        // Refresh in the background for the next observation, so that this one does not wait for a disk.
        tokio::spawn(async move {
            let task_instance = instance.clone();
            let dir = instance.binaries().dir().to_owned();
            instance
                .observer()
                .with_disk_timeout(move || task_instance.memory().installed.refresh(&dir))
                .await;
        });
        let (_, installed) = (*self.memory.installed.lock())?;
        let same_major = installed / 10_000 == running_version / 10_000;
        (same_major && installed != running_version)
            .then(|| format!("PostgreSQL {}.{}", installed / 10_000, installed % 10_000))
    }
}
