//! Creates the data directory from a backup in a repository.

use crate::data_directory::initdb::UNFINISHED;
use crate::{Instance, PgError};
use agent_ports::{PlaceTablespace, RestorePlace};
use std::future::Future;
use std::path::PathBuf;

/// Files of the backed-up server that a restored copy must not keep.
const LEFT_OUT: [&str; 4] = [
    "standby.signal",
    "recovery.signal",
    "postmaster.pid",
    "pgctl.pass",
];

/// The `repository` crate keeps this file in the directory until the restore is complete.
const RESTORING: &str = "pgctl.restoring";

impl Instance {
    fn interrupted_restore(&self) -> Option<PathBuf> {
        let place = self.config().beside(UNFINISHED);
        (place.join(RESTORING).is_file() && !place.join("global/pg_control").exists()).then_some(place)
    }

    /// The data directory that was set aside last, with its suffix.
    pub(crate) fn newest_aside(&self) -> Option<(PathBuf, String)> {
        let siblings = std::fs::read_dir(self.config().data_dir.parent()?)
            .ok()?
            .flatten();
        let aside = siblings.filter_map(|entry| {
            let suffix = self.ending_of(&entry.path())?;
            let time = [".diverged-", ".before-restore-"]
                .iter()
                .find_map(|kind| suffix.strip_prefix(kind))?;
            Some((time.to_owned(), entry.path(), suffix))
        });
        aside.max().map(|(_, path, suffix)| (path, suffix))
    }

    /// Lets `fill` write a backup's files to the staging directory and the tablespace locations, and then installs the
    /// result as the data directory. The next call continues an interrupted restore.
    ///
    /// # Errors
    ///
    /// Fails if the data directory is not empty, if a server or job is using it, or if `fill` fails.
    pub async fn take_restored<F>(&self, fill: impl FnOnce(RestorePlace) -> F + Send) -> Result<(), PgError>
    where
        F: Future<Output = Result<(), String>> + Send,
    {
        let result = self.take_restored_unnoted(fill).await;
        self.note(result)
    }

    async fn take_restored_unnoted<F>(
        &self,
        fill: impl FnOnce(RestorePlace) -> F + Send,
    ) -> Result<(), PgError>
    where
        F: Future<Output = Result<(), String>> + Send,
    {
        let _claim = self.claim("restore a backup", "restore")?;
        self.require_absent()?;
        let interrupted = self.interrupted_restore();
        let resumes = interrupted.is_some();
        let place = match interrupted {
            Some(place) => place,
            None => self.unfinished_place()?,
        };
        let instance = self.clone();
        let place_tablespace: PlaceTablespace = Box::new(move |location| {
            instance
                .place_tablespace(location, resumes)
                .map_err(|error| error.to_string())
        });
        fill(RestorePlace {
            into: place.clone(),
            place_tablespace,
            previous: self.newest_aside(),
        })
        .await
        .map_err(|why| PgError::Unusable {
            path: place.clone(),
            why: format!("could not restore the backup: {why}"),
        })?;
        let instance = self.clone();
        let finishing = tokio::task::spawn_blocking(move || {
            crate::data_directory::control_file::check_copy(&place)?;
            for name in LEFT_OUT {
                crate::data_directory::durable_file::remove(&place.join(name))?;
            }
            instance.restore_node_files(&place)?;
            // The files need no fsync here. The server flushes them at its start, because it finds that it was not shut
            // down cleanly.
            instance.finish(&place)
        });
        finishing.await.map_err(|error| PgError::Process {
            action: "move the restored backup into place".to_owned(),
            source: std::io::Error::other(error),
        })?
    }
}
