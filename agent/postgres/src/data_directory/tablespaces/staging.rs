//! Builds the external tablespaces of a new data directory, so that an interrupted copy never looks complete.
//!
//! 1. Each tablespace is *staged*: copied into the subdirectory `LOCATION/pgctl-new-HASH`. The unfinished data
//!    directory, `new_data_dir`, links to that subdirectory.
//! 2. When the copy is complete, each tablespace is *installed*: its version directory, such as `PG_15_202209061`, moves
//!    up into `LOCATION`, and the link is changed to point there.

use super::{LINKS_DIR, Tablespace, list_tablespaces, occupied_error, rename, version_dir, with_suffix};
use crate::data_directory::data_dir::inaccessible_ancestor;
use crate::data_directory::directories::remove_tree;
use crate::data_directory::durable_file;
use crate::replication::source::SourceTablespace;
use crate::{PgError, Tablespaces};
use mounts::resolve_links;
use std::io;
use std::path::{Path, PathBuf};

/// A marker in a staged tablespace: its version directory is being moved to the final location.
const INSTALLING_MARKER: &str = "takes-its-place";

/// What happens to the files that an earlier attempt has staged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StagedFiles {
    Keep,
    Discard,
}

/// The location on this node for a tablespace of the server that is being copied.
pub(crate) struct LocalLocation {
    pub dir: PathBuf,
    /// Whether `dir` comes from this node's `tablespace_map`. Otherwise the source server has chosen it.
    pub is_mapped: bool,
}

impl LocalLocation {
    /// Runs `create`. Only a location from this node's configuration is trusted with the agent's own privileges.
    fn create_with(&self, create: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        match self.is_mapped {
            true => create(),
            false => os_account::managed::at_untrusted_location(&self.dir, create),
        }
    }
}

impl Tablespaces<'_> {
    /// Returns the name of the staging directory in each tablespace location. It depends on the data directory's path,
    /// so that two nodes on one host never share it.
    fn staging_name(self) -> String {
        let path = self.config.data_dir.as_os_str().as_encoded_bytes();
        format!("pgctl-new-{:08x}", crc32c::crc32c(path))
    }

    /// Returns this node's location for the tablespace that the source has at `location`. Fails if no copy can use that
    /// location, whatever it contains.
    pub(crate) fn local_location(self, location: &Path) -> Result<LocalLocation, PgError> {
        // Normalize the path, for example by dropping a trailing slash.
        let location: PathBuf = location.components().collect();
        let mapped = self.config.tablespace_map.get(&location);
        let dir = mapped.cloned().unwrap_or(location);
        mounts::require_mounted(&dir)?;
        if let Some(why) = self.why_unusable(&dir) {
            return Err(PgError::TablespaceLocation { location: dir, why });
        }
        Ok(LocalLocation {
            dir,
            is_mapped: mapped.is_some(),
        })
    }

    /// Returns why the server cannot have a tablespace at `location`, if it cannot.
    fn why_unusable(self, location: &Path) -> Option<String> {
        let data_dir = &self.config.data_dir;
        let nested = |a: &Path, b: &Path| a.starts_with(b) || b.starts_with(a);
        if nested(location, data_dir) || nested(&resolve_links(location), &resolve_links(data_dir)) {
            return Some("that directory and the data directory are nested; move the tablespace".to_owned());
        }
        // Check a path inside the location, so that the location itself counts as an ancestor.
        inaccessible_ancestor(&location.join(LINKS_DIR), self.account)
    }

    /// Provides the staging directory for the tablespace that the source has at `location`, and returns it. The
    /// location is mapped by `tablespace_map`, and created if necessary.
    ///
    /// # Errors
    ///
    /// Fails if the location already contains a server's data, or the directory cannot be created.
    pub(crate) fn stage_tablespace(self, location: &Path, existing: StagedFiles) -> Result<PathBuf, PgError> {
        let local = self.local_location(location)?;
        if let Some(dir) = version_dir(&local.dir, self.binaries.major())? {
            return Err(occupied_error(&dir));
        }
        let ensure_location_exists = || match local.dir.exists() {
            true => Ok(()),
            false => os_account::managed::provide_dir(&local.dir),
        };
        local
            .create_with(ensure_location_exists)
            .map_err(PgError::file("create", &local.dir))?;
        let staged_dir = local.dir.join(self.staging_name());
        if existing == StagedFiles::Keep && staged_dir.is_dir() && !staged_dir.is_symlink() {
            return Ok(staged_dir);
        }
        remove_tree(&staged_dir)?;
        local
            .create_with(|| os_account::managed::create_dir(&staged_dir, 0o700))
            .map_err(PgError::file("create", &staged_dir))?;
        Ok(staged_dir)
    }

    /// Links the unfinished copy `new_data_dir` to its own copies of the source's `tablespaces`. Removes all other
    /// links and staged tablespaces.
    pub(crate) fn link_tablespaces(
        self,
        new_data_dir: &Path,
        tablespaces: &[SourceTablespace],
    ) -> Result<(), PgError> {
        let mut wanted = Vec::new();
        for SourceTablespace { oid, location } in tablespaces {
            wanted.push(Tablespace {
                link: new_data_dir.join(LINKS_DIR).join(oid.to_string()),
                location: self.stage_tablespace(Path::new(location), StagedFiles::Keep)?,
            });
        }
        for old in list_tablespaces(new_data_dir)? {
            let is_staged_by_this_node = old.location.ends_with(self.staging_name());
            let is_wanted = wanted.iter().any(|new| new.location == old.location);
            if is_staged_by_this_node && !is_wanted {
                remove_tree(&old.location)?;
            }
            durable_file::remove(&old.link)?;
        }
        for Tablespace { link, location } in wanted {
            remove_tree(&link)?;
            os_account::symlink(&location, &link).map_err(PgError::file("create", &link))?;
        }
        Ok(())
    }

    /// Removes the tablespaces of the unfinished copy `new_data_dir`.
    pub(crate) fn remove_unfinished_tablespaces(self, new_data_dir: &Path) -> Result<(), PgError> {
        remove_unfinished(new_data_dir, &self.staging_name(), self.binaries.major())
    }

    /// Moves the staged tablespaces of the complete copy `new_data_dir` to their final locations. Returns their staging
    /// directories, which can then be removed.
    pub(crate) fn install_tablespaces(self, new_data_dir: &Path) -> Result<Vec<PathBuf>, PgError> {
        install_staged(new_data_dir, &self.staging_name(), self.binaries.major())
    }
}

/// Returns the location that contains the link's target, if that target is a staging subdirectory.
fn location_of_staged<'a>(tablespace: &'a Tablespace, staging_name: &str) -> Option<&'a Path> {
    let target = &tablespace.location;
    match target.file_name() {
        Some(name) if name == staging_name => target.parent(),
        _ => None,
    }
}

/// Removes the tablespaces of an unfinished copy, at whatever point it was interrupted.
fn remove_unfinished(new_data_dir: &Path, staging_name: &str, major: u32) -> Result<(), PgError> {
    for tablespace in list_tablespaces(new_data_dir)? {
        // The link points to the staging subdirectory, or to the location itself if it was already updated.
        let location_dir =
            location_of_staged(&tablespace, staging_name).unwrap_or(tablespace.location.as_path());
        let staged_dir = location_dir.join(staging_name);
        // If the marker exists and the version directory has left `staged_dir`, the one in the location belongs to this
        // copy: it was installed, but its data directory was not.
        if staged_dir.join(INSTALLING_MARKER).exists()
            && version_dir(&staged_dir, major)?.is_none()
            && let Some(dir) = version_dir(location_dir, major)?
        {
            remove_tree(&dir)?;
        }
        remove_tree(&staged_dir)?;
    }
    Ok(())
}

/// Moves the staged tablespaces of a complete copy to their final locations, and updates its links. Returns the staging
/// directories, which can then be removed.
fn install_staged(new_data_dir: &Path, staging_name: &str, major: u32) -> Result<Vec<PathBuf>, PgError> {
    let mut leftover_dirs = Vec::new();
    for tablespace in list_tablespaces(new_data_dir)? {
        // Skip a link that does not point to a staging subdirectory, such as one that was already updated.
        let Some(location_dir) = location_of_staged(&tablespace, staging_name) else {
            continue;
        };
        if let Some(dir) = version_dir(&tablespace.location, major)? {
            let to = location_dir.join(dir.file_name().unwrap_or_default());
            if to.exists() {
                return Err(occupied_error(&to));
            }
            durable_file::replace(&tablespace.location.join(INSTALLING_MARKER), "", 0o600)?;
            rename(&dir, &to)?;
        }
        // Replace the link atomically with one to the location itself.
        let new_link = with_suffix(&tablespace.link, ".pgctl-new");
        os_account::symlink(location_dir, &new_link).map_err(PgError::file("create", &new_link))?;
        rename(&new_link, &tablespace.link)?;
        leftover_dirs.push(tablespace.location);
    }
    Ok(leftover_dirs)
}

#[cfg(test)]
mod tests {
    use super::super::tests::{Fixture, text};
    use super::*;
    use std::fs;

    const STAGING_NAME: &str = "pgctl-new-0000000a";

    #[test]
    fn installs_complete_copy_and_removes_interrupted_one() {
        let fixture = Fixture::new();
        let staging_name = format!("a/{STAGING_NAME}");
        let begin = || {
            let new_data_dir = fixture.data("new", &[("1", &staging_name)]);
            fixture.fill(&staging_name, "copied");
            new_data_dir
        };
        let new_data_dir = begin();
        remove_unfinished(&new_data_dir, STAGING_NAME, 15).expect("removed");
        assert!(
            !fixture.at(&staging_name).exists(),
            "a copy that was interrupted while staging must be removed"
        );
        fs::remove_dir_all(&new_data_dir).expect("removed");

        let new_data_dir = begin();
        let leftover_dirs =
            install_staged(&new_data_dir, STAGING_NAME, 15).expect("the staged tablespaces are installed");
        assert_eq!(leftover_dirs, [fixture.at(&staging_name)]);
        assert_eq!(fixture.content_at("a", ""), text("copied"));
        assert_eq!(
            list_tablespaces(&new_data_dir).expect("read")[0].location,
            fixture.at("a")
        );
        remove_unfinished(&new_data_dir, STAGING_NAME, 15).expect("removed");
        assert_eq!(
            fixture.content_at("a", ""),
            None,
            "an installed tablespace must be removed if its data directory was never installed"
        );
        fs::remove_dir_all(&new_data_dir).expect("removed");

        fixture.fill("a", "another's");
        let new_data_dir = begin();
        install_staged(&new_data_dir, STAGING_NAME, 15)
            .expect_err("another server's tablespace must not be overwritten");
        remove_unfinished(&new_data_dir, STAGING_NAME, 15).expect("removed");
        assert_eq!(
            fixture.content_at("a", ""),
            text("another's"),
            "only the copy's own files are removed"
        );
        assert!(!fixture.at(&staging_name).exists());
    }
}
