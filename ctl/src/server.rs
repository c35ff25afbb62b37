//! Connects commands directly to a PostgreSQL server. Wraps `pg-client` with the command line's defaults, warnings and
//! error IDs.

use crate::failure::Failure;
use crate::globals::Globals;
use crate::local_node::LocalServer;
use crate::selected_cluster::SelectedCluster;
use pg_client::conninfo::{ConninfoError, Environment, Options};
use pg_client::{Client, FromText, Row, RowError, Rows, Target};
use pg_formats::SystemId;

/// Selects the name that the agent gives a server, which is that of its cluster, and the system identifier.
const IDENTITY: &str =
    "SELECT current_setting('cluster_name') AS cluster_name, system_identifier FROM pg_control_system()";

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

/// Returns whether a connection string says where the server is.
pub fn names_server(connection_string: &str) -> bool {
    let given = Options::from_pairs([("dbname", connection_string)]);
    given.is_ok_and(|given| sets_server(&given))
}

fn sets_server(given: &Options) -> bool {
    ["host", "hostaddr", "port", "service"]
        .iter()
        .any(|name| given.get(name).is_some())
}

/// The servers that a connection string specifies.
pub struct Server {
    target: Target,
    /// Set when root connects to this node's server through the Unix socket.
    local: Option<LocalServer>,
    /// The cluster that the server must belong to.
    cluster: Option<SelectedCluster>,
}

impl Server {
    /// Like [`Server::parse`], for the server that a command acts on. Each connection checks that it belongs to the
    /// cluster of `--cluster`. `--endpoint` and `PGCTL_CLUSTER` count only if the string names no server.
    pub async fn select(globals: &Globals, connection_string: &str) -> Result<Server, Failure> {
        let mut server = Server::parse(connection_string)?;
        if globals.is_typed("cluster") || !names_server(connection_string) {
            server.cluster = globals.selected_cluster().await?;
        }
        Ok(server)
    }

    /// Parses a connection string or a database name, without connecting. For root, the default is this node's server.
    pub fn parse(connection_string: &str) -> Result<Server, Failure> {
        Server::resolve(connection_string).map_err(|error| Failure::usage(error.to_string()))
    }

    fn resolve(connection_string: &str) -> Result<Server, ConninfoError> {
        // As in psql, the value of `dbname` may be a whole connection string.
        let mut given = Options::from_pairs([("dbname", connection_string)])?;
        let has_server_or_user = sets_server(&given) || given.get("user").is_some();
        let local = LocalServer::for_root().filter(|_| !has_server_or_user);
        if let Some(local) = &local {
            set_local_defaults(&mut given, local)?;
        }
        Ok(Server {
            target: target(&given)?.with_default("connect_timeout", "10"),
            local,
            cluster: None,
        })
    }

    /// Opens a session with the first suitable host, in `dbname` if specified.
    pub async fn connect(&self, dbname: Option<&str>) -> Result<Client, Failure> {
        let target = match dbname {
            Some(dbname) => self.target.clone().with("dbname", dbname),
            None => self.target.clone(),
        };
        let connection = match &self.local {
            // Root connects as the server's operating system user.
            Some(local) => {
                let first = local.as_account(Box::pin(target.connect())).await?;
                match first.as_ref().err().and_then(port_with_clients) {
                    Some(port) => {
                        local
                            .as_account(Box::pin(target.with_port(port).connect()))
                            .await?
                    }
                    None => first,
                }
            }
            None => Box::pin(target.connect()).await,
        };
        let connection = connection.map_err(connection_failure)?;
        let client = Client::new(connection).await.map_err(connection_failure)?;
        if let Some(cluster) = &self.cluster {
            check_identity(&client, cluster).await?;
        }
        Ok(client)
    }
}

fn set_local_defaults(given: &mut Options, local: &LocalServer) -> Result<(), ConninfoError> {
    given.set("host", local.socket_dir.clone())?;
    given.set("port", local.port.to_string())?;
    given.set("user", local.superuser.clone())?;
    if given.get("dbname").is_none_or(str::is_empty) && std::env::var_os("PGDATABASE").is_none() {
        given.set("dbname", "postgres".to_owned())?;
    }
    Ok(())
}

/// Fails unless the server belongs to `cluster`.
async fn check_identity(client: &Client, cluster: &SelectedCluster) -> Result<(), Failure> {
    let row = rows(client, IDENTITY).await?.one().map_err(unexpected_result)?;
    let name: String = row.get("cluster_name").map_err(unexpected_result)?;
    let SystemId(system_id) = row
        .get::<SystemId>("system_identifier")
        .map_err(unexpected_result)?;
    cluster.check("the server", &name, Some(system_id.to_string().as_str()))
}

/// If `error` comes from the cluster that a major upgrade has left without clients, announces and returns the other
/// cluster's port.
pub fn port_with_clients(error: &pg_client::ConnectError) -> Option<u16> {
    let port = pg_client::login_block::named_port(&error.last.to_string())?;
    eprintln!("pgctl: connecting to port {port}, where the upgrade has moved the clients");
    Some(port)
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

/// Like `rows`, and converts each row with `from_row`.
pub async fn read_rows<T>(
    client: &Client,
    sql: &str,
    from_row: fn(&Row) -> Result<T, RowError>,
) -> Result<Vec<T>, Failure> {
    rows(client, sql).await?.read(from_row).map_err(unexpected_result)
}

/// Returns the values of a query with one column.
pub async fn values<T: FromText>(client: &Client, sql: &str) -> Result<Vec<T>, Failure> {
    rows(client, sql).await?.values().map_err(unexpected_result)
}

/// Returns the value of a query with one column, or `None` if there is no row or the value is NULL.
pub async fn optional_value<T: FromText>(client: &Client, sql: &str) -> Result<Option<T>, Failure> {
    rows(client, sql)
        .await?
        .optional_value()
        .map_err(unexpected_result)
}

pub fn unexpected_result(error: RowError) -> Failure {
    Failure::local(format!("unexpected result from the server: {error}"))
}

/// Returns the server's error message, or else the underlying I/O error.
pub fn cause(error: &tokio_postgres::Error) -> String {
    match error.as_db_error() {
        Some(db_error) => db_error.message().to_owned(),
        None => std::error::Error::source(error).map_or_else(|| error.to_string(), ToString::to_string),
    }
}
