//! Checks that the file systems allow a data directory to be created or replaced.

use crate::data_directory::tablespaces::{list_tablespaces, version_dir};
use crate::{DataDirectory, PgError};
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use units::Size;

/// The directories that grow with the database. Retained WAL and this node's logs are not part of a new copy.
const DATA_SUBDIRS: [&str; 5] = ["base", "global", "pg_xact", "pg_multixact", "pg_commit_ts"];
/// The space to allow for the WAL that a new copy needs in order to start.
const WAL_BYTES: u64 = 32 << 20;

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

/// The space used below `path`, without temporary files. A running server may delete files concurrently.
pub(crate) fn disk_usage(path: &Path) -> io::Result<u64> {
    let measure = || -> io::Result<u64> {
        let metadata = fs::symlink_metadata(path)?;
        let mut bytes = metadata.blocks() * 512;
        if metadata.is_dir() && !path.ends_with("pgsql_tmp") {
            for entry in fs::read_dir(path)? {
                bytes += disk_usage(&entry?.path())?;
            }
        }
        Ok(bytes)
    };
    match measure() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(0),
        result => result,
    }
}

/// Fails unless `free` bytes can hold `used` bytes plus a margin of 5%.
fn require_space(path: PathBuf, used: u64, free: u64) -> Result<(), PgError> {
    let needed = used + used / 20;
    if needed <= free {
        return Ok(());
    }
    Err(PgError::NoSpaceForCopy {
        path,
        needed: Size(needed).to_string(),
        free: Size(free).to_string(),
    })
}

impl DataDirectory<'_> {
    /// Checks that the data directory can be moved aside.
    ///
    /// # Errors
    /// [`PgError::Unusable`] if it is a mount point, or a link to another volume.
    pub fn check_movable(self) -> Result<(), PgError> {
        reject_mount_point(self.config.data_dir.as_path())
    }

    /// Checks that each volume can hold a second copy of this node's data. Blocks while it measures every file.
    ///
    /// # Errors
    /// [`PgError::NoSpaceForCopy`], or a file error if the size or the free space is unknown.
    pub fn check_space_for_copy(self) -> Result<(), PgError> {
        let data_dir = self.config.data_dir.as_path();
        let usage = |path: &Path| disk_usage(path).map_err(PgError::file("determine the size of", path));
        // For each device number, a path on that volume and the bytes that a copy needs there.
        let mut volumes: BTreeMap<u64, (PathBuf, u64)> = BTreeMap::new();
        let mut add = |path: &Path, bytes: u64| -> Result<(), PgError> {
            let device = fs::metadata(path).map_err(PgError::file("access", path))?.dev();
            volumes.entry(device).or_insert_with(|| (path.to_owned(), 0)).1 += bytes;
            Ok(())
        };
        let parent = data_dir.parent().unwrap_or(data_dir);
        add(parent, WAL_BYTES)?;
        for name in DATA_SUBDIRS {
            add(parent, usage(&data_dir.join(name))?)?;
        }
        for tablespace in list_tablespaces(data_dir)? {
            if let Some(directory) = version_dir(&tablespace.location, self.instance.major())? {
                add(&tablespace.location, usage(&directory)?)?;
            }
        }
        for (path, used) in volumes.into_values() {
            let volume = nix::sys::statvfs::statvfs(&path)
                .map_err(io::Error::from)
                .map_err(PgError::file("determine the free space of", &path))?;
            require_space(path, used, volume.blocks_available() * volume.fragment_size())?;
        }
        Ok(())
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

    #[test]
    fn a_second_copy_does_not_fit_on_a_half_full_volume() {
        assert!(require_space(PathBuf::new(), 400, 600).is_ok());
        let result = require_space(PathBuf::new(), 500, 500);
        assert!(matches!(result, Err(PgError::NoSpaceForCopy { .. })));
    }
}
