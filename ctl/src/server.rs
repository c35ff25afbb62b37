//! Connects commands directly to a PostgreSQL server. Wraps `pg-client` with the command line's defaults, warnings and
//! error IDs.

use crate::failure::Failure;
use crate::local_node::LocalServer;
use pg_client::conninfo::{ConninfoError, Environment, Options};
use pg_client::{Client, Rows, Target};

/// Completes the connection options `given` from the user's environment, and returns the target to connect to. Prints
/// warnings to stderr.
pub fn target(given: &Options) -> Result<Target, ConninfoError> {
    let target = Target::resolve(given, &Environment::current())?;
    for name in target.ineffective_options() {
        eprintln!("pgctl: connection option \"{name}\" has no effect");
    }
    Ok(target
        .with_default("fallback_application_name", "pgctl")
        .with_warnings(|warning| eprintln!("pgctl: {warning}"))
        .for_pooler())
}

/// The servers that a connection string specifies. The second field is set when root connects to this node's server
/// through the Unix socket.
pub struct Server(Target, Option<LocalServer>);

impl Server {
    /// Parses a connection string or a database name, without connecting. For root, the default is this node's server.
    pub fn parse(connection_string: &str) -> Result<Server, Failure> {
        let resolve = || {
            // As in psql, the value of `dbname` may be a whole connection string.
            let mut given = Options::from_pairs([("dbname", connection_string)])?;
            let has_server_or_user = ["host", "hostaddr", "port", "user", "service"]
                .iter()
                .any(|name| given.get(name).is_some());
            let local = LocalServer::for_root().filter(|_| !has_server_or_user);
            if let Some(local) = &local {
                given.set("host", local.socket_dir.clone())?;
                given.set("port", local.port.clone())?;
                given.set("user", local.superuser.clone())?;
                if given.get("dbname").is_none_or(str::is_empty) && std::env::var_os("PGDATABASE").is_none() {
                    given.set("dbname", "postgres".to_owned())?;
                }
            }
            Ok(Server(
                target(&given)?.with_default("connect_timeout", "10"),
                local,
            ))
        };
        resolve().map_err(|error: ConninfoError| Failure::usage(error.to_string()))
    }

    /// Opens a session with the first suitable host, in `dbname` if specified.
    pub async fn connect(&self, dbname: Option<&str>) -> Result<Client, Failure> {
        let target = match dbname {
            Some(dbname) => self.0.clone().with("dbname", dbname),
            None => self.0.clone(),
        };
        let connect = Box::pin(target.connect());
        let connection = match &self.1 {
            // Root connects as the server's operating system user.
            Some(local) => local.as_account(connect).await?,
            None => connect.await,
        };
        let connection = connection.map_err(connection_failure)?;
        Client::new(connection).await.map_err(connection_failure)
    }
}

fn connection_failure(error: impl std::fmt::Display) -> Failure {
    Failure::Refused {
        id: "no-session".to_owned(),
        message: format!("could not connect to the server, no session was established: {error}"),
        hint: "Check the connection string, which has the same format as in psql. On a node, run \"sudo pgctl ...\" to connect to its server as the superuser.".to_owned(),
    }
}

/// Runs `sql` with `Client::rows`, and converts an error into a command failure.
pub async fn rows(client: &Client, sql: &str) -> Result<Rows, Failure> {
    client.rows(sql).await.map_err(|error| query_failure(&error))
}

/// Like `rows`, but runs `sql` with the user's `search_path`.
pub async fn rows_with_user_path(client: &Client, sql: &str) -> Result<Rows, Failure> {
    client
        .rows_with_user_path(sql)
        .await
        .map_err(|error| query_failure(&error))
}

fn query_failure(error: &tokio_postgres::Error) -> Failure {
    Failure::refused("refused-by-the-server", cause(error))
}

/// Whether the first value of a result is the Boolean true.
pub fn is_true(rows: Rows) -> bool {
    rows.into_iter().flatten().next().flatten().as_deref() == Some("t")
}

/// Returns the server's error message, or else the underlying I/O error.
pub fn cause(error: &tokio_postgres::Error) -> String {
    match error.as_db_error() {
        Some(db_error) => db_error.message().to_owned(),
        None => std::error::Error::source(error).map_or_else(|| error.to_string(), ToString::to_string),
    }
}
