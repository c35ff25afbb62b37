//! An SQL session with a client-side timeout on every step, so that a hung server never hangs the agent. `login`
//! chooses the role, database and settings of the agent's sessions.
//!
//! Throughout, `deadline` is the time allowed for the step, and `action` completes the error message "could not ...".

mod login;

pub(crate) use login::LoginState;

use crate::{PgError, ServerCause};
use pg_client::{FromText, Rows, Target, text_rows};
use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio_postgres::error::{DbError, SqlState};
use tokio_postgres::types::ToSql;
use tokio_postgres::{AsyncMessage, Client, Row, Statement};

/// The database that holds the agents' few objects, unless it was renamed.
pub const DEFAULT_DATABASE: &str = "postgres";
/// This database exists on every server. Sessions must not stay in it, because they block `CREATE DATABASE`.
pub(crate) const TEMPLATE_DATABASE: &str = "template1";
/// An effectively infinite timeout, for work that its caller supervises in another way.
pub const NO_TIMEOUT: Duration = Duration::from_secs(365 * 86_400);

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
