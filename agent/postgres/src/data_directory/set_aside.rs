//! Sets a data directory aside: renames it with a timestamped suffix, so that it can be replaced without losing data.
//!
//! This happens before a node is reinitialized (`.diverged-TIME`) and before an in-place restore
//! (`.before-restore-TIME`). The old directory can later be moved back or deleted on request. A parameter named `aside`
//! is the path of the renamed directory.

use crate::data_directory::data_dir::DataDirCondition;
use crate::data_directory::directories::{remove_tree, unused_path, utc_stamp};
use crate::data_directory::tablespaces::{list_tablespaces, set_aside_version_dir};
use crate::processes::binaries::data_version;
use crate::{DataDirectory, PgError, data_directory::durable_file, data_directory::rewind};
use std::path::{Path, PathBuf};

/// The file in the state directory that names an old data directory until it is completely deleted.
const DELETING_FILE: &str = "delete.unfinished";

impl DataDirectory<'_> {
    /// Renames the data directory to `<data_dir>.diverged-<UTC time>`, and its tablespace directories likewise. Writes
    /// `why` to a note in it, and returns the new path. Nothing is deleted.
    ///
    /// # Errors
    ///
    /// Fails if a server or job is using the directory, if it does not exist, or if the rename fails.
    pub fn set_data_aside(self, why: &str) -> Result<PathBuf, PgError> {
        let _claim = self.claim("set the data directory aside", "setting data aside")?;
        let new_path = unused_path(
            &self
                .config
                .sibling_path(&format!(".diverged-{}", utc_stamp(agent_ports::wall_time::now()))),
        );
        self.save_node_files(self.config.data_dir.as_path())?;
        self.instance.tablespaces().move_aside(&new_path)?;
        let note = new_path.join("pgctl-set-aside.txt");
        let why = format!(
            "{why}\nIts tablespace directories were renamed in the same way. Remove the suffixes before \
             starting a server on it.\n"
        );
        if let Err(error) = durable_file::replace(&note, &why, 0o600) {
            tracing::warn!(%error, "could not write the explanation file in the data directory that was set aside");
        }
        rewind::clear_rewind_marker(&self.config.state_dir)?;
        self.data_dir_replaced();
        Ok(new_path)
    }

    /// Checks that the data directory, if there is one, belongs to the binaries' major version. Otherwise `node.toml`
    /// may be wrong, and the directory may not be this node's data.
    pub(crate) fn check_replaceable(self) -> Result<(), PgError> {
        let path = &self.config.data_dir;
        match self.instance.observer().condition() {
            DataDirCondition::Unusable(why) if data_version(path) != Some(self.instance.major()) => {
                Err(PgError::Unusable {
                    path: path.clone(),
                    why,
                })
            }
            _ => Ok(()),
        }
    }

    /// Marks a directory returned by `DataDirectory::set_data_aside` for deletion by `DataDirectory::finish_deletion`.
    ///
    /// # Errors
    /// Fails if the marker cannot be written.
    pub fn schedule_deletion(self, aside: &Path) -> Result<(), PgError> {
        durable_file::write_private(
            &self.config.state_dir.join(DELETING_FILE),
            &aside.display().to_string(),
        )
    }

    /// Deletes the marked directory, if any, and its tablespaces. If the deletion is interrupted, the next base backup
    /// completes it.
    ///
    /// # Errors
    /// Fails if a file cannot be removed.
    pub fn finish_deletion(self) -> Result<(), PgError> {
        let marker = self.config.state_dir.join(DELETING_FILE);
        let aside = match std::fs::read_to_string(&marker) {
            Ok(text) => PathBuf::from(text),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(PgError::file("read", &marker)(error)),
        };
        // A partially written marker must not select another directory.
        if let Some(suffix) = self
            .instance
            .tablespaces()
            .suffix_of(&aside)
            .filter(|suffix| suffix.starts_with(".diverged-"))
        {
            for tablespace in list_tablespaces(&aside)? {
                if let Some(directory) =
                    set_aside_version_dir(&tablespace.location, self.instance.major(), &suffix)?
                {
                    remove_tree(&directory)?;
                }
            }
            remove_tree(&aside)?;
        }
        durable_file::remove_private(&marker)
    }
}

impl DataDirectory<'_> {
    /// Returns an unused path for the data directory that a restore sets aside.
    #[must_use]
    pub fn pre_restore_path(self) -> PathBuf {
        let stamp = utc_stamp(agent_ports::wall_time::now());
        unused_path(&self.config.sibling_path(&format!(".before-restore-{stamp}")))
    }

    /// Moves the data directory to `aside`, so that a backup can be restored. If `aside` already exists, removes the
    /// data that was restored since.
    ///
    /// # Errors
    ///
    /// Fails if a server or job is using the data directory, or on an I/O error.
    pub fn clear_for_restore(self, aside: &Path) -> Result<(), PgError> {
        let _claim = self.claim("set the data directory aside", "setting data aside")?;
        let data_dir = &self.config.data_dir;
        self.instance.tablespaces().finish_setting_aside()?;
        if aside.exists() {
            self.save_node_files(aside)?;
            self.instance
                .tablespaces()
                .remove_restored_tablespaces(Some(aside))?;
            remove_tree(data_dir)?;
        } else if data_dir.exists() {
            self.save_node_files(data_dir)?;
            self.instance.tablespaces().move_aside(aside)?;
        }
        durable_file::sync_parent(data_dir)?;
        self.data_dir_replaced();
        Ok(())
    }

    /// Returns whether the data directory exists and is not empty.
    #[must_use]
    pub fn has_data(self) -> bool {
        self.instance.observer().condition() != DataDirCondition::Absent
    }

    /// Removes a restored data directory on a node that had none before.
    ///
    /// # Errors
    ///
    /// Fails if a server or job is using it, or on an I/O error.
    pub fn remove_restored(self) -> Result<(), PgError> {
        let _claim = self.claim("remove the restored data", "removing data")?;
        self.instance.tablespaces().remove_restored_tablespaces(None)?;
        remove_tree(&self.config.data_dir)?;
        self.data_dir_replaced();
        Ok(())
    }

    /// Replaces the restored data directory with `aside`. Safe to repeat after an interruption.
    ///
    /// # Errors
    ///
    /// Fails if a server or job is using the data directory, or on an I/O error.
    pub fn move_back(self, aside: &Path) -> Result<(), PgError> {
        let _claim = self.claim("move the old data directory back", "putting data back")?;
        let data_dir = &self.config.data_dir;
        // If `aside` no longer exists, it has already been moved back.
        if aside.exists() {
            self.instance.tablespaces().finish_setting_aside()?;
            self.instance
                .tablespaces()
                .remove_restored_tablespaces(Some(aside))?;
            self.instance.tablespaces().move_tablespaces_back(aside)?;
            remove_tree(data_dir)?;
            os_account::managed::rename(aside, data_dir).map_err(PgError::file("rename", aside))?;
            durable_file::sync_parent(data_dir)?;
        }
        self.discard_saved_node_files()?;
        self.data_dir_replaced();
        Ok(())
    }
}
