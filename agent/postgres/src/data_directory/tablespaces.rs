//! Sets aside, copies and moves back external tablespaces together with their data directory.
//!
//! A tablespace's location may be a mount point, so it is never renamed. Only the version directory inside it is, such
//! as `PG_15_202209061`. An unfinished copy is staged next to that directory, and replaces it when complete.
//!
//! Invariant: only directories that a data directory of this instance links to are renamed or removed.

use crate::data_directory::aside::remove_tree;
use crate::{Instance, PgError, data_directory::durable_file};
use std::fs;
use std::path::{Path, PathBuf};

const LINKS: &str = "pg_tblspc";
/// A marker in a staged tablespace: its version directory is being moved to the final location.
const TAKES_ITS_PLACE: &str = "takes-its-place";
/// A marker in the agent's state directory that names the data directory being set aside.
const MARK: &str = "set-aside.unfinished";

/// A link in `pg_tblspc`, and its target.
pub(crate) struct Space {
    pub link: PathBuf,
    pub location: PathBuf,
}

/// Returns the tablespaces that a data directory links to. Empty if the directory does not exist.
pub(crate) fn spaces(data_dir: &Path) -> Result<Vec<Space>, PgError> {
    let folder = data_dir.join(LINKS);
    let entries = match fs::read_dir(&folder) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(PgError::file("list", &folder)(error)),
    };
    let mut found = Vec::new();
    for entry in entries {
        let link = entry.map_err(PgError::file("list", &folder))?.path();
        if link.is_symlink() {
            let location = fs::read_link(&link).map_err(PgError::file("read", &link))?;
            found.push(Space { link, location });
        }
    }
    Ok(found)
}

/// Returns the `PG_<major>_<catalog version>` directory in a tablespace location, if there is one. Directories that
/// were set aside have a suffix, and do not match.
pub(crate) fn server_folder(location: &Path, major: u32) -> Result<Option<PathBuf>, PgError> {
    let begins = format!("PG_{major}_");
    let entries = match fs::read_dir(location) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(PgError::file("list", location)(error)),
    };
    for entry in entries {
        let entry = entry.map_err(PgError::file("list", location))?;
        let name = entry.file_name();
        let own = name
            .to_str()
            .and_then(|name| name.strip_prefix(&begins))
            .is_some_and(|number| !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit()));
        if own {
            return Ok(Some(entry.path()));
        }
    }
    Ok(None)
}

/// Returns the version directory in `location` that was set aside with `ending`.
pub(crate) fn aside_folder(location: &Path, major: u32, ending: &str) -> Result<Option<PathBuf>, PgError> {
    let entries = match fs::read_dir(location) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(PgError::file("list", location)(error)),
    };
    let begins = format!("PG_{major}_");
    let mut names = entries.flatten().map(|entry| entry.path());
    Ok(names.find(|path| {
        let name = path
            .file_name()
            .and_then(|name| name.to_str())
            .unwrap_or_default();
        name.starts_with(&begins) && name.ends_with(ending)
    }))
}

pub(crate) fn rename(from: &Path, to: &Path) -> Result<(), PgError> {
    os_account::managed::rename(from, to).map_err(PgError::file("rename", from))?;
    durable_file::sync_parent(to)
}

pub(crate) fn with_ending(path: &Path, ending: &str) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(ending);
    path.with_file_name(name)
}

/// Renames the version directories of `aside`, a data directory that has already been renamed. Idempotent.
fn set_aside(aside: &Path, ending: &str, major: u32) -> Result<(), PgError> {
    for space in spaces(aside)? {
        if aside_folder(&space.location, major, ending)?.is_none()
            && let Some(folder) = server_folder(&space.location, major)?
        {
            rename(&folder, &with_ending(&folder, ending))?;
        }
    }
    Ok(())
}

/// Removes the version directories of `restored`, but never those that belong to `aside`.
fn remove_restored(restored: &Path, aside: Option<(&Path, &str)>, major: u32) -> Result<(), PgError> {
    let kept = aside.map_or(Ok(Vec::new()), |(aside, _)| spaces(aside))?;
    for space in spaces(restored)? {
        let is_kept = kept.iter().any(|old| old.location == space.location);
        let was_moved = match aside {
            Some((_, ending)) if is_kept => aside_folder(&space.location, major, ending)?.is_some(),
            _ => true,
        };
        if was_moved && let Some(folder) = server_folder(&space.location, major)? {
            remove_tree(&folder)?;
        }
    }
    Ok(())
}

/// Reverts [`set_aside`], replacing any directories that a restore has created.
fn bring_back(aside: &Path, ending: &str, major: u32) -> Result<(), PgError> {
    for space in spaces(aside)? {
        let Some(old) = aside_folder(&space.location, major, ending)? else {
            continue;
        };
        if let Some(restored) = server_folder(&space.location, major)? {
            remove_tree(&restored)?;
        }
        let name = old.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let own = name.strip_suffix(ending).unwrap_or(name);
        rename(&old, &old.with_file_name(own))?;
    }
    Ok(())
}

/// Removes the tablespaces of an unfinished copy, at whatever point it was interrupted.
fn remove_unfinished(place: &Path, incoming: &str, major: u32) -> Result<(), PgError> {
    for space in spaces(place)? {
        let is_incoming = space.location.file_name().is_some_and(|name| name == incoming);
        let home = match space.location.parent() {
            Some(parent) if is_incoming => parent.to_owned(),
            _ => space.location.clone(),
        };
        let copy = home.join(incoming);
        // The version directory was installed, but its data directory was not.
        if copy.join(TAKES_ITS_PLACE).exists()
            && server_folder(&copy, major)?.is_none()
            && let Some(folder) = server_folder(&home, major)?
        {
            remove_tree(&folder)?;
        }
        remove_tree(&copy)?;
    }
    Ok(())
}

/// Moves the staged tablespaces of a complete copy to their final locations, and updates its links. Returns the staging
/// directories, which can then be removed.
fn settle(place: &Path, incoming: &str, major: u32) -> Result<Vec<PathBuf>, PgError> {
    let mut left = Vec::new();
    for space in spaces(place)? {
        let home = match (space.location.file_name(), space.location.parent()) {
            (Some(name), Some(home)) if name == incoming => home,
            _ => continue,
        };
        if let Some(folder) = server_folder(&space.location, major)? {
            let to = home.join(folder.file_name().unwrap_or_default());
            if to.exists() {
                return Err(occupied(&to));
            }
            durable_file::replace(&space.location.join(TAKES_ITS_PLACE), "", 0o600)?;
            rename(&folder, &to)?;
        }
        let next = with_ending(&space.link, ".pgctl-new");
        os_account::symlink(home, &next).map_err(PgError::file("create", &next))?;
        rename(&next, &space.link)?;
        left.push(space.location);
    }
    Ok(left)
}

fn occupied(path: &Path) -> PgError {
    PgError::Unusable {
        path: path.to_owned(),
        why: "the tablespace directory contains leftover data or another server's data and is never \
             overwritten; move it away, or set another location in postgres.tablespace_map"
            .to_owned(),
    }
}

impl Instance {
    /// Returns the name of the staging directory in each tablespace location. It depends on the data directory's path,
    /// so that two nodes on one host never share it.
    fn incoming(&self) -> String {
        let path = self.config().data_dir.as_os_str().as_encoded_bytes();
        format!("pgctl-new-{:08x}", crc32c::crc32c(path))
    }

    /// Creates an empty staging directory for the tablespace that the source has at `location`, and returns it. The
    /// location is mapped by `tablespace_map`, and created if necessary. With `resume`, an existing staging directory
    /// keeps its files.
    ///
    /// # Errors
    ///
    /// Fails if the location already contains a server's data, or the directory cannot be created.
    pub(crate) fn place_tablespace(&self, location: &Path, resume: bool) -> Result<PathBuf, PgError> {
        let location: PathBuf = location.components().collect();
        let home = self.config().tablespace_map.get(&location).unwrap_or(&location);
        if let Some(folder) = server_folder(home, self.major())? {
            return Err(occupied(&folder));
        }
        let data_dir = &self.config().data_dir;
        if home.starts_with(data_dir) || data_dir.starts_with(home) {
            return Err(PgError::Unusable {
                path: home.clone(),
                why: "the tablespace directory and the data directory are nested; set another location \
                     in postgres.tablespace_map"
                    .to_owned(),
            });
        }
        let provide = || match home.exists() {
            true => Ok(()),
            false => os_account::managed::provide_dir(home),
        };
        let provided = if self.config().tablespace_map.contains_key(&location) {
            provide()
        } else {
            os_account::managed::at_untrusted_location(home, provide)
        };
        provided.map_err(PgError::file("create", home))?;
        if let Some(why) = crate::data_directory::data_dir::blocked_way(&home.join(LINKS), self.account()) {
            return Err(PgError::Unusable {
                path: home.clone(),
                why,
            });
        }
        let copy = home.join(self.incoming());
        if resume && copy.is_dir() && !copy.is_symlink() {
            return Ok(copy);
        }
        remove_tree(&copy)?;
        os_account::managed::at_untrusted_location(&copy, || os_account::managed::create_dir(&copy, 0o700))
            .map_err(PgError::file("create", &copy))?;
        Ok(copy)
    }

    /// Links the unfinished copy `place` to its own copies of the source's `tablespaces`, and removes any other.
    pub(crate) fn link_tablespaces(
        &self,
        place: &Path,
        tablespaces: &[(u32, String)],
    ) -> Result<(), PgError> {
        let mut copies = Vec::new();
        for (oid, location) in tablespaces {
            let link = place.join(LINKS).join(oid.to_string());
            copies.push((link, self.place_tablespace(Path::new(location), true)?));
        }
        for space in spaces(place)? {
            let is_own = space.location.ends_with(self.incoming());
            if is_own && !copies.iter().any(|(_, copy)| *copy == space.location) {
                remove_tree(&space.location)?;
            }
            durable_file::remove(&space.link)?;
        }
        for (link, copy) in copies {
            remove_tree(&link)?;
            os_account::symlink(&copy, &link).map_err(PgError::file("create", &link))?;
        }
        Ok(())
    }

    pub(crate) fn remove_unfinished_tablespaces(&self, place: &Path) -> Result<(), PgError> {
        remove_unfinished(place, &self.incoming(), self.major())
    }

    /// See [`settle`].
    pub(crate) fn settle_tablespaces(&self, place: &Path) -> Result<Vec<PathBuf>, PgError> {
        settle(place, &self.incoming(), self.major())
    }

    /// Renames the data directory to `aside`, and its version directories with the same suffix. After a crash,
    /// [`Instance::finish_setting_aside`] completes this.
    pub(crate) fn move_aside(&self, aside: &Path) -> Result<(), PgError> {
        let data_dir = &self.config().data_dir;
        let mark = self.config().state_dir.join(MARK);
        durable_file::write_private(&mark, &aside.display().to_string())?;
        rename(data_dir, aside)?;
        self.finish_setting_aside()
    }

    /// Renames the remaining version directories of a data directory that was set aside, for example just before a
    /// crash.
    pub(crate) fn finish_setting_aside(&self) -> Result<(), PgError> {
        let mark = self.config().state_dir.join(MARK);
        let aside = match fs::read_to_string(&mark) {
            Ok(text) => PathBuf::from(text),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(PgError::file("read", &mark)(error)),
        };
        if let Some(ending) = self.ending_of(&aside) {
            set_aside(&aside, &ending, self.major())?;
        }
        durable_file::remove_private(&mark)
    }

    /// Returns the suffix that `aside` adds to the data directory's name.
    pub(crate) fn ending_of(&self, aside: &Path) -> Option<String> {
        let own = self.config().data_dir.file_name()?.to_str()?;
        let ending = aside.file_name()?.to_str()?.strip_prefix(own)?;
        (!ending.is_empty()).then(|| ending.to_owned())
    }

    /// Removes the restored data directory's version directories.
    pub(crate) fn remove_restored_tablespaces(&self, aside: Option<&Path>) -> Result<(), PgError> {
        let ending = aside.and_then(|aside| self.ending_of(aside));
        let aside = aside.zip(ending.as_deref());
        remove_restored(&self.config().data_dir, aside, self.major())
    }

    /// Removes the version directories of a data directory of major version `major`.
    pub fn remove_tablespaces_of(&self, data_dir: &Path, major: u32) -> Result<(), PgError> {
        remove_restored(data_dir, None, major)
    }

    /// Reverts the renaming of the version directories of `aside`.
    pub(crate) fn bring_tablespaces_back(&self, aside: &Path) -> Result<(), PgError> {
        match self.ending_of(aside) {
            Some(ending) => bring_back(aside, &ending, self.major()),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    const ENDING: &str = ".before-restore-20261121T120000Z";
    const FOLDER: &str = "PG_15_202209061";
    const INCOMING: &str = "pgctl-new-0000000a";

    struct Rig(tempfile::TempDir);

    impl Rig {
        fn new() -> Rig {
            Rig(tempfile::tempdir().expect("a directory"))
        }

        fn at(&self, name: &str) -> PathBuf {
            self.0.path().join(name)
        }

        /// Creates a data directory with links to these tablespaces.
        fn data(&self, name: &str, spaces: &[(&str, &str)]) -> PathBuf {
            let links = self.at(name).join(LINKS);
            fs::create_dir_all(&links).expect("folders");
            for (oid, location) in spaces {
                symlink(self.at(location), links.join(oid)).expect("a link");
            }
            self.at(name)
        }

        /// Creates a version directory with one file in `location`.
        fn fill(&self, location: &str, what: &str) {
            let folder = self.at(location).join(FOLDER);
            fs::create_dir_all(&folder).expect("folders");
            fs::write(folder.join("file"), what).expect("written");
        }

        fn there(&self, location: &str, ending: &str) -> Option<String> {
            let folder = with_ending(&self.at(location).join(FOLDER), ending);
            fs::read_to_string(folder.join("file")).ok()
        }
    }

    fn text(text: &str) -> Option<String> {
        Some(text.to_owned())
    }

    #[test]
    fn what_a_restore_sets_aside_comes_back_however_often_it_is_broken_off() {
        let rig = Rig::new();
        let aside = rig.data("aside", &[("1", "a"), ("2", "b")]);
        rig.fill("a", "old");
        rig.fill("b", "old");
        // Simulate an interruption between the two renames.
        let of_a = rig.at("a").join(FOLDER);
        rename(&of_a, &with_ending(&of_a, ENDING)).expect("renamed");
        for _ in 0..2 {
            set_aside(&aside, ENDING, 15).expect("set aside");
            assert_eq!(
                (rig.there("a", ENDING), rig.there("b", ENDING)),
                (text("old"), text("old"))
            );
            assert_eq!((rig.there("a", ""), rig.there("b", "")), (None, None));
        }
        // The backup has one of the two tablespaces, and one that was dropped since. A third belongs to another
        // cluster.
        let restored = rig.data("data", &[("1", "a"), ("3", "c")]);
        for location in ["a", "c", "others"] {
            rig.fill(location, "restored");
        }
        for _ in 0..2 {
            remove_restored(&restored, Some((&aside, ENDING)), 15).expect("removed");
            bring_back(&aside, ENDING, 15).expect("brought back");
            assert_eq!(
                (rig.there("a", ""), rig.there("b", "")),
                (text("old"), text("old"))
            );
            assert_eq!(
                (rig.there("c", ""), rig.there("others", "")),
                (None, text("restored"))
            );
        }
    }

    #[test]
    fn an_abort_before_anything_was_moved_leaves_everything_where_it_is() {
        let rig = Rig::new();
        let aside = rig.data("aside", &[("1", "a")]);
        rig.fill("a", "old");
        let restored = rig.data("data", &[("1", "a")]);
        remove_restored(&restored, Some((&aside, ENDING)), 15).expect("removes nothing");
        bring_back(&aside, ENDING, 15).expect("brings nothing");
        assert_eq!(rig.there("a", ""), text("old"));
    }

    #[test]
    fn only_folders_of_the_servers_own_version_are_touched() {
        let rig = Rig::new();
        for name in [
            "a/PG_16_202307071",
            "a/PG_15_202209061.diverged-x",
            "a/PG_15_",
            "a/mine",
        ] {
            fs::create_dir_all(rig.at(name)).expect("a folder");
        }
        assert_eq!(server_folder(&rig.at("a"), 15).expect("read"), None);
        assert_eq!(server_folder(&rig.at("nowhere"), 15).expect("read"), None);
        rig.fill("a", "x");
        assert_eq!(
            server_folder(&rig.at("a"), 15).expect("read"),
            Some(rig.at("a").join(FOLDER))
        );
    }

    #[test]
    fn a_copy_takes_its_place_and_one_that_was_broken_off_goes() {
        let rig = Rig::new();
        let incoming = format!("a/{INCOMING}");
        let begin = || {
            let place = rig.data("new", &[("1", &incoming)]);
            rig.fill(&incoming, "copied");
            place
        };
        let place = begin();
        remove_unfinished(&place, INCOMING, 15).expect("removed");
        assert!(!rig.at(&incoming).exists(), "interrupted during the copy");
        fs::remove_dir_all(&place).expect("removed");

        let place = begin();
        let left = settle(&place, INCOMING, 15).expect("settled");
        assert_eq!(left, [rig.at(&incoming)]);
        assert_eq!(rig.there("a", ""), text("copied"));
        assert_eq!(spaces(&place).expect("read")[0].location, rig.at("a"));
        remove_unfinished(&place, INCOMING, 15).expect("removed");
        assert_eq!(
            rig.there("a", ""),
            None,
            "interrupted before the data directory was installed"
        );
        fs::remove_dir_all(&place).expect("removed");

        rig.fill("a", "another's");
        let place = begin();
        settle(&place, INCOMING, 15).expect_err("occupied");
        remove_unfinished(&place, INCOMING, 15).expect("removed");
        assert_eq!(
            rig.there("a", ""),
            text("another's"),
            "only the copy's own files are removed"
        );
        assert!(!rig.at(&incoming).exists());
    }
}
