//! Refuses a load into a destination that the user may not have meant. libpq fills the gaps of a connection string from
//! environment variables and defaults, so a load can reach a database or server that the user never named.
//!
//! A `Load` describes the data and its source. `Server` describes the destination that the connection has reached.

use super::{Load, Server};
use crate::failure::Failure;
use pg_client::conninfo::{self, Environment, Options, effective_options};

/// Where the name of the destination's database comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    Connection,
    Environment,
    Default,
}

/// How explicitly the user has named the destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Naming {
    /// Whether the connection string names the server. A variable such as `PGHOST` does not count, because it can be
    /// left over from other work.
    names_server: bool,
    database: Origin,
}

impl Naming {
    pub(super) fn of(connection: &str, server: &Server, variable: impl Fn(&str) -> Option<String>) -> Naming {
        Naming {
            database: database_origin(connection, server, variable),
            names_server: crate::server::names_server(connection),
        }
    }
}

/// libpq does not say where the name came from, so this infers it from the database that was reached.
fn database_origin(connection: &str, server: &Server, variable: impl Fn(&str) -> Option<String>) -> Origin {
    let given = Options::from_pairs([("dbname", connection)]).ok();
    let has = |name| {
        given
            .as_ref()
            .and_then(|it| it.get(name))
            .is_some_and(|it| !it.is_empty())
    };
    let is_from_variable = variable("PGDATABASE").as_ref() == Some(&server.database);
    if has("dbname") {
        return Origin::Connection;
    }
    if has("service") && given.as_ref().is_some_and(service_names_database) {
        return Origin::Connection;
    }
    if is_from_variable {
        return Origin::Environment;
    }
    // libpq's last resort is the user's name. Any other name is from a service file or a variable.
    if server.database == server.user {
        return Origin::Default;
    }
    if has("service") {
        Origin::Connection
    } else {
        Origin::Environment
    }
}

fn service_names_database(given: &Options) -> bool {
    let options = effective_options(given, &Environment::current()).unwrap_or_default();
    options
        .iter()
        .any(|it| it.keyword.name == "dbname" && matches!(it.origin, conninfo::Origin::Service(_)))
}

impl Load<'_> {
    pub(super) fn check_is_meant(&self, server: &Server, naming: Naming) -> Result<(), Failure> {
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
}

fn not_named(message: String, hint: String) -> Failure {
    Failure::Refused {
        id: "destination-not-named".to_owned(),
        message,
        hint,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load_destination::Objects;
    use repository::IncarnationKey;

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
