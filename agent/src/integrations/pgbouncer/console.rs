//! Commands to one PgBouncer admin console.

use super::selection::Snapshot;
use pg_client::{Connection, Error, Record, Target};
use std::net::IpAddr;
use std::time::{Duration, Instant};
use units::HumanDuration;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a [`PoolerProbe`] keeps its session. A new login notices a changed password, and a pooler that is waiting
/// for its clients to leave can then shut down.
const PROBE_SESSION_LIFETIME: Duration = Duration::from_secs(20);

/// Used instead of a database name to mean all databases of the pooler.
pub(super) const WHOLE_POOLER: &str = "";

#[derive(Debug, thiserror::Error)]
pub enum ConsoleError {
    #[error("could not reach PgBouncer at {address}: {cause}")]
    Unreachable { address: String, cause: String },
    #[error("could not run {command} on PgBouncer at {address}: {cause}{}", kind.hint())]
    Refused {
        address: String,
        command: String,
        kind: Refusal,
        cause: String,
    },
    #[error("PgBouncer at {address} did not complete {command} within {}", HumanDuration(*timeout))]
    Timeout {
        address: String,
        command: String,
        timeout: Duration,
    },
}

/// The meaning of an error from PgBouncer. Its errors share one SQLSTATE, so only their text distinguishes them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    NotAdmin,
    /// The database is not paused, or does not exist.
    NothingToResume,
    /// The whole pooler is paused already.
    AlreadyPaused,
    Unrecognized,
}

impl Refusal {
    fn classify(message: &str) -> Refusal {
        if matches!(message, "not allowed" | "admin access needed") {
            Refusal::NotAdmin
        } else if message.contains("not paused") || message.contains("no such database") {
            Refusal::NothingToResume
        } else if message.contains("already") {
            Refusal::AlreadyPaused
        } else {
            Refusal::Unrecognized
        }
    }

    fn hint(self) -> &'static str {
        match self {
            Refusal::NotAdmin => "; add the user to admin_users in pgbouncer.ini",
            Refusal::NothingToResume | Refusal::AlreadyPaused | Refusal::Unrecognized => "",
        }
    }
}

/// The admin console of one pooler. Each command uses a new connection.
pub(super) struct Console {
    /// Identifies the pooler in the cluster state.
    pub address: String,
    target: Target,
}

impl Console {
    pub fn new(target: Target) -> Console {
        let option = |name: &str| target.get(name).unwrap_or_default();
        Console {
            address: format!("{} port {}", option("host"), option("port")),
            target,
        }
    }

    /// Whether the address is certain to mean the same pooler on every machine. A host name may not.
    pub fn is_shared(&self) -> bool {
        let ip = self.target.get("host").unwrap_or_default().parse::<IpAddr>();
        ip.is_ok_and(|ip| !ip.is_loopback() && !ip.is_unspecified())
    }

    pub async fn inspect(&self) -> Result<Snapshot, ConsoleError> {
        let (databases, pools, servers) = tokio::try_join!(
            self.run("SHOW DATABASES", RESPONSE_TIMEOUT),
            self.run("SHOW POOLS", RESPONSE_TIMEOUT),
            self.run("SHOW SERVERS", RESPONSE_TIMEOUT),
        )?;
        Ok(Snapshot {
            databases,
            pools,
            servers,
        })
    }

    /// Returns when the database's transactions have ended. After a timeout, it is paused all the same.
    pub async fn pause(&self, database: &str, timeout: Duration) -> Result<(), ConsoleError> {
        match self.run(&command("PAUSE", database), timeout).await {
            Err(ConsoleError::Refused {
                kind: Refusal::AlreadyPaused,
                ..
            }) => Ok(()),
            result => result.map(drop),
        }
    }

    pub async fn resume(&self, database: &str) -> Result<(), ConsoleError> {
        tracing::info!(pooler = self.address, database, "resuming a PgBouncer database");
        match self.run(&command("RESUME", database), RESPONSE_TIMEOUT).await {
            Err(ConsoleError::Refused {
                kind: Refusal::NothingToResume,
                ..
            }) => Ok(()),
            result => result.map(drop),
        }
    }

    async fn run(&self, command: &str, timeout: Duration) -> Result<Vec<Record>, ConsoleError> {
        let mut connection = self.connect(command).await?;
        let result = self.run_on(&mut connection, command, timeout).await;
        if !matches!(result, Err(ConsoleError::Timeout { .. })) {
            connection.close().await;
        }
        result
    }

    /// Logs in, in order to run `command`.
    async fn connect(&self, command: &str) -> Result<Connection, ConsoleError> {
        let connected = tokio::time::timeout(RESPONSE_TIMEOUT, Box::pin(self.target.connect())).await;
        connected
            .map_err(|_| self.unreachable(format!("no response within {}", HumanDuration(RESPONSE_TIMEOUT))))?
            .map_err(|error| self.failed(command, error.last))
    }

    async fn run_on(
        &self,
        connection: &mut Connection,
        command: &str,
        timeout: Duration,
    ) -> Result<Vec<Record>, ConsoleError> {
        match tokio::time::timeout(timeout, connection.records(command)).await {
            Ok(result) => result.map_err(|error| self.failed(command, error)),
            Err(_) => Err(ConsoleError::Timeout {
                address: self.address.clone(),
                command: command.to_owned(),
                timeout,
            }),
        }
    }

    fn unreachable(&self, cause: String) -> ConsoleError {
        ConsoleError::Unreachable {
            address: self.address.clone(),
            cause,
        }
    }

    fn failed(&self, command: &str, error: Error) -> ConsoleError {
        let cause = match error {
            Error::Unreachable(error) | Error::Io(error) => return self.unreachable(error.to_string()),
            Error::Server(error) => error.message,
            other => other.to_string(),
        };
        ConsoleError::Refused {
            address: self.address.clone(),
            command: command.to_owned(),
            kind: Refusal::classify(&cause),
            cause,
        }
    }
}

/// Checks repeatedly that a pooler could be paused, without changing anything. PgBouncer logs each login, so the probe
/// reuses its session.
pub struct PoolerProbe {
    console: Console,
    /// The open session, and when it began.
    session: Option<(Connection, Instant)>,
}

impl PoolerProbe {
    #[must_use]
    pub fn new(target: Target) -> PoolerProbe {
        PoolerProbe {
            console: Console::new(target),
            session: None,
        }
    }

    /// # Errors
    /// The pooler is unreachable, rejects the login, or does not list the user as an administrator.
    pub async fn probe(&mut self) -> Result<(), ConsoleError> {
        const COMMAND: &str = "SHOW CONFIG";
        let console = &self.console;
        let (mut connection, began) = match self.session.take() {
            Some(session) => session,
            None => (console.connect(COMMAND).await?, Instant::now()),
        };
        let settings = console.run_on(&mut connection, COMMAND, RESPONSE_TIMEOUT).await?;
        if began.elapsed() < PROBE_SESSION_LIFETIME {
            self.session = Some((connection, began));
        } else {
            connection.close().await;
        }
        match console.target.get("user") {
            Some(user) if !is_admin(user, &settings) => Err(ConsoleError::Refused {
                address: console.address.clone(),
                command: "PAUSE".to_owned(),
                kind: Refusal::NotAdmin,
                cause: format!("user \"{user}\" is not an administrator"),
            }),
            Some(_) | None => Ok(()),
        }
    }
}

/// Returns whether `user`, who has logged in to the console, is an administrator under `settings`.
fn is_admin(user: &str, settings: &[Record]) -> bool {
    let value = |key: &str| {
        let row = settings
            .iter()
            .find(|row| row.get("key").is_some_and(|found| found == key));
        row.and_then(|row| row.get("value")).map_or("", String::as_str)
    };
    // The built-in user needs no entry, and no user does without authentication.
    user == "pgbouncer"
        || value("auth_type") == "any"
        || value("admin_users").split([',', ' ']).any(|admin| admin == user)
}

fn command(verb: &str, database: &str) -> String {
    match database {
        WHOLE_POOLER => verb.to_owned(),
        name => format!("{verb} {}", pg_quote::identifier(name)),
    }
}
