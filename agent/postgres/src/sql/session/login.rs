//! Logs in to the local server and to other servers.
//!
//! Most methods differ only in the role, the database and the startup options that they pass to `session_as`:
//!
//! | Method | Database | Access |
//! |---|---|---|
//! | `session` | The agent's usual one | Read-write, with a lock timeout |
//! | `session_with_default_access` | The agent's usual one | As `default_transaction_read_only` says |
//! | `session_in` | Any | Read-write |
//! | `agent_session` | Any | As `default_transaction_read_only` says |
//!
//! `deadline` is the time that the caller waits. A login continues after it, so the number of pending logins is
//! limited.

use super::{DEFAULT_DATABASE, NO_TIMEOUT, Session, TEMPLATE_DATABASE};
use crate::{PgError, Sessions};
use parking_lot::Mutex;
use pg_client::catalog::{DATABASES, ordinary_databases};
use pg_client::settings::Group;
use pg_client::{Rows, Target};
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tokio_postgres::error::SqlState;

const APPLICATION_NAME: &str = "pgctl-agent";
/// A login that waits for a lock occupies a backend even after its client has left. So the agent never abandons one,
/// and starts at most this many at a time in each database.
const MAX_PENDING_LOGINS: usize = 3;
/// A login to another server is abandoned after this time, because a proxy may answer keepalives for a dead server.
const REMOTE_LOGIN_TIMEOUT: Duration = Duration::from_secs(300);

/// What the logins to one server share.
#[derive(Default)]
pub(crate) struct LoginState {
    /// Limits the pending logins in each database, and to each other server.
    pending: Mutex<BTreeMap<String, Arc<Semaphore>>>,
    /// The database to connect to if `postgres` is unavailable.
    database: Mutex<Option<String>>,
    /// The session for slot maintenance, with the process ID of its postmaster.
    slot_session: tokio::sync::Mutex<Option<(Option<i32>, Arc<Session>)>>,
}

impl LoginState {
    /// Returns the `limit` permits for logins to `destination`.
    fn permits(&self, destination: &str, limit: usize) -> Arc<Semaphore> {
        let mut pending = self.pending.lock();
        let permits = pending.entry(destination.to_owned());
        Arc::clone(permits.or_insert_with(|| Arc::new(Semaphore::new(limit))))
    }
}

impl Sessions<'_> {
    /// Runs statements on a new connection and returns their rows, for diagnostics. Times out after one minute.
    pub async fn run_sql(self, sql: &str) -> Result<Rows, PgError> {
        let session = self.session(&[], Duration::from_secs(2)).await?;
        session
            .rows("run a statement", sql, Duration::from_secs(60))
            .await
    }

    /// Returns the startup options (`name=value`) that shield a session from the settings of the server, the database
    /// and the role. The settings of the groups in `keep` are not overridden.
    pub(crate) fn overrides(self, keep: &[Group]) -> Vec<&'static str> {
        pg_client::settings::overrides(self.binaries.major(), keep)
    }

    /// Opens a read-write superuser session over the Unix socket, with additional `settings` in its startup packet.
    pub(crate) async fn session(self, settings: &[&str], deadline: Duration) -> Result<Session, PgError> {
        // Without a lock timeout, each statement that timed out here would leave its backend waiting.
        let settings = [
            &["default_transaction_read_only=off", "lock_timeout=4s"],
            settings,
        ]
        .concat();
        self.session_with_default_access(&settings, deadline).await
    }

    /// Returns the session that the periodic slot maintenance on `postmaster` shares, and logs in only if there is no
    /// usable one. Callers must not change its settings or leave a transaction open.
    ///
    /// It is not a control session, because changing a slot can wait for the disk.
    pub(crate) async fn slot_session(
        self,
        postmaster: Option<i32>,
        deadline: Duration,
    ) -> Result<Arc<Session>, PgError> {
        let mut cached = self.logins.slot_session.lock().await;
        let usable = cached.take().filter(|(pid, session)| {
            *pid == postmaster && !session.is_closed() && !session.has_timed_out.load(Ordering::SeqCst)
        });
        let session = match usable {
            Some((_, session)) => session,
            None => Arc::new(self.session(&[], deadline).await?),
        };
        *cached = Some((postmaster, Arc::clone(&session)));
        Ok(session)
    }

    /// Opens a read-write superuser session in `database`.
    pub(crate) async fn session_in(self, database: &str, deadline: Duration) -> Result<Session, PgError> {
        self.agent_session(database, &["default_transaction_read_only=off"], deadline)
            .await
    }

    /// Opens a superuser session in `database`, with additional `settings` in its startup packet.
    pub(crate) async fn agent_session(
        self,
        database: &str,
        settings: &[&str],
        deadline: Duration,
    ) -> Result<Session, PgError> {
        let startup = [&self.startup_settings(), settings].concat();
        self.session_as(
            &self.config.superuser,
            database,
            APPLICATION_NAME,
            &startup,
            deadline,
        )
        .await
    }

    /// Returns the startup options of the agent's own sessions. They read the server's access mode and time zone.
    fn startup_settings(self) -> Vec<&'static str> {
        self.overrides(&[Group::ReadOnly, Group::Output])
    }

    /// Like [`Sessions::session`], but does not override `default_transaction_read_only` or set a lock timeout.
    pub(crate) async fn session_with_default_access(
        self,
        settings: &[&str],
        deadline: Duration,
    ) -> Result<Session, PgError> {
        let startup = [&self.startup_settings(), settings].concat();
        let begun = Instant::now();
        let superuser = &self.config.superuser;
        let (database, remaining) = (self.database(), || deadline.saturating_sub(begun.elapsed()));
        match self
            .session_as(superuser, &database, APPLICATION_NAME, &startup, remaining())
            .await
        {
            Err(error) if is_database_unavailable(&error) => {
                let substitute_database = self.find_database(&startup, remaining()).await?;
                self.session_as(
                    superuser,
                    &substitute_database,
                    APPLICATION_NAME,
                    &startup,
                    remaining(),
                )
                .await
            }
            session => session,
        }
    }

    /// Returns the database that holds the agents' few objects.
    #[must_use]
    pub fn database(self) -> String {
        let cached = self.logins.database.lock();
        cached.clone().unwrap_or_else(|| DEFAULT_DATABASE.to_owned())
    }

    /// Chooses the oldest database that is not a template. It is either the renamed `postgres` or the best substitute.
    async fn find_database(self, startup: &[&str], deadline: Duration) -> Result<String, PgError> {
        let action = "find a database to use instead of \"postgres\"";
        let superuser = &self.config.superuser;
        let session = self
            .session_as(superuser, TEMPLATE_DATABASE, APPLICATION_NAME, startup, deadline)
            .await?;
        let databases = ordinary_databases(&session.rows(action, DATABASES, deadline).await?)?;
        let oldest = databases.into_iter().next();
        let found = oldest.map(|database| database.name).ok_or_else(|| {
            PgError::unexpected(
                action,
                "only template databases exist; run CREATE DATABASE postgres",
            )
        })?;
        tracing::warn!(
            database = found,
            "cannot connect to database \"postgres\"; using another database"
        );
        *self.logins.database.lock() = Some(found.clone());
        Ok(found)
    }

    /// Opens a session as `role` in `database`, with `settings` in its startup packet.
    pub(crate) async fn session_as(
        self,
        role: &str,
        database: &str,
        application: &str,
        settings: &[&str],
        deadline: Duration,
    ) -> Result<Session, PgError> {
        let config = self.config;
        // `settings` begins with the caller's choice of overrides.
        let target = Target::socket(&config.socket_dir, config.port, role)
            .with("dbname", database)
            .with("application_name", application)
            .for_pooler()
            .with_settings(settings);
        let to = config
            .socket_dir
            .join(format!(".s.PGSQL.{}", config.port))
            .display()
            .to_string();
        let permits = self.logins.permits(database, MAX_PENDING_LOGINS);
        let server = to.clone();
        let login = async move { Session::open(&target, server, NO_TIMEOUT).await };
        Self::log_in(permits, &to, deadline, login).await
    }

    /// Opens a session on another server, with one pending login at a time. See [`Session::open_classifying`].
    pub(crate) async fn open_remote(
        self,
        target: Target,
        to: String,
        deadline: Duration,
        tls_error_is_answer: bool,
    ) -> Result<Session, PgError> {
        // A login to a machine that has gone must end, so that it does not delay the next one.
        let target = target
            .with("tcp_user_timeout", deadline.as_millis().to_string())
            .with("keepalives_idle", "2")
            .with("keepalives_interval", "1");
        let server = to.clone();
        let login = async move {
            Session::open_classifying(&target, server, REMOTE_LOGIN_TIMEOUT, tls_error_is_answer).await
        };
        Self::log_in(self.logins.permits(&to, 1), &to, deadline, login).await
    }

    /// Runs `login` with one of `permits`, and waits for it until `deadline`.
    async fn log_in(
        permits: Arc<Semaphore>,
        to: &str,
        deadline: Duration,
        login: impl Future<Output = Result<Session, PgError>> + Send + 'static,
    ) -> Result<Session, PgError> {
        let timeout_message = format!(
            "no response from {to}; the server may be overloaded or hung, or a system catalog may be locked"
        );
        // The login runs in a task of its own, so that it continues and keeps its permit after the timeout below.
        let login = async {
            let permit = permits.acquire_owned().await;
            tokio::spawn(async move {
                let _permit = permit;
                login.await
            })
            .await
        };
        match tokio::time::timeout(deadline, login).await {
            Ok(Ok(session)) => session,
            Ok(Err(_)) | Err(_) => Err(PgError::Deadline {
                action: "connect",
                after: deadline,
                why: timeout_message,
            }),
        }
    }
}

/// Returns whether the database does not exist or does not allow connections.
fn is_database_unavailable(error: &PgError) -> bool {
    let codes = [
        SqlState::INVALID_CATALOG_NAME,
        SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE,
    ];
    matches!(error, PgError::Connect { answered: true, .. }) && error.has_sqlstate(&codes)
}
