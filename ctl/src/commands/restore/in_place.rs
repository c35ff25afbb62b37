//! Point-in-time recovery of the running cluster: `pgctl restore --in-place`, `--step`, `--commit`, `--abort` and
//! `--status`.
//!
//! The agents do the work. They stop the cluster (phase `stopping`), recover one node to the target (`restoring`) and
//! open it for reads (`inspecting`). The user then tries another target (`--step`), makes that node the primary
//! (`--commit`, phase `committing`) or returns to the original data (`--abort`). The phase is empty if no restore is in
//! progress.

mod agents;
mod unstopped;

use super::request::{InPlaceAction, InPlaceRequest, Target};
use crate::commands::backup::schedule;
use crate::commands::procedure;
use crate::commands::safety;
use crate::commands::select_agent;
use crate::commands::wal::status::fetch_archive_status;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::inapplicable::Inapplicable;
use crate::output::{self, Format};
use crate::preflight::{Preflight, Unattended};
use crate::progress::Progress;
use crate::recovery_wait::RecoveryWait;
use crate::repositories::{Repositories, RepositoryArgs};
use crate::selected_cluster::SelectedCluster;
use crate::session::Session;
use crate::wall_time::utc;
use agent_core::cluster::RestorePhase;
use agents::{latest_status, new_request, send_to_any, send_to_member, target_to_proto};
use proto::archive::{RestoreClusterReply, RestoreClusterRequest};
use proto::control::{Cluster, Member};
use proto::procedure::Kind;
use repository::RecoveryTarget;
use serde::Serialize;
use std::time::{Duration, Instant};
use unstopped::UnstoppedNode;

const POLL: Duration = Duration::from_millis(500);
/// How long the agents may be unreachable while the restore is followed.
const NO_RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the cluster may reject writes while no node is recovering.
const WRITABLE_TIMEOUT: Duration = Duration::from_secs(120);

pub async fn run(globals: &Globals, request: &InPlaceRequest) -> Result<(), Failure> {
    let session = globals.session()?;
    let cluster = session.cluster().await?;
    check_same_cluster(globals, &request.which, &cluster)?;
    if let InPlaceAction::Begin { node } = &request.action {
        return begin(globals, request, node.as_deref(), &session, &cluster).await;
    }
    let status = latest_status(&session, &cluster).await?;
    let restoring = cluster.members.iter().find(|member| member.name == status.node);
    let mut preflight = Preflight::of_cluster(&cluster);
    if let Some(member) = restoring {
        preflight = preflight.node(member);
    }
    match (&request.action, restoring) {
        (InPlaceAction::Step, Some(member)) => check_repository(&request.which, &session, member).await?,
        _ => {
            Inapplicable("on this step of a restore").warn("--repository", request.which.repository.is_some())
        }
    }
    match request.action {
        InPlaceAction::Begin { .. } | InPlaceAction::Status => {
            show(globals.output, &status, &cluster.members)
        }
        InPlaceAction::Step => {
            preflight.print();
            step(globals, &request.target, &session, &cluster).await
        }
        InPlaceAction::Abort => abort(globals, request, &session, &cluster, &status, preflight).await,
        InPlaceAction::Commit => commit(globals, request, &session, &cluster, &status, preflight).await,
    }
}

/// Fails if `--config` or `--incarnation` describes another cluster than that of the agents.
fn check_same_cluster(globals: &Globals, which: &RepositoryArgs, cluster: &Cluster) -> Result<(), Failure> {
    let is_other = which
        .incarnation
        .as_ref()
        .is_some_and(|id| *id != cluster.system_id);
    Inapplicable("in an in-place restore, which uses the running cluster's incarnation")
        .refuse("--incarnation", is_other)?;
    if !names_config_file(globals) {
        return Ok(());
    }
    let (name, system_id) = match Repositories::in_file(&which.config).own_cluster() {
        // The restore does not need the file of PGCTL_NODE_CONFIG, and only root may read it.
        Err(_) | Ok((None, _)) if !globals.is_typed("config") => return Ok(()),
        own => own?,
    };
    let of_agents = SelectedCluster::of_agents(None, cluster);
    if !name.is_some_and(|name| of_agents.matches(&name, system_id.as_deref())) {
        return Err(Failure::usage(format!(
            "file \"{}\" does not describe a node of cluster \"{}\", whose agents would perform the in-place restore; \
             select a cluster with --cluster or --endpoint, and omit --config",
            which.config.display(),
            cluster.name
        )));
    }
    Inapplicable("in an in-place restore").warn("--config", globals.is_typed("config"));
    Ok(())
}

/// Returns whether the user has chosen a node file: with `--config` on the command line, or with `PGCTL_NODE_CONFIG`.
/// An option that selects the agents overrides that variable.
fn names_config_file(globals: &Globals) -> bool {
    let selects_agents = globals.cluster().is_some() || globals.is_typed("endpoint");
    let is_from_variable = std::env::var_os("PGCTL_NODE_CONFIG").is_some() && !selects_agents;
    globals.is_typed("config") || is_from_variable
}

/// Fails if the agent could use another repository than that of `--repository`.
async fn check_repository(which: &RepositoryArgs, session: &Session, member: &Member) -> Result<(), Failure> {
    let Some(name) = &which.repository else {
        return Ok(());
    };
    let status = fetch_archive_status(session, &member.peer).await;
    let is_only = status.is_ok_and(|status| status.repositories.iter().map(|it| &it.name).eq([name]));
    Inapplicable("in an in-place restore, because the agent chooses among its repositories")
        .refuse("--repository", !is_only)
}

async fn step(
    globals: &Globals,
    target: &Target,
    session: &Session,
    cluster: &Cluster,
) -> Result<(), Failure> {
    let request = RestoreClusterRequest {
        target: Some(target_to_proto(target)?),
        ..new_request("step")
    };
    let planned = send_to_any(session, cluster, request).await?;
    planned.lines.iter().for_each(|line| eprintln!("{line}"));
    follow(globals, session, cluster).await
}

async fn abort(
    globals: &Globals,
    request: &InPlaceRequest,
    session: &Session,
    cluster: &Cluster,
    status: &RestoreClusterReply,
    preflight: Preflight,
) -> Result<(), Failure> {
    if request.consent.dry_run && status.phase.is_empty() {
        return Err(Failure::refused(
            "no-restore",
            "no restore that can be aborted is in progress",
        ));
    }
    let question = "Abort the restore and return to the original data?";
    preflight
        .change("delete", "the restored copy; the original data returns")
        .pass(globals.output, request.consent, question, Unattended::Refuse)?;
    let outcome = send_to_any(session, cluster, new_request("abort")).await?.last;
    eprintln!("{outcome}");
    wait_until_writable(globals, session).await
}

/// Fails unless the restore has reached its target, with the backup and timeline that the options name.
fn check_committable(status: &RestoreClusterReply, target: &Target) -> Result<(), Failure> {
    if !matches!(
        RestorePhase::from_name(&status.phase),
        Some(RestorePhase::Inspecting | RestorePhase::Committing)
    ) {
        let reason = match status.phase.as_str() {
            "" => "no restore is in progress",
            phase => phase,
        };
        return Err(Failure::refused(
            "not-inspecting",
            format!("cannot commit the restore: {reason}"),
        ));
    }
    let other = Inapplicable("with --commit unless the restore has used it; choose another with --step");
    other.refuse(
        "--backup",
        target.backup.as_ref().is_some_and(|id| *id != status.backup),
    )?;
    other.refuse(
        "--timeline",
        target.timeline.is_some_and(|number| number != status.timeline),
    )
}

async fn commit(
    globals: &Globals,
    request: &InPlaceRequest,
    session: &Session,
    cluster: &Cluster,
    status: &RestoreClusterReply,
    preflight: Preflight,
) -> Result<(), Failure> {
    check_committable(status, &request.target)?;
    let reached = format!("{} ({})", status.reached_lsn, last_commit(status));
    let question = format!(
        "Make {} the primary at {reached}? All later changes will be discarded.",
        status.node
    );
    let discarded = format!("all changes after {reached}, in every database");
    preflight.change("discard", discarded).pass(
        globals.output,
        request.consent,
        &question,
        Unattended::Refuse,
    )?;
    // `round` identifies the recovery attempt whose result the user has just confirmed.
    let commit = RestoreClusterRequest {
        round: status.round,
        ..new_request("commit")
    };
    send_to_any(session, cluster, commit).await?;
    wait_until_writable(globals, session).await?;
    match schedule::has_backup_since(globals, status.since_unix_ms).await {
        Ok(true) => {
            eprintln!("queued a full backup of the restored cluster: see `pgctl backup schedule show`")
        }
        Ok(false) | Err(_) => eprintln!(
            "warning: could not confirm that a backup of the restored cluster is queued: check \
             `pgctl backup schedule show`"
        ),
    }
    Ok(())
}

/// Previews the restore on the chosen node and, unless `--dry-run` is given, starts it after confirmation.
async fn begin(
    globals: &Globals,
    request: &InPlaceRequest,
    node: Option<&str>,
    session: &Session,
    cluster: &Cluster,
) -> Result<(), Failure> {
    let target = &request.target;
    let member = match node {
        Some(name) => select_agent::member_by_name(cluster, name)?,
        None => primary(cluster)?,
    };
    check_repository(&request.which, session, member).await?;
    // Once the cluster has stopped, a step could not reach WAL that is not archived.
    if target.point != RecoveryTarget::Immediate {
        super::current_wal::archive(session, cluster, &target.point).await;
    }
    let preview = RestoreClusterRequest {
        target: Some(target_to_proto(target)?),
        ..new_request("preview")
    };
    let planned = send_to_member(session, member, preview.clone()).await?;
    let preflight = Preflight::of_cluster(cluster)
        .node(member)
        .change("stop", "all servers of the cluster")
        .change("replace", "every database, when you run --commit");
    if request.consent.dry_run {
        preflight.print();
        return show_dry_run(globals.output, &planned, member, cluster);
    }
    for line in describe_plan(&planned, member, cluster) {
        eprintln!("{line}");
    }
    output::warn_unlogged("the restore, even if you abort it");
    let question = format!(
        "Stop cluster \"{}\" and restore it on node \"{}\"?",
        cluster.name, member.name
    );
    preflight.pass(globals.output, request.consent, &question, Unattended::Refuse)?;
    let begin = RestoreClusterRequest {
        request: Session::request_id(),
        act: "begin".to_owned(),
        ..preview
    };
    send_to_member(session, member, begin).await?;
    follow(globals, session, cluster).await
}

fn describe_plan(planned: &RestoreClusterReply, member: &Member, cluster: &Cluster) -> Vec<String> {
    let mut lines = planned.lines.clone();
    lines.push(format!("target    {}", planned.target));
    lines.push(format!(
        "node      {}: its data directory is set aside; the other nodes are later rewound or reinitialized",
        member.name
    ));
    lines.extend(crate::commands::slot_warnings::restore_line(cluster));
    lines
}

fn show_dry_run(
    format: Format,
    planned: &RestoreClusterReply,
    member: &Member,
    cluster: &Cluster,
) -> Result<(), Failure> {
    if format == Format::Json {
        return output::json(planned);
    }
    describe_plan(planned, member, cluster)
        .iter()
        .try_for_each(output::line)?;
    output::line("lost      everything written after the target, but only when you run --commit")
}

/// Returns the primary, whose name is in `cluster.holder`.
fn primary(cluster: &Cluster) -> Result<&Member, Failure> {
    let found = cluster
        .members
        .iter()
        .find(|member| member.name == cluster.holder);
    found.ok_or_else(|| Failure::usage("cluster has no primary: specify the node to restore with --node"))
}

/// Prints progress until the restored server is ready for inspection or the restore has ended.
async fn follow(globals: &Globals, session: &Session, cluster: &Cluster) -> Result<(), Failure> {
    let (mut last_printed, mut display) = (String::new(), None);
    let mut last_response = Instant::now();
    loop {
        match latest_status(session, cluster).await {
            Ok(status) => {
                last_response = Instant::now();
                // `trouble` is the current error, if any.
                let line = format!("{} {}", status.phase, status.trouble);
                if line != last_printed {
                    display = None;
                    eprintln!("{}", line.trim_end());
                    last_printed = line;
                }
                if status.phase.is_empty() {
                    let message = format!(
                        "the restore ended before its target could be inspected: {}",
                        status.last
                    );
                    return Err(Failure::refused("restore-ended", message));
                }
                if !is_moving_to_target(&status) {
                    // `cluster` has the members' states from before the restore or the step.
                    let members = match session.cluster().await {
                        Ok(current) => current.members,
                        Err(_) => unstopped::with_unknown_states(&cluster.members),
                    };
                    return show(globals.output, &status, &members);
                }
                let restore = procedure::newest(session, Kind::Restore).await;
                if let Some(progress) = restore.and_then(|restore| restore.progress) {
                    display
                        .get_or_insert_with(|| Progress::new("restoring"))
                        .show(&progress);
                }
            }
            Err(failure) if last_response.elapsed() > NO_RESPONSE_TIMEOUT => return Err(failure),
            Err(_) => {}
        }
        tokio::time::sleep(POLL).await;
    }
}

fn is_moving_to_target(status: &RestoreClusterReply) -> bool {
    matches!(
        RestorePhase::from_name(&status.phase),
        Some(RestorePhase::Stopping | RestorePhase::Restoring)
    )
}

/// Waits until the cluster accepts writes again.
async fn wait_until_writable(globals: &Globals, session: &Session) -> Result<(), Failure> {
    // `wait` is a timeout that is extended while `observe` sees that a member is recovering.
    let mut wait = RecoveryWait::new(WRITABLE_TIMEOUT);
    loop {
        if let Ok(cluster) = session.cluster().await {
            if safety::primary_is_open(&cluster) && cluster.restore.is_empty() {
                return match globals.output {
                    Format::Json => output::json(&cluster),
                    Format::Table => output::line(format!(
                        "{} is accepting {} on timeline {}",
                        cluster.holder,
                        safety::accepted_work(&cluster),
                        cluster.timeline
                    )),
                };
            }
            for member in &cluster.members {
                wait.observe(member);
            }
        }
        if wait.has_expired() {
            return Err(Failure::refused(
                "not-writable",
                "request was accepted, but the cluster is not accepting writes yet: run `pgctl explain` \
                 for the cause",
            ));
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Describes the last transaction that the restored node has replayed.
fn last_commit(reply: &RestoreClusterReply) -> String {
    reply.last_commit_unix_ms.map_or_else(
        || "no transaction was replayed since the backup".to_owned(),
        |ms| format!("last transaction {}", utc(ms)),
    )
}

/// The JSON form of the status.
#[derive(Serialize)]
struct StatusReport<'a> {
    #[serde(flatten)]
    reply: &'a RestoreClusterReply,
    unstopped_nodes: &'a [UnstoppedNode],
}

/// Prints the status. In the reply, `trouble` is the current error, `last` is the outcome of the previous restore, and
/// `next` tells the user what to do next. Text fields that do not apply are empty.
fn show(format: Format, reply: &RestoreClusterReply, members: &[Member]) -> Result<(), Failure> {
    let unstopped_nodes = unstopped::find(reply, members);
    if format == Format::Json {
        return output::json(&StatusReport {
            reply,
            unstopped_nodes: &unstopped_nodes,
        });
    }
    let mut lines = Vec::new();
    if reply.phase.is_empty() {
        lines.push("no in-place restore is in progress".to_owned());
    } else {
        lines.push(format!(
            "{} on {} since {}",
            reply.phase,
            reply.node,
            utc(reply.since_unix_ms)
        ));
        lines.push(format!("target    {}", reply.target));
    }
    if !reply.reached_lsn.is_empty() {
        lines.push(format!(
            "reached   {} on timeline {}, from backup {}",
            reply.reached_lsn, reply.timeline, reply.backup
        ));
        lines.push(format!("          {}", last_commit(reply)));
    }
    if !reply.trouble.is_empty() {
        lines.push(format!("error     {}", reply.trouble));
    }
    lines.extend(unstopped::describe(&unstopped_nodes));
    if !reply.last.is_empty() {
        lines.push(format!("previous  {}", reply.last));
    }
    lines.push(format!("next      {}", reply.next));
    lines.iter().try_for_each(output::line)
}
