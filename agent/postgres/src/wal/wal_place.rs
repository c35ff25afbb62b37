//! Where `pg_wal` lies. People put it on a disk of its own, by a link in the data directory, and every new data directory has to
//! get it there again: after a copy, a restore, and `initdb`.

use crate::data_directory::aside::{free_name, utc_stamp};
use crate::{Instance, PgError, data_directory::durable_file};
use std::path::{Path, PathBuf};

/// The file in the agent's directory that remembers the folder.
const NOTE: &str = "wal-place";
/// How the folders there are called, each after the time at which it was made.
const NAMED: &str = "pg_wal-";

/// Where data directories that agents with this directory look after have their WAL, if it is elsewhere.
#[must_use]
pub fn noted_wal_place(state_dir: &Path) -> Option<PathBuf> {
    std::fs::read_to_string(state_dir.join(NOTE))
        .ok()
        .map(PathBuf::from)
}

/// The folder elsewhere that was made for this data directory's WAL. Whoever removes the one removes the other.
#[must_use]
pub fn wal_elsewhere(data_dir: &Path) -> Option<PathBuf> {
    let place = std::fs::read_link(data_dir.join("pg_wal")).ok()?;
    let ours = place.file_name()?.to_str()?.starts_with(NAMED);
    ours.then_some(place)
}

impl Instance {
    /// Remembers where the WAL of the present data directory lies, if that is elsewhere.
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

    /// Moves the WAL of a new data directory, which no server has used, to its place. Each has a folder of its own there: one that was
    /// set aside keeps its WAL.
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

    /// Copies a folder of the server's, to another disk as a rule, and waits until it is safe there.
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
