//! Rejects a source from which a new standby would replay `CREATE TABLESPACE` for a location that it must not use.
//!
//! The WAL record has the primary's path, and its replay ignores `tablespace_map`. On a shared machine, the standby would
//! write to another server's files. If the directory is missing, the standby would not start.

use crate::replication::source::SourceTablespace;
use crate::{PgError, RemoteServers};
use agent_core::view::Upstream;
use std::path::Path;
use std::time::Duration;

const ACTION: &str = "list the tablespaces of the source server";
const SQL_TIMEOUT: Duration = Duration::from_secs(5);

/// Selects the tablespaces that may be newer than the last checkpoint or restartpoint. A shutdown checkpoint has no oldest
/// active transaction.
const IS_RECENT: &str = "age(xmin) BETWEEN 0 AND \
    (SELECT age(coalesce(nullif(oldest_active_xid::text, '0'), split_part(next_xid, ':', 2))::xid) \
     FROM pg_control_checkpoint())";

impl RemoteServers<'_> {
    /// Returns the source's external tablespaces that meet the SQL `condition`. If the source
    /// rejects the login, none are assumed: a base backup uses another role, and fails if a location is occupied.
    async fn tablespaces_where(
        self,
        from: &Upstream,
        condition: &str,
    ) -> Result<Vec<SourceTablespace>, PgError> {
        let session = match self.open_source(from).await {
            Ok(session) => session,
            Err(PgError::Connect { answered: true, .. }) => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };
        let sql = format!("{} AND {condition}", SourceTablespace::QUERY);
        let rows = session.rows(ACTION, &sql, SQL_TIMEOUT).await?;
        Ok(rows.read(SourceTablespace::from_row)?)
    }

    async fn all_tablespaces(self, from: &Upstream) -> Result<Vec<SourceTablespace>, PgError> {
        self.tablespaces_where(from, "true").await
    }

    /// Returns the locations of the source's external tablespaces.
    pub(crate) async fn source_tablespaces(self, from: &Upstream) -> Result<Vec<String>, PgError> {
        let tablespaces = self.all_tablespaces(from).await?;
        Ok(tablespaces
            .into_iter()
            .map(|tablespace| tablespace.location)
            .collect())
    }

    /// Returns whether this node keeps any tablespace at another path than the primary.
    #[must_use]
    pub fn maps_tablespaces(self) -> bool {
        self.config.tablespace_map.iter().any(|(from, to)| from != to)
    }

    /// Returns whether a copy that begins at the source's last checkpoint could create a tablespace that this node maps.
    pub(crate) async fn has_recent_mapped_tablespace(self, from: &Upstream) -> Result<bool, PgError> {
        if !self.maps_tablespaces() {
            return Ok(false);
        }
        let recent = self.tablespaces_where(from, IS_RECENT).await?;
        Ok(recent
            .iter()
            .any(|tablespace| self.is_mapped(&tablespace.location)))
    }

    /// Checks that a copy of `standby` would begin after the creation of each tablespace that this node maps. It may
    /// begin at the last restartpoint, and the standby may not have replayed all tablespaces of `primary`.
    ///
    /// # Errors
    /// [`PgError::SourceLacksTablespace`] if it would not. Also fails if a server cannot be queried.
    pub async fn check_tablespaces_of_standby(
        self,
        standby: &Upstream,
        primary: &Upstream,
    ) -> Result<(), PgError> {
        if !self.maps_tablespaces() {
            return Ok(());
        }
        let established = self
            .tablespaces_where(standby, &format!("NOT ({IS_RECENT})"))
            .await?;
        let oids = Vec::from_iter(established.iter().map(|tablespace| tablespace.oid));
        let origin = format!("the restartpoint of {}:{}", standby.host, standby.port);
        self.check_newer_tablespaces(primary, &oids, &established, origin, |location| {
            !self.is_mapped(location)
        })
        .await
    }

    /// Checks that this node can use the location of each tablespace that `primary` has and the backup `id` lacks. The
    /// backup has those in `oids`.
    ///
    /// # Errors
    /// [`PgError::SourceLacksTablespace`] if it cannot. Also fails if the primary cannot be queried.
    pub async fn check_tablespaces_of_backup(
        self,
        id: &str,
        oids: &[u32],
        primary: &Upstream,
    ) -> Result<(), PgError> {
        let is_usable = |location: &str| {
            let path = Path::new(location);
            !self.is_mapped(location) && path.is_dir() && mounts::require_mounted(path).is_ok()
        };
        self.check_newer_tablespaces(primary, oids, &[], format!("backup \"{id}\""), is_usable)
            .await
    }

    /// Checks that each tablespace of `primary` is among the `oids` which the new standby starts with, or has a location
    /// that `is_usable`. `origin` names the backup or restartpoint in error messages.
    ///
    /// No catalog shows a tablespace that was created and dropped since. So a mapped path that has a server's files on this
    /// machine must be known to have been in use throughout, by `primary` or as one of `established`.
    async fn check_newer_tablespaces(
        self,
        primary: &Upstream,
        oids: &[u32],
        established: &[SourceTablespace],
        origin: String,
        is_usable: impl Fn(&str) -> bool,
    ) -> Result<(), PgError> {
        let current = self.all_tablespaces(primary).await?;
        if let Some(newer) = current
            .iter()
            .find(|tablespace| !oids.contains(&tablespace.oid) && !is_usable(&tablespace.location))
        {
            let location = newer.location.clone();
            return Err(PgError::SourceLacksTablespace { origin, location });
        }
        let is_in_use = |path: &Path| {
            current
                .iter()
                .chain(established)
                .any(|tablespace| Path::new(&tablespace.location) == path)
        };
        for (location, local) in &self.config.tablespace_map {
            if location != local && !is_in_use(location) && may_have_server_files(location) {
                let location = location.clone();
                return Err(PgError::SourceMayCreateTablespace { origin, location });
            }
        }
        Ok(())
    }

    /// Returns whether `tablespace_map` gives this node another path for `location`.
    fn is_mapped(self, location: &str) -> bool {
        let mapped = self.config.tablespace_map.get(Path::new(location));
        mapped.is_some_and(|local| local != Path::new(location))
    }
}

/// Returns whether `location` contains a server's `PG_*` directory, or exists but is unreadable.
fn may_have_server_files(location: &Path) -> bool {
    match std::fs::read_dir(location) {
        Ok(entries) => entries
            .flatten()
            .any(|entry| entry.file_name().as_encoded_bytes().starts_with(b"PG_")),
        Err(error) => error.kind() != std::io::ErrorKind::NotFound,
    }
}
