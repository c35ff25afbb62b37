//! Keeps the external tablespaces of an old data directory while a new copy or a restore replaces it.
//!
//! To *set aside* a data directory is to rename it with a suffix instead of deleting it. Its *version directories*, such
//! as `PG_15_202209061` in each tablespace location, get the same suffix. A parameter named `aside` is the new path of
//! the data directory. To abort a restore, the restored version directories are removed and the old ones are moved back.

use super::{list_tablespaces, rename, set_aside_version_dir, version_dir, with_suffix};
use crate::data_directory::directories::remove_tree;
use crate::data_directory::durable_file;
use crate::{PgError, Tablespaces};
use std::fs;
use std::path::{Path, PathBuf};

/// A marker in the agent's state directory that names the data directory being set aside.
const SET_ASIDE_MARKER: &str = "set-aside.unfinished";

impl Tablespaces<'_> {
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
        let (restored, major) = (&self.config.data_dir, self.binaries.major());
        if let Some(aside) = aside
            && let Some(suffix) = self.suffix_of(aside)
        {
            return remove_restored(restored, aside, &suffix, major);
        }
        self.remove_tablespaces_of(restored, major)
    }

    /// Removes the version directories of a data directory of major version `major`.
    pub fn remove_tablespaces_of(self, data_dir: &Path, major: u32) -> Result<(), PgError> {
        for tablespace in list_tablespaces(data_dir)? {
            remove_version_dir(&tablespace.location, major)?;
        }
        Ok(())
    }

    /// Reverts the renaming of the version directories of `aside`.
    pub(crate) fn move_tablespaces_back(self, aside: &Path) -> Result<(), PgError> {
        match self.suffix_of(aside) {
            Some(suffix) => move_back(aside, &suffix, self.binaries.major()),
            None => Ok(()),
        }
    }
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

/// Removes the version directories of the data directory `restored`, but never one of `aside`, which it replaced.
fn remove_restored(restored: &Path, aside: &Path, suffix: &str, major: u32) -> Result<(), PgError> {
    let old_tablespaces = list_tablespaces(aside)?;
    for tablespace in list_tablespaces(restored)? {
        let location = &tablespace.location;
        let is_shared_with_old = old_tablespaces.iter().any(|old| old.location == *location);
        // In a location that both use, the unsuffixed directory is still the old data until that has been renamed.
        let holds_old_data = is_shared_with_old && set_aside_version_dir(location, major, suffix)?.is_none();
        if !holds_old_data {
            remove_version_dir(location, major)?;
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
        remove_version_dir(&tablespace.location, major)?;
        let name = set_aside_dir
            .file_name()
            .and_then(|name| name.to_str())
            .unwrap_or_default();
        let original_name = name.strip_suffix(suffix).unwrap_or(name);
        rename(&set_aside_dir, &set_aside_dir.with_file_name(original_name))?;
    }
    Ok(())
}

/// Removes the unsuffixed version directory in `location`, if there is one.
fn remove_version_dir(location: &Path, major: u32) -> Result<(), PgError> {
    match version_dir(location, major)? {
        Some(dir) => remove_tree(&dir),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{Fixture, VERSION_DIR, text};
    use super::*;

    const SUFFIX: &str = ".before-restore-20261121T120000Z";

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
            remove_restored(&restored, &aside, SUFFIX, 15).expect("removed");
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
        remove_restored(&restored, &aside, SUFFIX, 15).expect("removal succeeds with nothing to remove");
        move_back(&aside, SUFFIX, 15).expect("moving back succeeds with nothing to move");
        assert_eq!(fixture.content_at("a", ""), text("old"));
    }
}
