//! `pgctl init` and `pgctl join`: configure and start a node with one command.
//!
//! Both commands complete their checks before they write any permanent file, and are safe to run again after a failure
//! at any point. Until the checks have passed, the cluster secret is held in a `NewFile`, which deletes its file when
//! it is dropped unless `finish` has been called.

mod backups;
mod checklist;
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

pub use joining::join;

use crate::commands::safety;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::local_node::DEFAULT_CONFIG;
use crate::member_fields::MemberFields;
use crate::new_file::NewFile;
use crate::output::{self, Format};
use crate::session::Session;
use agent_core::cluster::InitialState;
use agent_core::view::MemberState;
use node_file::{HBA, NodeFile};
use proto::control::Settings;
use rebuild::Rebuilt;
use std::collections::BTreeMap;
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

/// Runs `pgctl init`: writes the configuration unless it exists, starts the agent, and prints the join command.
pub async fn init(globals: &Globals, mut args: InitArgs) -> Result<(), Failure> {
    let former_data = match args.rebuild.from_repository {
        Some(_) => FormerData::Ignore,
        None => FormerData::Adopt,
    };
    args.options.reuse_node_that_has_left(former_data)?;
    let args = &args;
    let node = &args.options.node;
    check_init_options(globals, args)?;
    let (mut file, rebuilt) = Box::pin(prepare_node(globals.output, args)).await?;
    // The cluster also counts as new when the command is repeated after a failure.
    let is_new_with_repository =
        rebuilt.is_none() && node.repository.is_some() && file.could_bootstrap_alone()?;
    // This must be read before the agent starts, because the agent creates a missing database.
    let is_adopted = file.system_id().is_some();
    let session = open_session(globals, file.peer()?, &file.secret_file())?;
    let is_started = service::start(&args.options)?;
    let waits = is_started && !args.options.no_wait;
    if waits {
        wait_for_first_node(&session, &file, rebuilt.as_ref()).await?;
    }
    let settings = confirm_cluster_exists(&session, &mut file, node).await?;
    if is_new_with_repository {
        let first_backup = if is_adopted {
            FirstBackup::SkipAdopted
        } else if waits && !node.no_repository_check {
            FirstBackup::Take
        } else {
            FirstBackup::SkipUnverified
        };
        begin_backups(args, &session, &file, settings.as_ref(), first_backup).await?;
    }

    let command = join_command(&session, &file, args.token_uses).await?;
    if file.could_bootstrap_alone()? {
        eprintln!(
            "Once the cluster exists, repeat this command or set cluster.join_only. Otherwise this node would create a \
             second cluster if it lost its state."
        );
    }
    print_result(globals.output, &file, rebuilt.as_ref(), is_started, &command)
}

/// Returns the cluster's settings if the agent reports them, which proves that the cluster exists. In that case, it
/// also updates `node.toml`, so that the node cannot create a second cluster if it loses its state, and checks that the
/// settings admit the networks of `--allow`.
async fn confirm_cluster_exists(
    session: &Session,
    file: &mut NodeFile,
    node: &NodeOptions,
) -> Result<Option<Settings>, Failure> {
    let Ok(settings) = super::config::read_from(session).await else {
        return Ok(None);
    };
    file.forbid_bootstrap()?;
    let entries = settings.settings.iter().find(|it| it.key == HBA);
    file.check_allows(node, entries.map(|it| &it.value))?;
    Ok(Some(settings))
}

/// Whether `pgctl init` takes a new cluster's first backup.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FirstBackup {
    Take,
    /// An adopted database may take hours to back up, and may need a restart before it archives.
    SkipAdopted,
    /// The server or the repository is not known to be ready.
    SkipUnverified,
}

/// Takes the first backup if that is wanted, and prints the schedules of the later ones.
async fn begin_backups(
    args: &InitArgs,
    session: &Session,
    file: &NodeFile,
    settings: Option<&Settings>,
    first_backup: FirstBackup,
) -> Result<(), Failure> {
    let has_backup = first_backup == FirstBackup::Take && backups::take_first(session, file.name()?).await;
    backups::print_schedules(file, settings, args.checklist.has_retention());
    if !has_backup {
        backups::print_missing_backup(first_backup == FirstBackup::SkipAdopted);
    }
    Ok(())
}

/// Rebuilds the node from a repository, reuses its existing configuration, or configures it as a new node. Returns its
/// `node.toml`, and the result of the rebuild if there was one.
async fn prepare_node(format: Format, args: &InitArgs) -> Result<(NodeFile, Option<Rebuilt>), Failure> {
    let Options { node, config, .. } = &args.options;
    if let Some(location) = &args.rebuild.from_repository {
        let (file, rebuilt) = Box::pin(rebuild::run(format, args, location)).await?;
        Ok((file, Some(rebuilt)))
    } else if let Some(file) = NodeFile::existing(config, node, args.cluster_name.as_deref())? {
        args.checklist.require_in(&file)?;
        Ok((file, None))
    } else {
        Ok((configure_first_node(args).await?, None))
    }
}

/// Issues a join token, and returns the command with which another machine joins the cluster.
async fn join_command(session: &Session, file: &NodeFile, token_uses: Option<u8>) -> Result<String, Failure> {
    let peer = file.peer()?;
    let token = token::issue(session, &file.secret_file(), token_uses).await?;
    Ok(format!("pgctl join {peer} --token {token}"))
}

/// Waits until the new cluster accepts writes, or lacks only a standby for that.
async fn wait_for_first_node(
    session: &Session,
    file: &NodeFile,
    rebuilt: Option<&Rebuilt>,
) -> Result<(), Failure> {
    let needs_standby = rebuilt.is_some_and(|it| it.needs_standby);
    wait::until_ready(session, session, file.name()?, |cluster, member| {
        // `holder` marks the primary.
        let is_running_primary = member.holder && member.state() == Some(MemberState::Running);
        safety::primary_is_open(cluster) || (needs_standby && is_running_primary)
    })
    .await?;
    if let Some(rebuilt) = rebuilt {
        rebuilt.wait_for_takeover(file).await?;
    }
    Ok(())
}

fn print_result(
    format: Format,
    file: &NodeFile,
    rebuilt: Option<&Rebuilt>,
    is_started: bool,
    command: &str,
) -> Result<(), Failure> {
    if format == Format::Json {
        let mut result = serde_json::json!({ "node": file.name()?, "started": is_started, "join": command });
        if let Some(rebuilt) = rebuilt {
            result["not_restored"] = serde_json::json!(rebuilt.not_restored);
        }
        return output::json(&result);
    }
    if let Some(rebuilt) = rebuilt {
        rebuilt.print();
    }
    eprintln!(
        "Node \"{}\" is set up. Within an hour, run this on each other machine:",
        file.name()?
    );
    output::line(format!("sudo {command}"))
}

fn check_init_options(globals: &Globals, args: &InitArgs) -> Result<(), Failure> {
    if args.options.node.witness {
        return Err(Failure::usage(
            "the first node needs a database; add a witness with \"pgctl join --witness\"",
        ));
    }
    if globals
        .typed_cluster()
        .is_some_and(|name| name != args.cluster_name.as_deref().unwrap_or("main"))
    {
        return Err(Failure::usage(
            "cannot use option --cluster with init: name the new cluster with --cluster-name, and the source of \
             --from-repository with --from-cluster",
        ));
    }
    Ok(())
}

/// Writes the files of a new cluster's first node, once all checks have passed.
async fn configure_first_node(args: &InitArgs) -> Result<NodeFile, Failure> {
    let Options { node, config, .. } = &args.options;
    if node.repository_key_file.is_some() && node.repository.is_none() {
        return Err(Failure::usage(
            "--repository-key-file requires --repository or --from-repository",
        ));
    }
    let mut new_files = Vec::from_iter(new_secret_file(config, &generate_secret()?)?);
    let cluster_name = args.cluster_name.as_deref().unwrap_or("main");
    let address = machine::address(node, None)?;
    let mut file = NodeFile::new(config, node, cluster_name, address, None)?;
    args.checklist.apply(&mut file)?;
    network::check_ports(&file, None).await?;
    prerequisites::check(&file, &BTreeMap::new())?;
    let expected = repositories::Expected {
        known: &BTreeMap::new(),
        system_id: file.system_id().map(|id| id.to_string()),
        may_initialize: true,
    };
    repositories::check(&file, node, &expected)?;
    if let Some(system_id) = &expected.system_id {
        warn_if_archive_is_owned(&file, node, system_id).await;
    }
    let initial = initial_state(args, &mut file)?;
    if !initial.state.settings.is_empty() {
        new_files.push(initial_state_file(node, &initial)?);
    }
    file.install()?;
    new_files.into_iter().try_for_each(NewFile::finish)?;
    previous_settings::remove_isolation_file(&file)?;
    Ok(file)
}

/// Only warns, because a restored database may be meant to replace its source, which needs the new cluster's ID.
async fn warn_if_archive_is_owned(file: &NodeFile, node: &NodeOptions, system_id: &str) {
    match repositories::find_owned_archive(file, node, system_id).await {
        Ok(None) => {}
        Ok(Some(owned)) => eprintln!(
            "warning: {owned}, so the new cluster cannot archive its WAL; if that cluster is permanently gone, \
             run the \"pgctl repo take-over\" command that \"pgctl status\" shows"
        ),
        Err(failure) => eprintln!(
            "warning: could not check who owns the archive: {}",
            failure.message()
        ),
    }
}

/// Returns the settings with which the new cluster starts.
fn initial_state(args: &InitArgs, file: &mut NodeFile) -> Result<InitialState, Failure> {
    let mut initial = previous_settings::adopt(file)?;
    initial.is_new = initial.state.settings.is_empty();
    file.move_hba_entries(&mut initial.state.settings);
    if args.options.node.repository.is_some() {
        backups::add_schedules(&mut initial.state.settings, args.checklist.has_retention());
        args.checklist
            .keep_archive_command(file, &mut initial.state.settings)?;
    }
    Ok(initial)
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
