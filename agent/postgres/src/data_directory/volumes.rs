//! Checks that the file systems allow a data directory to be created or replaced.

use crate::data_directory::tablespaces::list_tablespaces;
use crate::{DataDirectory, PgError};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Rejects a data directory that is a mount point without a database cluster. A new data directory is installed by
/// renaming it, which is impossible there.
///
/// # Errors
/// [`PgError::Unusable`] if the directory is such a mount point.
pub fn reject_empty_mount_point(data_dir: &Path) -> Result<(), PgError> {
    match data_dir.join("PG_VERSION").try_exists() {
        Ok(false) => reject_mount_point(data_dir),
        // The agent reports an unreadable data directory when it inspects it.
        Ok(true) | Err(_) => Ok(()),
    }
}

/// Rejects a mount point, and a symbolic link to another volume. Renaming would move the link, and the new data
/// directory would be on the link's volume.
fn reject_mount_point(data_dir: &Path) -> Result<(), PgError> {
    // Device numbers would miss bind mounts. Without the mount table, the rename itself fails safely.
    let (Ok(path), Ok(mounts)) = (data_dir.canonicalize(), fs::read("/proc/self/mountinfo")) else {
        return Ok(());
    };
    let device = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.dev());
    let why = if is_mounted(&String::from_utf8_lossy(&mounts), &path) {
        format!(
            "a mount point cannot be initialized or replaced; set \"data_dir\" to a subdirectory, such as \"{}\"",
            data_dir.join("pgdata").display()
        )
    } else if data_dir.is_symlink() && device(&path) != data_dir.parent().and_then(device) {
        format!(
            "a symbolic link to another volume cannot be initialized or replaced; set \"data_dir\" to its target, \"{}\"",
            path.display()
        )
    } else {
        return Ok(());
    };
    Err(PgError::Unusable {
        path: data_dir.to_owned(),
        why,
    })
}

/// Whether `path` is a mount point. That is the fifth field of a `mountinfo` line, with octal escapes for spaces and
/// backslashes.
fn is_mounted(mountinfo: &str, path: &Path) -> bool {
    let escaped = path
        .to_string_lossy()
        .replace('\\', r"\134")
        .replace(' ', r"\040");
    mountinfo
        .lines()
        .any(|line| line.split(' ').nth(4) == Some(escaped.as_str()))
}

impl DataDirectory<'_> {
    /// Returns the directories that the server writes to, or would after a copy. They may be links, and need not exist.
    #[must_use]
    pub fn directories(self) -> Vec<PathBuf> {
        let data_dir = &self.config.data_dir;
        let wal = data_dir.join("pg_wal");
        let mut directories = vec![data_dir.clone(), self.config.sibling_path(".log")];
        directories.extend(match wal.symlink_metadata() {
            Ok(_) => Some(wal),
            Err(_) => self.instance.wal_files().location_for_new_data(),
        });
        directories.extend(
            self.config
                .parameters
                .get("log_directory")
                .map(|it| data_dir.join(it)),
        );
        // The inspection of the data directory reports if it is unreadable.
        let tablespaces = list_tablespaces(data_dir).unwrap_or_default();
        directories.extend(tablespaces.into_iter().map(|it| it.link));
        directories
    }

    /// Fails if the volume of one of the server's directories is not mounted. No server or job may then use them.
    pub(crate) fn require_volumes(self) -> Result<(), PgError> {
        let directories = self.directories();
        Ok(directories
            .iter()
            .try_for_each(|it| mounts::require_mounted(it))?)
    }

    /// Checks that the data directory can be moved aside.
    ///
    /// # Errors
    /// [`PgError::Unusable`] if it is a mount point, or a link to another volume.
    pub fn check_movable(self) -> Result<(), PgError> {
        reject_mount_point(self.config.data_dir.as_path())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_mount_point_itself_is_rejected() {
        let mounts = r"36 35 98:0 /source /mnt/pg\040data rw - ext4 /dev/sdb rw";
        assert!(is_mounted(mounts, Path::new("/mnt/pg data")));
        for path in ["/mnt/pg data/pgdata", "/mnt", "/source"] {
            assert!(!is_mounted(mounts, Path::new(path)), "{path}");
        }
        let dir = tempfile::tempdir().expect("a directory");
        assert!(reject_empty_mount_point(dir.path()).is_ok());
        assert!(reject_empty_mount_point(&dir.path().join("missing")).is_ok());
    }

    #[test]
    fn a_link_is_rejected_only_if_it_leads_to_another_volume() {
        let dir = tempfile::tempdir().expect("a directory");
        fs::create_dir(dir.path().join("data")).expect("a directory");
        for (name, target, is_rejected) in [("near", "data", false), ("far", "/proc/self/fd", true)] {
            let link = dir.path().join(name);
            std::os::unix::fs::symlink(target, &link).expect("a link");
            assert_eq!(reject_mount_point(&link).is_err(), is_rejected, "{name}");
        }
    }
}
