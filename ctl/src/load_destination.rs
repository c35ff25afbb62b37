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
    pub source: &'a IncarnationKey,
    pub objects: Objects<'a>,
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
        let server = psql.rows::<Server>(SERVER).map_err(|failure| Failure::Refused {
            id: "local".to_owned(),
            message: format!("could not connect to the destination: {}", failure.message()),
            hint: "Nothing was changed. Check --connection, and create the database if it does not exist."
                .to_owned(),
        })?;
        let server = server.into_iter().next();
        let server = server.ok_or_else(|| Failure::local("the destination did not describe itself"))?;
        check_writable(&server)?;
        // A replaced database would escape the upgrade's replication.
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
        let naming = Naming::of(&psql.connection, &server, |name| std::env::var(name).ok());
        self.check_is_meant(&server, naming)?;

        let source = format!(
            "cluster {}, incarnation {}",
            self.source.cluster(),
            self.source.incarnation()
        );
        let cluster = server.cluster.as_deref().unwrap_or("not managed by pgctl");
        let preflight = Preflight::of(cluster)
            .server(&server.address)
            .database(&server.database);
        let preflight = match &self.objects {
            Objects::Globals => preflight.change("load", format!("the roles and tablespaces of {source}")),
            Objects::Database(name) => {
                let preflight = preflight.change("load", format!("database {name} of {source}"));
                preflight.changes("replace", self.replaced_database(psql, &server)?)
            }
            Objects::Relations(name, patterns) => {
                let names = Vec::from_iter(patterns.iter().map(Pattern::text)).join(", ");
                let preflight = preflight.change("load", format!("{names} from database {name} of {source}"));
                preflight.changes("replace", self.replaced_relations(psql, patterns)?)
            }
        };
        // A clone has its source's system identifier, and unrelated clusters can have the same name.
        let is_same_cluster = server.cluster.as_deref() == Some(self.source.cluster())
            && (!server.shows_system_id
                || psql
                    .lines("SELECT system_identifier FROM pg_control_system();")?
                    .concat()
                    == self.source.incarnation());
        let kinship = match is_same_cluster {
            true if self.source_database() == Some(&server.database) => Kinship::SameDatabase,
            true => Kinship::SameCluster,
            false => Kinship::OtherCluster,
        };
        Ok(Destination {
            preflight,
            database: server.database,
            kinship,
        })
    }

    fn source_database(&self) -> Option<&str> {
        match self.objects {
            Objects::Globals => None,
            Objects::Database(name) | Objects::Relations(name, _) => Some(name),
        }
    }

    /// Refuses a destination that is only implied, unless it has the source's name.
    fn check_is_meant(&self, server: &Server, naming: Naming) -> Result<(), Failure> {
        let refused = |message, hint| Failure::Refused {
            id: "destination-not-named".to_owned(),
            message,
            hint,
        };
        let is_named = match naming.database {
            Origin::Connection => true,
            Origin::Environment => !self.clean,
            Origin::Default => false,
        };
        if let Some(source) = self
            .source_database()
            .filter(|source| !is_named && *source != server.database)
        {
            let dbname = |name| pg_quote::conninfo_value(name);
            return Err(refused(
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
        let other = server
            .cluster
            .as_ref()
            .filter(|name| *name != self.source.cluster());
        if let Some(cluster) = other.filter(|_| self.clean && !naming.names_server) {
            return Err(refused(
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
        for Relation { name, obstacle, .. } in existing.iter().filter(|relation| relation.is_named) {
            let (message, hint) = match obstacle {
                _ if !self.clean => (
                    format!("{name} already exists in the destination"),
                    "Nothing was changed. Replace it with --clean, or load into another database.",
                ),
                Some(why) => (
                    format!("cannot replace {name}: {why}"),
                    "Nothing was changed. Remove the cause, or load into another database.",
                ),
                None => continue,
            };
            return Err(Failure::Refused {
                id: "local".to_owned(),
                message,
                hint: hint.to_owned(),
            });
        }
        let replaced = if self.clean { existing.as_slice() } else { &[] };
        let describe = |it: &Relation| match it.is_named {
            true => it.name.clone(),
            false if it.is_partition => format!(
                "{}, if the source has it; otherwise it is dropped with its parent",
                it.name
            ),
            false => format!("{}, if the source has it", it.name),
        };
        let more = replaced.len().saturating_sub(LISTED_RELATIONS);
        let more = (more > 0).then(|| format!("up to {more} more"));
        Ok(replaced
            .iter()
            .take(LISTED_RELATIONS)
            .map(describe)
            .chain(more)
            .collect())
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

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Naming {
    /// A variable such as `PGHOST` does not count, because it can be left over from other work.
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
        // libpq's last resort is the user's name, so any other name is from a service file or a variable.
        let is_from_variable = variable("PGDATABASE").as_ref() == Some(&server.database);
        let database = match () {
            () if has("dbname") || has("service") && given.as_ref().is_some_and(service_names_database) => {
                Origin::Connection
            }
            () if is_from_variable => Origin::Environment,
            () if server.database == server.user => Origin::Default,
            () if has("service") => Origin::Connection,
            () => Origin::Environment,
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

/// Returns the query for each [`Relation`]. A view or a foreign key is no obstacle if it is replaced too.
fn existing_relations(patterns: &[Pattern]) -> String {
    let patterns = Vec::from_iter(patterns.iter().map(Pattern::row)).join(", ");
    format!(
        "WITH RECURSIVE matched (oid, is_named) AS ( \
           SELECT c.oid, is_exact FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
           JOIN (VALUES {patterns}) p (schema, name, is_exact) ON nspname ~ p.schema AND relname ~ p.name \
           WHERE relkind IN ('r', 'p', 'v', 'm', 'f', 'S') AND nspname !~ '^(pg_|information_schema$)' \
           UNION SELECT inhrelid, is_named FROM matched JOIN pg_inherits ON inhparent = matched.oid) \
         SELECT pg_describe_object('pg_class'::regclass, c.oid, 0) AS name, is_named, relispartition AS is_partition, CASE \
           WHEN NOT (pg_has_role(relowner, 'USAGE') OR pg_has_role(nspowner, 'USAGE') OR relispartition) \
             THEN 'the role does not own it' \
           WHEN EXISTS (SELECT FROM pg_locks l JOIN pg_database d ON d.oid = l.database \
               WHERE datname = current_database() AND relation = c.oid AND pid IS NULL AND mode <> 'SIReadLock') \
             THEN 'a prepared transaction has locked it' \
           ELSE (SELECT min(pg_describe_object(classid, objid, 0)) || ' depends on it' FROM pg_depend \
             LEFT JOIN pg_rewrite r ON classid = 'pg_rewrite'::regclass AND r.oid = objid \
             LEFT JOIN pg_constraint k ON classid = 'pg_constraint'::regclass AND k.oid = objid \
             WHERE refclassid = 'pg_class'::regclass AND refobjid = c.oid AND deptype = 'n' \
               AND coalesce(r.ev_class, k.conrelid) NOT IN (SELECT oid FROM matched)) END AS obstacle \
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
