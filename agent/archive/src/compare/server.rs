//! The sessions that one comparison opens on one server (see the parent module), and the watchdog that cancels them as
//! soon as they block another process.
//!
//! A `Session` runs plain queries, and a `Reader` keeps one snapshot. The *pin* is the primary's open transaction that
//! keeps the snapshot's row versions from being removed. The *anchor* is the replica's transaction whose exported
//! snapshot file is rewritten to import the primary's.

use super::snapshot::Snapshot;
use super::{CompareError, role};
use crate::Archive;
use crate::error::FileError;
use crate::local_server::{self, MAINTENANCE_DATABASE};
use agent_core::cluster::COMPARE_ROLE;
use pg_client::settings::Group;
use pg_client::{Client, FromText, Rows, Target};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::oneshot;

const WATCH_INTERVAL: Duration = Duration::from_millis(20);
/// `DROP DATABASE` and `CREATE DATABASE` wait five seconds for sessions to end, without a wait event. So the locks are
/// also read after this many intervals without any waiter.
const INTERVALS_PER_LOCK_CHECK: u32 = 25;

/// The wait events of a replay that waits for a session.
const CONFLICTS: &str = "'RecoveryConflictSnapshot', 'RecoveryConflictTablespace'";
/// The settings of all sessions, besides the usual overrides.
const SETTINGS: [&str; 8] = [
    "row_security=off",
    "synchronous_commit=off",
    "lock_timeout=250ms",
    "max_parallel_workers_per_gather=0",
    "constraint_exclusion=off",
    "enable_tidscan=on",
    "maintenance_work_mem=64MB",
    "client_min_messages=error",
];

/// Applies a setting that only newer minor versions have, and returns the version.
const NEWER_SETTINGS: &str = "SELECT current_setting('server_version_num') AS version, \
     count(set_config(name, 'view, foreign-table', false)) AS applied \
     FROM pg_settings WHERE name = 'restrict_nonsystem_relation_kind'";

/// A server on this machine.
#[derive(Clone)]
pub(crate) struct Server {
    target: Target,
    data_dir: PathBuf,
    pub(super) major: u32,
    /// The `application_name`, by which the watchdog finds the sessions.
    name: String,
}

impl Server {
    /// The server ends a snapshot that is unused for `idle_limit`, in case this agent hangs.
    pub(crate) fn new(target: Target, data_dir: &Path, idle_limit: Duration) -> Result<Server, CompareError> {
        let path = data_dir.join("PG_VERSION");
        let major = os_account::read_to_string(&path).map_err(FileError::at(&path))?;
        let name = format!("pgctl-compare-{:08x}", rand::random::<u32>());
        let idle_limit = format!("idle_in_transaction_session_timeout={}", idle_limit.as_millis());
        let target = target
            .with("application_name", &name)
            .with("connect_timeout", "30")
            .with_settings(&SETTINGS)
            .with_settings(&[&idle_limit]);
        Ok(Server {
            target,
            data_dir: data_dir.to_owned(),
            major: major.trim().parse().map_err(|_| CompareError::InvalidVersion)?,
            name,
        })
    }

    /// Returns the node's own server.
    pub(crate) fn of_node(archive: &Archive, idle_limit: Duration) -> Result<Server, CompareError> {
        let target = local_server::target(archive).ok_or(CompareError::NoSocket)?;
        Server::new(target, &archive.config.data_dir, idle_limit)
    }

    /// Opens a superuser's session, which must not read a user's table.
    pub(super) async fn connect(&self, database: &str) -> Result<Session, CompareError> {
        // An index expression can depend on the database's output formats.
        let target = self.target.clone().keeping(self.major, &[Group::Output]);
        self.open(target.with_settings(&["lc_messages=C"]), database)
            .await
    }

    pub(super) async fn connect_to_read(&self, database: &str) -> Result<Session, CompareError> {
        let target = self.target.clone().keeping(self.major, &[Group::Privileged]);
        let target = target.with_settings(&["lc_monetary=C", "default_transaction_read_only=on"]);
        let target = match self.major >= role::SINCE_MAJOR {
            true => target.with("user", COMPARE_ROLE),
            false => target.with_settings(&["lc_messages=C"]),
        };
        self.open(target, database).await
    }

    async fn open(&self, target: Target, database: &str) -> Result<Session, CompareError> {
        let failed = |error| CompareError::Connect(Box::new(error));
        let target = target.with("dbname", database);
        let connection = Box::pin(target.connect()).await;
        let connection = connection.map_err(|error| failed(error.last))?;
        let client = Client::new(connection).await.map_err(failed)?;
        let version = client
            .rows_with_user_path(NEWER_SETTINGS)
            .await?
            .one()?
            .get("version")?;
        Ok(Session { client, version })
    }

    /// Opens a session on this replica that reads with a snapshot of the primary.
    pub(super) async fn import(
        &self,
        database: &str,
        snapshot: &Snapshot,
        pin: u32,
    ) -> Result<Reader, CompareError> {
        let (anchor, session) = (
            self.connect(database).await?,
            self.connect_to_read(database).await?,
        );
        let (anchor_id, anchor_file) = anchor.export(self).await?;
        let id = format!("{anchor_id}-C");
        let path = self.data_dir.join("pg_snapshots").join(&id);
        os_account::write(&path, snapshot.file_for(&anchor_file, pin)?).map_err(FileError::at(&path))?;
        let import = format!(
            "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SET TRANSACTION SNAPSHOT {}; SAVEPOINT unlocked",
            pg_quote::literal(&id)
        );
        let imported = session.query(&import).await;
        os_account::remove_file(&path).map_err(FileError::at(&path))?;
        imported?;
        let snapshot = snapshot.clone();
        Ok(Reader { session, snapshot })
    }

    /// Runs `work` under the watchdog. All sessions are terminated when it ends or is dropped.
    pub(super) async fn watched<T>(
        &self,
        work: impl Future<Output = Result<T, CompareError>>,
    ) -> Result<T, CompareError> {
        let session = self.connect(MAINTENANCE_DATABASE).await?;
        let (_running, ended) = oneshot::channel::<()>();
        let watchdog = tokio::spawn(watch(session, self.name.clone(), ended));
        tokio::select! {
            result = work => result,
            _ = watchdog => Err(CompareError::WatchdogEnded),
        }
    }
}

/// Cancels a read whose lock another process waits for. Terminates a session whose snapshot or connection is waited
/// for, as by `CREATE INDEX CONCURRENTLY`, `DROP DATABASE` or replay.
async fn watch(session: Session, name: String, mut ended: oneshot::Receiver<()>) {
    let ours = format!(
        "SELECT pid, datid, backend_xmin, query FROM pg_stat_activity WHERE application_name = {} \
         AND usename IN (session_user, '{COMPARE_ROLE}') AND pid <> pg_backend_pid()",
        pg_quote::literal(&name)
    );
    // Reading `pg_locks` briefly stops the lock manager, so it is done only if some process waits.
    let waiters = format!(
        "SELECT FROM pg_stat_get_activity(NULL) WHERE wait_event IN ('relation', 'virtualxid', {CONFLICTS}) LIMIT 1"
    );
    let give_way = give_way_query(&ours);
    for round in (0..INTERVALS_PER_LOCK_CHECK).cycle() {
        if tokio::time::timeout(WATCH_INTERVAL, &mut ended).await.is_ok() {
            break;
        }
        let checked = match session.query(&waiters).await {
            Ok(rows) if round == 0 || !rows.is_empty() => session.query(&give_way).await,
            other => other,
        };
        if let Err(error) = checked {
            tracing::warn!(%error, "could not check whether a comparison blocks other sessions");
            break;
        }
    }
    // A query continues after its client has left. This fails if the server has stopped, which ends the sessions too.
    let terminate = format!("SELECT pg_terminate_backend(pid) FROM ({ours}) ours");
    drop(session.query(&terminate).await);
}

/// Returns the query that cancels or terminates the blocking sessions among those that the query `ours` selects.
fn give_way_query(ours: &str) -> String {
    let blocks_table_lock = "SELECT pg_cancel_backend(held.pid) \
        FROM held JOIN others USING (locktype, database, relation) \
        WHERE locktype = 'relation' AND NOT others.granted AND others.mode = 'AccessExclusiveLock'";
    let blocks_by_snapshot = "SELECT pg_terminate_backend(held.pid) FROM held JOIN others USING (virtualxid) \
        WHERE NOT others.granted";
    let blocks_by_connection = "SELECT pg_terminate_backend(ours.pid) \
        FROM ours JOIN others ON others.objid = ours.datid \
        WHERE others.classid = 'pg_database'::regclass AND others.mode IN ('ShareLock', 'AccessExclusiveLock')";
    // PostgreSQL does not show whose snapshot replay waits for. It cannot be an imported one while the pin is open, and
    // so holds back this server's `xmin`. An index check has a snapshot of its own.
    let blocks_replay = format!(
        "SELECT CASE WHEN query ~ 'bt_index_check' THEN pg_cancel_backend(pid) \
         WHEN age(backend_xmin) > age(pg_snapshot_xmin(pg_current_snapshot())::xid) \
         THEN pg_terminate_backend(pid) END FROM ours \
         WHERE EXISTS (SELECT FROM pg_stat_get_activity(NULL) WHERE wait_event IN ({CONFLICTS}))"
    );
    format!(
        "WITH ours AS MATERIALIZED ({ours}), locks AS MATERIALIZED (SELECT * FROM pg_locks), \
         held AS (SELECT * FROM locks WHERE granted AND pid IN (SELECT pid FROM ours)), \
         others AS (SELECT * FROM locks WHERE pid NOT IN (SELECT pid FROM ours)) \
         {blocks_table_lock} UNION ALL {blocks_by_snapshot} UNION ALL {blocks_by_connection} UNION ALL {blocks_replay}"
    )
}

/// A session whose `search_path` is `pg_catalog`.
pub(super) struct Session {
    client: Client,
    /// The value of `server_version_num`.
    pub version: u32,
}

impl Session {
    pub(super) async fn query(&self, sql: &str) -> Result<Rows, CompareError> {
        Ok(self.client.rows_with_user_path(sql).await?)
    }

    pub(super) async fn value<T: FromText>(&self, sql: &str) -> Result<T, CompareError> {
        Ok(self.query(sql).await?.value()?)
    }

    /// Begins a transaction, and returns the ID and the file of its snapshot.
    async fn export(&self, server: &Server) -> Result<(String, String), CompareError> {
        let export = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SELECT pg_export_snapshot(); SAVEPOINT unlocked";
        let id: String = self.value(export).await?;
        let path = server.data_dir.join("pg_snapshots").join(&id);
        Ok((
            id,
            os_account::read_to_string(&path).map_err(FileError::at(&path))?,
        ))
    }

    pub(super) async fn into_reader(self, server: &Server) -> Result<Reader, CompareError> {
        let snapshot = Snapshot::parse(&self.export(server).await?.1)?;
        Ok(Reader {
            session: self,
            snapshot,
        })
    }
}

/// A session that keeps one snapshot, but no lock between its queries.
pub(super) struct Reader {
    session: Session,
    pub snapshot: Snapshot,
}

impl Reader {
    /// The first rollback clears an earlier error, and fails if the snapshot is gone. The second releases the locks.
    pub(super) async fn query(&self, sql: &str) -> Result<Rows, CompareError> {
        let sql = format!("ROLLBACK TO unlocked; {sql}; ROLLBACK TO unlocked");
        self.session.query(&sql).await
    }

    pub(super) fn version(&self) -> u32 {
        self.session.version
    }
}
