//! Names and removes the directories that the agent creates next to a data directory or a WAL location.

use crate::PgError;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The name prefix of the WAL directories that the agent creates. The creation time follows it.
pub(crate) const WAL_DIR_PREFIX: &str = "pg_wal-";

/// Returns the external WAL directory that the agent created for this data directory. The two must be removed together.
#[must_use]
pub fn external_wal_dir(data_dir: &Path) -> Option<PathBuf> {
    let wal_path = std::fs::read_link(data_dir.join("pg_wal")).ok()?;
    let is_managed = wal_path.file_name()?.to_str()?.starts_with(WAL_DIR_PREFIX);
    is_managed.then_some(wal_path)
}

/// Removes a directory tree, including a data directory's external `pg_wal`. A missing directory is not an error.
pub(crate) fn remove_tree(path: &Path) -> Result<(), PgError> {
    if let Some(wal) = external_wal_dir(path) {
        remove_tree(&wal)?;
    }
    match os_account::managed::remove_dir_all(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(PgError::file("remove", path)(error))
        }
        _ => Ok(()),
    }
}

/// Returns `path`, or the first of `path-2`, `path-3` and so on that does not exist.
pub(crate) fn unused_path(path: &Path) -> PathBuf {
    let numbered = (2u32..).map(|number| {
        let mut name = path.file_name().unwrap_or_default().to_owned();
        name.push(format!("-{number}"));
        path.with_file_name(name)
    });
    let mut names = std::iter::once(path.to_owned()).chain(numbered);
    names
        .find(|name| !name.exists())
        .unwrap_or_else(|| path.to_owned())
}

/// Formats a time for a file name, such as `20261121T134501Z`.
pub(crate) fn utc_stamp(time: SystemTime) -> String {
    let seconds = time
        .duration_since(UNIX_EPOCH)
        .unwrap_or(Duration::ZERO)
        .as_secs();
    units::utc(seconds.cast_signed())
        .strftime("%Y%m%dT%H%M%SZ")
        .to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stamps_are_civil_dates() {
        let stamp = |seconds| utc_stamp(UNIX_EPOCH + Duration::from_secs(seconds));
        assert_eq!(stamp(0), "19700101T000000Z");
        assert_eq!(stamp(951_782_400), "20000229T000000Z");
        assert_eq!(stamp(1_795_221_901), "20261121T004501Z");
        assert_eq!(stamp(4_107_542_399), "21000228T235959Z");
    }

    #[test]
    fn existing_name_gets_a_number() {
        let dir = tempfile::tempdir().expect("a directory");
        let wanted = dir.path().join("data.diverged-x");
        assert_eq!(unused_path(&wanted), wanted);
        std::fs::create_dir(&wanted).expect("the directory can be created");
        assert_eq!(unused_path(&wanted), dir.path().join("data.diverged-x-2"));
    }
}
