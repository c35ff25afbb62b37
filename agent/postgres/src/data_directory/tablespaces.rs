//! Renames, copies and restores external tablespaces together with their data directory.
//!
//! A tablespace's location may be a mount point, so it is never renamed. Only the version directory inside it is, such
//! as `PG_15_202209061`. There are two procedures:
//!
//! * Setting aside keeps old data instead of deleting it. The data directory and its version directories are renamed
//!   with the same suffix, and `aside` is the data directory's new path. To abort a restore, the restored version
//!   directories are removed and the old ones are moved back.
//! * A new copy stages each tablespace in a subdirectory of its location, `staged_dir`, whose name is `staging_name`
//!   (`pgctl-new-...`). The unfinished data directory, `staging_dir`, links to it. When the copy is complete, each
//!   version directory is moved up into the location, and the link is updated.
//!
//! Invariant: only directories that a data directory of this instance links to are renamed or removed.

use crate::data_directory::data_dir::inaccessible_ancestor;
use crate::data_directory::directories::remove_tree;
use crate::replication::source::SourceTablespace;
use crate::{PgError, Tablespaces, data_directory::durable_file};
use mounts::resolve_links;
use std::fs;
use std::path::{Path, PathBuf};

const LINKS_DIR: &str = "pg_tblspc";
/// A marker in a staged tablespace: its version directory is being moved to the final location.
const INSTALLING_MARKER: &str = "takes-its-place";
/// A marker in the agent's state directory that names the data directory being set aside.
const SET_ASIDE_MARKER: &str = "set-aside.unfinished";

/// What happens to the files that an earlier attempt has staged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StagedFiles {
    Keep,
    Discard,
}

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

pub(crate) fn rename(from: &Path, to: &Path) -> Result<(), PgError> {
    os_account::managed::rename(from, to).map_err(PgError::file("rename", from))?;
    durable_file::sync_parent(to)
}

pub(crate) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(suffix);
    path.with_file_name(name)
}

/// Renames the version directories of `aside`, a data directory that has already been renamed. Idempotent.
fn set_aside(aside: &Path, suffix: &str, major: u32) -> Result<(), PgError> {
    for tablespace in list_tablespaces(aside)? {
        if set_aside_version_dir(&tablespace.location, major, suffix)?.is_none()
            && let Some(dir) = version_dir(&tablespace.location, major)?
        {
            rename(&dir, &with_suffix(&dir, suffix))?;
        }
    }
    Ok(())
}

/// Removes the version directories of the data directory `restored`. `aside` is the path and suffix of the data
/// directory that it replaced, whose version directories are never removed.
fn remove_version_dirs(restored: &Path, aside: Option<(&Path, &str)>, major: u32) -> Result<(), PgError> {
    let old_tablespaces = aside.map_or(Ok(Vec::new()), |(aside, _)| list_tablespaces(aside))?;
    for tablespace in list_tablespaces(restored)? {
        let is_shared_with_old = old_tablespaces
            .iter()
            .any(|old| old.location == tablespace.location);
        // In a location that both use, the unsuffixed directory is still the old data until that has been renamed.
        let holds_restored_data = match aside {
            Some((_, suffix)) if is_shared_with_old => {
                set_aside_version_dir(&tablespace.location, major, suffix)?.is_some()
            }
            _ => true,
        };
        if holds_restored_data && let Some(dir) = version_dir(&tablespace.location, major)? {
            remove_tree(&dir)?;
        }
    }
    Ok(())
}

/// Reverts [`set_aside`], replacing any directories that a restore has created.
fn move_back(aside: &Path, suffix: &str, major: u32) -> Result<(), PgError> {
    for tablespace in list_tablespaces(aside)? {
        let Some(set_aside_dir) = set_aside_version_dir(&tablespace.location, major, suffix)? else {
            continue;
        };
        if let Some(restored) = version_dir(&tablespace.location, major)? {
            remove_tree(&restored)?;
        }
        let name = set_aside_dir
            .file_name()
            .and_then(|name| name.to_str())
            .unwrap_or_default();
        let original_name = name.strip_suffix(suffix).unwrap_or(name);
        rename(&set_aside_dir, &set_aside_dir.with_file_name(original_name))?;
    }
    Ok(())
}

/// Removes the tablespaces of an unfinished copy, at whatever point it was interrupted.
fn remove_unfinished(staging_dir: &Path, staging_name: &str, major: u32) -> Result<(), PgError> {
    for tablespace in list_tablespaces(staging_dir)? {
        // The link points to the staging subdirectory, or to the location itself if it was already updated.
        let is_staged = tablespace
            .location
            .file_name()
            .is_some_and(|name| name == staging_name);
        let location_dir = match tablespace.location.parent() {
            Some(parent) if is_staged => parent.to_owned(),
            _ => tablespace.location.clone(),
        };
        let staged_dir = location_dir.join(staging_name);
        // If the marker exists and the version directory has left `staged_dir`, the one in the location belongs to this
        // copy: it was installed, but its data directory was not.
        if staged_dir.join(INSTALLING_MARKER).exists()
            && version_dir(&staged_dir, major)?.is_none()
            && let Some(dir) = version_dir(&location_dir, major)?
        {
            remove_tree(&dir)?;
        }
        remove_tree(&staged_dir)?;
    }
    Ok(())
}

/// Moves the staged tablespaces of a complete copy to their final locations, and updates its links. Returns the staging
/// directories, which can then be removed.
fn install_staged(staging_dir: &Path, staging_name: &str, major: u32) -> Result<Vec<PathBuf>, PgError> {
    let mut leftover_dirs = Vec::new();
    for tablespace in list_tablespaces(staging_dir)? {
        // Skip a link that does not point to a staging subdirectory, such as one that was already updated.
        let location_dir = match (tablespace.location.file_name(), tablespace.location.parent()) {
            (Some(name), Some(location_dir)) if name == staging_name => location_dir,
            _ => continue,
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

/// The error for a tablespace location that already contains a version directory.
pub(crate) fn occupied_error(path: &Path) -> PgError {
    PgError::TablespaceLocation {
        location: path.to_owned(),
        why: "the directory contains leftover data or another server's data and is never overwritten; \
              move it away"
            .to_owned(),
    }
}

impl Tablespaces<'_> {
    /// Returns the name of the staging directory in each tablespace location. It depends on the data directory's path,
    /// so that two nodes on one host never share it.
    fn staging_name(self) -> String {
        let path = self.config.data_dir.as_os_str().as_encoded_bytes();
        format!("pgctl-new-{:08x}", crc32c::crc32c(path))
    }

    /// Returns this node's location for the tablespace that the source has at `location`, and whether `tablespace_map`
    /// specifies it. Fails if no copy can use that location, whatever it contains.
    pub(crate) fn local_location(self, location: &Path) -> Result<(PathBuf, bool), PgError> {
        // Normalize the path, for example by dropping a trailing slash.
        let location: PathBuf = location.components().collect();
        let mapped = self.config.tablespace_map.get(&location);
        let location = mapped.cloned().unwrap_or(location);
        mounts::require_mounted(&location)?;
        let data_dir = &self.config.data_dir;
        let nested = |a: &Path, b: &Path| a.starts_with(b) || b.starts_with(a);
        let why =
            if nested(&location, data_dir) || nested(&resolve_links(&location), &resolve_links(data_dir)) {
                Some("that directory and the data directory are nested; move the tablespace".to_owned())
            } else {
                // Check a path inside the location, so that the location itself counts as an ancestor.
                inaccessible_ancestor(&location.join(LINKS_DIR), self.account)
            };
        match why {
            Some(why) => Err(PgError::TablespaceLocation { location, why }),
            None => Ok((location, mapped.is_some())),
        }
    }

    /// Provides the staging directory for the tablespace that the source has at `location`, and returns it. The
    /// location is mapped by `tablespace_map`, and created if necessary.
    ///
    /// # Errors
    ///
    /// Fails if the location already contains a server's data, or the directory cannot be created.
    pub(crate) fn stage_tablespace(self, location: &Path, existing: StagedFiles) -> Result<PathBuf, PgError> {
        let (location_dir, is_mapped) = &self.local_location(location)?;
        if let Some(dir) = version_dir(location_dir, self.binaries.major())? {
            return Err(occupied_error(&dir));
        }
        let ensure_location_exists = || match location_dir.exists() {
            true => Ok(()),
            false => os_account::managed::provide_dir(location_dir),
        };
        // A mapped location comes from this node's configuration. An unmapped one comes from the source.
        let provide = |create: &dyn Fn() -> std::io::Result<()>| match is_mapped {
            true => create(),
            false => os_account::managed::at_untrusted_location(location_dir, create),
        };
        provide(&ensure_location_exists).map_err(PgError::file("create", location_dir))?;
        let staged_dir = location_dir.join(self.staging_name());
        if existing == StagedFiles::Keep && staged_dir.is_dir() && !staged_dir.is_symlink() {
            return Ok(staged_dir);
        }
        remove_tree(&staged_dir)?;
        provide(&|| os_account::managed::create_dir(&staged_dir, 0o700))
            .map_err(PgError::file("create", &staged_dir))?;
        Ok(staged_dir)
    }

    /// Links the unfinished copy `staging_dir` to its own copies of the source's `tablespaces`. Removes all other
    /// links and staged tablespaces.
    pub(crate) fn link_tablespaces(
        self,
        staging_dir: &Path,
        tablespaces: &[SourceTablespace],
    ) -> Result<(), PgError> {
        let mut new_links = Vec::new();
        for SourceTablespace { oid, location } in tablespaces {
            let link = staging_dir.join(LINKS_DIR).join(oid.to_string());
            new_links.push((
                link,
                self.stage_tablespace(Path::new(location), StagedFiles::Keep)?,
            ));
        }
        for tablespace in list_tablespaces(staging_dir)? {
            // Remove every old link, and each staging directory whose tablespace is no longer wanted.
            let is_staged_by_this_node = tablespace.location.ends_with(self.staging_name());
            if is_staged_by_this_node
                && !new_links
                    .iter()
                    .any(|(_, staged_dir)| *staged_dir == tablespace.location)
            {
                remove_tree(&tablespace.location)?;
            }
            durable_file::remove(&tablespace.link)?;
        }
        for (link, staged_dir) in new_links {
            remove_tree(&link)?;
            os_account::symlink(&staged_dir, &link).map_err(PgError::file("create", &link))?;
        }
        Ok(())
    }

    pub(crate) fn remove_unfinished_tablespaces(self, staging_dir: &Path) -> Result<(), PgError> {
        remove_unfinished(staging_dir, &self.staging_name(), self.binaries.major())
    }

    /// Moves the staged tablespaces of the complete copy `staging_dir` to their final locations. Returns their staging
    /// directories, which can then be removed.
    pub(crate) fn install_tablespaces(self, staging_dir: &Path) -> Result<Vec<PathBuf>, PgError> {
        install_staged(staging_dir, &self.staging_name(), self.binaries.major())
    }

    /// Renames the data directory to `aside`, and its version directories with the same suffix. After a crash,
    /// [`Tablespaces::finish_setting_aside`] completes this.
    pub(crate) fn move_aside(self, aside: &Path) -> Result<(), PgError> {
        let data_dir = &self.config.data_dir;
        let marker = self.config.state_dir.join(SET_ASIDE_MARKER);
        durable_file::write_private(&marker, &aside.display().to_string())?;
        rename(data_dir, aside)?;
        self.finish_setting_aside()
    }

    /// Renames the remaining version directories of a data directory that was set aside, for example just before a
    /// crash.
    pub(crate) fn finish_setting_aside(self) -> Result<(), PgError> {
        let marker = self.config.state_dir.join(SET_ASIDE_MARKER);
        let aside = match fs::read_to_string(&marker) {
            Ok(text) => PathBuf::from(text),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(PgError::file("read", &marker)(error)),
        };
        if let Some(suffix) = self.suffix_of(&aside) {
            set_aside(&aside, &suffix, self.binaries.major())?;
        }
        durable_file::remove_private(&marker)
    }

    /// Returns the suffix that `aside` adds to the data directory's name.
    pub(crate) fn suffix_of(self, aside: &Path) -> Option<String> {
        let data_dir_name = self.config.data_dir.file_name()?.to_str()?;
        let suffix = aside.file_name()?.to_str()?.strip_prefix(data_dir_name)?;
        (!suffix.is_empty()).then(|| suffix.to_owned())
    }

    /// Removes the restored data directory's version directories. Those of `aside`, the data directory that the restore
    /// replaced, are kept.
    pub(crate) fn remove_restored_tablespaces(self, aside: Option<&Path>) -> Result<(), PgError> {
        let suffix = aside.and_then(|aside| self.suffix_of(aside));
        let aside = aside.zip(suffix.as_deref());
        remove_version_dirs(&self.config.data_dir, aside, self.binaries.major())
    }

    /// Removes the version directories of a data directory of major version `major`.
    pub fn remove_tablespaces_of(self, data_dir: &Path, major: u32) -> Result<(), PgError> {
        remove_version_dirs(data_dir, None, major)
    }

    /// Reverts the renaming of the version directories of `aside`.
    pub(crate) fn move_tablespaces_back(self, aside: &Path) -> Result<(), PgError> {
        match self.suffix_of(aside) {
            Some(suffix) => move_back(aside, &suffix, self.binaries.major()),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    const SUFFIX: &str = ".before-restore-20261121T120000Z";
    const VERSION_DIR: &str = "PG_15_202209061";
    const STAGING_NAME: &str = "pgctl-new-0000000a";

    /// A temporary directory for data directories and tablespace locations. The tests use major version 15.
    struct Fixture(tempfile::TempDir);

    impl Fixture {
        fn new() -> Fixture {
            Fixture(tempfile::tempdir().expect("a directory"))
        }

        fn at(&self, name: &str) -> PathBuf {
            self.0.path().join(name)
        }

        /// Creates a data directory with a link for each tablespace in `links_to`, given as OID and location.
        fn data(&self, name: &str, links_to: &[(&str, &str)]) -> PathBuf {
            let links = self.at(name).join(LINKS_DIR);
            fs::create_dir_all(&links).expect("the directories can be created");
            for (oid, location) in links_to {
                symlink(self.at(location), links.join(oid)).expect("a link");
            }
            self.at(name)
        }

        /// Creates a version directory with one file in `location`.
        fn fill(&self, location: &str, content: &str) {
            let dir = self.at(location).join(VERSION_DIR);
            fs::create_dir_all(&dir).expect("the directories can be created");
            fs::write(dir.join("file"), content).expect("written");
        }

        fn content_at(&self, location: &str, suffix: &str) -> Option<String> {
            let dir = with_suffix(&self.at(location).join(VERSION_DIR), suffix);
            fs::read_to_string(dir.join("file")).ok()
        }
    }

    fn text(text: &str) -> Option<String> {
        Some(text.to_owned())
    }

    #[test]
    fn set_aside_and_move_back_are_idempotent() {
        let fixture = Fixture::new();
        let aside = fixture.data("aside", &[("1", "a"), ("2", "b")]);
        fixture.fill("a", "old");
        fixture.fill("b", "old");
        // Simulate an interruption between the two renames.
        let dir_in_a = fixture.at("a").join(VERSION_DIR);
        rename(&dir_in_a, &with_suffix(&dir_in_a, SUFFIX)).expect("renamed");
        for _ in 0..2 {
            set_aside(&aside, SUFFIX, 15).expect("set aside");
            assert_eq!(
                (fixture.content_at("a", SUFFIX), fixture.content_at("b", SUFFIX)),
                (text("old"), text("old"))
            );
            assert_eq!(
                (fixture.content_at("a", ""), fixture.content_at("b", "")),
                (None, None)
            );
        }
        // The backup has one of the two tablespaces, and one that was dropped since. A third belongs to another
        // cluster.
        let restored = fixture.data("data", &[("1", "a"), ("3", "c")]);
        for location in ["a", "c", "others"] {
            fixture.fill(location, "restored");
        }
        for _ in 0..2 {
            remove_version_dirs(&restored, Some((&aside, SUFFIX)), 15).expect("removed");
            move_back(&aside, SUFFIX, 15).expect("the tablespaces are moved back");
            assert_eq!(
                (fixture.content_at("a", ""), fixture.content_at("b", "")),
                (text("old"), text("old"))
            );
            assert_eq!(
                (fixture.content_at("c", ""), fixture.content_at("others", "")),
                (None, text("restored"))
            );
        }
    }

    #[test]
    fn abort_before_any_rename_changes_nothing() {
        let fixture = Fixture::new();
        let aside = fixture.data("aside", &[("1", "a")]);
        fixture.fill("a", "old");
        let restored = fixture.data("data", &[("1", "a")]);
        remove_version_dirs(&restored, Some((&aside, SUFFIX)), 15)
            .expect("removal succeeds with nothing to remove");
        move_back(&aside, SUFFIX, 15).expect("moving back succeeds with nothing to move");
        assert_eq!(fixture.content_at("a", ""), text("old"));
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

    #[test]
    fn installs_complete_copy_and_removes_interrupted_one() {
        let fixture = Fixture::new();
        let staging_name = format!("a/{STAGING_NAME}");
        let begin = || {
            let staging_dir = fixture.data("new", &[("1", &staging_name)]);
            fixture.fill(&staging_name, "copied");
            staging_dir
        };
        let staging_dir = begin();
        remove_unfinished(&staging_dir, STAGING_NAME, 15).expect("removed");
        assert!(
            !fixture.at(&staging_name).exists(),
            "a copy that was interrupted while staging must be removed"
        );
        fs::remove_dir_all(&staging_dir).expect("removed");

        let staging_dir = begin();
        let leftover_dirs =
            install_staged(&staging_dir, STAGING_NAME, 15).expect("the staged tablespaces are installed");
        assert_eq!(leftover_dirs, [fixture.at(&staging_name)]);
        assert_eq!(fixture.content_at("a", ""), text("copied"));
        assert_eq!(
            list_tablespaces(&staging_dir).expect("read")[0].location,
            fixture.at("a")
        );
        remove_unfinished(&staging_dir, STAGING_NAME, 15).expect("removed");
        assert_eq!(
            fixture.content_at("a", ""),
            None,
            "an installed tablespace must be removed if its data directory was never installed"
        );
        fs::remove_dir_all(&staging_dir).expect("removed");

        fixture.fill("a", "another's");
        let staging_dir = begin();
        install_staged(&staging_dir, STAGING_NAME, 15)
            .expect_err("another server's tablespace must not be overwritten");
        remove_unfinished(&staging_dir, STAGING_NAME, 15).expect("removed");
        assert_eq!(
            fixture.content_at("a", ""),
            text("another's"),
            "only the copy's own files are removed"
        );
        assert!(!fixture.at(&staging_name).exists());
    }
}
