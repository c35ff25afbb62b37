//! Checks that a remote server can be copied, and determines what the copy would contain. Changes nothing.
//!
//! The server is inspected in an SQL session as the *rewind role*, the agents' role that may read its files. The copy
//! itself uses the replication role, so a rejected rewind role only leaves the capacity and the sizes unknown.

use crate::replication::source::SourceTablespace;
use crate::replication::walsender::{self, WalSenderError, Walsender};
use crate::sql::session::Session;
use crate::{PgError, RemoteServers, sql_literal};
use agent_core::view::Upstream;
use std::path::PathBuf;
use std::time::Duration;
use tokio_postgres::error::SqlState;

const ACTION: &str = "inspect the source server";
const SQL_TIMEOUT: Duration = Duration::from_secs(5);
/// `pg_basebackup` uses one WAL sender for the files and one for the WAL.
const SENDERS_PER_COPY: i64 = 2;

/// What a copy of a server contains. A size in bytes is `None` if the server did not report it in time.
#[derive(Debug, Clone)]
pub struct SourceContent {
    pub(crate) base_bytes: Option<u64>,
    /// The location and size of each external tablespace.
    pub(crate) tablespaces: Vec<(PathBuf, Option<u64>)>,
}

/// The WAL senders and replication slots that a server has left once this node's standby has stopped.
#[derive(Debug, Clone, Copy)]
struct Capacity {
    senders: i64,
    slots: i64,
}

impl Capacity {
    fn shortage(self) -> Option<String> {
        if self.senders < SENDERS_PER_COPY {
            return Some(format!(
                "a copy needs {SENDERS_PER_COPY} WAL senders, but {} would be free; disconnect other \
                 replication clients, or raise max_wal_senders",
                self.senders
            ));
        }
        (self.slots < 1).then(|| {
            "a copy needs a replication slot, but none is free; drop an unused slot, or raise \
             max_replication_slots"
                .to_owned()
        })
    }
}

/// A server that belongs to this cluster, has this node's major version, and lets it replicate.
pub struct InspectedSource {
    address: String,
    major: u32,
    /// `None` if the server rejects the rewind role, which a copy does not need.
    session: Option<(Session, Capacity)>,
}

impl InspectedSource {
    /// Checks that the server can serve a base backup now.
    ///
    /// # Errors
    /// [`PgError::CopySource`] if it lacks WAL senders or a replication slot.
    pub fn require_capacity(&self) -> Result<(), PgError> {
        let shortage = self.session.as_ref().and_then(|(_, free)| free.shortage());
        let to = self.address.clone();
        shortage.map_or(Ok(()), |why| Err(PgError::CopySource { to, why }))
    }

    /// Returns what a copy would contain, or `None` if the server rejects the rewind role.
    ///
    /// # Errors
    /// Fails if the tablespaces cannot be listed.
    pub async fn content(&self) -> Result<Option<SourceContent>, PgError> {
        let Some((session, _)) = &self.session else {
            return Ok(None);
        };
        let sql = format!("{} ORDER BY oid", SourceTablespace::QUERY);
        let listed = session
            .rows(ACTION, &sql, SQL_TIMEOUT)
            .await?
            .read(SourceTablespace::from_row)?;
        let base_bytes = relation_bytes(session, "SELECT 'base'").await;
        // Once a measurement has failed, the remaining ones are skipped.
        let (mut tablespaces, mut is_measurable) = (Vec::new(), base_bytes.is_some());
        for SourceTablespace { oid, location } in listed {
            let version_dirs = format!(
                "SELECT {link} || name FROM pg_ls_dir({link}, true, false) AS name WHERE name ~ '^PG_{}_[0-9]+$'",
                self.major,
                link = sql_literal(&format!("pg_tblspc/{oid}/"))
            );
            let bytes = match is_measurable {
                true => relation_bytes(session, &version_dirs).await,
                false => None,
            };
            is_measurable = bytes.is_some();
            tablespaces.push((location.into(), bytes));
        }
        Ok(Some(SourceContent {
            base_bytes,
            tablespaces,
        }))
    }
}

/// Adds up the relations of the databases in the directories that the query `roots` returns. Like a copy, it omits
/// temporary and unlogged ones.
async fn relation_bytes(session: &Session, roots: &str) -> Option<u64> {
    let sql = format!(
        "SELECT coalesce(sum(bytes), 0) FROM (SELECT sum(size) AS bytes \
         FROM (SELECT root || '/' || name AS dir FROM ({roots} OFFSET 0) AS roots (root), \
               pg_ls_dir(root, true, false) AS name WHERE name ~ '^[0-9]+$' OFFSET 0) AS databases, \
         pg_ls_dir(dir, true, false) AS file, pg_stat_file(dir || '/' || file, true) WHERE file ~ '^[0-9]' \
         GROUP BY dir, substring(file FROM '^[0-9]+') HAVING NOT bool_or(file ~ '_init$')) AS relations"
    );
    let measured = session.value::<u64>(ACTION, &sql, SQL_TIMEOUT).await;
    let log =
        |error: &PgError| tracing::info!(%error, "assuming that the source has the size of this node's data");
    measured.inspect_err(log).ok()
}

/// Reads the major version and the free capacity. `standby` is the `application_name` of this node's standby.
async fn read_settings(session: &Session, standby: &str) -> Result<(u32, Capacity), PgError> {
    let sql = format!(
        "SELECT current_setting('server_version_num')::int / 10000 AS major, current_setting('max_wal_senders')::int - \
         (SELECT count(*) FROM pg_stat_replication WHERE application_name NOT IN ({}, {})) AS free_senders, \
         current_setting('max_replication_slots')::int - (SELECT count(*) FROM pg_replication_slots) AS free_slots",
        sql_literal(standby),
        sql_literal(walsender::APPLICATION_NAME)
    );
    let row = session.rows(ACTION, &sql, SQL_TIMEOUT).await?.one()?;
    let capacity = Capacity {
        senders: row.get("free_senders")?,
        slots: row.get("free_slots")?,
    };
    Ok((row.get("major")?, capacity))
}

/// Returns whether a copy can succeed although a replication connection to `from` has failed with `error`. `free` is
/// the server's capacity, or `None` if it has rejected the SQL session.
fn is_tolerable(error: &WalSenderError, from: &Upstream, free: Option<Capacity>) -> bool {
    match error {
        // This node's standby may occupy the last WAL sender.
        WalSenderError::Rejected { sqlstate, .. } => {
            sqlstate.as_str() == SqlState::TOO_MANY_CONNECTIONS.code()
                && free.is_some_and(|free| free.senders > 0)
        }
        // A server `outside` this cluster has responded, but can use a TLS key type that only `pg_basebackup` supports.
        WalSenderError::NoResponse(_) => from.outside && free.is_none(),
    }
}

impl RemoteServers<'_> {
    /// Logs in to `from` as a copy and a standby would.
    ///
    /// # Errors
    /// Fails if it is unreachable, rejects the replication role, or has another system identifier or major version.
    pub async fn inspect_copy_source(self, from: &Upstream) -> Result<InspectedSource, PgError> {
        let (address, major) = (format!("{}:{}", from.host, from.port), self.instance.major());
        let unusable = |why: String| PgError::CopySource {
            to: address.clone(),
            why,
        };
        let session = match self.open_checked_source(from).await? {
            Some(session) => {
                let (theirs, capacity) = read_settings(&session, &from.application_name).await?;
                if theirs != major {
                    return Err(unusable(format!(
                        "it runs PostgreSQL {theirs}, but this node has version {major}; set \"bin_dir\" to \
                         the binaries of version {theirs}"
                    )));
                }
                Some((session, capacity))
            }
            None => None,
        };
        let credentials = self.instance.credentials();
        let role = &credentials.replication_user;
        let free = session.as_ref().map(|(_, free)| *free);
        let target = self.upstream_target(from, role).await?;
        match Walsender::connect(target, credentials.replication_password.expose()).await {
            Ok(connection) => connection.close().await,
            Err(error) if is_tolerable(&error, from, free) => {}
            Err(error) => {
                return Err(unusable(format!(
                    "could not open a replication connection as role \"{role}\": {error}; check that role, \
                     pg_hba.conf and max_wal_senders on that server"
                )));
            }
        }
        Ok(InspectedSource {
            address,
            major,
            session,
        })
    }
}
