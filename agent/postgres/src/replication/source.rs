//! Queries the *source*: the remote PostgreSQL server that this node's data directory is about to be rewound or copied
//! from. The checks run before any local data is changed.

use crate::sql::session::Session;
use crate::{PgError, RemoteServers, sql::status_query};
use agent_core::view::Upstream;
use pg_client::catalog::{SLOTS, Slot};
use pg_client::{Row, RowError};
use pg_formats::{Lsn, SystemId, TimelineHistory, TimelineId};
use std::time::{Duration, Instant};

const SQL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long one attempt waits for the source's first checkpoint after its promotion. The checkpoint continues
/// afterward, and the rewind is retried without limit.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(20);

impl RemoteServers<'_> {
    /// Checks that the server at `from` responds, and belongs to the same cluster as the local data. A rejected login
    /// counts as a response, because a base backup uses another role.
    pub async fn check_source(self, from: &Upstream) -> Result<(), PgError> {
        self.open_checked_source(from).await.map(drop)
    }

    /// Like [`RemoteServers::check_source`]. Returns the session, unless the login was rejected.
    pub(crate) async fn open_checked_source(self, from: &Upstream) -> Result<Option<Session>, PgError> {
        let session = match self.open_source(from).await {
            Ok(session) => session,
            Err(PgError::Connect { answered: true, .. }) => return Ok(None),
            Err(error) => return Err(error),
        };
        if let Some(control) = self.instance.data_directory().control_data()? {
            self.check_system_id(&session, from, control.file.system_id)
                .await?;
        }
        Ok(Some(session))
    }

    /// Returns whether `from` is a primary on `timeline`, and a standby on one of `slots` confirms all WAL that this
    /// primary has flushed so far. Waits a few seconds for the confirmation. If `slots` is empty, only the primary is
    /// checked.
    ///
    /// # Errors
    /// Fails if the source cannot be queried.
    pub async fn source_is_replicated(
        self,
        from: &Upstream,
        timeline: TimelineId,
        slots: &[String],
    ) -> Result<bool, PgError> {
        let action = "check the standbys of the source server";
        let session = self.open_source(from).await?;
        let sql = "SELECT pg_current_wal_flush_lsn() AS flushed, \
                   pg_walfile_name(pg_current_wal_flush_lsn()) AS segment WHERE NOT pg_is_in_recovery()";
        let Some(row) = session.rows(action, sql, SQL_TIMEOUT).await?.optional()? else {
            return Ok(false);
        };
        let flushed: Lsn = row.get("flushed")?;
        if status_query::timeline_of_walfile(&row.get::<String>("segment")?) != Some(timeline) {
            return Ok(false);
        }
        if slots.is_empty() {
            return Ok(true);
        }
        let confirms =
            |slot: &Slot| slots.contains(&slot.name) && slot.active && slot.restart_lsn >= Some(flushed);
        let begun = Instant::now();
        while begun.elapsed() < SQL_TIMEOUT {
            let listed = session
                .rows(action, SLOTS, SQL_TIMEOUT)
                .await?
                .read(Slot::from_row)?;
            if listed.iter().any(confirms) {
                return Ok(true);
            }
            tokio::time::sleep(POLL).await;
        }
        Ok(false)
    }

    /// Connects to the source and waits until its control file is on the timeline that it writes.
    pub(crate) async fn inspect_rewind_source(
        self,
        from: &Upstream,
        ours: SystemId,
    ) -> Result<RewindSource, PgError> {
        let session = self.open_source(from).await?;
        self.check_system_id(&session, from, ours).await?;
        let timeline = checkpointed_timeline(&session).await?;
        let history = if timeline.0 <= 1 {
            TimelineHistory {
                timeline,
                switches: Vec::new(),
            }
        } else {
            let sql = format!(
                "SELECT convert_from(pg_read_binary_file('pg_wal/{:08X}.history', 0, 16777216, false), 'UTF8')",
                timeline.0
            );
            let action = "read the history of the source's timeline";
            let content: String = session.value(action, &sql, SQL_TIMEOUT).await?;
            TimelineHistory::parse(timeline, &content)
                .ok_or_else(|| PgError::unexpected(action, "the timeline history file is corrupt"))?
        };
        let action = "check whether the source has data checksums";
        // From version 19 on, `pg_control_init` has the state at `initdb`.
        let sql = "SELECT current_setting('data_checksums') = 'on'";
        let has_checksums = session.value(action, sql, SQL_TIMEOUT).await?;
        Ok(RewindSource {
            history,
            has_checksums,
        })
    }

    /// Opens an SQL session on `from` as the rewind role.
    pub(crate) async fn open_source(self, from: &Upstream) -> Result<Session, PgError> {
        let credentials = self.instance.credentials();
        let target = self
            .upstream_target(from, &credentials.rewind_user)
            .await?
            .with("password", credentials.rewind_password.expose())
            .with("dbname", self.instance.sessions().database())
            .with("application_name", "pgctl-agent");
        let to = format!("{}:{}", from.host, from.port);
        // A source cluster can use a key type that only OpenSSL supports. pg_basebackup then verifies the server.
        self.instance
            .sessions()
            .open_remote(target, to, SQL_TIMEOUT, from.outside)
            .await
    }

    /// Fails unless the source has the system identifier `ours`.
    async fn check_system_id(
        self,
        session: &Session,
        from: &Upstream,
        ours: SystemId,
    ) -> Result<(), PgError> {
        let sql = "SELECT system_identifier FROM pg_control_system()";
        let action = "read the system identifier of the source server";
        let theirs: SystemId = session.value(action, sql, SQL_TIMEOUT).await?;
        if theirs == ours {
            return Ok(());
        }
        Err(PgError::Unusable {
            path: self.config.data_dir.clone(),
            why: format!(
                "the directory belongs to a different database cluster: its system identifier is \
                 {ours}, but the server at {}:{} has {theirs}; check the addresses of the members",
                from.host, from.port
            ),
        })
    }
}

/// The facts that a rewind needs about its source.
pub(crate) struct RewindSource {
    pub(crate) history: TimelineHistory,
    pub(crate) has_checksums: bool,
}

/// A tablespace that the source has outside its data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SourceTablespace {
    pub(crate) oid: u32,
    pub(crate) location: String,
}

impl SourceTablespace {
    /// Lists them. A caller can append further conditions, and an order.
    pub(crate) const QUERY: &str = "SELECT oid, pg_tablespace_location(oid) AS location FROM pg_tablespace \
        WHERE pg_tablespace_location(oid) LIKE '/%'";

    pub(crate) fn from_row(row: &Row) -> Result<SourceTablespace, RowError> {
        Ok(SourceTablespace {
            oid: row.get("oid")?,
            location: row.get("location")?,
        })
    }
}

/// Returns the source's timeline, once its control file records the timeline that it is writing.
async fn checkpointed_timeline(session: &Session) -> Result<TimelineId, PgError> {
    let action = "wait for the source's first checkpoint on its timeline";
    let sql = "SELECT timeline_id, \
               CASE WHEN NOT pg_is_in_recovery() THEN pg_walfile_name(pg_current_wal_lsn()) END AS segment, \
               current_setting('server_version_num')::int >= 150000 AS may_checkpoint FROM pg_control_checkpoint()";
    let begun = Instant::now();
    let mut checkpoint_requested = false;
    loop {
        let row = session.rows(action, sql, SQL_TIMEOUT).await?.one()?;
        let recorded: TimelineId = row.get("timeline_id")?;
        let segment: Option<String> = row.get("segment")?;
        let written = segment.as_deref().and_then(status_query::timeline_of_walfile);
        if written.is_none_or(|written| written == recorded) {
            return Ok(recorded);
        }
        // From version 15 on, the rewind role can request the checkpoint. On older versions, wait for the server's own.
        if row.get::<bool>("may_checkpoint")? && !checkpoint_requested {
            checkpoint_requested = true;
            session.execute(action, "CHECKPOINT", CHECKPOINT_TIMEOUT).await?;
            continue;
        }
        if begun.elapsed() > CHECKPOINT_TIMEOUT {
            let why = "run CHECKPOINT on the source, then try again".to_owned();
            return Err(PgError::Deadline {
                action,
                after: CHECKPOINT_TIMEOUT,
                why,
            });
        }
        tokio::time::sleep(POLL).await;
    }
}
