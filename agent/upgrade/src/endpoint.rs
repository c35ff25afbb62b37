//! A server that the routines of a major upgrade work on, so that a rehearsal runs the same code as the upgrade.

use super::error::UpgradeError;
use super::primary::Primary;
use super::query::query_without_timeout;
use agent_postgres::{LocalServer, Login, Session};
use pg_client::catalog::{DATABASES, Database};

#[derive(Clone, Copy)]
pub(super) enum Endpoint<'a> {
    /// Reached over TCP, as the upgrade's role.
    Primary(&'a Primary),
    /// Reached over a Unix socket, as the superuser.
    Local(&'a LocalServer),
}

impl<'a> Endpoint<'a> {
    pub async fn open(self, database: &str) -> Result<Session, UpgradeError> {
        match self {
            Endpoint::Primary(primary) => primary.open(database).await,
            Endpoint::Local(server) => Ok(server.open(database).await?),
        }
    }

    /// See [`crate::cluster_server::ClusterServer::login`].
    pub fn login(self, database: &str, owner: &str) -> Login<'a> {
        match self {
            Endpoint::Primary(primary) => primary.server.login(database, owner),
            Endpoint::Local(server) => server.login(database),
        }
    }

    /// Runs a statement whose duration grows with the data.
    pub async fn run_long(self, session: &Session, sql: &str) -> Result<(), UpgradeError> {
        match self {
            Endpoint::Primary(primary) => primary.run_long(session, sql).await.map(drop),
            Endpoint::Local(_) => query_without_timeout(session, sql).await.map(drop),
        }
    }

    /// Lists the valid databases that allow connections, including templates.
    pub async fn all_databases(self) -> Result<Vec<String>, UpgradeError> {
        let rows = query_without_timeout(&self.open("postgres").await?, DATABASES).await?;
        let mut databases = rows.read(Database::from_row)?;
        databases.retain(|database| database.allows_connections && database.name != "template0");
        Ok(databases.into_iter().map(|database| database.name).collect())
    }
}
