//! Keeps `pg_wal` on a separate volume.
//!
//! Operators move it there with a symbolic link in the data directory. Every new data directory needs such a link
//! again, after a copy, a restore or `initdb`.

use crate::data_directory::aside::{free_name, utc_stamp};
use crate::{Instance, PgError, data_directory::durable_file};
use std::path::{Path, PathBuf};

/// The file in the agent's state directory that records the WAL location.
const NOTE: &str = "wal-place";
/// The name prefix of the WAL directories that the agent creates. The creation time follows it.
const NAMED: &str = "pg_wal-";

/// Returns the external WAL location that is recorded in `state_dir`, if any.
#[must_use]
pub fn noted_wal_place(state_dir: &Path) -> Option<PathBuf> {
    std::fs::read_to_string(state_dir.join(NOTE))
        .ok()
        .map(PathBuf::from)
}

/// Returns the external WAL directory that the agent created for this data directory. The two must be removed together.
#[must_use]
pub fn wal_elsewhere(data_dir: &Path) -> Option<PathBuf> {
    let place = std::fs::read_link(data_dir.join("pg_wal")).ok()?;
    let ours = place.file_name()?.to_str()?.starts_with(NAMED);
    ours.then_some(place)
}

impl Instance {
    /// Records the parent of the current data directory's `pg_wal`, if that is external.
    pub(crate) fn note_wal_place(&self) -> Result<(), PgError> {
        let wal = self.config().data_dir.join("pg_wal");
        let note = self.config().state_dir.join(NOTE);
        let folder = std::fs::read_link(&wal).ok();
        let folder = folder.as_deref().and_then(Path::parent).and_then(Path::to_str);
        match folder {
            Some(folder) if std::fs::read_to_string(&note).is_ok_and(|known| known == folder) => Ok(()),
            Some(folder) => durable_file::write_private(&note, folder),
            None if wal.is_dir() => durable_file::remove_private(&note),
            None => Ok(()),
        }
    }

    /// Moves the WAL of a new, unused data directory to the WAL location. Each data directory gets its own subdirectory
    /// there, so one that was set aside keeps its WAL.
    pub(crate) fn place_wal(&self, new: &Path) -> Result<(), PgError> {
        let known = || noted_wal_place(&self.config().state_dir);
        let Some(folder) = self.config().wal_dir.clone().or_else(known) else {
            return Ok(());
        };
        let wal = new.join("pg_wal");
        if wal.is_symlink() || !wal.is_dir() {
            return Ok(());
        }
        if !folder.is_dir() {
            return Err(PgError::Unusable {
                path: folder,
                why: "the WAL directory (from postgres.wal_dir or a previous pg_wal symbolic link) does \
                     not exist; mount its volume, or specify another directory"
                    .to_owned(),
            });
        }
        let stamp = utc_stamp(agent_ports::wall_time::now());
        let place = free_name(&folder.join(format!("{NAMED}{stamp}")));
        let create = || os_account::managed::create_dir(&place, 0o700);
        let created = match self.config().wal_dir {
            Some(_) => create(),
            None => os_account::managed::at_untrusted_location(&place, create),
        };
        created.map_err(PgError::file("create", &place))?;
        Self::move_folder(&wal, &place)?;
        os_account::remove_dir_all(&wal).map_err(PgError::file("remove", &wal))?;
        os_account::symlink(&place, &wal).map_err(PgError::file("link", &wal))?;
        durable_file::sync_parent(&wal)?;
        tracing::info!(place = %place.display(), "linked pg_wal to the WAL directory");
        Ok(())
    }

    /// Copies a directory recursively and fsyncs the copy, which is usually on another volume.
    fn move_folder(from: &Path, to: &Path) -> Result<(), PgError> {
        durable_file::ensure_dir(to, 0o700)?;
        let entries = std::fs::read_dir(from).map_err(PgError::file("read", from))?;
        for entry in entries {
            let path = entry.map_err(PgError::file("read", from))?.path();
            let target = to.join(path.file_name().unwrap_or_default());
            if path.is_dir() {
                Self::move_folder(&path, &target)?;
                continue;
            }
            os_account::copy(&path, &target).map_err(PgError::file("copy", &path))?;
            let copied = os_account::open(&target).and_then(|file| file.sync_all());
            copied.map_err(PgError::file("flush", &target))?;
        }
        durable_file::sync_parent(&to.join("any"))
    }
}
