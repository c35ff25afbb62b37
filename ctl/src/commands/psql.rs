//! `pgctl psql`: runs psql against the primary or another selected server.

use super::CommandContext;
use super::dsn::{self, DsnOptions};
use crate::failure::Failure;
use crate::local_node::LocalServer;
use crate::output;
use nix::unistd::Uid;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// Open psql on the primary, or on the server selected by --role
///
/// With sudo on a data node and without --user or --role, it opens that node's own server as the superuser.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl psql --database app --user ann
  pgctl psql --role replica -- -c 'SELECT 1'")]
pub struct Args {
    #[command(flatten)]
    wanted: DsnOptions,
    /// Arguments passed to psql
    #[arg(last = true, value_name = "PSQL-ARGUMENT")]
    arguments: Vec<String>,
}

/// Returns the port to which the local server refers its superuser during a major upgrade.
async fn other_clusters_port(local: &LocalServer) -> Result<Option<u16>, Failure> {
    let target = pg_client::Target::socket(&local.socket_dir, local.port, &local.superuser)
        .with("dbname", "template1")
        .with("connect_timeout", "10")
        .for_pooler();
    let login = local.as_account(Box::pin(target.connect())).await?;
    Ok(login.err().as_ref().and_then(crate::server::port_with_clients))
}

impl Args {
    /// Returns whether the options select a user, a type of server or TLS, which rules out the local superuser session.
    fn selects_connection(&self) -> bool {
        let passes_user = self
            .arguments
            .iter()
            .any(|it| it.starts_with("-U") || it.starts_with("--user"));
        passes_user || self.wanted.user.is_some() || self.wanted.tls.is_some() || !self.wanted.is_primary()
    }
}

/// Returns a psql command that uses the cluster's connection string.
async fn cluster_psql(ctx: &CommandContext, args: &Args) -> Result<Command, Failure> {
    let mut psql = Command::new("psql");
    psql.arg(dsn::connection_string(ctx, &args.wanted).await?);
    if Uid::effective().is_root() {
        // The user who ran sudo has the password file and the scripts.
        let caller = std::env::var("SUDO_USER").ok().filter(|name| name != "root");
        let account = crate::pg_tools::client_account(caller.as_deref())?;
        psql.env("HOME", account.dir)
            .uid(account.uid.as_raw())
            .gid(account.gid.as_raw());
    }
    Ok(psql)
}

/// Returns a psql command that connects to this node's server as the superuser, under the server's account.
async fn local_psql(ctx: &CommandContext, args: &Args, local: LocalServer) -> Result<Command, Failure> {
    let cluster = ctx.session.cluster().await?;
    if cluster.name != local.cluster || !cluster.members.iter().any(|member| member.name == local.node) {
        return Err(Failure::usage(
            "this machine is not a node of that cluster; specify a role with --user",
        ));
    }
    let port = match cluster.clients_refused.is_empty() {
        true => None,
        false => other_clusters_port(&local).await?,
    };
    // `holder` is the name of the primary (the lease holder).
    if cluster.holder != local.node {
        let primary = output::text_or_dash(&cluster.holder);
        eprintln!("pgctl: connecting to the standby on this node; the primary is \"{primary}\"");
    }
    let database = args
        .wanted
        .dbname
        .clone()
        .or_else(|| std::env::var("PGDATABASE").ok());
    let mut psql = Command::new("psql");
    psql.envs([
        ("PGHOST", local.socket_dir),
        ("PGPORT", port.unwrap_or(local.port).to_string()),
        ("PGUSER", local.superuser),
    ])
    .env("PGDATABASE", database.as_deref().unwrap_or("postgres"))
    .env("HOME", local.account.dir)
    .uid(local.account.uid.as_raw())
    .gid(local.account.gid.as_raw());
    Ok(psql)
}

pub async fn run(ctx: &CommandContext, args: &Args) -> Result<(), Failure> {
    // `for_root` finds a server only with sudo on a data node.
    let mut psql = match LocalServer::for_root() {
        Some(local) if !args.selects_connection() => local_psql(ctx, args, local).await?,
        _ => cluster_psql(ctx, args).await?,
    };
    let error = psql.args(&args.arguments).exec();
    // `exec` returns only if psql could not be started.
    Err(Failure::Refused {
        id: "no-psql".to_owned(),
        message: format!("could not run psql: {error}"),
        hint: "Install the PostgreSQL client, or use the output of \"pgctl dsn\" with another client."
            .to_owned(),
    })
}
