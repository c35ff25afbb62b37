//! The steps of a restore drill (a test restore into a temporary directory): choose a backup, restore it, recover it
//! and check it.
//!
//! A drill can also compare the restored data with the primary's. It then reads the primary's tables first (the
//! `reference`), and its recovery pauses at the position of that reading.

use super::comparison::{PrimaryData, read_primary, recover};
use super::drill_target::{DrillTarget, choose, resolve};
use super::error::DrillError;
use super::space::check_free_space;
use super::temp_server::{TempServer, pause_settings, promote_settings};
use super::temp_server_client::TempServerClient;
use super::{DrillResult, DrillScope, checks};
use crate::Archive;
use crate::compare::report::{Findings, Subject, is_different};
use crate::wal::command;
use agent_core::api_states::DrillPhase;
use agent_ports::Consensus;
use pg_formats::Lsn;
use repository::{
    BackupMetadata, IncarnationKey, Inventory, Mark, Objection, RecoverySetup, Repository, RestorePlan,
    TablespaceMapping, chain, inventory, restore_into, restored_sizes, usable_backups,
};
use std::path::Path;
use std::time::Instant;
use tokio::sync::OwnedMutexGuard;

/// Where a drill reads its backup, and stores its result.
pub(super) struct Source {
    pub repository: Repository,
    pub incarnation: IncarnationKey,
}

/// The chosen backup and recovery target, and the listings that they were chosen from.
struct Choice {
    backup: BackupMetadata,
    plan: RestorePlan,
    /// Recovery must reach at least this position.
    required_lsn: Lsn,
    all_backups: Vec<BackupMetadata>,
    archived: Inventory,
}

/// Performs the drill and fills in `result`.
pub(super) async fn execute(
    archive: &Archive,
    consensus: &dyn Consensus,
    scope: DrillScope<'_>,
    source: &Source,
    lock: OwnedMutexGuard<()>,
    result: &mut DrillResult,
    on_phase: impl Fn(DrillPhase),
) -> Result<(), DrillError> {
    let choice = choose_backup(source, scope.which, result).await?;
    let backup = &choice.backup;
    result.set_plan(&choice.plan, choice.required_lsn);

    let major = backup.server_version / 10_000;
    let mut temp_server = TempServer::create(&archive.config, archive.source.superuser(), major, lock)?;
    let data = temp_server.data();
    let backup_chain = chain(&choice.all_backups, &backup.id).ok_or(DrillError::ParentMissing)?;
    let mut setup = recovery_setup(archive, source, &choice, &data)?;
    let pgctl = command::installed_program("pgctl", "restore drills")?;
    let mappings = plan_file_locations(&setup, &temp_server, &backup_chain)?;
    on_phase(DrillPhase::Restoring);
    restore(archive, &source.repository, backup, &data, &mappings, result).await?;

    // Read the primary's tables, and recover to their position. If that fails, recover to the end of the archive.
    let subject = comparison_subject(backup, &backup_chain);
    let state = consensus.state();
    let start = Findings::continuing(&state, &subject);
    let primary = if scope.compares {
        on_phase(DrillPhase::Comparing);
        PrimaryData::from(read_primary(archive, &state, &setup, start.from).await)
    } else {
        PrimaryData::NotRequested
    };
    let (goal, settings) = choose_goal(&mut setup, &primary, choice.required_lsn, result)?;
    temp_server.configure()?;
    setup.configure(&pgctl, None, settings)?;

    on_phase(DrillPhase::Recovering);
    let begun = Instant::now();
    // Give the recovering server access to the WAL that it needs.
    setup.hand_over().await?;
    temp_server.start(archive.source.as_ref())?;
    let recovered = recover(&mut temp_server, archive, primary, start, &on_phase).await?;
    // The time of the comparison does not count as recovery.
    result.recovery_ms = elapsed_ms(begun + recovered.comparison_time);
    if let Some(findings) = recovered.findings {
        publish_comparison(archive, consensus, findings, &subject, result).await?;
    }

    on_phase(DrillPhase::Checking);
    run_checks(archive, &temp_server, &recovered.server, &goal, result).await
}

/// Where the recovery must end.
struct Goal {
    plan: RestorePlan,
    /// Recovery must reach at least this position.
    required_lsn: Lsn,
}

/// Server parameters and their values.
type Settings = Vec<(&'static str, String)>;

/// Returns the goal of the recovery, and the settings for it. If the primary was read, this changes `setup` to pause at
/// the position of that reading. Otherwise the server is promoted at the target that was chosen with the backup.
fn choose_goal<'a>(
    setup: &mut RecoverySetup<'a>,
    primary: &'a PrimaryData,
    chosen_lsn: Lsn,
    result: &mut DrillResult,
) -> Result<(Goal, Settings), DrillError> {
    let PrimaryData::Read(reference) = primary else {
        let goal = Goal {
            plan: RestorePlan::clone(setup.plan),
            required_lsn: chosen_lsn,
        };
        return Ok((goal, promote_settings(&setup.plan.target)));
    };
    setup.plan = &reference.plan;
    setup.inventory = &reference.inventory;
    result.set_plan(setup.plan, reference.lsn);
    // The files are restored already, but the new target can need more WAL.
    check_free_space(setup, 0)?;
    let goal = Goal {
        plan: reference.plan.clone(),
        required_lsn: reference.lsn,
    };
    Ok((goal, pause_settings()))
}

/// Describes the recovery of `choice` in the directory `data`.
fn recovery_setup<'a>(
    archive: &'a Archive,
    source: &'a Source,
    choice: &'a Choice,
    data: &'a Path,
) -> Result<RecoverySetup<'a>, DrillError> {
    let mut configs = archive.config.repositories.iter();
    let config = configs.find(|config| config.name == source.repository.name());
    Ok(RecoverySetup {
        data,
        config: config.ok_or(DrillError::RepositoryRemoved)?,
        repository: &source.repository,
        incarnation: &source.incarnation,
        inventory: &choice.archived,
        plan: &choice.plan,
        backup: &choice.backup,
        is_temporary: true,
    })
}

/// Checks that the backup fits into the temporary directory, and maps its tablespaces into that directory.
fn plan_file_locations(
    setup: &RecoverySetup<'_>,
    temp_server: &TempServer,
    backup_chain: &[&BackupMetadata],
) -> Result<Vec<TablespaceMapping>, DrillError> {
    let chain_bytes: u64 = backup_chain.iter().map(|part| part.bytes).sum();
    check_free_space(setup, chain_bytes.max(setup.backup.source_bytes()))?;
    let (_, tablespaces) = restored_sizes(backup_chain);
    Ok(temp_server.tablespace_mappings(&tablespaces)?)
}

/// Names the backup for a comparison. `backup_chain` starts with the full backup that it is based on.
fn comparison_subject(backup: &BackupMetadata, backup_chain: &[&BackupMetadata]) -> Subject {
    Subject::Backup {
        id: backup.id.clone(),
        chain: backup_chain.first().map_or(&backup.id, |full| &full.id).clone(),
    }
}

/// Records the findings in the cluster state and in `result`. Fails if the backup differs from the primary.
async fn publish_comparison(
    archive: &Archive,
    consensus: &dyn Consensus,
    findings: Findings,
    subject: &Subject,
    result: &mut DrillResult,
) -> Result<(), DrillError> {
    let comparison = findings.publish(archive, consensus, subject).await;
    let comparison = result.comparison.insert(comparison);
    if is_different(comparison) {
        return Err(DrillError::Differs(comparison.summary.clone()));
    }
    Ok(())
}

/// Checks the position and the data of the recovered server.
async fn run_checks(
    archive: &Archive,
    temp_server: &TempServer,
    client: &TempServerClient,
    goal: &Goal,
    result: &mut DrillResult,
) -> Result<(), DrillError> {
    let begun = Instant::now();
    let reached = checks::check_position(client, &goal.plan, goal.required_lsn, result).await?;
    checks::check_data(archive, temp_server, client, reached, result).await?;
    result.checks_ms = elapsed_ms(begun);
    Ok(())
}

/// Chooses the backup and the recovery target. Notes the backup and its known risks in `result`.
async fn choose_backup(
    source: &Source,
    which: DrillTarget,
    result: &mut DrillResult,
) -> Result<Choice, DrillError> {
    let Source {
        repository,
        incarnation,
    } = source;
    let archived = inventory(repository, incarnation).await?;
    let all_backups = usable_backups(repository, incarnation).await?;
    let (plan, required_lsn) = choose(&all_backups, &archived, which, rand::random_range)?;
    let backup = all_backups.iter().find(|backup| backup.id == plan.backup);
    let backup = backup.cloned().ok_or(DrillError::BackupMissing)?;
    result.backup.clone_from(&backup.id);
    result.warnings.extend(known_risk(&all_backups, &backup.id));
    let plan = Box::pin(resolve(repository, incarnation, &all_backups, &archived, plan)).await?;
    Ok(Choice {
        backup,
        required_lsn: plan.stop.map_or(required_lsn, |stop| stop.last_record),
        plan,
        all_backups,
        archived,
    })
}

/// Describes why backup `id` is considered unreliable, if it is. The failure of its own last drill does not count,
/// because this drill replaces that result.
fn known_risk(all_backups: &[BackupMetadata], id: &str) -> Option<String> {
    let risk = repository::unreliable(all_backups, id)?;
    let is_own_failed_drill = risk.cause == id && risk.objection == Objection::Marked(Mark::FailedDrill);
    (!is_own_failed_drill).then(|| risk.to_string())
}

/// Restores the backup's files into `data`, and verifies them.
async fn restore(
    archive: &Archive,
    repository: &Repository,
    backup: &BackupMetadata,
    data: &Path,
    mappings: &[TablespaceMapping],
    result: &mut DrillResult,
) -> Result<(), DrillError> {
    let begun = Instant::now();
    // The two closures ignore the progress and skip the recovery setup, which follows the verification.
    let restored = restore_into(repository, backup, data, mappings, |_| (), |_| Ok(())).await?;
    (result.files, result.bytes) = (restored.files, restored.bytes);
    result.verified = checks::verify(archive, data).await?;
    result.restore_ms = elapsed_ms(begun);
    Ok(())
}

fn elapsed_ms(begun: Instant) -> u64 {
    u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX)
}
