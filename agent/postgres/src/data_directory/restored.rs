//! Creates the data directory from a backup in a backup repository.
//!
//! The caller writes the files into a staging directory next to the data directory. This module prepares that
//! directory, and renames it into place when the restore is complete.

use crate::data_directory::initdb::STAGING_SUFFIX;
use crate::data_directory::tablespaces::StagedFiles;
use crate::{DataDirectory, PgError};
use agent_ports::{PortError, RestoreDestination, TablespaceDirFactory};
use pg_formats::lock_file::LOCK_FILE;
use std::future::Future;
use std::path::PathBuf;

/// Files of the backed-up server that a restored copy must not keep.
const REMOVED_FILES: [&str; 4] = ["standby.signal", "recovery.signal", LOCK_FILE, "pgctl.pass"];

/// The `repository` crate keeps this file in the directory until the restore is complete.
const RESTORING_FILE: &str = "pgctl.restoring";

impl DataDirectory<'_> {
    /// Returns the staging directory if it holds an unfinished restore that can be resumed.
    fn interrupted_restore(self) -> Option<PathBuf> {
        let staging_dir = self.config.sibling_path(STAGING_SUFFIX);
        (staging_dir.join(RESTORING_FILE).is_file() && !staging_dir.join("global/pg_control").exists())
            .then_some(staging_dir)
    }

    /// Returns the old data directory that was most recently set aside (renamed), and the suffix of its name.
    pub(crate) fn newest_aside(self) -> Option<(PathBuf, String)> {
        let siblings = std::fs::read_dir(self.config.data_dir.parent()?).ok()?.flatten();
        let candidates = siblings.filter_map(|entry| {
            let suffix = self.instance.tablespaces().suffix_of(&entry.path())?;
            let time = [".diverged-", ".before-restore-"]
                .iter()
                .find_map(|kind| suffix.strip_prefix(kind))?;
            Some((time.to_owned(), entry.path(), suffix))
        });
        candidates.max().map(|(_, path, suffix)| (path, suffix))
    }

    /// Lets `fill` write a backup's files to the staging directory and the tablespace locations, and then installs the
    /// result as the data directory. The next call continues an interrupted restore.
    ///
    /// # Errors
    ///
    /// Fails if the data directory is not empty, if a server or job is using it, or if `fill` fails.
    pub async fn restore_with<F>(
        self,
        fill: impl FnOnce(RestoreDestination) -> F + Send,
    ) -> Result<(), PgError>
    where
        F: Future<Output = Result<(), PortError>> + Send,
    {
        let result = self.restore_with_inner(fill).await;
        self.record_result(result)
    }

    async fn restore_with_inner<F>(
        self,
        fill: impl FnOnce(RestoreDestination) -> F + Send,
    ) -> Result<(), PgError>
    where
        F: Future<Output = Result<(), PortError>> + Send,
    {
        let _claim = self.claim("restore a backup", "restore")?;
        self.require_absent()?;
        let interrupted = self.interrupted_restore();
        let existing = match interrupted {
            Some(_) => StagedFiles::Keep,
            None => StagedFiles::Discard,
        };
        let staging_dir = match interrupted {
            Some(staging_dir) => staging_dir,
            None => self.create_staging_dir()?,
        };
        let instance = self.instance.clone();
        let place_tablespace: TablespaceDirFactory = Box::new(move |location| {
            instance
                .tablespaces()
                .stage_tablespace(location, existing)
                .map_err(PortError::retry)
        });
        fill(RestoreDestination {
            target_dir: staging_dir.clone(),
            create_tablespace_dir: place_tablespace,
            previous: self.newest_aside(),
        })
        .await
        .map_err(|why| PgError::Unusable {
            path: staging_dir.clone(),
            why: format!("could not restore the backup: {why}"),
        })?;
        let instance = self.instance.clone();
        let task = tokio::task::spawn_blocking(move || {
            crate::data_directory::control_file::check_copy(&staging_dir)?;
            for name in REMOVED_FILES {
                crate::data_directory::durable_file::remove(&staging_dir.join(name))?;
            }
            instance.data_directory().restore_node_files(&staging_dir)?;
            // The files need no fsync here. The server flushes them at its start, because it finds that it was not shut
            // down cleanly.
            instance.data_directory().install_data_dir(&staging_dir)
        });
        task.await.map_err(|error| PgError::Process {
            action: "move the restored backup into place".to_owned(),
            source: std::io::Error::other(error),
        })?
    }
}
