//! Handles tablespaces during `pg_upgrade`.
//!
//! The version directories of both major versions share each tablespace location. A copy that is converted next to its
//! running server uses a subdirectory of each location until the conversion is complete.

use crate::data_directory::aside::{free_name, remove_tree};
use crate::data_directory::tablespaces::{Space, rename, server_folder, spaces, with_ending};
use crate::{Instance, PgError};
use std::path::{Path, PathBuf};

/// The copy's subdirectory in each tablespace location.
const COPY: &str = "pgctl-upgrade-copy";

/// Returns the location of a tablespace of `data_dir` for which `copy` has no separate directory.
fn newer_tablespace(data_dir: &Path, copy: &Path) -> Result<Option<PathBuf>, PgError> {
    let copied = spaces(copy)?;
    let its_own = |space: &Space| {
        let name = space.link.file_name();
        let found = copied.iter().find(|copied| copied.link.file_name() == name);
        found.is_some_and(|copied| copied.location == space.location.join(COPY))
    };
    let newer = spaces(data_dir)?.into_iter().find(|space| !its_own(space));
    Ok(newer.map(|space| space.location))
}

impl Instance {
    /// Returns the `pg_basebackup` arguments that put a local copy's tablespaces in subdirectories of this server's.
    pub(crate) fn map_tablespaces_of_copy(&self) -> Result<Vec<String>, PgError> {
        // An unescaped `=` would end the first path.
        let text = |path: &Path| path.display().to_string().replace('=', "\\=");
        let spaces = spaces(&self.config().data_dir)?;
        let mapped = spaces.iter().map(|space| {
            let copy = space.location.join(COPY);
            format!("--tablespace-mapping={}={}", text(&space.location), text(&copy))
        });
        Ok(mapped.collect())
    }

    /// Fails if a tablespace was created since the copy began. Call this once the copy's recovery target is fixed.
    ///
    /// The copy must not replay `CREATE TABLESPACE`, because it would use the named directory, which holds this
    /// server's files.
    pub(crate) fn has_no_newer_tablespace(&self, copy: &Path) -> Result<(), PgError> {
        match newer_tablespace(&self.config().data_dir, copy)? {
            None => Ok(()),
            Some(newer) => Err(PgError::Unusable {
                path: copy.to_owned(),
                why: format!(
                    "the tablespace in {} was created during the copy, so the copy starts again; do not \
                     create tablespaces until \"pgctl upgrade status\" shows \"following\"",
                    newer.display()
                ),
            }),
        }
    }

    /// Moves the tablespaces of `place`, which `pg_upgrade` converted from a copy, to this server's tablespace
    /// locations.
    ///
    /// Each link is updated before its files move, so that [`Instance::remove_tablespaces_of`] finds them after an
    /// interruption.
    pub(crate) fn settle_converted_tablespaces(&self, place: &Path, major: u32) -> Result<(), PgError> {
        for space in spaces(place)? {
            let Some(home) = space.location.parent().filter(|_| space.location.ends_with(COPY)) else {
                continue;
            };
            let next = with_ending(&space.link, ".pgctl-new");
            os_account::symlink(home, &next).map_err(PgError::file("create", &next))?;
            rename(&next, &space.link)?;
            if let Some(folder) = server_folder(&space.location, major)? {
                rename(&folder, &home.join(folder.file_name().unwrap_or_default()))?;
            }
        }
        Ok(())
    }

    /// Removes the copy's subdirectories from this server's tablespace locations.
    pub(crate) fn remove_tablespaces_of_copy(&self) -> Result<(), PgError> {
        let spaces = spaces(&self.config().data_dir)?;
        spaces
            .iter()
            .try_for_each(|space| remove_tree(&space.location.join(COPY)))
    }

    /// Renames the version directories of `major` in this server's tablespaces, so that they are kept but block
    /// nothing.
    pub(crate) fn keep_tablespaces_of(&self, major: u32, ending: &str) -> Result<(), PgError> {
        for space in spaces(&self.config().data_dir)? {
            if let Some(folder) = server_folder(&space.location, major)? {
                rename(&folder, &free_name(&with_ending(&folder, ending)))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn a_tablespace_that_was_made_during_the_copy_is_noticed() {
        let dir = tempfile::tempdir().expect("a directory");
        let (data, copy, fast) = (
            dir.path().join("data"),
            dir.path().join("copy"),
            dir.path().join("fast"),
        );
        for place in [&data, &copy] {
            std::fs::create_dir_all(place.join("pg_tblspc")).expect("a folder");
        }
        let link = |place: &Path, name: &str, to: &Path| {
            symlink(to, place.join("pg_tblspc").join(name)).expect("a link");
        };
        let newer = || newer_tablespace(&data, &copy).expect("two data directories");
        assert_eq!(newer(), None);
        link(&data, "16384", &fast);
        assert_eq!(newer(), Some(fast.clone()), "the copy does not have it");
        link(&copy, "16384", &fast.join(COPY));
        assert_eq!(newer(), None);
        let slow = dir.path().join("slow");
        link(&data, "16385", &slow);
        link(&copy, "16385", &slow);
        assert_eq!(newer(), Some(slow), "the copy would write into its files");
    }
}
