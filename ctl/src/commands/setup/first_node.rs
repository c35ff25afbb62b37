//! `pgctl init`: sets up the first node of a cluster, in these steps:
//!
//! 1. Write `node.toml`: for a new node, or for one that is rebuilt from a repository. An existing file is reused.
//! 2. Start the agent, which bootstraps the cluster, and wait until it is ready.
//! 3. Forbid a second bootstrap, once the cluster is known to exist.
//! 4. Take the first backup of a new cluster that has a repository.
//! 5. Print the command with which other machines join.
//!
//! A database is *adopted* if it was in the data directory before the setup. A `NewFile` deletes its file when it is
//! dropped, unless `finish` has been called, so a failed check leaves no files behind.

use super::node_file::{HBA, NodeFile};
use super::rebuild::{self, Rebuilt};
use super::{
    FormerData, InitArgs, NodeOptions, Options, backups, generate_secret, initial_state_file, machine,
    network, new_secret_file, open_session, prerequisites, previous_settings, repositories, service, token,
    wait,
};
use crate::commands::safety;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::member_fields::MemberFields;
use crate::new_file::NewFile;
use crate::output::{self, Format};
use crate::session::Session;
use agent_core::cluster::InitialState;
use agent_core::view::MemberState;
use proto::control::Settings;
use std::collections::BTreeMap;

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
    let Ok(settings) = crate::commands::config::read_from(session).await else {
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
