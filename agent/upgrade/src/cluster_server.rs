//! Opens sessions with one PostgreSQL server of the old or the new cluster of a major upgrade.
//!
//! All sessions use TCP and the database role that the upgrade creates in both clusters. A port of the old cluster can
//! be forwarded to the new one, so each session first checks which major version it has reached.

use crate::error::UpgradeError;
use agent_config::HostPort;
use agent_core::cluster::Upgrade;
use agent_postgres::{PgError, Session, UPGRADE_ROLE, write_conninfo};
use pg_client::settings::{Group, OLDEST_MAJOR, WITHOUT_TRIGGERS};
use redact::Secret;
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Failed statements are not logged, because a subscription's definition contains a password.
const SESSION_SETTINGS: [&str; 4] = [
    WITHOUT_TRIGGERS,
    "lock_timeout=5000",
    "synchronous_commit=on",
    "log_min_error_statement=panic",
];
/// Sessions with this name are not terminated with those of clients; see `postgres::clients`.
const APPLICATION_NAME: &str = "pgctl-upgrade";

/// One of the two clusters of an upgrade.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Old,
    New,
}

/// A primary or a standby, and the credentials for it.
#[derive(Clone)]
pub(super) struct ClusterServer {
    pub address: HostPort,
    /// The cluster to which `address` must lead.
    side: Side,
    /// The major version of the new cluster.
    new_major: u32,
    /// The password of the upgrade's role.
    pub password: Secret,
}

impl ClusterServer {
    pub fn new(address: HostPort, side: Side, upgrade: &Upgrade) -> ClusterServer {
        ClusterServer {
            address,
            side,
            new_major: upgrade.to,
            password: upgrade.password.clone(),
        }
    }

    /// Returns the server of the same cluster at `address`.
    pub fn sibling_at(&self, address: &HostPort) -> ClusterServer {
        ClusterServer {
            address: address.clone(),
            ..self.clone()
        }
    }

    /// Opens a session as the upgrade's role, and checks that it reached the right cluster.
    pub async fn open(&self, database: &str) -> Result<Session, UpgradeError> {
        self.open_target(self.target(database), database).await
    }

    /// Like [`ClusterServer::open`], for a session that also accepts replication commands.
    pub async fn open_replication(&self, database: &str) -> Result<Session, UpgradeError> {
        let target = self.target(database).with("replication", "database");
        self.open_target(target, database).await
    }

    fn target(&self, database: &str) -> pg_client::Target {
        let target = pg_client::Target::tcp(&self.address.host, self.address.port, UPGRADE_ROLE)
            .with("password", self.password.expose())
            .with("dbname", database)
            .with("application_name", APPLICATION_NAME);
        // pgctl overrides most session parameters at login, so that a database's own settings cannot affect it. A
        // server rejects a parameter that it lacks, so send only those of the oldest supported version. The role's
        // settings override the newer ones. The output formats stay as the database has them.
        let not_overridden = [Group::Output];
        target
            .keeping(OLDEST_MAJOR, &not_overridden)
            .with_settings(&SESSION_SETTINGS)
    }

    async fn open_target(&self, target: pg_client::Target, database: &str) -> Result<Session, UpgradeError> {
        let description = format!("{} at {}", database, self.address);
        let open = || Session::open(&target, description.clone(), CONNECT_TIMEOUT);
        // A server that begins to reject clients ends all logins in progress, because it cannot tell whose they are.
        let session = match open().await {
            Err(PgError::Connect { .. }) => open().await,
            first_attempt => first_attempt,
        }?;
        // For a moment after a rollback, an old port can still lead to the new cluster.
        let sql = "SELECT current_setting('server_version_num')::int / 10000";
        let major: u32 = session
            .value("read the server version", sql, CONNECT_TIMEOUT)
            .await?;
        let reached = if major == self.new_major {
            Side::New
        } else {
            Side::Old
        };
        if reached != self.side {
            return Err(UpgradeError::WrongCluster {
                address: self.address.clone(),
            });
        }
        Ok(session)
    }

    /// Returns the login for PostgreSQL's client programs. Objects that they create belong to `owner`.
    pub fn login(&self, database: &str, owner: &str) -> agent_postgres::Login<'_> {
        let target = pg_client::Target::tcp(&self.address.host, self.address.port, UPGRADE_ROLE)
            .with_settings(&[format!("role={owner}").as_str(), pg_client::login_block::BYPASS]);
        let port = self.address.port.to_string();
        let conninfo = write_conninfo(&[
            ("host", &self.address.host),
            ("port", &port),
            ("user", UPGRADE_ROLE),
            ("dbname", database),
            ("application_name", APPLICATION_NAME),
            ("options", target.get("options").unwrap_or_default()),
            ("connect_timeout", "5"),
        ]);
        agent_postgres::Login {
            database: database.to_owned(),
            conninfo,
            password: self.password.expose(),
        }
    }
}
