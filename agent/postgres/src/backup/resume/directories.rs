//! Gives an unfinished copy the directory tree of the *source*, the running server that is being copied, and lists the
//! files to copy. Files that do not belong in a base backup are omitted.

use super::source::Entry;
use super::{ACTION, Transfer};
use crate::{Instance, PgError};
use pg_formats::backup_exclusions::{is_emptied, is_omitted};
use std::collections::HashSet;
use std::path::Path;

/// The control file, which is copied last.
const CONTROL_FILE: &str = "global/pg_control";
/// The prefix of a Unix-domain socket and its lock file. A listing through SQL does not show that a file is a socket.
const SOCKET_PREFIX: &str = ".s.PGSQL.";

impl Transfer {
    /// Gives the copy the source's top-level directories, removes its other top-level entries, and empties its
    /// `pg_wal`.
    pub(super) async fn prepare_top_level(&self) -> Result<(), PgError> {
        // `mirror` removes from a local directory whatever is not in the given list, and creates the listed
        // subdirectories. The empty path is the data directory itself.
        self.local.mirror(String::new(), self.list("").await?).await?;
        self.local.mirror("pg_wal".to_owned(), Vec::new()).await
    }

    /// Links the tablespaces, creates the source's directories, removes what the source does not have, and returns the
    /// source's files.
    pub(super) async fn mirror_directories(
        &self,
        instance: &Instance,
        dir: &Path,
    ) -> Result<Vec<Entry>, PgError> {
        let tablespaces = self.source.tablespaces().await?;
        let links: Vec<String> = tablespaces
            .iter()
            .map(|tablespace| format!("pg_tblspc/{}", tablespace.oid))
            .collect();
        let (dir, linked) = (dir.to_owned(), tablespaces.clone());
        instance
            .run_blocking(move |instance| instance.tablespaces().link_tablespaces(&dir, &linked))
            .await?;
        // Walk the source's tree, starting at the top-level directory.
        let (mut files, mut directories) = (Vec::new(), vec![String::new()]);
        while let Some(directory) = directories.pop() {
            let mut entries = self.list(&directory).await?;
            if links.contains(&directory) {
                // A tablespace's location can also hold other servers' data, and data that was set aside.
                let version_prefix = format!("PG_{}_", instance.major());
                let is_version = |rest: &str| rest.bytes().all(|byte| byte.is_ascii_digit());
                entries.retain(|entry| entry.name().strip_prefix(&version_prefix).is_some_and(is_version));
            }
            // Skip `pg_wal`, because segments are being copied into it concurrently.
            if directory != "pg_wal" {
                self.local.mirror(directory, entries.clone()).await?;
            }
            for entry in entries {
                match entry.is_directory {
                    true => directories.push(entry.path),
                    false => files.push(entry),
                }
            }
        }
        if self.source.tablespaces().await? != tablespaces {
            return Err(PgError::unexpected(
                ACTION,
                "a tablespace was created or dropped meanwhile",
            ));
        }
        Ok(files)
    }

    /// The entries of a directory that belong in a base backup.
    async fn list(&self, directory: &str) -> Result<Vec<Entry>, PgError> {
        if is_emptied(directory) {
            return Ok(Vec::new());
        }
        let mut entries = self.source.list(directory).await?;
        let names: HashSet<String> = entries.iter().map(|entry| entry.name().to_owned()).collect();
        entries.retain(|entry| {
            entry.path != CONTROL_FILE
                && !entry.name().starts_with(SOCKET_PREFIX)
                && !is_omitted(&entry.path, |name| names.contains(name))
        });
        Ok(entries)
    }
}
