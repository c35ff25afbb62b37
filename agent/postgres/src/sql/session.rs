//! Opens and runs the agent's SQL sessions, with a client-side timeout on every step, so that a hung server never hangs
//! the agent.
//!
//! Throughout, `deadline` is the time allowed for the step, and `action` completes the error message "could not ...".

use crate::{PgError, ServerCause, Sessions};
use parking_lot::Mutex;
use pg_client::catalog::{DATABASES, ordinary_databases};
use pg_client::settings::Group;
use pg_client::{FromText, Rows, Target, text_rows};
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio_postgres::error::{DbError, SqlState};
use tokio_postgres::types::ToSql;
use tokio_postgres::{AsyncMessage, Client, Row, Statement};

const APPLICATION_NAME: &str = "pgctl-agent";
/// The database that holds the agents' few objects, unless it was renamed.
pub const DEFAULT_DATABASE: &str = "postgres";
/// This database exists on every server. Sessions must not stay in it, because they block `CREATE DATABASE`.
pub(crate) const TEMPLATE_DATABASE: &str = "template1";
/// An effectively infinite timeout, for work that its caller supervises in another way.
pub const NO_TIMEOUT: Duration = Duration::from_secs(365 * 86_400);
/// A login that waits for a lock occupies a backend even after its client has left. So the agent never abandons one,
/// and starts at most this many at a time in each database.
const MAX_PENDING_LOGINS: usize = 3;
/// A login to another server is abandoned after this time, because a proxy may answer keepalives for a dead server.
const REMOTE_LOGIN_TIMEOUT: Duration = Duration::from_secs(300);

/// A SQL session. Dropping it closes the connection without a cancel request, so a wait for a synchronous standby
/// continues in the server and no commit is released early.
pub struct Session {
    client: Client,
    notices: mpsc::UnboundedReceiver<DbError>,
    /// The task that drives the connection.
    connection: AbortHandle,
    /// Ends that task when it is dropped. It follows `client`, so that the task's last step finds the client gone.
    _in_use: oneshot::Sender<()>,
    /// Describes the server in error messages, for example by its address or socket path.
    to: String,
    /// Whether a statement has timed out, and may still be running.
    has_timed_out: AtomicBool,
}

impl Drop for Session {
    fn drop(&mut self) {
        // A statement that has timed out may not have been sent yet, and must not be.
        if self.has_timed_out.load(Ordering::Relaxed) {
            self.connection.abort();
        }
    }
}

impl Session {
    /// Connects to `target` within `deadline`. `to` describes the server in error messages.
    ///
    /// # Errors
    ///
    /// Returns [`PgError::NotReady`] while the server starts or stops, [`PgError::Deadline`] on a timeout, and
    /// [`PgError::Connect`] otherwise.
    pub async fn open(target: &Target, to: String, deadline: Duration) -> Result<Session, PgError> {
        Session::open_classifying(target, to, deadline, false).await
    }

    /// Like `Session::open`. With `tls_error_is_answer`, a failed TLS negotiation counts as a login that the server
    /// rejected.
    pub(crate) async fn open_classifying(
        target: &Target,
        to: String,
        deadline: Duration,
        tls_error_is_answer: bool,
    ) -> Result<Session, PgError> {
        let connecting = Box::pin(async {
            let connection = target.connect().await.map_err(|error| error.last)?;
            connection.into_driver().await
        });
        let (client, mut connection) = match tokio::time::timeout(deadline, connecting).await {
            Ok(Ok(pair)) => pair,
            Ok(Err(error)) => return Err(login_error(&error, to, tls_error_is_answer)),
            Err(_) => {
                let why = format!("no response from {to}; the server may be hung");
                return Err(PgError::Deadline {
                    action: "connect",
                    after: deadline,
                    why,
                });
            }
        };
        // The driver needs a task that polls the connection. That task also collects the server's notices.
        let (sender, notices) = mpsc::unbounded_channel();
        let messages = async move {
            while let Some(Ok(message)) = std::future::poll_fn(|cx| connection.poll_message(cx)).await {
                if let AsyncMessage::Notice(notice) = message {
                    // The receiver is gone only if the session is being dropped.
                    let _ = sender.send(notice);
                }
            }
        };
        let (in_use, dropped) = oneshot::channel();
        // The driver is polled once more after the drop. If it is idle, it then sends Terminate, without which the
        // server logs an error for a TLS connection.
        let task = tokio::spawn(async move {
            tokio::select! {
                biased;
                () = messages => {}
                _ = dropped => {}
            }
        });
        Ok(Session {
            client,
            notices,
            connection: task.abort_handle(),
            _in_use: in_use,
            to,
            has_timed_out: AtomicBool::new(false),
        })
    }

    /// Returns whether the connection is known to be closed.
    pub fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    /// Runs statements and discards their rows.
    pub async fn execute(&self, action: &'static str, sql: &str, deadline: Duration) -> Result<(), PgError> {
        self.with_timeout(action, deadline, self.client.batch_execute(sql))
            .await
    }

    /// Returns the value of a query with exactly one row and one column.
    pub async fn value<T: FromText>(
        &self,
        action: &'static str,
        sql: &str,
        deadline: Duration,
    ) -> Result<T, PgError> {
        let value = self.rows(action, sql, deadline).await?.value();
        value.map_err(|error| PgError::unexpected(action, error.to_string()))
    }

    /// Returns the value of a query with one column, or `None` if there is no row or the value is NULL.
    pub async fn optional_value<T: FromText>(
        &self,
        action: &'static str,
        sql: &str,
        deadline: Duration,
    ) -> Result<Option<T>, PgError> {
        let value = self.rows(action, sql, deadline).await?.optional_value();
        value.map_err(|error| PgError::unexpected(action, error.to_string()))
    }

    /// Returns the rows of all statements in `sql`.
    pub async fn rows(&self, action: &'static str, sql: &str, deadline: Duration) -> Result<Rows, PgError> {
        let messages = self
            .with_timeout(action, deadline, self.client.simple_query(sql))
            .await?;
        Ok(text_rows(messages))
    }

    pub async fn prepare(
        &self,
        action: &'static str,
        sql: &str,
        deadline: Duration,
    ) -> Result<Statement, PgError> {
        self.with_timeout(action, deadline, self.client.prepare(sql))
            .await
    }

    pub async fn query_one(
        &self,
        action: &'static str,
        statement: &Statement,
        parameters: &[&(dyn ToSql + Sync)],
        deadline: Duration,
    ) -> Result<Row, PgError> {
        self.with_timeout(action, deadline, self.client.query_one(statement, parameters))
            .await
    }

    pub async fn query(
        &self,
        action: &'static str,
        statement: &Statement,
        parameters: &[&(dyn ToSql + Sync)],
        deadline: Duration,
    ) -> Result<Vec<Row>, PgError> {
        self.with_timeout(action, deadline, self.client.query(statement, parameters))
            .await
    }

    /// Returns all rows, without a timeout and with the driver's error type.
    pub async fn query_without_timeout(&self, sql: &str) -> Result<Rows, tokio_postgres::Error> {
        let messages = self.client.simple_query(sql).await?;
        Ok(text_rows(messages))
    }

    /// Removes and returns the notices received so far.
    pub fn take_notices(&mut self) -> Vec<String> {
        std::iter::from_fn(|| self.notices.try_recv().ok())
            .map(|notice| format!("{}: {}", notice.severity(), notice.message()))
            .collect()
    }

    /// Removes the notices received so far, and returns those that are warnings.
    pub fn take_warnings(&mut self) -> Vec<String> {
        let mut warnings = Vec::new();
        while let Ok(notice) = self.notices.try_recv() {
            // SQLSTATE class 01 means a warning.
            if notice.severity() == "WARNING" || notice.code().code().starts_with("01") {
                warnings.push(notice.message().to_owned());
            }
        }
        warnings
    }

    /// Awaits `request` for at most `deadline`. Its error distinguishes a lost connection, a failed statement and a
    /// timeout.
    async fn with_timeout<T>(
        &self,
        action: &'static str,
        deadline: Duration,
        request: impl Future<Output = Result<T, tokio_postgres::Error>>,
    ) -> Result<T, PgError> {
        let result = tokio::time::timeout(deadline, request).await;
        self.has_timed_out.fetch_or(result.is_err(), Ordering::SeqCst);
        match result {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(error)) if error.is_closed() || error.code() == Some(&SqlState::ADMIN_SHUTDOWN) => {
                Err(PgError::Connect {
                    to: self.to.clone(),
                    why: error_message(&error),
                    cause: server_cause(&error),
                    answered: false,
                })
            }
            Ok(Err(error)) => Err(PgError::Sql {
                action,
                why: error_message(&error),
                cause: server_cause(&error),
            }),
            Err(_) => Err(PgError::Deadline {
                action,
                after: deadline,
                why: "the server did not respond; it may be hung, or waiting for a lock or a standby"
                    .to_owned(),
            }),
        }
    }
}

/// Converts the error of a login to the server `to`. See [`Session::open_classifying`] for `tls_error_is_answer`.
fn login_error(error: &pg_client::Error, to: String, tls_error_is_answer: bool) -> PgError {
    let why = error.to_string();
    if error.is_not_ready() {
        return PgError::NotReady { to, why };
    }
    let cause = error.sqlstate().map(|code| ServerCause::new(code, &why));
    let is_tls_error = matches!(
        error,
        pg_client::Error::Tls(_) | pg_client::Error::HandshakeAborted(_)
    );
    let answered = cause.is_some() || (tls_error_is_answer && is_tls_error);
    PgError::Connect {
        to,
        why,
        cause,
        answered,
    }
}

fn server_cause(error: &tokio_postgres::Error) -> Option<ServerCause> {
    Some(ServerCause::new(error.code()?.code(), &error_message(error)))
}

/// Formats an error with the server's SQLSTATE, detail and hint.
pub(crate) fn error_message(error: &tokio_postgres::Error) -> String {
    let Some(db_error) = error.as_db_error() else {
        let cause = std::error::Error::source(error).map(|source| format!(": {source}"));
        return format!("{error}{}", cause.unwrap_or_default());
    };
    let mut text = format!("{} (SQLSTATE {})", db_error.message(), db_error.code().code());
    for extra in [db_error.detail(), db_error.hint()].into_iter().flatten() {
        text.push_str("; ");
        text.push_str(extra);
    }
    text
}

/// Returns whether the server rejected a login because it has no free connections. That is not a health problem: the
/// agent's persistent session continues.
pub fn is_too_many_connections(error: &PgError) -> bool {
    matches!(error, PgError::Connect { .. }) && error.has_sqlstate(&[SqlState::TOO_MANY_CONNECTIONS])
}

/// Returns whether the database does not exist or does not allow connections.
fn is_database_unavailable(error: &PgError) -> bool {
    let codes = [
        SqlState::INVALID_CATALOG_NAME,
        SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE,
    ];
    matches!(error, PgError::Connect { answered: true, .. }) && error.has_sqlstate(&codes)
}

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
