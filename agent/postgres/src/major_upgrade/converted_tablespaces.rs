//! Handles tablespaces when `pg_upgrade` converts a local copy of the data directory while the old server keeps
//! running.
//!
//! A tablespace location contains one *version directory* per major version, such as `PG_15_202209061`. The copy has
//! the same version as the running server, so it uses a subdirectory of each location. After the conversion, the new
//! version directories are moved up into the locations themselves.

use crate::data_directory::directories::{remove_tree, unused_path};
use crate::data_directory::tablespaces::{Tablespace, list_tablespaces, rename, version_dir, with_suffix};
use crate::{PgError, Tablespaces};
use std::path::{Path, PathBuf};

/// The copy's subdirectory in each tablespace location.
const COPY_SUBDIR: &str = "pgctl-upgrade-copy";

/// Returns the location of a tablespace that was created in `data_dir` after the copy began. Such a tablespace has no
/// separate directory in `copy`.
fn newer_tablespace(data_dir: &Path, copy: &Path) -> Result<Option<PathBuf>, PgError> {
    let copied = list_tablespaces(copy)?;
    let has_separate_copy = |tablespace: &Tablespace| {
        let name = tablespace.link.file_name();
        let found = copied.iter().find(|copied| copied.link.file_name() == name);
        found.is_some_and(|copied| copied.location == tablespace.location.join(COPY_SUBDIR))
    };
    let newer = list_tablespaces(data_dir)?
        .into_iter()
        .find(|tablespace| !has_separate_copy(tablespace));
    Ok(newer.map(|tablespace| tablespace.location))
}

impl Tablespaces<'_> {
    /// Returns the `pg_basebackup` arguments that put a local copy's tablespaces in subdirectories of this server's.
    pub(crate) fn map_tablespaces_of_copy(self) -> Result<Vec<String>, PgError> {
        // An unescaped `=` would end the first path.
        let text = |path: &Path| path.display().to_string().replace('=', "\\=");
        let tablespaces = list_tablespaces(&self.config.data_dir)?;
        let mapped = tablespaces.iter().map(|tablespace| {
            let copy = tablespace.location.join(COPY_SUBDIR);
            format!(
                "--tablespace-mapping={}={}",
                text(&tablespace.location),
                text(&copy)
            )
        });
        Ok(mapped.collect())
    }

    /// Fails if a tablespace was created since the copy began. Call this once the copy's recovery target is fixed.
    ///
    /// The copy must not replay `CREATE TABLESPACE`, because it would use the named directory, which holds this
    /// server's files.
    pub(crate) fn require_no_newer_tablespace(self, copy: &Path) -> Result<(), PgError> {
        match newer_tablespace(&self.config.data_dir, copy)? {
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

    /// Moves the tablespaces of `converted_dir`, which `pg_upgrade` converted from a copy, to this server's tablespace
    /// locations.
    ///
    /// Each link is updated before its files move, so that [`Tablespaces::remove_tablespaces_of`] finds them after an
    /// interruption.
    pub(crate) fn install_converted_tablespaces(
        self,
        converted_dir: &Path,
        major: u32,
    ) -> Result<(), PgError> {
        for tablespace in list_tablespaces(converted_dir)? {
            let Some(location) = tablespace
                .location
                .parent()
                .filter(|_| tablespace.location.ends_with(COPY_SUBDIR))
            else {
                continue;
            };
            let new_link = with_suffix(&tablespace.link, ".pgctl-new");
            os_account::symlink(location, &new_link).map_err(PgError::file("create", &new_link))?;
            rename(&new_link, &tablespace.link)?;
            if let Some(dir) = version_dir(&tablespace.location, major)? {
                rename(&dir, &location.join(dir.file_name().unwrap_or_default()))?;
            }
        }
        Ok(())
    }

    /// Removes the copy's subdirectories from this server's tablespace locations.
    pub(crate) fn remove_tablespaces_of_copy(self) -> Result<(), PgError> {
        let tablespaces = list_tablespaces(&self.config.data_dir)?;
        tablespaces
            .iter()
            .try_for_each(|tablespace| remove_tree(&tablespace.location.join(COPY_SUBDIR)))
    }

    /// Renames the version directories of `major` in this server's tablespaces, so that they are kept but block
    /// nothing.
    pub(crate) fn set_aside_tablespaces_of(self, major: u32, suffix: &str) -> Result<(), PgError> {
        for tablespace in list_tablespaces(&self.config.data_dir)? {
            if let Some(dir) = version_dir(&tablespace.location, major)? {
                rename(&dir, &unused_path(&with_suffix(&dir, suffix)))?;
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
    fn detects_tablespace_created_during_the_copy() {
        let dir = tempfile::tempdir().expect("a directory");
        let (data, copy, fast) = (
            dir.path().join("data"),
            dir.path().join("copy"),
            dir.path().join("fast"),
        );
        for data_path in [&data, &copy] {
            std::fs::create_dir_all(data_path.join("pg_tblspc")).expect("the directory can be created");
        }
        let link = |data_path: &Path, name: &str, to: &Path| {
            symlink(to, data_path.join("pg_tblspc").join(name)).expect("a link");
        };
        let newer = || newer_tablespace(&data, &copy).expect("both data directories are readable");
        assert_eq!(newer(), None);
        link(&data, "16384", &fast);
        assert_eq!(
            newer(),
            Some(fast.clone()),
            "a tablespace that the copy lacks must be detected"
        );
        link(&copy, "16384", &fast.join(COPY_SUBDIR));
        assert_eq!(newer(), None);
        let slow = dir.path().join("slow");
        link(&data, "16385", &slow);
        link(&copy, "16385", &slow);
        assert_eq!(
            newer(),
            Some(slow),
            "a tablespace that the copy shares with the server must be detected"
        );
    }
}
