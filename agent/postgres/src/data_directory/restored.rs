//! A data directory out of a repository.

use crate::{Instance, PgError};
use agent_ports::PlaceTablespace;
use std::future::Future;
use std::path::PathBuf;

/// What a copy must not have of the server that was backed up.
const LEFT_OUT: [&str; 4] = [
    "standby.signal",
    "recovery.signal",
    "postmaster.pid",
    "pgctl.pass",
];

impl Instance {
    /// Has `fill` write the files of a backup into a folder, and those of its tablespaces where it is told to, and makes that
    /// the data directory once it is complete. What had come until a failure is removed at the next try.
    ///
    /// # Errors
    /// If the data directory is not empty, a server or another job uses it, or `fill` fails.
    pub async fn take_restored<F>(
        &self,
        fill: impl FnOnce(PathBuf, PlaceTablespace) -> F + Send,
    ) -> Result<(), PgError>
    where
        F: Future<Output = Result<(), String>> + Send,
    {
        let result = self.take_restored_unnoted(fill).await;
        self.note(result)
    }

    async fn take_restored_unnoted<F>(
        &self,
        fill: impl FnOnce(PathBuf, PlaceTablespace) -> F + Send,
    ) -> Result<(), PgError>
    where
        F: Future<Output = Result<(), String>> + Send,
    {
        let _claim = self.claim("restore a backup", "restore")?;
        self.require_absent()?;
        let place = self.unfinished_place()?;
        let instance = self.clone();
        let place_tablespace: PlaceTablespace = Box::new(move |location| {
            instance
                .place_tablespace(location)
                .map_err(|error| error.to_string())
        });
        fill(place.clone(), place_tablespace)
            .await
            .map_err(|why| PgError::Unusable {
                path: place.clone(),
                why: format!("could not restore the backup: {why}"),
            })?;
        let instance = self.clone();
        let finishing = tokio::task::spawn_blocking(move || {
            for name in LEFT_OUT {
                crate::data_directory::durable_file::remove(&place.join(name))?;
            }
            instance.restore_node_files(&place)?;
            // What is in it goes to disk when the server starts: it finds that it was not shut down.
            instance.finish(&place)
        });
        finishing.await.map_err(|error| PgError::Process {
            action: "move the restored backup into place".to_owned(),
            source: std::io::Error::other(error),
        })?
    }
}
