//! Commands to one PgBouncer admin console.

use super::selection::Snapshot;
use agent_core::units::HumanDuration;
use pg_client::{Error, Record, Target};
use std::net::IpAddr;
use std::time::Duration;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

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
        let address = || self.address.clone();
        let unreachable = |cause: String| ConsoleError::Unreachable {
            address: address(),
            cause,
        };
        let failed = |error: Error| match error {
            Error::Unreachable(error) | Error::Io(error) => unreachable(error.to_string()),
            other => {
                let cause = match other {
                    Error::Server(error) => error.message,
                    other => other.to_string(),
                };
                ConsoleError::Refused {
                    address: address(),
                    command: command.to_owned(),
                    kind: Refusal::classify(&cause),
                    cause,
                }
            }
        };
        let connected = tokio::time::timeout(RESPONSE_TIMEOUT, Box::pin(self.target.connect())).await;
        let mut connection = connected
            .map_err(|_| unreachable(format!("no response within {}", HumanDuration(RESPONSE_TIMEOUT))))?
            .map_err(|error| failed(error.last))?;
        let Ok(result) = tokio::time::timeout(timeout, connection.records(command)).await else {
            return Err(ConsoleError::Timeout {
                address: address(),
                command: command.to_owned(),
                timeout,
            });
        };
        connection.close().await;
        result.map_err(failed)
    }
}

fn command(verb: &str, database: &str) -> String {
    match database {
        WHOLE_POOLER => verb.to_owned(),
        name => format!("{verb} {}", pg_quote::identifier(name)),
    }
}
