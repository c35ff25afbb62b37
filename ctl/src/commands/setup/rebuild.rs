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
pub(super) mod selection;
mod source;

use super::node_file::NodeFile;
use super::wait::{POLL, STALL_TIMEOUT};
use super::{
    InitArgs, NodeOptions, initial_state_file, network, previous_settings, private_file, setup_error,
};
use crate::commands::restore::isolation;
use crate::commands::restore::recovered_copy::{
    Disabled, PlannedCopy, RecoveryOptions, RestoredCopy, TargetArgs, selects_own_certificate,
};
use crate::failure::Failure;
use crate::new_file::{NewDirectories, NewFile};
use crate::output::Format;
use crate::preflight::{Consent, Preflight, Unattended};
use agent_core::cluster::{ClusterRecord, InitialState, SyncMode};
use configuration::Configuration;
use pg_conf_files::{Activity, PRELOADED, copy_settings};
use repository::{IncarnationKey, Repository, TablespaceMapping, latest_record};
use selection::{Mode, Omission, Selection, assigned_parameter};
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
    request: String,
    former_cluster_ids: Vec<String>,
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
    recover(args, &source, copy, &mut configuration).await?;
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

/// Recovers the restored files with the new cluster's parameters.
async fn recover(
    args: &InitArgs,
    source: &Source,
    copy: RestoredCopy,
    configuration: &mut Configuration,
) -> Result<(), Failure> {
    let Configuration { file, selection, .. } = configuration;
    if source.record().is_none() {
        use_settings_of_backup(&args.rebuild, copy.data_dir(), file, selection)?;
    }
    let assigned = args.rebuild.set.iter();
    let mut changed = Vec::from_iter(assigned.filter_map(|(key, _)| assigned_parameter(key)));
    if args.rebuild.clone {
        let turned_off = turn_off_jobs(copy.data_dir(), &changed, file, selection);
        changed.extend(turned_off);
    }
    let options = RecoveryOptions {
        bin_dir: Path::new(file.required("postgres", "bin_dir")?),
        superuser: file.required("postgres", "superuser").unwrap_or("postgres"),
        parameters: selection.parameters(),
        changed,
        highest_timeline: configuration.highest_timeline,
        is_clone: args.rebuild.clone,
        lacks_certificate: selection.lacks_certificate,
    };
    let hint = "Fix the cause, or change a parameter with --set postgres.NAME=VALUE. Repeating the command reuses the \
                restored files.";
    let disabled = copy
        .recover(&options)
        .await
        .map_err(|failure| setup_error(failure.message(), hint))?;
    apply_disabled(disabled, file, selection);
    selection.omit(
        "replication slots, rows of unlogged tables, and edits of PostgreSQL's own files since the backup",
        "backups and WAL do not contain them",
    );
    Ok(())
}

/// Takes the settings from the restored files, for a repository that has no cluster record.
fn use_settings_of_backup(
    args: &RebuildArgs,
    data_dir: &Path,
    file: &mut NodeFile,
    selection: &mut Selection,
) -> Result<(), Failure> {
    let previous = previous_settings::read(data_dir)?;
    if let Some(superuser) = previous.superuser {
        file.set("postgres.superuser", superuser.into());
    }
    if file.get("postgres.hba").is_none() {
        file.set("postgres.hba", vec![crate::local_node::NO_HBA_ENTRY].into());
    }
    selection.add_settings(previous.settings, &|path| Path::new(path).exists());
    args.apply_overrides(selection)?;
    selection.omit(
        "schedules, other settings of pgctl, tags, revocations, hooks, poolers and virtual IPs",
        "the repository has no record of them; PostgreSQL's parameters and pg_hba.conf are those of the backup",
    );
    Ok(())
}

/// Turns off a clone's background jobs, and returns the names of the parameters that do so. Of the parameters that the
/// operator has `assigned`, it overrides only the preloaded libraries.
fn turn_off_jobs(
    data_dir: &Path,
    assigned: &[String],
    file: &mut NodeFile,
    selection: &mut Selection,
) -> Vec<String> {
    let mut original = isolation::original_settings(data_dir);
    original.extend(selection.parameters());
    // `RestoredCopy::recover` disables a clone's subscriptions one by one, and its archiving.
    let mut jobs = copy_settings(&original);
    jobs.retain(|it| it.activity == Activity::Jobs);
    jobs.retain(|it| it.name == PRELOADED || !assigned.iter().any(|name| name == it.name));
    update_node_parameters(file, selection.turn_off(&jobs, &original));
    jobs.iter().map(|it| it.name.to_owned()).collect()
}

/// Adapts the configuration to what the recovery has disabled, and lists that as not restored.
fn apply_disabled(disabled: Disabled, file: &mut NodeFile, selection: &mut Selection) {
    for (name, path) in disabled.parameters {
        selection.lacks_certificate |= selects_own_certificate(&name, &path);
        selection.omit(
            format!("{name} in PostgreSQL's own files"),
            format!("\"{path}\" is not on this machine"),
        );
    }
    update_node_parameters(file, selection.fall_back_to_cluster_certificate());
    for name in disabled.subscriptions {
        selection.omit(
            format!("subscription \"{name}\""),
            "it is disabled, because its slot belongs to the source",
        );
    }
}

/// Replaces `postgres.parameters` in the node's file, if the selection has `changed` them.
fn update_node_parameters(file: &mut NodeFile, changed: Option<&serde_json::Value>) {
    if let Some(changed) = changed
        && let Ok(parameters) = toml::Value::try_from(changed)
    {
        file.set("postgres.parameters", parameters);
    }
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
        let read = async || {
            latest_record(&Repository::open(&config).await.ok()?, &incarnation)
                .await
                .ok()?
                .record
        };
        let started = Instant::now();
        while read()
            .await
            .is_none_or(|record| self.former_cluster_ids.contains(&record.cluster_id))
        {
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
