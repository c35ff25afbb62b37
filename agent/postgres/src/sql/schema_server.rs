//! Gives the executor of *rollouts* (schema changes that run in resumable steps) access to the local PostgreSQL server.
//!
//! It implements the `SchemaServer` trait for `Instance`: SQL sessions, schema dumps, a temporary server on
//! which statements can be tried, and the archive backlog and free disk space, by which a rollout paces itself.

use crate::sql::session::{Session, error_message};
use crate::{ClientPrograms, Instance, PgError, TrialServer};
use agent_ports::{PortError, SchemaServer, ScratchServer, SqlError, SqlRole, SqlSession};
use futures::future::BoxFuture;
use pg_client::Rows;
use pg_client::settings::{Group, OF_USER};
use std::time::Duration;
use tokio_postgres::error::SqlState;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The `application_name` of rollout sessions. It identifies them again after their agent has died.
pub const ROLLOUT_APPLICATION: &str = "pgctl-rollout";
/// The `application_name` of the agent's monitoring sessions.
pub(super) const AGENT_APPLICATION: &str = "pgctl-agent";
/// How long a dump or a load of the schema may go without progress.
pub(super) const DUMP_STALL_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, thiserror::Error)]
#[error("could not load the schema into a temporary server: {0}")]
struct LoadError(String);

impl SqlSession for Session {
    fn rows<'a>(&'a self, sql: &'a str) -> BoxFuture<'a, Result<Rows, SqlError>> {
        Box::pin(async move {
            self.query_without_timeout(sql)
                .await
                .map_err(|error| sql_error(&error))
        })
    }

    fn take_notices(&mut self) -> Vec<String> {
        Session::take_notices(self)
    }
}

fn sql_error(error: &tokio_postgres::Error) -> SqlError {
    SqlError {
        code: error
            .code()
            .filter(|_| !error.is_closed())
            .map(|code| code.code().to_owned()),
        message: error_message(error),
    }
}

/// Converts a failed login. It keeps its SQLSTATE if the server rejected the role, password or database.
pub(crate) fn login_sql_error(error: &PgError) -> SqlError {
    let rejection_codes = [
        SqlState::INVALID_CATALOG_NAME,
        SqlState::INVALID_AUTHORIZATION_SPECIFICATION,
        SqlState::INVALID_PASSWORD,
        SqlState::INSUFFICIENT_PRIVILEGE,
    ];
    let code = error.sqlstate().filter(|_| error.has_sqlstate(&rejection_codes));
    SqlError {
        code: code.map(str::to_owned),
        message: error.to_string(),
    }
}

impl SchemaServer for Instance {
    fn open<'a>(
        &'a self,
        database: &'a str,
        role: SqlRole,
        settings: &'a [&'a str],
    ) -> BoxFuture<'a, Result<Box<dyn SqlSession>, SqlError>> {
        Box::pin(async move {
            // The agent overrides the database's and the role's settings in its sessions, except for these groups. A
            // user's statements run with the user's own settings.
            let keep = match role {
                SqlRole::Agent => vec![Group::Output],
                SqlRole::RolloutReader => OF_USER.to_vec(),
                SqlRole::Rollout => [&OF_USER[..], &[Group::LoginBlock]].concat(),
            };
            let mut startup = self.sessions().overrides(&keep);
            let (name, application) = match role {
                SqlRole::Agent => (self.config().superuser.as_str(), AGENT_APPLICATION),
                SqlRole::Rollout | SqlRole::RolloutReader => {
                    let name = self.rollout_role().ok_or_else(|| SqlError {
                        code: Some(SqlState::INSUFFICIENT_PRIVILEGE.code().to_owned()),
                        message: "rollout.role is not set in this node's configuration".to_owned(),
                    })?;
                    if self.major() >= 14 {
                        // An agent that dies must not leave a statement behind that runs for hours.
                        startup.push("client_connection_check_interval=1000");
                    }
                    match role {
                        SqlRole::Rollout => (name, ROLLOUT_APPLICATION),
                        _ => (name, AGENT_APPLICATION),
                    }
                }
            };
            startup.extend(settings);
            let session = self
                .sessions()
                .session_as(name, database, application, &startup, CONNECT_TIMEOUT)
                .await
                .map_err(|error| login_sql_error(&error))?;
            Ok(Box::new(session) as Box<dyn SqlSession>)
        })
    }

    fn dump<'a>(&'a self, database: &'a str) -> BoxFuture<'a, Result<String, PortError>> {
        Box::pin(async move {
            let programs = ClientPrograms {
                server: self,
                bin_dir: self.binaries().dir(),
                stall_timeout: DUMP_STALL_TIMEOUT,
            };
            let mut server = self.pg_upgrade().own_server();
            server.application = AGENT_APPLICATION;
            // Without a timeout, `pg_dump` would queue for a lock behind a schema change.
            let arguments = [
                "--schema-only",
                "--exclude-schema=pgctl",
                "--encoding=UTF8",
                "--lock-wait-timeout=5000",
            ];
            let dump = programs
                .run("pg_dump", &arguments, server.login(database), b"")
                .await;
            String::from_utf8(dump.map_err(PortError::retry)?.stdout).map_err(PortError::retry)
        })
    }

    fn scratch<'a>(&'a self, database: &'a str) -> BoxFuture<'a, Result<Box<dyn ScratchServer>, PortError>> {
        Box::pin(async move {
            match TrialServer::with_schema(self, database).await {
                Ok(server) => Ok(Box::new(server) as Box<dyn ScratchServer>),
                Err(PgError::Client(error)) => Err(PortError::retry(LoadError(error.summary()))),
                Err(error) => Err(PortError::retry(error)),
            }
        })
    }

    fn server_version(&self) -> u32 {
        self.version_num()
    }

    fn rollout_role(&self) -> Option<&str> {
        self.config().rollout_role.as_deref()
    }

    fn archive_queue(&self) -> u64 {
        let status = self.config().data_dir.join("pg_wal").join("archive_status");
        let ready = std::fs::read_dir(status)
            .into_iter()
            .flatten()
            .flatten()
            .filter(|entry| {
                entry
                    .path()
                    .extension()
                    .is_some_and(|extension| extension == "ready")
            });
        ready.count() as u64
    }

    /// Returns the free and total bytes of the volume with less free space: that of the data directory or of `pg_wal`.
    fn disk_space(&self) -> Option<(u64, u64)> {
        let data = &self.config().data_dir;
        [data.clone(), data.join("pg_wal")]
            .iter()
            .filter_map(|dir| nix::sys::statvfs::statvfs(dir).ok())
            .map(|volume| {
                let unit = volume.fragment_size();
                (volume.blocks_available() * unit, volume.blocks() * unit)
            })
            .min()
    }
}
