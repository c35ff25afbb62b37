//! Checks the database that `restore --scratch` or `dump restore` is to load, before any data is restored or fetched.
//!
//! It connects through `psql`, and so reaches exactly the database that the load would.

mod pattern;

pub use pattern::Pattern;

use crate::database_replacement;
use crate::failure::Failure;
use crate::preflight::Preflight;
use crate::table_restore::Psql;
use pg_client::conninfo::{self, Environment, Options, effective_options};
use repository::IncarnationKey;
use serde::Deserialize;

/// The number of existing relations that are listed by name.
const LISTED_RELATIONS: usize = 50;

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

/// A relation of the destination that matches a pattern, or is a partition or child of one.
#[derive(Deserialize)]
struct Relation {
    name: String,
    /// Whether the user has named it, so that the load is certain to include it.
    is_named: bool,
    is_partition: bool,
    /// Why it cannot be dropped.
    obstacle: Option<String>,
}

impl Relation {
    fn describe(&self) -> String {
        let name = &self.name;
        if self.is_named {
            name.clone()
        } else if self.is_partition {
            format!("{name}, if the source has it; otherwise it is dropped with its parent")
        } else {
            format!("{name}, if the source has it")
        }
    }
}

/// A destination that has passed the checks.
pub struct Destination {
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

    fn check_is_meant(&self, server: &Server, naming: Naming) -> Result<(), Failure> {
        self.check_database_is_meant(server, naming)?;
        self.check_cluster_is_meant(server, naming)
    }

    /// Refuses a database that is only implied, unless it has the source's name.
    fn check_database_is_meant(&self, server: &Server, naming: Naming) -> Result<(), Failure> {
        let is_named = match naming.database {
            Origin::Connection => true,
            // A variable may be left over from other work, so it is not enough to replace data.
            Origin::Environment => !self.clean,
            Origin::Default => false,
        };
        if !is_named
            && let Some(source) = self.source_database()
            && source != server.database
        {
            let dbname = |name| pg_quote::conninfo_value(name);
            return Err(not_named(
                format!(
                    "cannot load database \"{source}\" into database \"{}\", which --connection does not name",
                    server.database
                ),
                format!(
                    "Nothing was changed. Add dbname={} to the connection string, or dbname={} if you mean that one.",
                    dbname(source),
                    dbname(&server.database)
                ),
            ));
        }
        Ok(())
    }

    /// Refuses to replace data in another cluster than the source's, if that server is only implied.
    fn check_cluster_is_meant(&self, server: &Server, naming: Naming) -> Result<(), Failure> {
        if self.clean
            && !naming.names_server
            && let Some(cluster) = &server.cluster
            && cluster != self.source.cluster()
        {
            return Err(not_named(
                format!(
                    "cannot replace data in cluster \"{cluster}\" with that of cluster \"{}\": --connection names no server",
                    self.source.cluster()
                ),
                "Nothing was changed. Add the host or the port of the destination to the connection string."
                    .to_owned(),
            ));
        }
        Ok(())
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

    fn replaced_relations(&self, psql: &Psql, patterns: &[Pattern]) -> Result<Vec<String>, Failure> {
        let existing: Vec<Relation> = psql.utf8_rows(&existing_relations(patterns))?;
        for relation in existing.iter().filter(|relation| relation.is_named) {
            self.check_can_replace(relation)?;
        }
        if !self.clean {
            return Ok(Vec::new());
        }
        let mut lines = Vec::from_iter(existing.iter().take(LISTED_RELATIONS).map(Relation::describe));
        if existing.len() > LISTED_RELATIONS {
            lines.push(format!("up to {} more", existing.len() - LISTED_RELATIONS));
        }
        Ok(lines)
    }

    fn check_can_replace(&self, relation: &Relation) -> Result<(), Failure> {
        let name = &relation.name;
        let refused = |message, hint: &str| Failure::Refused {
            id: "local".to_owned(),
            message,
            hint: hint.to_owned(),
        };
        if !self.clean {
            return Err(refused(
                format!("{name} already exists in the destination"),
                "Nothing was changed. Replace it with --clean, or load into another database.",
            ));
        }
        if let Some(why) = &relation.obstacle {
            return Err(refused(
                format!("cannot replace {name}: {why}"),
                "Nothing was changed. Remove the cause, or load into another database.",
            ));
        }
        Ok(())
    }
}

fn not_named(message: String, hint: String) -> Failure {
    Failure::Refused {
        id: "destination-not-named".to_owned(),
        message,
        hint,
    }
}

fn check_writable(server: &Server) -> Result<(), Failure> {
    let why = match server {
        Server { is_standby: true, .. } => "it is a standby",
        Server {
            rejects_clients: true,
            ..
        } => "its cluster does not serve clients",
        Server {
            is_read_only: true, ..
        } => "its transactions are read-only",
        _ => return Ok(()),
    };
    Err(Failure::Refused {
        id: "local".to_owned(),
        message: format!("cannot load into the server at {}: {why}", server.address),
        hint: "Nothing was changed. Connect to the primary, for example with the string from \"pgctl dsn --database NAME\"."
            .to_owned(),
    })
}

/// Where the name of the destination's database comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    Connection,
    Environment,
    Default,
}

/// How explicitly the user has named the destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Naming {
    /// Whether the connection string names the server. A variable such as `PGHOST` does not count, because it can be
    /// left over from other work.
    names_server: bool,
    database: Origin,
}

impl Naming {
    fn of(connection: &str, server: &Server, variable: impl Fn(&str) -> Option<String>) -> Naming {
        let given = Options::from_pairs([("dbname", connection)]).ok();
        let has = |name| {
            given
                .as_ref()
                .and_then(|it| it.get(name))
                .is_some_and(|it| !it.is_empty())
        };
        let is_from_variable = variable("PGDATABASE").as_ref() == Some(&server.database);
        let is_from_own_service = || has("service") && given.as_ref().is_some_and(service_names_database);
        // libpq does not say where the name came from, so this infers it from the database that was reached.
        let database = if has("dbname") || is_from_own_service() {
            Origin::Connection
        } else if is_from_variable {
            Origin::Environment
        } else if server.database == server.user {
            // libpq's last resort is the user's name. Any other name is from a service file or a variable.
            Origin::Default
        } else if has("service") {
            Origin::Connection
        } else {
            Origin::Environment
        };
        Naming {
            names_server: crate::server::names_server(connection),
            database,
        }
    }
}

fn service_names_database(given: &Options) -> bool {
    let options = effective_options(given, &Environment::current()).unwrap_or_default();
    options
        .iter()
        .any(|it| it.keyword.name == "dbname" && matches!(it.origin, conninfo::Origin::Service(_)))
}

/// Returns the query for each [`Relation`].
fn existing_relations(patterns: &[Pattern]) -> String {
    let patterns = Vec::from_iter(patterns.iter().map(Pattern::row)).join(", ");
    let matches = format!(
        "SELECT c.oid, is_exact FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
         JOIN (VALUES {patterns}) p (schema, name, is_exact) ON nspname ~ p.schema AND relname ~ p.name \
         WHERE relkind IN ('r', 'p', 'v', 'm', 'f', 'S') AND nspname !~ '^(pg_|information_schema$)'"
    );
    let children = "SELECT inhrelid, is_named FROM matched JOIN pg_inherits ON inhparent = matched.oid";
    let may_drop = "pg_has_role(relowner, 'USAGE') OR pg_has_role(nspowner, 'USAGE') OR relispartition";
    let prepared_locks = "SELECT FROM pg_locks l JOIN pg_database d ON d.oid = l.database \
        WHERE datname = current_database() AND relation = c.oid AND pid IS NULL AND mode <> 'SIReadLock'";
    // A view or a foreign key is no obstacle if it is replaced too.
    let first_dependent = "SELECT min(pg_describe_object(classid, objid, 0)) || ' depends on it' FROM pg_depend \
        LEFT JOIN pg_rewrite r ON classid = 'pg_rewrite'::regclass AND r.oid = objid \
        LEFT JOIN pg_constraint k ON classid = 'pg_constraint'::regclass AND k.oid = objid \
        WHERE refclassid = 'pg_class'::regclass AND refobjid = c.oid AND deptype = 'n' \
        AND coalesce(r.ev_class, k.conrelid) NOT IN (SELECT oid FROM matched)";
    format!(
        "WITH RECURSIVE matched (oid, is_named) AS ( {matches} UNION {children}) \
         SELECT pg_describe_object('pg_class'::regclass, c.oid, 0) AS name, is_named, \
           relispartition AS is_partition, \
           CASE WHEN NOT ({may_drop}) THEN 'the role does not own it' \
             WHEN EXISTS ({prepared_locks}) THEN 'a prepared transaction has locked it' \
             ELSE ({first_dependent}) END AS obstacle \
         FROM (SELECT oid, bool_or(is_named) AS is_named FROM matched GROUP BY oid) m \
         JOIN pg_class c ON c.oid = m.oid JOIN pg_namespace n ON n.oid = relnamespace ORDER BY 1"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_named_destination_may_differ_from_the_source() {
        let source = IncarnationKey::from_parts("main", "7");
        // The connection string, a variable, the database and cluster that are reached, --clean, and the verdict.
        for (connection, variable, database, cluster, clean, is_accepted) in [
            ("host=h user=app", "", "app", "main", false, false),
            ("postgresql://app@h", "", "app", "main", true, false),
            ("host=h dbname=''", "", "app", "main", true, false),
            ("host=h", "", "shop", "main", true, true),
            ("host=h dbname=app", "", "app", "main", true, true),
            ("postgresql://h/app", "", "app", "main", true, true),
            ("app", "", "app", "main", true, true),
            ("host=h", "PGDATABASE=rescue", "rescue", "main", false, true),
            ("host=h", "PGDATABASE=rescue", "rescue", "main", true, false),
            ("service=rescue", "", "rescue", "main", true, true),
            ("service=rescue", "", "app", "main", true, false),
            ("dbname=shop", "", "shop", "staging", true, false),
            ("dbname=shop", "", "shop", "staging", false, true),
            ("dbname=shop", "PGHOST=h", "shop", "staging", true, false),
            ("dbname=shop port=5432", "", "shop", "staging", true, true),
        ] {
            let server = Server {
                database: database.to_owned(),
                user: "app".to_owned(),
                cluster: Some(cluster.to_owned()),
                ..Server::default()
            };
            let lookup = |name: &str| Some(variable.strip_prefix(name)?.strip_prefix('=')?.to_owned());
            let load = Load {
                source: &source,
                objects: Objects::Database("shop"),
                clean,
            };
            let verdict = load.check_is_meant(&server, Naming::of(connection, &server, lookup));
            assert_eq!(
                verdict.is_ok(),
                is_accepted,
                "{connection} {variable} {clean}: {verdict:?}"
            );
        }
    }
}
