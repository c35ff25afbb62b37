//! Checks the database that `restore --scratch` or `dump restore` is to load, before any data is restored or fetched.
//!
//! It connects through `psql`, and so reaches exactly the database that the load would.

mod naming;
mod pattern;
mod relations;

pub use pattern::Pattern;

use crate::database_replacement;
use crate::failure::Failure;
use crate::preflight::Preflight;
use crate::table_restore::Psql;
use naming::Naming;
use repository::IncarnationKey;
use serde::Deserialize;

/// The query for a [`Server`].
const SERVER: &str = "SELECT current_database() AS database, session_user AS \"user\", \
    coalesce(host(inet_server_addr()), 'the Unix socket') || ', port ' || current_setting('port') AS address, \
    CASE WHEN current_setting('pgctl.clients', true) IS NOT NULL THEN current_setting('cluster_name') END AS cluster, \
    current_setting('pgctl.clients', true) IS NOT DISTINCT FROM 'refused' AS rejects_clients, \
    EXISTS (SELECT FROM pg_event_trigger WHERE starts_with(evtname, 'pgctl_upgrade') AND evtenabled <> 'D') AS is_frozen, \
    pg_is_in_recovery() AS is_standby, current_setting('transaction_read_only')::bool AS is_read_only, \
    has_function_privilege('pg_control_system()', 'EXECUTE') AS shows_system_id, \
    (SELECT count(*) FROM pg_class WHERE relkind IN ('r', 'p') AND oid >= 16384) AS tables";

/// A load that is about to begin.
pub struct Load<'a> {
    /// The cluster name and system identifier (the incarnation) that the data comes from.
    pub source: &'a IncarnationKey,
    pub objects: Objects<'a>,
    /// Whether `--clean` was given, which replaces existing objects.
    pub clean: bool,
}

pub enum Objects<'a> {
    /// Roles and tablespaces.
    Globals,
    Database(&'a str),
    /// The relations of the source database that match a pattern.
    Relations(&'a str, Vec<Pattern>),
}

/// The server and database that the connection has reached.
#[derive(Debug, Clone, Default, Deserialize)]
struct Server {
    database: String,
    user: String,
    address: String,
    /// Set if pgctl manages the server.
    cluster: Option<String>,
    rejects_clients: bool,
    /// Whether a major upgrade prevents changes of the database's schema.
    is_frozen: bool,
    is_standby: bool,
    is_read_only: bool,
    /// Whether the user may read the system identifier.
    shows_system_id: bool,
    tables: u64,
}

impl Server {
    fn query(psql: &Psql) -> Result<Server, Failure> {
        let server = psql.rows::<Server>(SERVER).map_err(|failure| Failure::Refused {
            id: "local".to_owned(),
            message: format!("could not connect to the destination: {}", failure.message()),
            hint: "Nothing was changed. Check --connection, and create the database if it does not exist."
                .to_owned(),
        })?;
        let server = server.into_iter().next();
        server.ok_or_else(|| Failure::local("the destination did not describe itself"))
    }
}

/// A destination that has passed the checks.
pub struct Destination {
    /// The summary of the changes, which the caller shows for confirmation.
    pub preflight: Preflight,
    pub database: String,
    pub kinship: Kinship,
}

/// How the destination is related to the source of the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kinship {
    SameDatabase,
    SameCluster,
    OtherCluster,
}

impl Load<'_> {
    /// Fails if the load is certain to fail, or if the user may not have meant this destination.
    pub fn check(&self, psql: &Psql) -> Result<Destination, Failure> {
        let server = Server::query(psql)?;
        check_writable(&server)?;
        self.check_no_upgrade(&server)?;
        let naming = Naming::of(&psql.connection, &server, |name| std::env::var(name).ok());
        self.check_is_meant(&server, naming)?;
        Ok(Destination {
            preflight: self.describe(psql, &server)?,
            kinship: self.kinship(psql, &server)?,
            database: server.database,
        })
    }

    /// A replaced database would escape the upgrade's replication.
    fn check_no_upgrade(&self, server: &Server) -> Result<(), Failure> {
        if server.is_frozen && self.source_database().is_some() {
            return Err(Failure::Refused {
                id: "upgrade-under-way".to_owned(),
                message: format!(
                    "cannot load into database \"{}\" during a major upgrade",
                    server.database
                ),
                hint: "Nothing was changed. End the upgrade first, or load into another server.".to_owned(),
            });
        }
        Ok(())
    }

    fn describe(&self, psql: &Psql, server: &Server) -> Result<Preflight, Failure> {
        let source = format!(
            "cluster {}, incarnation {}",
            self.source.cluster(),
            self.source.incarnation()
        );
        let cluster = server.cluster.as_deref().unwrap_or("not managed by pgctl");
        let preflight = Preflight::of(cluster)
            .server(&server.address)
            .database(&server.database);
        Ok(match &self.objects {
            Objects::Globals => preflight.change("load", format!("the roles and tablespaces of {source}")),
            Objects::Database(name) => {
                let preflight = preflight.change("load", format!("database {name} of {source}"));
                preflight.changes("replace", self.replaced_database(psql, server)?)
            }
            Objects::Relations(name, patterns) => {
                let names = Vec::from_iter(patterns.iter().map(Pattern::text)).join(", ");
                let preflight = preflight.change("load", format!("{names} from database {name} of {source}"));
                preflight.changes("replace", self.replaced_relations(psql, patterns)?)
            }
        })
    }

    /// A clone has its source's system identifier, and unrelated clusters can have the same name, so both must match.
    fn kinship(&self, psql: &Psql, server: &Server) -> Result<Kinship, Failure> {
        if server.cluster.as_deref() != Some(self.source.cluster()) {
            return Ok(Kinship::OtherCluster);
        }
        if server.shows_system_id {
            let system_id = psql
                .lines("SELECT system_identifier FROM pg_control_system();")?
                .concat();
            if system_id != self.source.incarnation() {
                return Ok(Kinship::OtherCluster);
            }
        }
        if self.source_database() == Some(server.database.as_str()) {
            return Ok(Kinship::SameDatabase);
        }
        Ok(Kinship::SameCluster)
    }

    fn source_database(&self) -> Option<&str> {
        match self.objects {
            Objects::Globals => None,
            Objects::Database(name) | Objects::Relations(name, _) => Some(name),
        }
    }

    fn replaced_database(&self, psql: &Psql, server: &Server) -> Result<Option<String>, Failure> {
        if !self.clean {
            return Ok(None);
        }
        let (name, tables) = (&server.database, units::counted(server.tables, "table"));
        Ok(Some(match database_replacement::check(psql)?.obstacle {
            None => format!("database {name}, which has {tables}; its sessions are terminated"),
            Some(_) => format!("every object of database {name} that the source also has"),
        }))
    }
}

fn check_writable(server: &Server) -> Result<(), Failure> {
    let why = if server.is_standby {
        "it is a standby"
    } else if server.rejects_clients {
        "its cluster does not serve clients"
    } else if server.is_read_only {
        "its transactions are read-only"
    } else {
        return Ok(());
    };
    Err(Failure::Refused {
        id: "local".to_owned(),
        message: format!("cannot load into the server at {}: {why}", server.address),
        hint: "Nothing was changed. Connect to the primary, for example with the string from \"pgctl dsn --database NAME\"."
            .to_owned(),
    })
}
