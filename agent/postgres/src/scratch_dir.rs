//! Temporary directories for trial runs of the PostgreSQL programs.

use crate::PgError;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A temporary directory of the server's account, which is removed on drop.
pub(crate) struct ScratchDir(pub PathBuf);

impl ScratchDir {
    const PREFIX: &str = "pgctl-check-";
    /// No check takes this long.
    const ABANDONED_AFTER: Duration = Duration::from_secs(600);

    /// Removes the directories that killed processes have left, as far as the server's account may.
    fn remove_abandoned(parent: &Path) {
        for entry in std::fs::read_dir(parent).into_iter().flatten().flatten() {
            let age = || entry.metadata().ok()?.modified().ok()?.elapsed().ok();
            if entry.file_name().to_string_lossy().starts_with(Self::PREFIX)
                && age() > Some(Self::ABANDONED_AFTER)
            {
                let _ = os_account::remove_dir_all(entry.path());
            }
        }
    }

    pub(crate) fn create_in(parent: &Path) -> Result<ScratchDir, PgError> {
        ScratchDir::remove_abandoned(parent);
        let path = parent.join(format!("{}{}", ScratchDir::PREFIX, uuid::Uuid::new_v4()));
        os_account::managed::create_dir(&path, 0o700).map_err(PgError::file("create", &path))?;
        Ok(ScratchDir(path))
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        // A failure only leaves a few temporary files behind.
        let _ = os_account::managed::remove_dir_all(&self.0);
    }
}
