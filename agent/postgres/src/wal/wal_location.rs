//! Keeps `pg_wal` on a separate volume.
//!
//! Operators move it there with a symbolic link in the data directory. Every new data directory needs such a link
//! again, after a copy, a restore or `initdb`.

use crate::data_directory::directories::{WAL_DIR_PREFIX, unused_path, utc_stamp};
use crate::{PgError, WalFiles, data_directory::durable_file};
use std::path::{Path, PathBuf};

/// The file in the agent's state directory that records the WAL location.
const LOCATION_FILE: &str = "wal-place";

/// Returns the external WAL location that is recorded in `state_dir`, if any.
#[must_use]
pub fn recorded_wal_location(state_dir: &Path) -> Option<PathBuf> {
    std::fs::read_to_string(state_dir.join(LOCATION_FILE))
        .ok()
        .map(PathBuf::from)
}

/// Fails unless the WAL location exists, on its volume.
pub(crate) fn require_wal_location(location: &Path) -> Result<(), PgError> {
    mounts::require_mounted(location)?;
    if location.is_dir() {
        return Ok(());
    }
    Err(PgError::Unusable {
        path: location.to_owned(),
        why: "the WAL directory (from postgres.wal_dir or a previous pg_wal symbolic link) does not exist; \
              mount its volume, or specify another directory"
            .to_owned(),
    })
}

impl WalFiles<'_> {
    /// Records the parent of the current data directory's `pg_wal`, if that is external.
    pub(crate) fn record_wal_location(self) -> Result<(), PgError> {
        let wal = self.config.data_dir.join("pg_wal");
        let location_file = self.config.state_dir.join(LOCATION_FILE);
        let location = std::fs::read_link(&wal).ok();
        let location = location.as_deref().and_then(Path::parent).and_then(Path::to_str);
        match location {
            Some(location)
                if std::fs::read_to_string(&location_file).is_ok_and(|recorded| recorded == location) =>
            {
                Ok(())
            }
            Some(location) => durable_file::write_private(&location_file, location),
            None if wal.is_dir() => durable_file::remove_private(&location_file),
            None => Ok(()),
        }
    }

    /// Returns the external WAL location that a new data directory gets, if any.
    pub(crate) fn location_for_new_data(self) -> Option<PathBuf> {
        let recorded = || recorded_wal_location(&self.config.state_dir);
        self.config.wal_dir.clone().or_else(recorded)
    }

    /// Moves the WAL of a new, unused data directory to the WAL location. Each data directory gets its own subdirectory
    /// there, so one that was set aside keeps its WAL.
    pub(crate) fn relocate_wal(self, new_data_dir: &Path) -> Result<(), PgError> {
        let Some(location) = self.location_for_new_data() else {
            return Ok(());
        };
        let wal = new_data_dir.join("pg_wal");
        if wal.is_symlink() || !wal.is_dir() {
            return Ok(());
        }
        require_wal_location(&location)?;
        let stamp = utc_stamp(agent_ports::wall_time::now());
        let wal_path = unused_path(&location.join(format!("{WAL_DIR_PREFIX}{stamp}")));
        let create = || os_account::managed::create_dir(&wal_path, 0o700);
        // A location from the agent's configuration is trusted. One that was learned from a link in the data directory
        // is not, because the server's OS user can change that link.
        let created = match self.config.wal_dir {
            Some(_) => create(),
            None => os_account::managed::at_untrusted_location(&location, create),
        };
        created.map_err(PgError::file("create", &wal_path))?;
        Self::copy_dir_durably(&wal, &wal_path)?;
        os_account::remove_dir_all(&wal).map_err(PgError::file("remove", &wal))?;
        os_account::symlink(&wal_path, &wal).map_err(PgError::file("link", &wal))?;
        durable_file::sync_parent(&wal)?;
        tracing::info!(place = %wal_path.display(), "linked pg_wal to the WAL directory");
        Ok(())
    }

    /// Copies a directory recursively and fsyncs the copy, which is usually on another volume.
    fn copy_dir_durably(from: &Path, to: &Path) -> Result<(), PgError> {
        durable_file::ensure_dir(to, 0o700)?;
        let entries = std::fs::read_dir(from).map_err(PgError::file("read", from))?;
        for entry in entries {
            let path = entry.map_err(PgError::file("read", from))?.path();
            let target = to.join(path.file_name().unwrap_or_default());
            if path.is_dir() {
                Self::copy_dir_durably(&path, &target)?;
                continue;
            }
            os_account::copy(&path, &target).map_err(PgError::file("copy", &path))?;
            let copied = os_account::open(&target).and_then(|file| file.sync_all());
            copied.map_err(PgError::file("flush", &target))?;
        }
        // This fsyncs `to` itself. The file name is only a dummy.
        durable_file::sync_parent(&to.join("any"))
    }
}
