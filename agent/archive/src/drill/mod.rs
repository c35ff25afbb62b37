//! Restore drills. A drill restores a backup into a temporary directory, recovers it, checks it and deletes it. The
//! result is stored in the repository.
//!
//! This module schedules drills, takes the node's drill lock and stores the result. [`steps`] restores and recovers the
//! backup, [`comparison`] compares it with the primary, and [`checks`] has the other checks.
//!
//! An `incarnation` is the part of a repository that belongs to one cluster name and system identifier.

mod checks;
mod comparison;
pub(super) mod drill_target;
mod error;
mod result;
mod space;
mod steps;
pub(super) mod temp_server;
pub(super) mod temp_server_client;

pub(crate) use result::{DrillResult, FailedDrill};

use super::Archive;
use agent_core::api_states::DrillPhase;
use agent_core::cluster::{ClusterState, DrilledBackup, JobKind};
use agent_ports::Consensus;
use agent_ports::wall_time::stamp;
use drill_target::{DrillTarget, rotate_after};
use error::DrillError;
use repository::{IncarnationKey, Mark, set_mark};
use std::sync::Arc;
use std::time::Duration;
use steps::{Source, execute};

/// How long a drill waits for the previous one to finish and remove its files.
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a scheduled drill on the first usable repository of `rotation`: the newest backup to the end of the archive,
/// then an older one to a random point. Returns a summary and the results.
pub(super) async fn run_scheduled(
    archive: &Arc<Archive>,
    consensus: &dyn Consensus,
    id: &str,
    rotation: Vec<String>,
) -> Result<(String, Vec<DrilledBackup>), FailedDrill> {
    // A comparison holds back VACUUM on the primary, so unattended ones must be enabled.
    let scope = DrillScope {
        which: DrillTarget::Newest,
        compares: consensus.state().settings.drill_compare_ms > 0,
        repositories: &rotation,
    };
    let newest = run(archive, consensus, id, scope, |_| ()).await.into_result()?;
    // The disk may hold only one restore, so wait until the first is removed.
    drop(archive.drill_lock.lock().await);
    let same_repository = [newest.repository.clone()];
    let id = format!("{id}-older");
    let scope = DrillScope {
        which: DrillTarget::Older,
        compares: false,
        repositories: &same_repository,
    };
    let older = run(archive, consensus, &id, scope, |_| ()).await.into_result()?;
    let description = format!("{}; {}", newest.summary(), older.summary());
    Ok((description, vec![newest.to_record(), older.to_record()]))
}

/// Returns the repository names, starting after the repository of the last successful drill. A failing repository stays
/// first, so that successes of the others do not hide it.
pub(super) fn repository_rotation(archive: &Archive, state: &ClusterState) -> Vec<String> {
    // `drilled` lists the backups that the last successful drill job restored.
    let last = state.jobs.last_done.get(&JobKind::Drill);
    let last = last.and_then(|record| record.drilled.last());
    let names = archive.config.repositories.iter().map(|it| it.name.clone());
    rotate_after(names.collect(), last.map(|last| last.repository.as_str()))
}

/// What a drill restores and checks.
#[derive(Clone, Copy)]
pub(super) struct DrillScope<'a> {
    pub which: DrillTarget,
    /// Whether to compare the data with the primary. This requires the newest backup.
    pub compares: bool,
    /// The first usable of these repositories is used.
    pub repositories: &'a [String],
}

/// Runs a drill. Any failure is part of the result.
pub(super) async fn run(
    archive: &Arc<Archive>,
    consensus: &dyn Consensus,
    id: &str,
    scope: DrillScope<'_>,
    on_phase: impl Fn(DrillPhase),
) -> DrillResult {
    let mut result = DrillResult {
        id: id.to_owned(),
        node: archive.config.node.clone(),
        which: scope.which.name().to_owned(),
        began_unix_ms: stamp().0,
        ..DrillResult::default()
    };
    let waiting = Arc::clone(&archive.drill_lock).lock_owned();
    let Ok(lock) = tokio::time::timeout(LOCK_TIMEOUT, waiting).await else {
        "another restore drill is running on this node".clone_into(&mut result.error);
        return result;
    };
    match Box::pin(choose_source(archive, scope.repositories)).await {
        Ok(source) => {
            source.repository.name().clone_into(&mut result.repository);
            let execution = execute(archive, consensus, scope, &source, lock, &mut result, on_phase);
            let error = Box::pin(execution).await.err();
            let has_tested_backup =
                !result.backup.is_empty() && error.as_ref().is_none_or(DrillError::concerns_backup);
            result.succeeded = error.is_none();
            result.error = error.map(|error| error.to_string()).unwrap_or_default();
            if let Err(error) = save(&source, &result, has_tested_backup).await {
                tracing::warn!(%error, "could not save the restore drill result in the repository");
            }
        }
        Err(error) => result.error = error.to_string(),
    }
    tracing::info!(
        drill = id,
        succeeded = result.succeeded,
        error = result.error,
        "restore drill finished"
    );
    result
}

/// Returns the first usable repository among `candidates`.
async fn choose_source(archive: &Archive, candidates: &[String]) -> Result<Source, DrillError> {
    let (system_id, _) = archive.source.identity().ok_or(DrillError::NoDataDirectory)?;
    let incarnation = IncarnationKey::new(&archive.config.cluster, system_id);
    let (usable, last_error) = archive.repository_set.usable_for_job(&incarnation).await;
    let chosen = candidates
        .iter()
        .find_map(|name| usable.iter().find(|opened| opened.plain.name() == name.as_str()));
    match (chosen, last_error) {
        (Some(opened), _) => Ok(Source {
            repository: opened.plain.clone(),
            incarnation,
        }),
        (None, Some(error)) => Err(error.into()),
        (None, None) => Err(DrillError::NoRepository),
    }
}

/// Stores the result, and sets or clears the backup's mark if the drill has tested the backup.
async fn save(
    source: &Source,
    result: &DrillResult,
    has_tested_backup: bool,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let Source {
        repository,
        incarnation,
    } = source;
    if has_tested_backup {
        let has_failed = !result.succeeded;
        set_mark(
            repository,
            incarnation,
            &result.backup,
            Mark::FailedDrill,
            has_failed,
        )
        .await?;
    }
    let json = serde_json::to_vec_pretty(result)?;
    repository.put_drill_result(incarnation, &result.id, json).await?;
    Ok(())
}
