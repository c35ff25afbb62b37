//! Defines the command line: global options, subcommands and the top-level help.

use crate::arg_error::ArgError;
use crate::commands::{
    access, audit, backup, completions, config, context, ddl, doctor, dsn, dump, events, explain, failover,
    fence, generate, history, import, leave, list, logs, maintenance, man, member, pause, ping, procedure,
    psql, publication, recover, reinit, reload, repo, report, restart, restore, resume, role, secret, setup,
    site, standalone, status, subscription, switchover, top, topology, unfence, upgrade, version, wal,
};
use crate::failure::EXIT_CODES;
use crate::output::Format;
use clap::builder::Styles;
use clap::{Parser, Subcommand};
use std::path::PathBuf;
use std::time::Duration;
use units::Unit;

/// The heading that keeps the global options apart from a command's own.
const GLOBAL: &str = "Global options";

const EXAMPLES: &str = "\
Examples:
  pgctl status
  pgctl --endpoint 10.0.0.1:7432,10.0.0.2:7432 status
  pgctl switchover --to n2
  pgctl explain";

/// The command overview of `pgctl --help`: each task with its commands and their summaries.
const GROUPS: &[(&str, &[(&str, &str)])] = &[
    (
        "Installation",
        &[
            ("init", "Create a cluster with this machine as its first node"),
            ("join", "Add this machine to a cluster"),
            ("leave", "Stop managing the servers, and keep them running"),
        ],
    ),
    (
        "Monitoring",
        &[
            ("status", "Show safety, members, backups, procedures and problems"),
            ("list", "List members with their role, state, timeline and lag"),
            ("topology", "Show the replication topology as a tree"),
            ("top", "Show a live view of safety, members, lag and events"),
            ("explain", "Explain the cluster's decisions and what blocks them"),
            ("events", "Show or follow recent cluster events"),
            ("history", "Show the history of failovers and switchovers"),
            ("logs", "Show the agent's and the server's logs on this node"),
            ("report", "Write a support bundle from all nodes, without secrets"),
        ],
    ),
    (
        "High availability",
        &[
            (
                "switchover",
                "Move the primary role to a standby without data loss",
            ),
            ("failover", "Promote a standby manually, with possible data loss"),
            (
                "recover",
                "Continue with the surviving nodes after a lost majority",
            ),
            ("standalone", "Run the primary without its agent in an emergency"),
            ("pause", "Disable automatic failover"),
            ("resume", "Enable automatic failover again"),
            ("fence", "Stop PostgreSQL on a node and prevent its promotion"),
            ("unfence", "Return a manually fenced node to service"),
            ("site", "Manage or promote a standby cluster at another site"),
        ],
    ),
    (
        "Cluster administration",
        &[
            ("config", "Show, validate and change the cluster configuration"),
            ("member", "Add, remove and list members, or set maintenance mode"),
            ("reload", "Reload the PostgreSQL configuration"),
            ("restart", "Perform a rolling restart of PostgreSQL"),
            ("reinit", "Reinitialize the data directory of a standby"),
            ("procedure", "List, watch, pause or cancel long operations"),
            ("upgrade", "Upgrade PostgreSQL to a new major version"),
            (
                "import",
                "Convert another tool's configuration into node.toml files",
            ),
        ],
    ),
    (
        "Backup and recovery",
        &[
            ("backup", "Create, list and verify base backups"),
            ("restore", "Restore a backup, with point-in-time recovery (PITR)"),
            ("wal", "Inspect the WAL archive and find gaps"),
            ("repo", "Inspect and repair backup repositories"),
            ("dump", "Create and restore logical dumps"),
        ],
    ),
    (
        "Databases",
        &[
            ("ddl", "Lint, plan and apply schema changes"),
            ("doctor", "Check for bloat, old transactions and retained WAL"),
            ("maintenance", "Vacuum or analyze the tables that need it most"),
            ("publication", "Manage logical replication publications"),
            ("subscription", "Manage logical replication subscriptions"),
        ],
    ),
    (
        "Client connections",
        &[
            ("psql", "Open psql on the primary or a standby"),
            ("dsn", "Print a libpq connection string for the cluster"),
            ("ping", "Check whether a server accepts connections"),
            ("generate", "Generate configuration for proxies and other tools"),
        ],
    ),
    (
        "Security",
        &[
            ("secret", "Manage the cluster secret that authenticates agents"),
            ("access", "Manage credentials for pgctl users"),
            ("role", "Manage least-privilege database roles"),
            ("audit", "Check a server for insecure settings"),
        ],
    ),
    (
        "Command-line setup",
        &[
            ("context", "Save agent addresses for later commands"),
            ("completions", "Print a shell completion script"),
            ("man", "Write the manual pages"),
            ("version", "Show the versions of pgctl and the agents"),
            ("help", "Show help for a command"),
        ],
    ),
];

/// The commands that only `pgctl help --all` lists.
const SPECIALIZED: [&str; 18] = [
    "standalone",
    "topology",
    "site",
    "reload",
    "import",
    "wal",
    "repo",
    "dump",
    "maintenance",
    "publication",
    "subscription",
    "ping",
    "secret",
    "role",
    "audit",
    "completions",
    "man",
    "context",
];

/// Which commands the top-level help lists.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Listed {
    Common,
    All,
}

/// The layout of the top-level help. It lists the commands itself because clap cannot group them.
pub fn help_template(listed: Listed) -> String {
    let styles = Styles::default();
    let (header, literal) = (styles.get_header(), styles.get_literal());
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (task, commands) in GROUPS {
        template.push_str(&format!("\n{header}{task}:{header:#}\n"));
        for (name, summary) in *commands {
            if listed == Listed::All || !SPECIALIZED.contains(name) {
                template.push_str(&format!("  {literal}{name:<12}{literal:#}  {summary}\n"));
            }
        }
    }
    if listed == Listed::Common {
        template.push_str("\nRun `pgctl help --all` to list the specialized commands too.\n");
    }
    format!("{template}\n{header}Options:{header:#}\n{{options}}{{after-help}}")
}

/// Manage a PostgreSQL high availability cluster
///
/// pgctl can connect to any agent. Specify agents with --endpoint, or save them with `pgctl context set`.
#[derive(Debug, Parser)]
#[command(name = "pgctl", version = proto::version::text(), after_help = format!("{EXAMPLES}\n\n{EXIT_CODES}"))]
#[command(help_template = help_template(Listed::Common), term_width = 0)]
pub struct Cli {
    /// Comma-separated agent addresses, tried in order; the port is optional
    #[arg(
        long,
        short = 'e',
        global = true, help_heading = GLOBAL,
        env = "PGCTL_ENDPOINT",
        value_name = "HOST:PORT,..."
    )]
    pub endpoint: Option<String>,

    /// Cluster to act on: the one saved with `pgctl --cluster NAME context set`, or else the one with this name
    #[arg(long, global = true, help_heading = GLOBAL, env = "PGCTL_CLUSTER", value_name = "NAME")]
    pub cluster: Option<String>,

    /// File with the cluster secret or a credential (default: /etc/pgctl/cluster.key)
    #[arg(long, global = true, help_heading = GLOBAL, env = "PGCTL_SECRET_FILE", value_name = "FILE")]
    pub secret_file: Option<PathBuf>,

    /// Allow unencrypted connections to agents that have no cluster secret yet
    #[arg(long, global = true, help_heading = GLOBAL)]
    pub plaintext: bool,

    /// Output format
    #[arg(
        long,
        short = 'o',
        global = true, help_heading = GLOBAL,
        value_enum,
        default_value = "table",
        value_name = "FORMAT"
    )]
    pub output: Format,

    /// Maximum time to wait for a response from each agent
    #[arg(long, global = true, help_heading = GLOBAL, default_value = "15", value_name = "SECONDS", value_parser = seconds)]
    pub timeout: Duration,

    #[command(subcommand)]
    pub command: Command,
}

impl Cli {
    /// The default of `--timeout`.
    pub const TIMEOUT: Duration = Duration::from_secs(15);
}

#[derive(Debug, Subcommand)]
pub enum Command {
    Init(Box<setup::InitArgs>),
    Join(setup::JoinArgs),
    Leave(leave::Args),
    Logs(logs::Args),
    Report(report::Args),
    List(list::Args),
    Topology(topology::Args),
    Status(status::Args),
    Top(top::Args),
    Switchover(switchover::Args),
    Failover(failover::Args),
    Recover(recover::Args),
    Standalone(standalone::Args),
    Restart(restart::Args),
    Reload(reload::Args),
    Reinit(reinit::Args),
    Procedure(procedure::Args),
    Fence(fence::Args),
    Unfence(unfence::Args),
    Explain(explain::Args),
    History(history::Args),
    Events(events::Args),
    Pause(pause::Args),
    Resume(resume::Args),
    Config(config::Args),
    Member(member::Args),
    Backup(backup::Args),
    Wal(wal::Args),
    Restore(Box<restore::Args>),
    Repo(repo::Args),
    Dump(dump::Args),
    Dsn(dsn::Args),
    Generate(generate::Args),
    Import(import::Args),
    Ping(ping::Args),
    Psql(psql::Args),
    Audit(audit::Args),
    Doctor(doctor::Args),
    Role(role::Args),
    Maintenance(maintenance::Args),
    Publication(publication::Args),
    Subscription(subscription::Args),
    Context(context::Args),
    Secret(secret::Args),
    Access(access::Args),
    Ddl(ddl::Args),
    Upgrade(upgrade::Args),
    Site(site::Args),
    Completions(completions::Args),
    Man(man::Args),
    Version(version::Args),
}

/// Parses `--timeout`: a number of seconds, or a duration with a unit.
fn seconds(text: &str) -> Result<Duration, ArgError> {
    let with_unit = Unit::Milliseconds
        .parse_with_unit(text)
        .map(|ms| Duration::from_millis(ms).as_secs_f64());
    match text.parse::<f64>().or(with_unit) {
        Ok(seconds) if (0.1..=3600.0).contains(&seconds) => Ok(Duration::from_secs_f64(seconds)),
        _ => Err(ArgError::TimeoutOutOfRange),
    }
}

#[cfg(test)]
mod tests;
