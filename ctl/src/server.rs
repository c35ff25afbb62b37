//! Adapts `pg-client` to the command line: defaults, warnings and error ids.

use crate::failure::Failure;
use pg_client::conninfo::{ConninfoError, Environment, Options};
use pg_client::{Client, Rows, Target};

/// Resolves `given` in the user's environment, and prints warnings to stderr.
pub fn target(given: &Options) -> Result<Target, ConninfoError> {
    let target = Target::resolve(given, &Environment::of_this_process())?;
    for name in target.ineffective_options() {
        eprintln!("pgctl: connection option \"{name}\" has no effect");
    }
    Ok(target
        .with_default("fallback_application_name", "pgctl")
        .with_warnings(|warning| eprintln!("pgctl: {warning}"))
        .with_user_search_path())
}

/// The servers that a connection string names.
pub struct Server(Target);

impl Server {
    /// Parses a connection string or a database name, without connecting.
    pub fn of(string: &str) -> Result<Server, Failure> {
        let resolved = Options::of_pairs([("dbname", string)]).and_then(|given| target(&given));
        let resolved = resolved.map_err(|error| Failure::usage(error.to_string()))?;
        Ok(Server(resolved.with_default("connect_timeout", "10")))
    }

    /// Opens a session with the first suitable host, in `dbname` if specified.
    pub async fn connect(&self, dbname: Option<&str>) -> Result<Client, Failure> {
        let target = match dbname {
            Some(dbname) => self.0.clone().with("dbname", dbname),
            None => self.0.clone(),
        };
        let connection = Box::pin(target.connect()).await.map_err(no_session)?;
        Client::new(connection).await.map_err(no_session)
    }
}

fn no_session(error: impl std::fmt::Display) -> Failure {
    Failure::Refused {
        id: "no-session".to_owned(),
        message: format!("could not connect to the server, no session was established: {error}"),
        next: "Check the connection string, which has the same format as in psql. For peer authentication, run \"sudo -u postgres pgctl ...\" on the server's machine.".to_owned(),
    }
}

/// See [`Client::rows`].
pub async fn rows(client: &Client, sql: &str) -> Result<Rows, Failure> {
    client.rows(sql).await.map_err(|error| rejected(&error))
}

/// See [`Client::rows_with_user_path`].
pub async fn rows_with_user_path(client: &Client, sql: &str) -> Result<Rows, Failure> {
    client
        .rows_with_user_path(sql)
        .await
        .map_err(|error| rejected(&error))
}

fn rejected(error: &tokio_postgres::Error) -> Failure {
    Failure::refused("refused-by-the-server", cause(error))
}

/// Whether the first value of a result is the Boolean true.
pub fn is_true(rows: Rows) -> bool {
    rows.into_iter().flatten().next().flatten().as_deref() == Some("t")
}

/// The server's words, or the operating system's.
pub fn cause(error: &tokio_postgres::Error) -> String {
    match error.as_db_error() {
        Some(said) => said.message().to_owned(),
        None => std::error::Error::source(error).map_or_else(|| error.to_string(), ToString::to_string),
    }
}
