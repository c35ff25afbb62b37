//! Finds the directories of a data directory's external tablespaces.
//!
//! Each link in `pg_tblspc` points to a tablespace's *location*. The server's files are in a *version directory* inside
//! it, such as `PG_15_202209061`. A location may be a mount point, so only the version directory is ever renamed.
//!
//! * `set_aside` renames version directories together with an old data directory, instead of deleting them.
//! * `staging` builds the tablespaces of a new data directory, and moves them into place.
//!
//! Invariant: only directories that a data directory of this instance links to are renamed or removed.

mod set_aside;
mod staging;

pub(crate) use staging::{LocalLocation, StagedFiles};

use crate::{PgError, data_directory::durable_file};
use std::fs;
use std::path::{Path, PathBuf};

const LINKS_DIR: &str = "pg_tblspc";

/// A link in `pg_tblspc`, and its target.
pub(crate) struct Tablespace {
    pub link: PathBuf,
    pub location: PathBuf,
}

/// Returns the tablespaces that a data directory links to. Empty if the directory does not exist.
pub(crate) fn list_tablespaces(data_dir: &Path) -> Result<Vec<Tablespace>, PgError> {
    let dir = data_dir.join(LINKS_DIR);
    let entries = match fs::read_dir(&dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(PgError::file("list", &dir)(error)),
    };
    let mut tablespaces = Vec::new();
    for entry in entries {
        let link = entry.map_err(PgError::file("list", &dir))?.path();
        if link.is_symlink() {
            let location = fs::read_link(&link).map_err(PgError::file("read", &link))?;
            tablespaces.push(Tablespace { link, location });
        }
    }
    Ok(tablespaces)
}

/// Returns the `PG_<major>_<catalog version>` directory in a tablespace location, if there is one. Directories that
/// were set aside have a suffix, and do not match.
pub(crate) fn version_dir(location: &Path, major: u32) -> Result<Option<PathBuf>, PgError> {
    let prefix = format!("PG_{major}_");
    let entries = match fs::read_dir(location) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(PgError::file("list", location)(error)),
    };
    for entry in entries {
        let entry = entry.map_err(PgError::file("list", location))?;
        let name = entry.file_name();
        let is_version_dir = name
            .to_str()
            .and_then(|name| name.strip_prefix(&prefix))
            .is_some_and(|number| !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit()));
        if is_version_dir {
            return Ok(Some(entry.path()));
        }
    }
    Ok(None)
}

/// Returns the version directory in `location` that was set aside with `suffix`.
pub(crate) fn set_aside_version_dir(
    location: &Path,
    major: u32,
    suffix: &str,
) -> Result<Option<PathBuf>, PgError> {
    let entries = match fs::read_dir(location) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(PgError::file("list", location)(error)),
    };
    let prefix = format!("PG_{major}_");
    let mut names = entries.flatten().map(|entry| entry.path());
    Ok(names.find(|path| {
        let name = path
            .file_name()
            .and_then(|name| name.to_str())
            .unwrap_or_default();
        name.starts_with(&prefix) && name.ends_with(suffix)
    }))
}

/// Renames a file or directory durably.
pub(crate) fn rename(from: &Path, to: &Path) -> Result<(), PgError> {
    os_account::managed::rename(from, to).map_err(PgError::file("rename", from))?;
    durable_file::sync_parent(to)
}

/// Returns `path` with `suffix` appended to its last component.
pub(crate) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(suffix);
    path.with_file_name(name)
}

/// The error for a tablespace location that already contains a version directory.
pub(crate) fn occupied_error(path: &Path) -> PgError {
    PgError::TablespaceLocation {
        location: path.to_owned(),
        why: "the directory contains leftover data or another server's data and is never overwritten; \
              move it away"
            .to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    pub(super) const VERSION_DIR: &str = "PG_15_202209061";

    /// A temporary directory for data directories and tablespace locations. The tests use major version 15.
    pub(super) struct Fixture(tempfile::TempDir);

    impl Fixture {
        pub(super) fn new() -> Fixture {
            Fixture(tempfile::tempdir().expect("a directory"))
        }

        pub(super) fn at(&self, name: &str) -> PathBuf {
            self.0.path().join(name)
        }

        /// Creates a data directory with a link for each tablespace in `links_to`, given as OID and location.
        pub(super) fn data(&self, name: &str, links_to: &[(&str, &str)]) -> PathBuf {
            let links = self.at(name).join(LINKS_DIR);
            fs::create_dir_all(&links).expect("the directories can be created");
            for (oid, location) in links_to {
                symlink(self.at(location), links.join(oid)).expect("a link");
            }
            self.at(name)
        }

        /// Creates a version directory with one file in `location`.
        pub(super) fn fill(&self, location: &str, content: &str) {
            let dir = self.at(location).join(VERSION_DIR);
            fs::create_dir_all(&dir).expect("the directories can be created");
            fs::write(dir.join("file"), content).expect("written");
        }

        pub(super) fn content_at(&self, location: &str, suffix: &str) -> Option<String> {
            let dir = with_suffix(&self.at(location).join(VERSION_DIR), suffix);
            fs::read_to_string(dir.join("file")).ok()
        }
    }

    pub(super) fn text(text: &str) -> Option<String> {
        Some(text.to_owned())
    }

    #[test]
    fn matches_only_the_servers_version_directory() {
        let fixture = Fixture::new();
        for name in [
            "a/PG_16_202307071",
            "a/PG_15_202209061.diverged-x",
            "a/PG_15_",
            "a/mine",
        ] {
            fs::create_dir_all(fixture.at(name)).expect("the directory can be created");
        }
        assert_eq!(version_dir(&fixture.at("a"), 15).expect("read"), None);
        assert_eq!(version_dir(&fixture.at("nowhere"), 15).expect("read"), None);
        fixture.fill("a", "x");
        assert_eq!(
            version_dir(&fixture.at("a"), 15).expect("read"),
            Some(fixture.at("a").join(VERSION_DIR))
        );
    }
}
