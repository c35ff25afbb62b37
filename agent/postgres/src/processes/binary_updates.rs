//! A package upgrade replaces the server's programs while it runs. It goes on as it is, and is of the new version when it starts again.

use crate::Instance;
use crate::processes::binaries::Binaries;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// What tells one file of a name from the next.
type Stamp = (u64, u64, i64);

/// The version of the programs on disk, as they were last seen.
#[derive(Debug, Default)]
pub(crate) struct Installed(Mutex<Option<(Stamp, u32)>>);

impl Installed {
    fn known(&self) -> MutexGuard<'_, Option<(Stamp, u32)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Asks the program for its version, if it is another than the last time.
    fn look(&self, dir: &Path) {
        let Ok(file) = std::fs::metadata(dir.join("postgres")) else {
            // In the middle of an upgrade there is none.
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
    /// The version that a server of version `runs` would have after a restart, in words; `None` where it is the same.
    pub(crate) fn newer_programs(&self, runs: u32) -> Option<String> {
        let instance = self.clone();
        // The next look hears of it: this one waits for no disk.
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
