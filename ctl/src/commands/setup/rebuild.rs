//! `pgctl init --from-repository`: prepares the first node of a cluster that is rebuilt or cloned from a repository.
//!
//! The database is restored and recovered in `DATA_DIR.rebuild`. Writing `node.toml` commits the rebuild. Before that, a
//! repeated command starts again and reuses the restored blocks; afterward, it only finishes the remaining steps. The
//! archive keeps its owner until the new agent starts and takes it over.
//!
//! The *source* is the old cluster's archive. Its *cluster record* is a copy of that cluster's configuration, including
//! the *shared keys*: those of `node.toml` that are the same on all nodes. A `Selection` holds the parts that the new
//! cluster gets, and lists the others as `Omission`s.

mod configuration;
mod recovery;
pub(super) mod selection;
mod source;

use super::node_file::NodeFile;
use super::wait::{POLL, STALL_TIMEOUT};
use super::{InitArgs, NodeOptions, initial_state_file, network, private_file, setup_error};
use crate::commands::restore::recovered_copy::{PlannedCopy, TargetArgs};
use crate::failure::Failure;
use crate::new_file::{NewDirectories, NewFile};
use crate::output::Format;
use crate::preflight::{Consent, Preflight, Unattended};
use agent_core::cluster::{ClusterRecord, InitialState, SyncMode};
use configuration::Configuration;
use repository::{IncarnationKey, Repository, TablespaceMapping, latest_record};
use selection::{Mode, Omission, Selection};
use serde::{Deserialize, Serialize};
use source::Source;
use std::path::{Path, PathBuf};
use std::time::Instant;

/// The file in the state directory that holds the [`Rebuilt`] result.
const RESULT_FILE: &str = "rebuild.json";
/// The file in the state directory that holds the source's shared keys, from which an operator can copy omitted ones.
const SOURCE_KEYS_FILE: &str = "source-keys.toml";

/// The files that an interrupted attempt may have left in the state directory, which must otherwise be empty.
const STATE_FILES: [&str; 3] = [InitialState::FILE, RESULT_FILE, SOURCE_KEYS_FILE];

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Disaster recovery")]
pub(super) struct RebuildArgs {
    /// Rebuild a lost cluster from this repository: a directory, s3://BUCKET/PREFIX, or a file whose first
    /// [[archive.repositories]] entry describes it
    #[arg(long, value_name = "LOCATION", conflicts_with = "initdb_option")]
    pub from_repository: Option<String>,
    /// Create an independent copy, which never writes to the source's repositories and has none of its hooks, poolers,
    /// virtual IPs, schedules and credentials
    #[arg(long, requires = "from_repository")]
    clone: bool,
    /// Cluster to restore, if the repository has several
    #[arg(long, value_name = "NAME", requires = "from_repository")]
    from_cluster: Option<String>,
    /// Incarnation to restore, if several clusters have had the same name
    #[arg(long, value_name = "ID", requires = "from_repository")]
    incarnation: Option<String>,
    #[command(flatten)]
    target: TargetArgs,
    /// Change a restored setting, such as postgres.shared_buffers=1GB on a smaller machine (repeatable)
    #[arg(long, value_name = "KEY=VALUE", requires = "from_repository", value_parser = parse_assignment)]
    set: Vec<(String, String)>,
    /// Continue although something accepts connections at the address of an old node
    #[arg(long, requires = "from_repository")]
    ignore_old_addresses: bool,
    /// Run the checks and show what would change, without changing anything
    #[arg(long, requires = "from_repository")]
    dry_run: bool,
    /// Do not prompt for confirmation
    #[arg(long, short = 'y', requires = "from_repository")]
    yes: bool,
}

fn parse_assignment(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

impl RebuildArgs {
    fn mode(&self) -> Mode {
        if self.clone { Mode::Clone } else { Mode::Replace }
    }

    /// Returns the options for the node's own file. The key is the source's, and also encrypts a clone's repository.
    fn own_options(&self, given: &NodeOptions) -> NodeOptions {
        let mut options = given.clone();
        if given.repository.is_none() {
            options.repository_key_file = None;
        }
        options
    }

    /// Whether the old nodes' addresses must be unreachable. The source of a clone may keep running.
    fn probes_old_addresses(&self) -> bool {
        self.mode() == Mode::Replace && !self.ignore_old_addresses
    }

    /// A clone replaces nothing, so it needs no confirmation.
    fn consent(&self) -> Consent {
        Consent {
            dry_run: self.dry_run,
            yes: self.yes || self.clone,
        }
    }

    fn apply_overrides(&self, selection: &mut Selection) -> Result<(), Failure> {
        selection
            .apply_overrides(&self.set)
            .map_err(|error| Failure::usage(error.to_string()))
    }

    /// Describes the requested data, to recognize a repetition of the same command.
    fn request(&self) -> String {
        format!(
            "{:?}",
            (
                &self.from_repository,
                self.clone,
                &self.from_cluster,
                &self.incarnation,
                &self.target
            )
        )
    }
}

/// The result of a rebuild.
#[derive(Serialize, Deserialize)]
pub(super) struct Rebuilt {
    /// Identifies the command that made the rebuild. See `RebuildArgs::request`.
    request: String,
    /// The IDs of earlier clusters, whose records in the repository do not prove the takeover.
    former_cluster_ids: Vec<String>,
    /// The path of `SOURCE_KEYS_FILE`, if it was written.
    source_keys: Option<PathBuf>,
    /// Whether commits wait until a standby has joined.
    pub needs_standby: bool,
    pub not_restored: Vec<Omission>,
}

/// Restores the database and writes the node's files, unless the same command has done so before.
pub(super) async fn run(
    format: Format,
    args: &InitArgs,
    location: &str,
) -> Result<(NodeFile, Rebuilt), Failure> {
    let options = args.rebuild.own_options(&args.options.node);
    if options.repository.is_some() && !args.rebuild.clone {
        return Err(Failure::usage(
            "--repository requires --clone; a rebuilt cluster uses --from-repository",
        ));
    }
    let (file, rebuilt) =
        match NodeFile::existing(&args.options.config, &options, args.cluster_name.as_deref())? {
            Some(file) => earlier_result(args, &file).map(|rebuilt| (file, rebuilt))?,
            None => {
                let _removed_if_empty = NewDirectories::above(&args.options.config);
                Box::pin(rebuild(format, args, location)).await?
            }
        };
    // Only the repetition of a command gets here in a dry run. `pass` prints the remaining step and ends the command.
    if args.rebuild.dry_run {
        Preflight::of(file.required("cluster", "name")?)
            .change("finish", format!("the setup of node {}", file.name()?))
            .pass(format, args.rebuild.consent(), "", Unattended::Proceed)?;
    }
    install_data_dir(&file)?;
    Ok((file, rebuilt))
}

/// Returns the stored result of the same command. Fails if the node was set up in any other way.
fn earlier_result(args: &InitArgs, file: &NodeFile) -> Result<Rebuilt, Failure> {
    let (data_dir, work_dir) = directories(file)?;
    let json = limits::read(Path::new(file.required("node", "state_dir")?).join(RESULT_FILE)).ok();
    let rebuilt = json.and_then(|json| serde_json::from_slice::<Rebuilt>(&json).ok());
    let has_data = data_dir.join("PG_VERSION").exists() || work_dir.join("data").exists();
    let Some(rebuilt) = rebuilt.filter(|it| has_data && it.request == args.rebuild.request()) else {
        return Err(setup_error(
            format!(
                "cannot restore onto a node that is already set up by \"{}\"",
                file.path().display()
            ),
            "Nothing was changed. For a running cluster, use \"pgctl restore --in-place\". Otherwise stop the agent and \
             PostgreSQL, and move that file, the state directory and the data directory away.",
        ));
    };
    eprintln!("An earlier run has restored this node. Its data is kept.");
    Ok(rebuilt)
}

/// Runs every check, asks for confirmation, restores and recovers the database, and commits the rebuild.
async fn rebuild(format: Format, args: &InitArgs, location: &str) -> Result<(NodeFile, Rebuilt), Failure> {
    let source = Source::open(args, location).await?;
    let (source_file, _removed_on_return) = write_source_file(args, &source)?;
    let planned = PlannedCopy::new(&args.rebuild.target, &source.opened, &source_file).await?;
    if let Some(timeline) = planned.default_timeline() {
        source.check_was_reserved(timeline)?;
    }
    if args.rebuild.probes_old_addresses() {
        source.check_no_node_responds().await?;
    }
    let mut configuration = Configuration::new(args, &source, planned.major_version()).await?;
    let (data_dir, work_dir) = directories(&configuration.file)?;
    require_no_database(&configuration.file, &data_dir)?;
    network::check_ports(&configuration.file, None).await?;
    planned.describe().iter().for_each(|line| eprintln!("{line}"));
    let tablespaces = planned.check(&work_dir)?;
    confirm(format, &args.rebuild, &source, &data_dir, &tablespaces)?;

    let copy = planned.restore(&work_dir).await?;
    recovery::recover(args, &source, copy, &mut configuration).await?;
    // The restore takes long, and an old node may have come back meanwhile.
    if args.rebuild.probes_old_addresses() {
        source.check_no_node_responds().await?;
    }
    if args.rebuild.mode() == Mode::Replace {
        source.check_archive_is_unchanged().await?;
    }
    commit(args, &source, configuration)
}

fn require_no_database(file: &NodeFile, data_dir: &Path) -> Result<(), Failure> {
    if file.system_id().is_none() {
        return Ok(());
    }
    Err(setup_error(
        format!("directory \"{}\" already contains a database", data_dir.display()),
        "Nothing was changed. It may be newer than the archive. Move it away, or choose another --data-dir.",
    ))
}

/// Writes a file that lists the source repository, for the server's `restore_command`.
fn write_source_file(args: &InitArgs, source: &Source) -> Result<(PathBuf, NewFile), Failure> {
    // A dry run must not disturb a rebuild that is in progress.
    let name = if args.rebuild.dry_run {
        "rebuild-dry-run.toml"
    } else {
        "rebuild-source.toml"
    };
    let path = args.options.config.with_file_name(name);
    // An interrupted attempt may have left it.
    let _ = std::fs::remove_file(&path);
    let entries = vec![source.entry.clone()];
    let text = toml::toml! { archive = { repositories = entries } }.to_string();
    let file = private_file(&path, &text, 0o600)?;
    Ok((path, file))
}

fn confirm(
    format: Format,
    args: &RebuildArgs,
    source: &Source,
    data_dir: &Path,
    tablespaces: &[TablespaceMapping],
) -> Result<(), Failure> {
    let replaces = args.mode() == Mode::Replace;
    let archive = &source.opened.incarnation_key;
    let question = format!(
        "The new cluster takes over archive {archive}, without the commits after the target or the end of the archive. \
         Are all old nodes permanently stopped?"
    );
    Preflight::of_archives([&source.opened])
        .change("write", format!("data directory {}", data_dir.display()))
        .changes(
            "write",
            tablespaces
                .iter()
                .map(|it| format!("tablespace {}", it.to.display())),
        )
        .changes("take over", replaces.then(|| format!("archive {archive}")))
        .pass(format, args.consent(), &question, Unattended::Refuse)
}

/// Writes the state files, and makes all new files permanent. `node.toml` comes last, because it marks the node as set
/// up.
fn commit(
    args: &InitArgs,
    source: &Source,
    configuration: Configuration,
) -> Result<(NodeFile, Rebuilt), Failure> {
    let Configuration {
        options,
        file,
        selection,
        mut new_files,
        ..
    } = configuration;
    let state_dir = options.state_dir()?;
    for name in STATE_FILES {
        let _ = std::fs::remove_file(state_dir.join(name));
    }
    let mut source_keys = None;
    if !args.rebuild.clone
        && let Some(record) = source.record()
    {
        let path = state_dir.join(SOURCE_KEYS_FILE);
        new_files.push(private_file(&path, &shared_keys_as_toml(record), 0o600)?);
        source_keys = Some(path);
    }
    new_files.push(initial_state_file(&options, &selection.initial)?);
    let sync_mode = selection.initial.state.settings.get("sync_mode");
    let rebuilt = Rebuilt {
        request: args.rebuild.request(),
        source_keys,
        needs_standby: sync_mode.is_some_and(|mode| mode == SyncMode::Strict.name()),
        former_cluster_ids: selection.initial.former_cluster_ids,
        not_restored: selection.not_restored,
    };
    new_files.push(private_file(
        &state_dir.join(RESULT_FILE),
        &serde_json::json!(rebuilt).to_string(),
        0o600,
    )?);
    new_files.into_iter().try_for_each(NewFile::finish)?;
    file.install()?;
    Ok((file, rebuilt))
}

fn shared_keys_as_toml(record: &ClusterRecord) -> String {
    let lines = record.config.iter().filter_map(|(key, shared)| {
        let value = toml::Value::try_from(&shared.value).ok()?;
        Some(format!("{key} = {value}\n"))
    });
    lines.collect()
}

/// Returns the data directory, and the directory next to it in which it is restored.
fn directories(file: &NodeFile) -> Result<(PathBuf, PathBuf), Failure> {
    let configured = Path::new(file.required("postgres", "data_dir")?);
    let data_dir = configured
        .canonicalize()
        .unwrap_or_else(|_| configured.components().collect());
    let work_dir = format!("{}.rebuild", data_dir.display()).into();
    Ok((data_dir, work_dir))
}

/// Renames the recovered copy to the data directory, unless an earlier run has done so.
fn install_data_dir(file: &NodeFile) -> Result<(), Failure> {
    let (data_dir, work_dir) = directories(file)?;
    if !work_dir.join("data").exists() {
        return Ok(());
    }
    os_account::managed::rename(work_dir.join("data"), &data_dir)
        .and_then(|()| os_account::managed::remove_dir_all(&work_dir))
        .and_then(|()| Ok(nix::unistd::syncfs(std::fs::File::open(&data_dir)?)?))
        .map_err(|error| {
            Failure::local(format!(
                "could not move the restored data to \"{}\": {error}",
                data_dir.display()
            ))
        })
}

impl Rebuilt {
    /// Waits until the repository has a record of the new cluster, which proves that its agent owns the archive and can
    /// write to it.
    pub(super) async fn wait_for_takeover(&self, file: &NodeFile) -> Result<(), Failure> {
        let (Some(config), Some(system_id)) = (file.repositories()?.into_iter().next(), file.system_id())
        else {
            return Ok(());
        };
        let incarnation =
            IncarnationKey::from_parts(file.required("cluster", "name")?, &system_id.to_string());
        let is_taken_over = async || {
            let Ok(repository) = Repository::open(&config).await else {
                return false;
            };
            let Ok(latest) = latest_record(&repository, &incarnation).await else {
                return false;
            };
            latest
                .record
                .is_some_and(|record| !self.former_cluster_ids.contains(&record.cluster_id))
        };
        let started = Instant::now();
        while !is_taken_over().await {
            if started.elapsed() > STALL_TIMEOUT {
                let message = format!(
                    "the primary is running, but has not written to repository \"{}\"",
                    config.name
                );
                return Err(setup_error(
                    message,
                    "See \"sudo pgctl wal status\", then repeat the command.",
                ));
            }
            tokio::time::sleep(POLL).await;
        }
        eprintln!(
            "The new cluster writes to repository \"{}\", and a full backup is scheduled.",
            config.name
        );
        Ok(())
    }

    pub(super) fn print(&self) {
        eprintln!("Not restored:");
        self.not_restored
            .iter()
            .for_each(|omission| eprintln!("  {omission}"));
        if let Some(path) = &self.source_keys {
            eprintln!(
                "The old cluster's shared keys are listed in \"{}\".",
                path.display()
            );
        }
        if self.needs_standby {
            eprintln!(
                "warning: \"sync_mode\" is \"strict\", so writes wait until a standby has joined. To write now, run \
                 \"sudo pgctl config set sync_mode=quorum\"."
            );
        }
    }
}
