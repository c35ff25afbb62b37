//! `pgctl init` and `pgctl join`: configure and start a node with one command. This file has their options and
//! shared helpers. The commands themselves are in `first_node` and `joining`.
//!
//! Both commands complete their checks before they write any permanent file, and are safe to run again after a failure
//! at any point. Until the checks have passed, the cluster secret is held in a `NewFile`, which deletes its file when
//! it is dropped unless `finish` has been called.

mod backups;
mod checklist;
mod first_node;
mod joining;
mod machine;
mod network;
mod node_file;
mod prerequisites;
mod previous_settings;
mod rebuild;
mod repositories;
pub(super) mod service;
mod shared;
mod token;
mod volumes;
mod wait;

pub use first_node::init;
pub use joining::join;

use crate::failure::Failure;
use crate::globals::Globals;
use crate::local_node::DEFAULT_CONFIG;
use crate::new_file::NewFile;
use crate::session::Session;
use agent_core::cluster::InitialState;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// Create a cluster with this machine as its first node
///
/// Detects PostgreSQL and the address, writes node.toml and the cluster secret, starts the agent, and prints the command
/// that adds further nodes. An existing database in the data directory is adopted. On a node that is already set up, it
/// only starts the agent and prints a new join command.
///
/// With --repository, it schedules backups, verification and a restore drill, and backs up a new database. Nothing is
/// deleted without --retention. The archive_command of an adopted database keeps running.
///
/// With --from-repository, it rebuilds a lost cluster: it restores the database, the settings and the shared
/// configuration, takes over the archive, and lists what it could not restore. With --clone, it creates an independent
/// copy instead.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl init
  pgctl init --repository /srv/backups --initdb-option=--locale=en_US.UTF-8
  pgctl init --repository /srv/backups --retention 14d --server-name db.example.com --rollout-role app_owner
  pgctl init --data-dir /var/lib/postgresql/15/main
  pgctl init --from-repository /srv/backups --repository-key-file repository.key
  pgctl init --from-repository s3://backups/pg --clone --to-time '2026-11-21 14:02:59+01'")]
pub struct InitArgs {
    /// Name of the cluster [default: main; with --from-repository, the source's name, or NAME-clone]
    #[arg(long, value_name = "NAME")]
    cluster_name: Option<String>,
    /// Number of times that the printed join token can fetch the cluster secret [default: no limit]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..))]
    token_uses: Option<u8>,
    #[command(flatten)]
    checklist: checklist::ChecklistArgs,
    #[command(flatten)]
    options: Options,
    #[command(flatten)]
    rebuild: rebuild::RebuildArgs,
}

/// Add this machine to a cluster, with the command that `pgctl init` printed
///
/// Checks the PostgreSQL version and TCP and UDP connectivity in both directions, copies the cluster secret, the
/// shared keys of node.toml and the files that they name, opens the repositories, starts the agent, and waits until the
/// node is ready.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl join 10.0.0.1:7432 --token TOKEN
  pgctl join 10.0.0.1:7432 --token-file token.txt --witness")]
pub struct JoinArgs {
    /// Agent of any node of the cluster
    #[arg(value_name = "HOST:PORT")]
    member: String,
    #[command(flatten)]
    token: token::TokenArgs,
    #[command(flatten)]
    options: Options,
}

#[derive(Debug, clap::Args)]
struct Options {
    #[command(flatten)]
    node: NodeOptions,
    /// Do not wait until the node is ready
    #[arg(long)]
    no_wait: bool,
    /// Node configuration file to write. The cluster secret is stored next to it
    #[arg(long, value_name = "FILE", default_value = DEFAULT_CONFIG)]
    config: PathBuf,
}

#[derive(Debug, Clone, Default, PartialEq, clap::Args)]
struct NodeOptions {
    /// Name of this node [default: the host name]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Address at which the other nodes reach this one [default: detected]
    #[arg(long, value_name = "IP")]
    address: Option<IpAddr>,
    /// Vote, but run no PostgreSQL server. Not for the first node
    #[arg(long, conflicts_with_all = ["data_dir", "bin_dir", "initdb_option"])]
    witness: bool,
    /// Data directory [default: named after the cluster, in the home directory of the postgres user]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Directory of the PostgreSQL binaries [default: the data's or the cluster's version, or the newest]
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
    /// Option for initdb, such as --initdb-option=--locale=en_US.UTF-8 (repeatable)
    #[arg(long, value_name = "OPTION", allow_hyphen_values = true)]
    initdb_option: Vec<String>,
    /// Backup repository: a directory that all nodes share, or s3://BUCKET/PREFIX with the AWS_* environment variables
    /// [default for join: the cluster's]
    #[arg(long, value_name = "LOCATION")]
    repository: Option<String>,
    /// File with the key that encrypts the repository: 64 hexadecimal digits, the same on every node
    #[arg(long, value_name = "FILE")]
    repository_key_file: Option<PathBuf>,
    /// Do not open the repositories, as during their outage
    #[arg(long)]
    no_repository_check: bool,
    /// Network from which clients may connect with TLS and a password, or "none" (repeatable). init stores it in the
    /// cluster setting postgres.hba [default: this machine's subnets; none for an existing database; for join, the
    /// cluster's]
    #[arg(long, value_name = "CIDR")]
    allow: Vec<String>,
    /// PostgreSQL's port [default: 5432]
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
    /// The agent's TCP and UDP port [default: 7432]
    #[arg(long, value_name = "PORT")]
    peer_port: Option<u16>,
    /// Port for health checks and metrics [default: 8008]
    #[arg(long, value_name = "PORT")]
    http_port: Option<u16>,
    /// The agent's state directory [default: /var/lib/pgctl]
    #[arg(long, value_name = "DIR")]
    state_dir: Option<PathBuf>,
    /// Only write the configuration
    #[arg(long)]
    no_start: bool,
    /// Files in the state directory that the command will replace.
    #[arg(skip)]
    replaced_state_files: &'static [&'static str],
}

/// What a new setup does with the data directory of a node that has left its cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FormerData {
    /// It becomes the default of `--data-dir`.
    Adopt,
    Ignore,
}

impl Options {
    /// If this machine has left a cluster with `pgctl leave`, renames its old files so that it can be set up again.
    fn reuse_node_that_has_left(&mut self, former_data: FormerData) -> Result<(), Failure> {
        let data_dir = super::leave::set_aside_if_left(&self.config)?;
        let needs_data_dir = !self.node.witness && self.node.data_dir.is_none();
        if former_data == FormerData::Adopt && needs_data_dir {
            self.node.data_dir = data_dir;
        }
        Ok(())
    }
}

impl NodeOptions {
    fn state_dir(&self) -> Result<PathBuf, Failure> {
        absolute(
            self.state_dir
                .as_deref()
                .unwrap_or(Path::new(node_toml::defaults::STATE_DIR)),
        )
    }
}

fn setup_error(message: String, hint: &str) -> Failure {
    Failure::Refused {
        id: "cannot-set-up".to_owned(),
        message,
        hint: hint.to_owned(),
    }
}

/// Creates a session with one agent that authenticates with the credential in `secret_file`.
fn open_session(globals: &Globals, agent: &str, secret_file: &Path) -> Result<Session, Failure> {
    // `None`: no cluster name is needed to find the file. `false`: do not connect in plaintext.
    let trust = crate::credentials::trust(Some(secret_file), None, false)?;
    Ok(Session::new(vec![agent.to_owned()], globals.timeout, trust))
}

fn generate_secret() -> Result<String, Failure> {
    let secret = trust::Secret::generate().map_err(|error| Failure::local(error.to_string()))?;
    Ok(secret.to_line())
}

/// Writes the state that the first agent imports before it starts the server.
fn initial_state_file(node: &NodeOptions, initial: &InitialState) -> Result<NewFile, Failure> {
    private_file(
        &node.state_dir()?.join(InitialState::FILE),
        &serde_json::json!(initial).to_string(),
        0o600,
    )
}

/// Writes the secret file unless it already exists. The returned file is removed on drop unless it is finished.
fn new_secret_file(config: &Path, secret: &str) -> Result<Option<NewFile>, Failure> {
    let path = node_file::secret_file(config);
    if path.exists() {
        return Ok(None);
    }
    private_file(&path, &format!("{secret}\n"), 0o600).map(Some)
}

/// Creates a file with permissions `mode`. It is removed on drop unless `finish` is called.
fn private_file(path: &Path, text: &str, mode: u32) -> Result<NewFile, Failure> {
    let failed = |error| {
        setup_error(
            format!("could not write file \"{}\": {error}", path.display()),
            "Run the command with sudo.",
        )
    };
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent).map_err(failed)?;
    }
    let mut file = NewFile::create(path, mode)?;
    file.write(text.as_bytes()).map_err(failed)?;
    Ok(file)
}

fn absolute(path: &Path) -> Result<PathBuf, Failure> {
    std::path::absolute(path)
        .map_err(|error| Failure::usage(format!("invalid path \"{}\": {error}", path.display())))
}
