//! `pgctl backup delete`: deletes one backup. Every repository is checked before any is changed.
//!
//! The command asks the agents for running work, plans the deletion in each repository, has the user confirm it, and
//! deletes. An `Obstacle` is a reason why the backup must stay, such as a pin. A *drill* is a test restore.

use super::expire::format_window;
use super::schedule;
use crate::commands::wal::status::fetch_archive_status;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::member_fields::MemberFields;
use crate::output::{self, Format, bytes};
use crate::preflight::{Consent, Preflight, Unattended};
use crate::repositories::{OpenedRepository, RepositoryArgs, repository_failure};
use crate::request_error::RequestError;
use crate::session::Session;
use crate::wall_time::now_ms;
use agent_core::cluster::{JobKind, MemberKind};
use proto::control::Cluster;
use repository::{DeletionPlan, Obstacle, RunningWork, delete_backup, foreign_owner, plan_deletion};
use serde::Serialize;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Backup ID, as shown by `pgctl backup list`
    #[arg(value_name = "BACKUP")]
    id: String,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    which: RepositoryArgs,
}

#[derive(Serialize)]
struct Deletion<'a> {
    repository: &'a str,
    backup: &'a str,
    preview: bool,
    #[serde(flatten)]
    plan: DeletionPlan,
    #[serde(skip)]
    opened: &'a OpenedRepository,
}

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    let id = args.id.as_str();
    let (which, is_dry_run) = (args.which.select_to_change(globals).await?, args.consent.dry_run);
    let repositories = match is_dry_run {
        true => which.open_each().await?,
        false => which.open_each_to_change().await?,
    };
    let running = running_work(globals, &repositories).await?;
    if !running.is_complete {
        eprintln!(
            "warning: could not ask every agent of the cluster for running backups, drills and restores"
        );
    }
    let mut deletions = Vec::new();
    for opened in &repositories {
        let (repository, name) = (&opened.repository, opened.config.name.as_str());
        let planning = plan_deletion(repository, &opened.incarnation_key, id, &running, now_ms());
        // There is no plan if this repository does not have the backup.
        if let Some(plan) = Box::pin(planning).await.map_err(repository_failure)? {
            deletions.push(Deletion {
                repository: name,
                backup: id,
                preview: is_dry_run,
                plan: plan.map_err(|obstacle| refusal(id, name, &obstacle))?,
                opened,
            });
        }
    }
    if deletions.is_empty() {
        let message = format!("backup \"{id}\" does not exist: see `pgctl backup list`");
        return Err(Failure::refused("no-such-backup", message));
    }
    if is_dry_run {
        Preflight::of_archives(&repositories).print();
    } else {
        Box::pin(execute(globals, args, &repositories, &deletions)).await?;
        // Tell the agents, so that `pgctl status` shows the remaining backups.
        super::notice::send(globals, super::notice::of(&repositories, None)).await;
    }
    if globals.output == Format::Json {
        return output::json(&deletions);
    }
    let verb = if is_dry_run { "would delete" } else { "deleted" };
    let mut lines = deletions.iter().flat_map(|deletion| describe(deletion, verb));
    lines.try_for_each(output::one_line)
}

/// Asks for confirmation, and deletes the backup from one repository after another.
async fn execute(
    globals: &Globals,
    args: &Args,
    repositories: &[OpenedRepository],
    deletions: &[Deletion<'_>],
) -> Result<(), Failure> {
    for Deletion { opened, .. } in deletions {
        let permitted = opened.repository.check_may_delete(&opened.incarnation_key).await;
        permitted.map_err(repository_failure)?;
    }
    let question = format!("Permanently delete backup \"{}\"?", args.id);
    let mut preflight = Preflight::of_archives(repositories);
    for deletion in deletions {
        let backup = format!(
            "{} from repository {}",
            backup_text(deletion),
            deletion.repository
        );
        let windows = deletion.plan.after.iter().map(format_window);
        preflight = preflight
            .change("delete", backup)
            .changes("keep", windows.map(|window| format!("recovery window {window}")));
    }
    preflight.pass(globals.output, args.consent, &question, Unattended::Refuse)?;
    // Ask again, because work may have started while the user was answering.
    let running = running_work(globals, repositories).await?;
    for (index, deletion) in deletions.iter().enumerate() {
        let (repository, key) = (&deletion.opened.repository, &deletion.opened.incarnation_key);
        let failure = match delete_backup(repository, key, &args.id, &running, now_ms()).await {
            Ok(Ok(())) => continue,
            Ok(Err(obstacle)) => refusal(&args.id, deletion.repository, &obstacle),
            Err(error) => Failure::Refused {
                id: "repository".to_owned(),
                message: format!("could not delete backup \"{}\": {error}", args.id),
                hint: "Fix the cause, then repeat the command.".to_owned(),
            },
        };
        for done in &deletions[..index] {
            eprintln!("deleted the backup from repository \"{}\"", done.repository);
        }
        return Err(failure);
    }
    Ok(())
}

fn backup_text(deletion: &Deletion<'_>) -> String {
    let kind = if deletion.plan.finished {
        "backup"
    } else {
        "unfinished backup"
    };
    format!(
        "{kind} {}, {}",
        deletion.backup,
        bytes(deletion.plan.stored_bytes)
    )
}

fn describe(deletion: &Deletion<'_>, verb: &str) -> Vec<String> {
    let plan = &deletion.plan;
    let mut lines = vec![format!(
        "repository {}: {verb} {}",
        deletion.repository,
        backup_text(deletion)
    )];
    for (when, windows) in [("before", &plan.before), ("after", &plan.after)] {
        let none = windows.is_empty().then(|| "none".to_owned());
        let texts = windows.iter().map(format_window).chain(none);
        lines.extend(texts.map(|text| format!("  recovery window {when} deletion: {text}")));
    }
    lines
}

fn refusal(backup: &str, repository: &str, obstacle: &Obstacle) -> Failure {
    let (id, hint) = match obstacle {
        Obstacle::Held => (
            "backup-pinned",
            "Remove the hold with \"pgctl backup unpin --hold\".",
        ),
        Obstacle::Pinned => ("backup-pinned", "Remove the pin with \"pgctl backup unpin\"."),
        Obstacle::Dependents(_) => (
            "backup-has-dependents",
            "Delete those backups first, in that order.",
        ),
        Obstacle::Newest => (
            "backup-is-newest",
            "Take a full backup with \"pgctl backup create\" first.",
        ),
        Obstacle::NewestProven => (
            "backup-is-newest",
            "Test a newer backup with \"pgctl backup drill\" first.",
        ),
        Obstacle::Running => (
            "backup-under-way",
            "Repeat the command when no backup is running and every agent responds.",
        ),
        Obstacle::Changed(_) => ("backup-changed", "Repeat the command."),
    };
    Failure::Refused {
        id: id.to_owned(),
        message: format!("cannot delete backup \"{backup}\" from repository \"{repository}\": {obstacle}"),
        hint: hint.to_owned(),
    }
}

/// Asks the agents for running backups. Fails during an in-place restore or a drill, which may read any backup. Agents
/// that do not respond, or that belong to another cluster, make the result incomplete.
async fn running_work(globals: &Globals, repositories: &[OpenedRepository]) -> Result<RunningWork, Failure> {
    let session = globals.session()?;
    let Ok(cluster) = session.cluster().await else {
        return Ok(RunningWork::default());
    };
    if !owns_all(&cluster, repositories).await? {
        return Ok(RunningWork::default());
    }
    if !cluster.restore.is_empty() {
        return Err(busy("restore-under-way", "an in-place restore"));
    }
    let mut running = scheduled_work(globals).await?;
    add_manual_work(&mut running, &session, &cluster).await?;
    Ok(running)
}

/// Returns whether the selected archive in each repository belongs to `cluster`.
async fn owns_all(cluster: &Cluster, repositories: &[OpenedRepository]) -> Result<bool, Failure> {
    for opened in repositories {
        let (key, ids) = (&opened.incarnation_key, std::slice::from_ref(&cluster.cluster_id));
        let other_owner = foreign_owner(&opened.repository, key, ids).await;
        if key.cluster() != cluster.name || other_owner.map_err(repository_failure)?.is_some() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns the running scheduled backups. Fails during a scheduled drill.
async fn scheduled_work(globals: &Globals) -> Result<RunningWork, Failure> {
    let schedule = schedule::fetch_schedule(globals).await;
    let mut running = RunningWork {
        backups: Vec::new(),
        is_complete: schedule.is_ok(),
    };
    for work in schedule.into_iter().flat_map(|reply| reply.work) {
        match (JobKind::from_name(&work.kind), work.running) {
            (Some(JobKind::Backup), Some(job)) => running.backups.push(job.id),
            (Some(JobKind::Drill), Some(job)) => return Err(drill_in_progress(&job.node)),
            _ => {}
        }
    }
    Ok(running)
}

/// Asks each node for a manual backup, of which only its own agent knows. Fails during a manual drill.
async fn add_manual_work(
    running: &mut RunningWork,
    session: &Session,
    cluster: &Cluster,
) -> Result<(), Failure> {
    for member in cluster
        .members
        .iter()
        .filter(|member| member.kind() != Some(MemberKind::Witness))
    {
        match fetch_archive_status(session, &member.peer).await {
            Ok(status) if status.running_drill == Some(true) => return Err(drill_in_progress(&member.name)),
            Ok(status) if status.running_backup.is_empty() => {}
            Ok(status) => running.backups.push(status.running_backup),
            // The node has no repository.
            Err(RequestError::Status(status)) if status.code() == tonic::Code::FailedPrecondition => {}
            Err(_) => running.is_complete = false,
        }
    }
    Ok(())
}

fn drill_in_progress(node: &str) -> Failure {
    busy(
        "drill-under-way",
        &format!("the restore drill on node \"{node}\""),
    )
}

fn busy(id: &str, work: &str) -> Failure {
    Failure::Refused {
        id: id.to_owned(),
        message: format!("cannot delete a backup during {work}"),
        hint: "Repeat the command afterward.".to_owned(),
    }
}
