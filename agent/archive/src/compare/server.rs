//! The sessions that one comparison opens on one server (see the parent module). `watched` runs them under a
//! watchdog, which cancels them as soon as they block another process.
//!
//! A `Session` runs plain queries, and a `Reader` keeps one snapshot. The *pin* is the primary's open transaction that
//! keeps the snapshot's row versions from being removed. The *anchor* is the replica's transaction whose exported
//! snapshot file is rewritten to import the primary's.

use super::snapshot::Snapshot;
use super::watchdog::watch;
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
        let target = self.target_overriding_all_but(Group::Output);
        self.open(target.with_settings(&["lc_messages=C"]), database)
            .await
    }

    /// Opens a read-only session, as the comparison role on the versions that support it.
    pub(super) async fn connect_to_read(&self, database: &str) -> Result<Session, CompareError> {
        let target = self.target_overriding_all_but(Group::Privileged);
        let target = target.with_settings(&["lc_monetary=C", "default_transaction_read_only=on"]);
        let target = match self.major >= role::SINCE_MAJOR {
            true => target.with("user", COMPARE_ROLE),
            false => target.with_settings(&["lc_messages=C"]),
        };
        self.open(target, database).await
    }

    /// Returns connection options that override the database's and the role's settings, except those in `kept`.
    fn target_overriding_all_but(&self, kept: Group) -> Target {
        self.target.clone().keeping(self.major, &[kept])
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
        let anchor = self.connect(database).await?;
        let session = self.connect_to_read(database).await?;
        let exported = anchor.export(self).await?;
        let id = format!("{}-C", exported.id);
        let path = self.data_dir.join("pg_snapshots").join(&id);
        os_account::write(&path, snapshot.file_for(&exported.file, pin)?).map_err(FileError::at(&path))?;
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

/// The result of `pg_export_snapshot`.
struct ExportedSnapshot {
    id: String,
    /// The contents of its file in `pg_snapshots`.
    file: String,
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

    /// Begins a transaction, and exports its snapshot.
    async fn export(&self, server: &Server) -> Result<ExportedSnapshot, CompareError> {
        let export = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SELECT pg_export_snapshot(); SAVEPOINT unlocked";
        let id: String = self.value(export).await?;
        let path = server.data_dir.join("pg_snapshots").join(&id);
        let file = os_account::read_to_string(&path).map_err(FileError::at(&path))?;
        Ok(ExportedSnapshot { id, file })
    }

    pub(super) async fn into_reader(self, server: &Server) -> Result<Reader, CompareError> {
        let snapshot = Snapshot::parse(&self.export(server).await?.file)?;
        Ok(Reader {
            session: self,
            snapshot,
        })
    }
}

/// A session that keeps one snapshot, but no lock between its queries. Its transaction sets the savepoint `unlocked`
/// before it takes any table lock.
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
