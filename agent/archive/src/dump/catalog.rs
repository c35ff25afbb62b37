//! Queries the server about the databases that are to be dumped.

use crate::Archive;
use crate::dump::error::DumpError;
use crate::local_server::{self, MAINTENANCE_DATABASE};
use pg_client::catalog::{DATABASES, Database, is_garbled, ordinary_databases};
use pg_client::settings::Group;
use pg_client::{Rows, Target};

/// Opens a session for each query, so that none stays open during a dump.
pub(crate) struct Catalog(Target);

impl Catalog {
    /// The sessions have the same settings as those of `pg_dump`.
    pub(crate) fn of_node(archive: &Archive, server_version: u32) -> Result<Catalog, DumpError> {
        let target = local_server::target(archive).ok_or(DumpError::NoSocket)?;
        let target = target.keeping(server_version / 10_000, &[Group::Output]);
        Ok(Catalog(target.with("application_name", "pgctl-dump")))
    }

    /// Returns the sorted names of the databases that a dump of all databases includes.
    pub(crate) async fn ordinary_names(&self) -> Result<Vec<String>, DumpError> {
        let rows = self.query(MAINTENANCE_DATABASE, DATABASES).await?;
        let mut names = Vec::from_iter(ordinary_databases(&rows)?.into_iter().map(|it| it.name));
        names.sort();
        Ok(names)
    }

    /// Returns `None` if there is no such valid database.
    pub(crate) async fn encoding(&self, database: &str) -> Result<Option<String>, DumpError> {
        let rows = self.select("pg_encoding_to_char(encoding)", database).await?;
        Ok(rows.optional_value()?)
    }

    pub(crate) async fn size(&self, database: &str) -> Result<u64, DumpError> {
        let rows = self.select("pg_database_size(oid)", database).await?;
        let size: Option<u64> = rows.optional_value()?;
        size.ok_or(DumpError::NoDatabase)
    }

    /// Returns `None` if the database accepts no connection, which `pg_dump` then reports.
    pub(crate) async fn lc_monetary(&self, database: &str) -> Result<Option<String>, DumpError> {
        match self.query(database, "SHOW lc_monetary").await {
            Err(DumpError::Connect(_)) if is_garbled(database) => Err(DumpError::GarbledName),
            Err(DumpError::Connect(_)) => Ok(None),
            rows => Ok(Some(rows?.value::<String>()?)),
        }
    }

    /// Evaluates `expression` on the database's row of `pg_database`, if it has a valid one.
    async fn select(&self, expression: &str, database: &str) -> Result<Rows, DumpError> {
        // The server would reject a literal with a name that is not valid in the maintenance database's encoding.
        let databases = self
            .query(MAINTENANCE_DATABASE, DATABASES)
            .await?
            .read(Database::from_row)?;
        let Some(oid) = databases.iter().find(|it| it.name == database).map(|it| it.oid) else {
            return Ok(Rows::default());
        };
        let sql = format!("SELECT {expression} FROM pg_database WHERE oid = {oid}");
        self.query(MAINTENANCE_DATABASE, &sql).await
    }

    async fn query(&self, database: &str, sql: &str) -> Result<Rows, DumpError> {
        let target = self.0.clone().with("dbname", database);
        let connection = Box::pin(target.connect()).await;
        let mut connection = connection.map_err(|error| DumpError::Connect(Box::new(error.last)))?;
        // A login must name its database with the bytes that are stored, so names must not be converted.
        let unconverted = format!("SET client_encoding = SQL_ASCII; {sql}");
        let rows = connection.command(&unconverted).await;
        let rows = rows.map_err(|error| DumpError::Query(Box::new(error)))?;
        connection.close().await;
        Ok(rows)
    }
}
