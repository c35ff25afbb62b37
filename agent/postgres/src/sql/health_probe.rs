//! Probes whether the local PostgreSQL server is responsive: with a query on an open session, a new login, a commit,
//! and the state of the postmaster process.
//!
//! The probes only report what they see. The agent's health monitor decides what a lack of response means. The commit
//! probe writes a timestamp to the sequence `pgctl.pulse_unix_us`. "Pulse" is this probe's name in the database.

use crate::sql::heartbeat::{self, NOW_MICROS_SQL};
use crate::sql::session::{Session, is_too_many_connections};
use crate::{HealthProbes, Instance, PgError};
use agent_core::probe_results::Connections;
use agent_core::service::CommitProgress;
use pg_client::{Row, RowError};
use pg_formats::Lsn;
use std::time::{Duration, Instant};
use tokio_postgres::error::SqlState;

/// Describes the probes in error messages.
const ACTION: &str = "check whether the server responds";
/// Selects an [`Activity`]. Commits are counted from the transaction ID `{from}` on.
const ACTIVITY_SQL: &str = "SELECT count(*) AS connections, \
    current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int \
      - coalesce(current_setting('reserved_connections', true)::int, 0) AS connection_limit, \
    bool_or(application_name NOT LIKE 'pgctl-%' \
      AND (state_change BETWEEN now() - interval '1.5 s' AND clock_timestamp() \
        OR state = 'active' AND coalesce(wait_event_type IN ('Timeout', 'Client'), true))) IS TRUE AS serves_clients, \
    pg_snapshot_xmax(pg_current_snapshot()) AS snapshot_xmax, \
    CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_flush_lsn() END AS wal_end, \
    (SELECT count(*) \
      FROM generate_series({from}, least({from} + 100, pg_snapshot_xmax(pg_current_snapshot())::text::int8) - 1) x \
      WHERE pg_xact_status(x::text::xid8) = 'committed') AS commits, \
    EXISTS (SELECT FROM pg_stat_get_progress_info('BASEBACKUP')) AS sends_backup, \
    count(*) FILTER (WHERE application_name NOT LIKE 'pgctl-%' AND state = 'active' AND wait_event IS NULL) >= 4 \
      AS is_cpu_bound, \
    min(query_start) FILTER (WHERE application_name NOT LIKE 'pgctl-%' AND wait_event = 'SyncRep') AS waiting_commit \
    FROM pg_stat_get_activity(NULL) WHERE backend_type = 'client backend'";
/// The commit probe waits for no standby, and only briefly for locks.
const COMMIT_SETTINGS: [&str; 3] = [
    "synchronous_commit=local",
    "client_min_messages=warning",
    "lock_timeout=500ms",
];
/// How often the agent's sequences are checked.
const SETUP_INTERVAL: Duration = Duration::from_secs(60);

/// The outcome of one probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProbeOutcome {
    /// The server responded, possibly with an error.
    Answered,
    /// The probe is inconclusive: the server is stopped, starting or stopping, or the probe does not apply to it.
    NotApplicable,
    /// The server did not respond.
    NoResponse(String),
}

/// What the server is doing. An application is any session that is not one of pgctl's own.
struct Activity {
    connections: Connections,
    /// An application's session changed state in the last 1.5 s, or its query is running and waits for nothing but a
    /// timer or the client.
    serves_clients: bool,
    /// `None` if the server reports no WAL position.
    progress: Option<CommitProgress>,
    /// How many of the first 100 finished transaction IDs that were asked for are committed.
    commits: u64,
    sends_backup: bool,
    /// At least four queries of applications are running without a wait event.
    is_cpu_bound: bool,
    /// The start of the oldest statement of an application that is waiting for a synchronous standby.
    waiting_commit: Option<String>,
}

impl Activity {
    fn from_row(row: &Row) -> Result<Activity, RowError> {
        let xmax = row.get("snapshot_xmax")?;
        let wal_end: Option<Lsn> = row.get("wal_end")?;
        Ok(Activity {
            connections: Connections {
                used: row.get("connections")?,
                limit: row.get("connection_limit")?,
            },
            serves_clients: row.get("serves_clients")?,
            progress: wal_end.map(|wal| CommitProgress { xmax, wal }),
            commits: row.get("commits")?,
            sends_backup: row.get("sends_backup")?,
            is_cpu_bound: row.get("is_cpu_bound")?,
            waiting_commit: row.get("waiting_commit")?,
        })
    }

    async fn query(
        instance: &Instance,
        since: Option<CommitProgress>,
        deadline: Duration,
    ) -> Result<Activity, PgError> {
        let from = since.map_or_else(
            || "NULL::int8".to_owned(),
            |since| format!("{}::int8", since.xmax),
        );
        let sql = ACTIVITY_SQL.replace("{from}", &from);
        let rows = instance
            .control_queries()
            .control_rows(ACTION, &sql, deadline)
            .await?;
        Ok(Activity::from_row(&rows.one()?)?)
    }
}

/// Probes the server with a query on the persistent control session.
#[derive(Default)]
pub struct SessionProbe {
    /// The connection counts from the latest response.
    pub connections: Option<Connections>,
    /// An application's query was running or had just finished.
    pub serves_clients: bool,
    /// The progress, and the number of commits since the one that the probe was given.
    pub progress: Option<(CommitProgress, u64)>,
    pub sends_backup: bool,
    pub is_cpu_bound: bool,
    /// The oldest commit that waits for a synchronous standby, and when it was first seen to wait.
    pub waiting_commit: Option<(String, Instant)>,
}

/// What an attempt of the [`CommitProbe`] has done.
enum CommitAttempt {
    Committed,
    SkippedOnStandby,
}

/// Probes the server with a commit on a persistent session.
#[derive(Default)]
pub struct CommitProbe {
    /// The open session, with the process ID of its postmaster.
    session: Option<(i32, Session)>,
    /// The postmaster on which the sequences were last checked, and when.
    checked: Option<(i32, Instant)>,
    /// The time of the previous commit, in microseconds since 1970. Each commit stores this instead of the current
    /// time. A sequence is not transactional, so the current time could lie after the target of a point-in-time
    /// recovery.
    previous: Option<i64>,
    /// Whether the server has refused the last commit a transaction ID.
    pub stopped_for_wraparound: bool,
}

impl SessionProbe {
    /// Runs the probe once, within `deadline`. Commits are counted from `since` on.
    pub async fn probe(
        &mut self,
        instance: &Instance,
        since: Option<CommitProgress>,
        deadline: Duration,
    ) -> ProbeOutcome {
        // Clear the last results, so that a failed probe reports none.
        let previous = self.waiting_commit.take();
        *self = SessionProbe::default();
        let Some(pid) = instance.process().pid() else {
            return ProbeOutcome::NotApplicable;
        };
        let result = match Activity::query(instance, since, deadline).await {
            Ok(activity) => {
                self.record(activity, previous);
                Ok(())
            }
            // A failed login does not show whether open sessions still work.
            Err(_) if !instance.control().is_open_to(pid) => return ProbeOutcome::NotApplicable,
            Err(error) => Err(error),
        };
        instance.health_probes().classify_probe(pid, result)
    }

    /// Stores `activity`. A commit that is still the `previous` waiting one keeps the time when it was first seen.
    fn record(&mut self, activity: Activity, previous: Option<(String, Instant)>) {
        self.connections = Some(activity.connections);
        self.serves_clients = activity.serves_clients;
        self.progress = activity.progress.map(|progress| (progress, activity.commits));
        self.sends_backup = activity.sends_backup;
        self.is_cpu_bound = activity.is_cpu_bound;
        self.waiting_commit = activity.waiting_commit.map(|commit| {
            let unchanged = previous.filter(|(known, _)| *known == commit);
            unchanged.unwrap_or_else(|| (commit, Instant::now()))
        });
    }
}

impl CommitProbe {
    /// Commits once within `deadline`, if the server is a primary.
    pub async fn probe(&mut self, instance: &Instance, deadline: Duration) -> ProbeOutcome {
        let Some(pid) = instance.process().pid() else {
            *self = CommitProbe::default();
            return ProbeOutcome::NotApplicable;
        };
        let result = self.commit(instance, pid, deadline).await;
        // Near transaction ID wraparound, each commit gets a warning, which the session keeps until it is read.
        if let Some((_, session)) = &mut self.session {
            session.take_notices();
        }
        self.stopped_for_wraparound =
            matches!(&result, Err(error) if error.has_sqlstate(&[SqlState::PROGRAM_LIMIT_EXCEEDED]));
        // Keep the session only if the server has responded.
        if result.as_ref().is_err_and(|error| !error.is_statement_error()) {
            self.session = None;
        }
        match result {
            Ok(CommitAttempt::SkippedOnStandby) => ProbeOutcome::NotApplicable,
            Ok(CommitAttempt::Committed) => ProbeOutcome::Answered,
            Err(error) => instance.health_probes().classify_probe(pid, Err(error)),
        }
    }

    /// Commits a write on the postmaster `pid`, unless that is a standby.
    async fn commit(
        &mut self,
        instance: &Instance,
        pid: i32,
        deadline: Duration,
    ) -> Result<CommitAttempt, PgError> {
        let session = cached_session(&mut self.session, instance, pid, &COMMIT_SETTINGS, deadline).await?;
        let is_standby: bool = session
            .value(ACTION, "SELECT pg_is_in_recovery()", deadline)
            .await?;
        if is_standby {
            return Ok(CommitAttempt::SkippedOnStandby);
        }
        // Set up the agent's sequences on each new postmaster, and again after every `SETUP_INTERVAL`.
        let is_setup_due = self
            .checked
            .is_none_or(|(postmaster, at)| postmaster != pid || at.elapsed() >= SETUP_INTERVAL);
        if is_setup_due {
            self.checked = Some((pid, Instant::now()));
            set_up_sequences(session).await?;
        }
        // Store the time of the previous commit, or the current time if there is none. The query also returns the
        // current time, for the next commit.
        let time = self
            .previous
            .take()
            .map_or_else(|| NOW_MICROS_SQL.to_owned(), |time| time.to_string());
        let commit_sql = format!(
            "SELECT {NOW_MICROS_SQL} AS now_micros, setval(to_regclass('pgctl.pulse_unix_us'), {time}) AS stored_micros"
        );
        let row = session.rows(ACTION, &commit_sql, deadline).await?.one()?;
        self.previous = Some(row.get("now_micros")?);
        Ok(CommitAttempt::Committed)
    }
}

impl HealthProbes<'_> {
    /// Opens a new session and runs one query, within `deadline`.
    pub async fn probe_new_session(self, deadline: Duration) -> ProbeOutcome {
        let Some(pid) = self.instance.process().pid() else {
            return ProbeOutcome::NotApplicable;
        };
        let query = async {
            let session = self.instance.sessions().session(&[], deadline).await?;
            session.execute(ACTION, "SELECT 1", deadline).await
        };
        let result = match tokio::time::timeout(deadline, query).await {
            Ok(result) => result,
            Err(_) => Err(PgError::Deadline {
                action: ACTION,
                after: deadline,
                why: "the server did not respond to a new connection".to_owned(),
            }),
        };
        self.classify_probe(pid, result)
    }

    /// Checks that the postmaster can run. If it cannot, open sessions continue but no connection is accepted.
    #[must_use]
    pub fn probe_postmaster(self) -> ProbeOutcome {
        match self.instance.process().postmaster_process() {
            None => ProbeOutcome::NotApplicable,
            Some(process) if process.is_stopped() => {
                ProbeOutcome::NoResponse("the postmaster is stopped by a signal".to_owned())
            }
            Some(process) if process.waits_for_io() => {
                ProbeOutcome::NoResponse("the postmaster is in uninterruptible sleep".to_owned())
            }
            Some(_) => ProbeOutcome::Answered,
        }
    }

    /// Returns how often the server has exited unexpectedly within 30 s of its start, since this agent started.
    #[must_use]
    pub fn crashes(self) -> u64 {
        self.instance.process().crashes()
    }

    /// Converts the result of probing postmaster `pid` into an outcome. An error that the server sent is a response.
    fn classify_probe(self, pid: i32, result: Result<(), PgError>) -> ProbeOutcome {
        if self.instance.process().pid() != Some(pid) {
            return ProbeOutcome::NotApplicable;
        }
        match result {
            Ok(()) => ProbeOutcome::Answered,
            Err(error) if error.is_statement_error() => ProbeOutcome::Answered,
            Err(PgError::NotReady { .. }) => ProbeOutcome::NotApplicable,
            Err(error) if is_too_many_connections(&error) => ProbeOutcome::Answered,
            // The connection failed without any reply. A server that has not served its first session may still be
            // starting.
            Err(PgError::Connect { answered: false, .. }) if !self.instance.observer().has_served(pid) => {
                ProbeOutcome::NotApplicable
            }
            Err(error) => ProbeOutcome::NoResponse(error.to_string()),
        }
    }
}

/// Creates the sequences that the commit probe writes to. A statement that the server rejects is only logged.
async fn set_up_sequences(session: &Session) -> Result<(), PgError> {
    let setup = async {
        heartbeat::create_sequences(session).await?;
        // This puts a view in place of the tables that pgctl 0.1 and 0.2 created.
        heartbeat::replace_tables(session).await
    };
    match setup.await {
        Err(error) if error.is_statement_error() => {
            tracing::warn!(%error, "could not set up the commit probe");
            Ok(())
        }
        other => other,
    }
}

/// Returns the cached session to postmaster `pid`, opening one if necessary.
async fn cached_session<'a>(
    cached: &'a mut Option<(i32, Session)>,
    instance: &Instance,
    pid: i32,
    settings: &[&str],
    deadline: Duration,
) -> Result<&'a Session, PgError> {
    let is_usable = cached
        .as_ref()
        .is_some_and(|(postmaster, session)| *postmaster == pid && !session.is_closed());
    if !is_usable {
        *cached = None;
        let session = instance.sessions().session(settings, deadline).await?;
        *cached = Some((pid, session));
    }
    match cached {
        Some((_, session)) => Ok(session),
        None => Err(PgError::NotRunning { action: ACTION }),
    }
}
