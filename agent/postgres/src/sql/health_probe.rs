//! Health probes of the server: a query on an open session, a new login, and a commit.

use crate::sql::heartbeat::{self, NOW};
use crate::sql::session::{Session, is_full};
use crate::{Instance, PgError};
use agent_core::vitals::Connections;
use std::time::{Duration, Instant};

const DOING: &str = "check whether the server responds";
/// Selects the number of client sessions, their limit, and whether an application is being served or is waiting for
/// WAL.
const CLIENTS: &str = "SELECT count(*), \
    current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int \
    - coalesce(current_setting('reserved_connections', true)::int, 0), \
    bool_or(application_name NOT LIKE 'pgctl-%' AND (state_change BETWEEN now() - interval '1.5 s' AND clock_timestamp() \
      OR state = 'active' AND coalesce(wait_event_type IN ('Timeout', 'Client'), true))) IS TRUE, \
    bool_or(application_name NOT LIKE 'pgctl-%' AND wait_event ILIKE 'WAL%') IS TRUE \
    FROM pg_stat_get_activity(NULL) WHERE backend_type = 'client backend'";
/// The commit probe waits for no standby, and only briefly for locks.
const COMMIT_SETTINGS: [&str; 3] = [
    "synchronous_commit=local",
    "client_min_messages=warning",
    "lock_timeout=500ms",
];
/// How often the agent's sequences are checked.
const SETUP_EVERY: Duration = Duration::from_secs(60);

/// The outcome of one probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Beat {
    /// The server responded, possibly with an error.
    Answered,
    /// The probe is inconclusive: the server is stopped, starting or stopping, or the probe does not apply to it.
    Nothing,
    /// The server did not respond.
    Silent(String),
}

/// Probes the server with a query on the persistent control session.
#[derive(Default)]
pub struct KeptPulse {
    /// The connection counts from the latest response.
    pub connections: Option<Connections>,
    /// An application's query was running or had just finished.
    pub serves_clients: bool,
    /// An application was waiting for WAL to be written.
    pub clients_wait_for_wal: bool,
}

/// Probes the server with a commit on a persistent session.
#[derive(Default)]
pub struct CommitPulse {
    session: Option<(i32, Session)>,
    /// The postmaster on which the sequences were last checked, and when.
    checked: Option<(i32, Instant)>,
    /// The time of the previous commit. A sequence is not transactional, so storing the current time would show a time
    /// after the target of a point-in-time recovery.
    previous: Option<i64>,
}

impl KeptPulse {
    /// Runs the probe once, within `deadline`.
    pub async fn beat(&mut self, instance: &Instance, deadline: Duration) -> Beat {
        *self = KeptPulse::default();
        let Some(pid) = instance.process().pid() else {
            return Beat::Nothing;
        };
        let result = instance.control_values(DOING, CLIENTS, deadline).await;
        if let Ok([used, limit, serves, waits]) = result.as_deref() {
            let numbers = used.parse().ok().zip(limit.parse().ok());
            self.connections = numbers.map(|(used, limit)| Connections { used, limit });
            self.serves_clients = serves == "t";
            self.clients_wait_for_wal = waits == "t";
        } else if !instance.control().is_open_to(pid) {
            // A login that fails says nothing about open sessions.
            return Beat::Nothing;
        }
        instance.beat_of(pid, result.map(drop))
    }
}

impl CommitPulse {
    /// Commits once within `deadline`, if the server is a primary.
    pub async fn beat(&mut self, instance: &Instance, deadline: Duration) -> Beat {
        let Some(pid) = instance.process().pid() else {
            *self = CommitPulse::default();
            return Beat::Nothing;
        };
        let result = self.commit(instance, pid, deadline).await;
        if !matches!(result, Ok(_) | Err(PgError::Sql { .. })) {
            self.session = None;
        }
        match result {
            Ok(false) => Beat::Nothing,
            Ok(true) => Beat::Answered,
            Err(error) => instance.beat_of(pid, Err(error)),
        }
    }

    /// Returns false on a standby, without committing.
    async fn commit(&mut self, instance: &Instance, pid: i32, deadline: Duration) -> Result<bool, PgError> {
        let session = kept(&mut self.session, instance, pid, &COMMIT_SETTINGS, deadline).await?;
        let recovering = "SELECT pg_is_in_recovery()";
        if session.text(DOING, recovering, deadline).await?.as_deref() != Some("f") {
            return Ok(false);
        }
        if self
            .checked
            .is_none_or(|(of, at)| of != pid || at.elapsed() >= SETUP_EVERY)
        {
            self.checked = Some((pid, Instant::now()));
            let setup = async {
                heartbeat::create_sequences(session).await?;
                heartbeat::replace_tables(session).await
            };
            match setup.await {
                Err(error @ PgError::Sql { .. }) => {
                    tracing::warn!(%error, "could not set up the commit probe")
                }
                other => other?,
            }
        }
        let time = self
            .previous
            .take()
            .map_or_else(|| NOW.to_owned(), |time| time.to_string());
        let set = format!("SELECT {NOW}, setval(to_regclass('pgctl.pulse_unix_us'), {time})");
        self.previous = session
            .text(DOING, &set, deadline)
            .await?
            .and_then(|now| now.parse().ok());
        Ok(true)
    }
}

impl Instance {
    /// Opens a new session and runs one query, within `deadline`.
    pub async fn fresh_beat(&self, deadline: Duration) -> Beat {
        let Some(pid) = self.process().pid() else {
            return Beat::Nothing;
        };
        let asked = async {
            let session = self.session(&[], deadline).await?;
            session.text(DOING, "SELECT 1", deadline).await.map(drop)
        };
        let result = match tokio::time::timeout(deadline, asked).await {
            Ok(result) => result,
            Err(_) => Err(PgError::Deadline {
                doing: DOING,
                after: deadline,
                why: "the server did not respond to a new connection".to_owned(),
            }),
        };
        self.beat_of(pid, result)
    }

    /// Checks that the postmaster can run. If it cannot, open sessions continue but no connection is accepted.
    #[must_use]
    pub fn postmaster_beat(&self) -> Beat {
        match self.postmaster_process() {
            None => Beat::Nothing,
            Some(process) if process.is_stopped() => {
                Beat::Silent("the postmaster is stopped by a signal".to_owned())
            }
            Some(process) if process.waits_for_io() => {
                Beat::Silent("the postmaster is in uninterruptible sleep".to_owned())
            }
            Some(_) => Beat::Answered,
        }
    }

    /// Returns how often the server has exited unexpectedly within 30 s of its start, since this agent started.
    #[must_use]
    pub fn crashes(&self) -> u64 {
        self.process().crashes()
    }

    fn beat_of(&self, pid: i32, result: Result<(), PgError>) -> Beat {
        if self.process().pid() != Some(pid) {
            return Beat::Nothing;
        }
        match result {
            Ok(()) | Err(PgError::Sql { .. }) => Beat::Answered,
            Err(PgError::NotReady { .. }) => Beat::Nothing,
            Err(error) if is_full(&error) => Beat::Answered,
            // A server that has not served its first session may still be starting.
            Err(PgError::Connect { answered: false, .. }) if !self.has_served(pid) => Beat::Nothing,
            Err(error) => Beat::Silent(error.to_string()),
        }
    }
}

/// Returns the cached session to postmaster `pid`, opening one if necessary.
async fn kept<'a>(
    kept: &'a mut Option<(i32, Session)>,
    instance: &Instance,
    pid: i32,
    settings: &[&str],
    deadline: Duration,
) -> Result<&'a Session, PgError> {
    let fits = kept
        .as_ref()
        .is_some_and(|(of, session)| *of == pid && !session.is_closed());
    if !fits {
        *kept = None;
        let session = instance.session(settings, deadline).await?;
        *kept = Some((pid, session));
    }
    match kept {
        Some((_, session)) => Ok(session),
        None => Err(PgError::NotRunning { doing: DOING }),
    }
}
