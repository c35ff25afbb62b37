//! Superuser connections to the servers of a major upgrade on this node, through their Unix sockets.

use crate::{Login, PgError, PgUpgrade, Session, write_conninfo};
use pg_client::Target;
use std::path::{Path, PathBuf};
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// This name is exempt from the event triggers that freeze the schema during an upgrade.
const APPLICATION_NAME: &str = "pgctl-upgrade";

/// The old server, the new server, or the temporary server of a rehearsal.
#[derive(Clone)]
pub struct LocalServer {
    pub(crate) socket_dir: PathBuf,
    port: u16,
    pub(crate) user: String,
    pub(crate) application: &'static str,
    /// The older of the upgrade's major versions.
    major: u32,
}

impl LocalServer {
    fn target(&self) -> Target {
        Target::socket(&self.socket_dir, self.port, &self.user)
            .keeping(self.major, &[pg_client::settings::Group::Output])
    }

    /// Opens a session in `database`.
    pub async fn open(&self, database: &str) -> Result<Session, PgError> {
        let target = self
            .target()
            .with_settings(&["lock_timeout=5s", pg_client::settings::WITHOUT_TRIGGERS])
            .with("dbname", database)
            .with("application_name", self.application);
        let description = format!("{database} at {}", self.socket_dir.display());
        Session::open(&target, description, CONNECT_TIMEOUT).await
    }

    #[must_use]
    pub fn login(&self, database: &str) -> Login<'static> {
        Login {
            database: database.to_owned(),
            conninfo: self.conninfo(database),
            password: "",
        }
    }

    /// Returns a connection string for PostgreSQL's client programs.
    #[must_use]
    pub fn conninfo(&self, database: &str) -> String {
        write_conninfo(&[
            ("host", &self.socket_dir.to_string_lossy()),
            ("port", &self.port.to_string()),
            ("user", &self.user),
            ("dbname", database),
            ("application_name", self.application),
            ("options", &self.target().all_options()),
        ])
    }
}

impl PgUpgrade<'_> {
    /// Returns the server that this agent manages.
    #[must_use]
    pub fn own_server(self) -> LocalServer {
        self.server_on_port(self.config.port)
    }

    /// Returns the server with `port` in the same socket directory.
    #[must_use]
    pub fn server_on_port(self, port: u16) -> LocalServer {
        self.server_at(&self.config.socket_dir, port)
    }

    pub(crate) fn server_at(self, socket_dir: &Path, port: u16) -> LocalServer {
        LocalServer {
            socket_dir: socket_dir.to_owned(),
            port,
            user: self.config.superuser.clone(),
            application: APPLICATION_NAME,
            major: self.instance.major(),
        }
    }
}
