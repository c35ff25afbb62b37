//! The *control sessions*: SQL sessions that the agent keeps open, so that monitoring and failover need no new login.
//!
//! A query normally runs on the main session. If that stays silent, the query is also sent on a fallback session in
//! another database, and the first answer wins. A new primary's first commit has its own pair of sessions.
//!
//! A caller's timeout never closes such a session. The login or statement continues and the next caller waits for it,
//! so abandoned backends do not accumulate on a slow server.

use crate::sql::session::{NO_TIMEOUT, Session, TEMPLATE_DATABASE};
use crate::sql::socket_owner;
use crate::{ControlQueries, Instance, PgError};
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use pg_client::{FromText, Rows};
use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio_postgres::Statement;
use tokio_postgres::error::SqlState;

/// The settings of every control session. The lock timeout is needed because a session that waited for a lock
/// indefinitely could block WAL replay with its snapshot.
const SESSION_SETTINGS: [&str; 4] = [
    // Otherwise the status query's parameter makes the server plan it on every call.
    "plan_cache_mode=force_generic_plan",
    "lock_timeout=500ms",
    "synchronous_commit=local",
    "client_min_messages=warning",
];
/// How long the main session may fail to answer before the fallback session is used as well.
pub(crate) const FALLBACK_AFTER: Duration = Duration::from_millis(300);
/// How long the fallback session may stay in the template database before it disconnects for `TEMPLATE_PAUSE`. `CREATE
/// DATABASE` waits five seconds for other sessions to leave its template, and checks every 100 ms.
const MAX_TEMPLATE_USE: Duration = Duration::from_secs(2);
const TEMPLATE_PAUSE: Duration = Duration::from_millis(250);

/// An open session and the postmaster that it belongs to.
pub(crate) struct Connected {
    /// The postmaster's process ID.
    pub postmaster: i32,
    pub session: Session,
    statements: BTreeMap<&'static str, Statement>,
    opened: Instant,
}

impl Connected {
    /// Prepares `sql`, once per session.
    pub(crate) async fn prepared(
        &mut self,
        action: &'static str,
        sql: &'static str,
    ) -> Result<Statement, PgError> {
        Ok(match self.statements.entry(sql) {
            Entry::Occupied(entry) => entry.get().clone(),
            Entry::Vacant(entry) => entry
                .insert(self.session.prepare(action, sql, NO_TIMEOUT).await?)
                .clone(),
        })
    }
}

/// One session that runs one operation at a time.
#[derive(Clone, Default)]
pub(crate) struct PersistentSession {
    /// `None` for the agent's usual database.
    database: Option<&'static str>,
    /// Disconnects after each operation, even if the caller has timed out.
    single_use: bool,
    /// The open session, if any. Holding this lock gives one operation exclusive use of it.
    connected: Arc<tokio::sync::Mutex<Option<Connected>>>,
    /// The process ID of the postmaster to which the session is open, or 0 until a login has succeeded.
    open_to: Arc<AtomicI32>,
}

impl PersistentSession {
    /// Runs `operation`, after logging in if necessary. It does not start once the returned future has been dropped.
    pub(crate) async fn run<T, F>(&self, instance: &Instance, operation: F) -> Result<T, PgError>
    where
        T: Send + 'static,
        F: for<'a> FnOnce(&'a mut Connected) -> BoxFuture<'a, Result<T, PgError>> + Send + 'static,
    {
        let mut session_slot = Arc::clone(&self.connected).lock_owned().await;
        let (sender, receiver) = oneshot::channel();
        let (this, instance) = (self.clone(), instance.clone());
        // A separate task does the work, so that it continues if the caller times out.
        tokio::spawn(async move {
            let result = match this.connect(&instance, &mut session_slot).await {
                // The caller gave up during the login, so skip the operation.
                Ok(_) if sender.is_closed() => {
                    if this.single_use {
                        *session_slot = None;
                    }
                    return;
                }
                Ok(connected) => {
                    // Unread notices would accumulate for as long as the server runs.
                    connected.session.take_notices();
                    operation(connected).await
                }
                Err(error) => Err(error),
            };
            if this.single_use || matches!(result, Err(PgError::Connect { .. })) {
                *session_slot = None;
            }
            drop(session_slot);
            // The caller may have timed out.
            let _ = sender.send(result);
        });
        receiver.await.map_err(|error| PgError::Process {
            action: "query the server".to_owned(),
            source: std::io::Error::other(error),
        })?
    }

    /// Returns the session in `slot`, and first logs in again if it is closed or belongs to an earlier postmaster.
    async fn connect<'a>(
        &self,
        instance: &Instance,
        slot: &'a mut Option<Connected>,
    ) -> Result<&'a mut Connected, PgError> {
        let postmaster = instance.process().pid().unwrap_or_default();
        let usable =
            |connection: &Connected| connection.postmaster == postmaster && !connection.session.is_closed();
        if let Some(connection) = slot.take().filter(usable) {
            return Ok(slot.insert(connection));
        }
        self.open_to.store(0, Ordering::SeqCst);
        let session = match self.database {
            Some(database) => {
                instance
                    .sessions()
                    .agent_session(database, &SESSION_SETTINGS, NO_TIMEOUT)
                    .await?
            }
            None => {
                instance
                    .sessions()
                    .session_with_default_access(&SESSION_SETTINGS, NO_TIMEOUT)
                    .await?
            }
        };
        if postmaster != 0 {
            let config = instance.config();
            socket_owner::check(&config.socket_dir, config.port, postmaster)?;
        }
        self.open_to.store(postmaster, Ordering::SeqCst);
        Ok(slot.insert(Connected {
            postmaster,
            session,
            statements: BTreeMap::new(),
            opened: Instant::now(),
        }))
    }

    /// Logs in ahead of need, in the background.
    pub(crate) fn preconnect(&self, instance: &Instance) {
        if let Ok(mut slot) = Arc::clone(&self.connected).try_lock_owned() {
            let (this, instance) = (self.clone(), instance.clone());
            tokio::spawn(async move {
                if let Err(error) = this.connect(&instance, &mut slot).await {
                    tracing::debug!(%error, "could not open a session in advance");
                }
            });
        }
    }

    /// Whether the latest login was to this postmaster, and has succeeded.
    pub(crate) fn is_open_to(&self, postmaster: i32) -> bool {
        self.open_to.load(Ordering::SeqCst) == postmaster
    }

    /// Closes the session, unless it is in use.
    pub(crate) fn close(&self) {
        if let Ok(mut slot) = self.connected.try_lock() {
            *slot = None;
        }
    }
}

/// The persistent sessions of one instance.
pub(crate) struct ControlSessions {
    main: PersistentSession,
    /// A session in another database, used when a system catalog of the usual one is locked. A standby keeps such a
    /// lock of a failed primary until the promotion, even across restarts.
    fallback: PersistentSession,
    /// The session for a new primary's first commit, which waits for the synchronous standbys.
    pub first_commit: PersistentSession,
    /// Like `first_commit`, in the fallback database.
    pub first_commit_fallback: PersistentSession,
    /// Since when the main session has owed an answer. `None` once it has answered.
    main_silent_since: Mutex<Option<Instant>>,
}

impl Default for ControlSessions {
    fn default() -> Self {
        ControlSessions {
            main: PersistentSession::default(),
            fallback: PersistentSession {
                database: Some(TEMPLATE_DATABASE),
                ..PersistentSession::default()
            },
            first_commit: PersistentSession::default(),
            first_commit_fallback: PersistentSession {
                database: Some(TEMPLATE_DATABASE),
                single_use: true,
                ..PersistentSession::default()
            },
            main_silent_since: Mutex::default(),
        }
    }
}

impl ControlSessions {
    /// Whether the main session has completed its login to this postmaster.
    pub(crate) fn is_open_to(&self, postmaster: i32) -> bool {
        self.main.is_open_to(postmaster)
    }

    /// On a primary: leaves the template database often enough for `CREATE DATABASE` to succeed.
    pub(crate) fn vacate_template(&self) {
        if let Ok(mut slot) = Arc::clone(&self.fallback.connected).try_lock_owned()
            && slot
                .take_if(|connection| connection.opened.elapsed() >= MAX_TEMPLATE_USE)
                .is_some()
        {
            tokio::spawn(async move {
                // The session is closed. Holding its lock during the pause keeps others from logging in again.
                tokio::time::sleep(TEMPLATE_PAUSE).await;
                drop(slot);
            });
        }
    }
}

/// Whether a login or a statement timed out waiting for a lock.
pub(crate) fn is_lock_timeout(error: &PgError) -> bool {
    error.has_sqlstate(&[SqlState::LOCK_NOT_AVAILABLE])
}

impl ControlQueries<'_> {
    /// Runs an idempotent `operation` that works in any database. It should avoid the views that join shared catalogs,
    /// such as `pg_stat_activity`, because a lock on those blocks every database.
    pub(crate) async fn with_control<T, F>(
        self,
        action: &'static str,
        timeout: Duration,
        operation: F,
    ) -> Result<T, PgError>
    where
        T: Send + 'static,
        F: for<'a> FnOnce(&'a mut Connected) -> BoxFuture<'a, Result<T, PgError>> + Clone + Send + 'static,
    {
        // Race the main session against the fallback session, which starts only once the main one has been silent for
        // `FALLBACK_AFTER`. A lock timeout on the main session leaves the answer to the fallback.
        let sessions = self.instance.control();
        let silent_for = sessions
            .main_silent_since
            .lock()
            .get_or_insert_with(Instant::now)
            .elapsed();
        let (instance, main_operation) = (self.instance.clone(), operation.clone());
        let main = sessions.main.run(self.instance, move |connection| {
            async move {
                let answer = main_operation(connection).await?;
                // Reset this here, so that it also happens if the fallback session was faster.
                *instance.control().main_silent_since.lock() = None;
                Ok(answer)
            }
            .boxed()
        });
        let main = async {
            match main.await {
                Err(error) if is_lock_timeout(&error) => None,
                answer => Some(answer),
            }
        };
        let fallback = async move {
            tokio::time::sleep(FALLBACK_AFTER.saturating_sub(silent_for)).await;
            sessions.fallback.run(self.instance, operation).await
        };
        tokio::select! {
            biased;
            Some(answer) = main => {
                *sessions.main_silent_since.lock() = None;
                sessions.fallback.close();
                answer
            }
            Ok(answer) = fallback => Ok(answer),
            () = tokio::time::sleep(timeout) => Err(PgError::Deadline {
                action,
                after: timeout,
                why: "the server did not respond; it may be overloaded or hung, or a system catalog may be locked".to_owned(),
            }),
        }
    }

    /// Runs `sql` through [`ControlQueries::with_control`] and returns its rows.
    pub(crate) async fn control_rows(
        self,
        action: &'static str,
        sql: &str,
        timeout: Duration,
    ) -> Result<Rows, PgError> {
        let sql = sql.to_owned();
        self.with_control(action, timeout, move |connection| {
            async move { connection.session.rows(action, &sql, NO_TIMEOUT).await }.boxed()
        })
        .await
    }

    /// Runs `sql` in one transaction on the main session, which is in the agent's usual database. It waits only briefly
    /// for a lock and not at all for a WAL flush, because the status query shares that session.
    pub(crate) async fn upkeep_rows(
        self,
        action: &'static str,
        sql: &str,
        timeout: Duration,
    ) -> Result<Rows, PgError> {
        let sql = format!("SET LOCAL lock_timeout = '20ms'; SET LOCAL synchronous_commit = off; {sql}");
        let rows = self
            .instance
            .control()
            .main
            .run(self.instance, move |connection| {
                async move { connection.session.rows(action, &sql, NO_TIMEOUT).await }.boxed()
            });
        tokio::time::timeout(timeout, rows)
            .await
            .map_err(|_| PgError::Deadline {
                action,
                after: timeout,
                why: "the server did not respond".to_owned(),
            })?
    }

    /// Runs `sql`, which must have one column, through [`ControlQueries::with_control`] and returns its values.
    pub(crate) async fn control_values<T: FromText>(
        self,
        action: &'static str,
        sql: &str,
        timeout: Duration,
    ) -> Result<Vec<T>, PgError> {
        let values = self.control_rows(action, sql, timeout).await?.values();
        values.map_err(|error| PgError::unexpected(action, error))
    }
}
