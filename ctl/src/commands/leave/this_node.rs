//! `pgctl leave --node`: removes this machine from its cluster, and sets its files aside by renaming them.
//!
//! The agent ends its membership, which is its *departure*, and writes a record of the result to its state directory. A
//! repeated command reads that record, and continues with the files.

use super::{Args, print_consequences, request, wait_for};
use crate::commands::member;
use crate::commands::setup::service;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::local_node::{self, LocalNode};
use crate::output::{self, Format};
use crate::preflight::{Preflight, Unattended};
use crate::session::Session;
use agent_core::cluster::Departure;
use proto::control::{Cluster, DepartureStatus, LeaveRequest};
use serde::Deserialize;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long an agent may take to learn of its removal, or to exit.
const AGENT_TIMEOUT: Duration = Duration::from_secs(20);
/// An entry in the list of what ends.
const SERVER_ENDS: &str = "its server, whose data directory is renamed";

/// The part of the agent's record that matters here.
#[derive(Deserialize)]
struct Record {
    status: DepartureStatus,
    data_dir: Option<PathBuf>,
}

/// The agent writes `identity.json` when it becomes a member.
fn has_been_member(node: &LocalNode) -> bool {
    node.current_state_dir().join("identity.json").exists()
}

/// Returns the record of the node's departure, if that is complete.
fn finished_record(node: &LocalNode) -> Option<Record> {
    let bytes = limits::read(node.current_state_dir().join(Departure::FILE)).ok()?;
    let record: Record = serde_json::from_slice(&bytes).ok()?;
    record.status.result.is_some().then_some(record)
}

pub(super) async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    let node = LocalNode::read(&args.config)?;
    let files = format!(
        "\"{}\", its cluster secret and \"{}\"",
        args.config.display(),
        node.state_dir.display()
    );
    let preflight = Preflight::of(&node.cluster).server(&node.name);
    let confirm = |preflight: Preflight| {
        let question = format!("Undo the setup of node \"{}\"?", node.name);
        preflight
            .change("rename", &files)
            .pass(globals.output, args.consent, &question, Unattended::Refuse)
    };
    let mut result = finished_record(&node).map(|it| it.status);
    // Only the files remain if the node has already left, or if it has never been a member and so has touched no data.
    if result.is_some() || !has_been_member(&node) {
        confirm(preflight)?;
    } else {
        let confirm_changes = |changes: Vec<String>| confirm(preflight.clone().changes("end", changes));
        result = Some(Box::pin(end_membership(globals, args, &node, confirm_changes)).await?);
    }
    let aside = set_aside(&args.config, &node)?;
    // The generated systemd unit has moved with the state directory.
    if let Some(unit) = result.as_mut().and_then(|it| it.unit_file.as_mut()) {
        *unit = unit.replacen(&*node.state_dir.to_string_lossy(), &aside.to_string_lossy(), 1);
    }
    report(globals.output, &node.name, result)
}

/// `result` is `None` if the node has never been a member.
fn report(format: Format, name: &str, result: Option<DepartureStatus>) -> Result<(), Failure> {
    if format == Format::Json {
        return output::json(&result);
    }
    if let Some(result) = &result {
        output::one_line(format!("{name}: {}", result.result()))?;
        if result.unit_file.is_some() {
            print_consequences(result)?;
        }
    }
    output::line("This machine is ready for \"pgctl init\" or \"pgctl join\".")
}

/// Has the running agent leave its cluster. `confirm` gets the list of what ends.
async fn end_membership(
    globals: &Globals,
    args: &Args,
    node: &LocalNode,
    confirm: impl Fn(Vec<String>) -> Result<(), Failure>,
) -> Result<DepartureStatus, Failure> {
    let session = node.session(vec![node.peer.clone()], globals.timeout)?;
    match leave(&session, Mode::DryRun).await {
        // The node has been removed already, so no server keeps running.
        Ok(plan) if plan.primary.is_empty() => confirm(vec![SERVER_ENDS.to_owned()])?,
        // The node is the only member, and stays a primary without pgctl.
        Ok(plan) => confirm(plan.notes)?,
        // The other members must remove the node first.
        Err(failure) if is_still_member(&failure) => {
            let cluster = session.cluster().await?;
            reject_if_primary(&cluster, &node.name)?;
            crate::commands::slot_warnings::before_discarding(&cluster, &node.name);
            confirm(vec!["its membership".to_owned(), SERVER_ENDS.to_owned()])?;
            let other_agents = node.session(other_peers(&cluster, &node.name), globals.timeout)?;
            remove_member(&other_agents, &node.name).await?;
        }
        Err(failure) => return Err(failure),
    }
    leave_once_removed(&session).await?;
    let agents = [(node.name.clone(), node.peer.clone())].into();
    Ok(wait_for(&session, &agents, args.wait).await?.remove(0))
}

#[derive(PartialEq, Eq)]
enum Mode {
    DryRun,
    Execute,
}

async fn leave(session: &Session, mode: Mode) -> Result<DepartureStatus, Failure> {
    let leave_request = LeaveRequest {
        dry_run: mode == Mode::DryRun,
        only_this_node: true,
    };
    request(session, leave_request).await
}

/// Repeats the request until the agent has learned of its removal.
async fn leave_once_removed(session: &Session) -> Result<(), Failure> {
    let started = Instant::now();
    while let Err(failure) = leave(session, Mode::Execute).await {
        if !is_still_member(&failure) || started.elapsed() > AGENT_TIMEOUT {
            return Err(failure);
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    Ok(())
}

fn is_still_member(failure: &Failure) -> bool {
    matches!(failure, Failure::Refused { id, .. } if id == "still-a-member")
}

fn reject_if_primary(cluster: &Cluster, name: &str) -> Result<(), Failure> {
    if cluster.holder != name {
        return Ok(());
    }
    Err(Failure::Refused {
        id: "is-primary".to_owned(),
        message: format!("node \"{name}\" is the primary"),
        hint: "Run \"pgctl switchover\" first. For the whole cluster to leave, omit --node.".to_owned(),
    })
}

fn other_peers(cluster: &Cluster, name: &str) -> Vec<String> {
    let others = cluster.members.iter().filter(|it| it.name != name);
    others.map(|it| it.peer.clone()).collect()
}

/// Removes the member `name`, after taking it out of the synchronous set if necessary.
async fn remove_member(session: &Session, name: &str) -> Result<(), Failure> {
    /// The end time of a maintenance mode that lasts until it is turned off.
    const NO_EXPIRY: u64 = 0;
    let mut result = member::remove(session, name).await;
    if !is_refused_as_synchronous(&result) {
        return result.map(drop);
    }
    // Maintenance mode makes the primary take the member out of the synchronous set.
    member::set_maintenance(session, name, true, NO_EXPIRY).await?;
    let started = Instant::now();
    while is_refused_as_synchronous(&result) && started.elapsed() < AGENT_TIMEOUT {
        tokio::time::sleep(Duration::from_millis(200)).await;
        result = member::remove(session, name).await;
    }
    // The node is certain to stay a member, so return it to service.
    if matches!(result, Err(Failure::Refused { .. })) {
        member::set_maintenance(session, name, false, NO_EXPIRY).await?;
    }
    result.map(drop)
}

fn is_refused_as_synchronous<T>(result: &Result<T, Failure>) -> bool {
    matches!(result, Err(Failure::Refused { id, .. }) if id == "in-synchronous-set")
}

/// Sets the files of a node that has left aside, so that it can be set up again. Returns its data directory, if that is
/// still in use.
pub fn set_aside_if_left(config: &Path) -> Result<Option<PathBuf>, Failure> {
    let Ok(node) = LocalNode::read(config) else {
        return Ok(None);
    };
    let Some(record) = finished_record(&node) else {
        return Ok(None);
    };
    set_aside(config, &node)?;
    if let Some(data_dir) = &record.data_dir {
        eprintln!(
            "This node has left its cluster. Its data directory is \"{}\" (--data-dir).",
            data_dir.display()
        );
    }
    Ok(record.data_dir)
}

/// Stops the agent, and renames its files. Returns the new path of the state directory.
fn set_aside(config: &Path, node: &LocalNode) -> Result<PathBuf, Failure> {
    service::stop_and_disable(config)?;
    let has_left = node.current_state_dir().join(Departure::FILE).exists();
    if !has_left && local_node::is_listening(&node.peer) {
        return Err(Failure::local(
            "the agent is running, and has not joined a cluster; stop it, and repeat the command",
        ));
    }
    let suffix = format!("left-{}", crate::wall_time::now_ms() / 1000);
    // The configuration goes last, because a repeated command needs it.
    let aside = rename_with_suffix(&node.state_dir, &suffix)?;
    for name in ["cluster.key", "cluster.tokens", "node.volumes"] {
        rename_with_suffix(&config.with_file_name(name), &suffix)?;
    }
    rename_with_suffix(config, &suffix)?;
    // An agent that has left exits when its record is gone.
    let started = Instant::now();
    while local_node::is_listening(&node.peer) && started.elapsed() < AGENT_TIMEOUT {
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(aside)
}

/// Renames `path` if it exists, and returns the new path.
fn rename_with_suffix(path: &Path, suffix: &str) -> Result<PathBuf, Failure> {
    let aside = PathBuf::from(format!("{}.{suffix}", path.display()));
    match std::fs::rename(path, &aside) {
        Ok(()) => eprintln!("renamed \"{}\" to \"{}\"", path.display(), aside.display()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        Err(error) => {
            return Err(Failure::local(format!(
                "could not rename \"{}\": {error}",
                path.display()
            )));
        }
    }
    Ok(aside)
}
