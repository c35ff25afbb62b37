//! Commands to one PgBouncer admin console.

use super::selection::{Database, Pool, ServerConnection, Snapshot};
use pg_client::{Connection, Error, Row, RowError, Rows, Target};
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
            self.show("SHOW DATABASES", Database::from_row),
            self.show("SHOW POOLS", Pool::from_row),
            self.show("SHOW SERVERS", ServerConnection::from_row),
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

    /// Runs `command`, and converts each row with `from_row`.
    async fn show<T>(
        &self,
        command: &str,
        from_row: fn(&Row) -> Result<T, RowError>,
    ) -> Result<Vec<T>, ConsoleError> {
        let rows = self.run(command, RESPONSE_TIMEOUT).await?;
        rows.read(from_row)
            .map_err(|error| self.failed(command, error.into()))
    }

    async fn run(&self, command: &str, timeout: Duration) -> Result<Rows, ConsoleError> {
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
    ) -> Result<Rows, ConsoleError> {
        match tokio::time::timeout(timeout, connection.command(command)).await {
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
        let rows = console.run_on(&mut connection, COMMAND, RESPONSE_TIMEOUT).await?;
        if began.elapsed() < PROBE_SESSION_LIFETIME {
            self.session = Some((connection, began));
        } else {
            connection.close().await;
        }
        let access =
            ConsoleAccess::from_rows(&rows).map_err(|error| console.failed(COMMAND, error.into()))?;
        match console.target.get("user") {
            Some(user) if !access.is_admin(user) => Err(ConsoleError::Refused {
                address: console.address.clone(),
                command: "PAUSE".to_owned(),
                kind: Refusal::NotAdmin,
                cause: format!("user \"{user}\" is not an administrator"),
            }),
            Some(_) | None => Ok(()),
        }
    }
}

/// The settings of a pooler that determine who may pause it.
#[derive(Default)]
struct ConsoleAccess {
    auth_type: Option<String>,
    admin_users: Option<String>,
}

impl ConsoleAccess {
    /// Reads the result of `SHOW CONFIG`.
    fn from_rows(rows: &Rows) -> Result<ConsoleAccess, RowError> {
        let mut access = ConsoleAccess::default();
        for row in rows {
            match row.get::<String>("key")?.as_str() {
                "auth_type" => access.auth_type = row.get("value")?,
                "admin_users" => access.admin_users = row.get("value")?,
                _ => {}
            }
        }
        Ok(access)
    }

    /// Returns whether `user`, who has logged in to the console, is an administrator.
    fn is_admin(&self, user: &str) -> bool {
        let is_listed = |list: &str| list.split([',', ' ']).any(|admin| admin == user);
        // The built-in user needs no entry, and no user does without authentication.
        user == "pgbouncer"
            || self.auth_type.as_deref() == Some("any")
            || self.admin_users.as_deref().is_some_and(is_listed)
    }
}

fn command(verb: &str, database: &str) -> String {
    match database {
        WHOLE_POOLER => verb.to_owned(),
        name => format!("{verb} {}", pg_quote::identifier(name)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn administrators_are_listed_unless_there_is_no_authentication() {
        let is_admin = |auth_type: &str, admin_users: Option<&str>| {
            let rows = Rows::from_text(
                &["key", "value"],
                &[
                    &[Some("admin_users"), admin_users],
                    &[Some("auth_type"), Some(auth_type)],
                ],
            );
            ConsoleAccess::from_rows(&rows).unwrap().is_admin("ann")
        };
        assert!(is_admin("md5", Some("bob, ann")));
        assert!(is_admin("any", None));
        assert!(!is_admin("md5", Some("anna")));
        assert!(!is_admin("md5", None));
    }
}
