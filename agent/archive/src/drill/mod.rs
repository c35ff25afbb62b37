//! Restore drills. A drill restores a backup into a temporary directory, recovers it, checks it and deletes it. The
//! result is stored in the repository.
//!
//! `run` takes the node's drill lock and stores the result, and `execute` performs the steps. The checks are that the
//! files match the manifest, that recovery reached the expected LSN, that the latest promotion is in the restored data,
//! that the data equals the primary's, that `pg_amcheck` finds no corruption, and that the operator's `drill_sql`
//! runs.
//!
//! An `incarnation` is the part of a repository that belongs to one cluster name and system identifier.

mod comparison;
pub(super) mod drill_target;
mod error;
pub(super) mod temp_server;
pub(super) mod temp_server_client;

use super::compare::report::{DIFFERENT, Findings, Subject};
use super::disk_space::free_bytes;
use super::program::run_to_completion;
use super::{Archive, wal::command};
use agent_core::cluster::{ClusterState, DrilledBackup, JobKind};
use agent_core::time::WallTime;
use agent_ports::Consensus;
use agent_ports::wall_time::stamp;
use drill_target::{DrillTarget, choose, resolve, rotate_after};
use error::{DrillError, QueryError};
use pg_formats::Lsn;
use proto::archive::Comparison;
use repository::{
    IncarnationKey, Mark, Objection, RecoverySetup, RecoveryTarget, Repository, RestorePlan, chain,
    inventory, restore_into, restored_sizes, set_mark, show_time, usable_backups,
};
use serde::Serialize;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use temp_server::{PORT, TempServer, settings};
use temp_server_client::{TempServerClient, wait_for_recovery};
use tokio::sync::OwnedMutexGuard;
use units::{HumanDuration, Size};

/// The space that must remain free on the volume of the drill's temporary directory.
const RESERVED_BYTES: u64 = 1 << 30;
/// How long a drill waits for the previous one to finish and remove its files.
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);

/// The result of a drill, which is the operator's proof that a backup can be restored.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct DrillResult {
    pub id: String,
    pub node: String,
    pub succeeded: bool,
    /// Empty if the drill succeeded.
    pub error: String,
    pub repository: String,
    /// Which backup was restored: `newest` or `older`.
    pub which: String,
    pub backup: String,
    pub timeline: u32,
    /// The recovery target. Empty if the target was the end of the archive.
    pub target_lsn: String,
    pub reached_lsn: String,
    /// The LSN that recovery had to reach.
    pub expected_lsn: String,
    pub began_unix_ms: u64,
    pub restore_ms: u64,
    pub recovery_ms: u64,
    pub checks_ms: u64,
    pub files: u64,
    pub bytes: u64,
    pub wal_segments: u64,
    /// The outcome of `pg_verifybackup`: `ok`, or why it did not run. `amcheck` is the same for `pg_amcheck`.
    pub verified: String,
    pub amcheck: String,
    /// The newest epoch (the numbered tenure of a primary) recorded in the restored database. `newest_epoch_at` is when
    /// the primary wrote it.
    pub newest_epoch: String,
    pub newest_epoch_at: String,
    /// The newest timestamp of the commit probe in the restored database, in Unix milliseconds. The probe writes one on
    /// the primary every second.
    pub canary_unix_ms: Option<u64>,
    /// The time of the last replayed commit or `canary_unix_ms`, whichever is later.
    pub reached_unix_ms: Option<u64>,
    /// The rows that the operator's `drill_sql` returned.
    pub query_rows: Vec<String>,
    /// Known risks of this backup that a drill cannot detect.
    pub warnings: Vec<String>,
    /// `None` unless the drill was to compare the data.
    pub comparison: Option<Comparison>,
}

/// The result of a drill that did not succeed, as an error.
#[derive(Debug, thiserror::Error)]
#[error("the {} backup{}{}: {}", .0.which, prefix_unless_empty(" ", &.0.backup), prefix_unless_empty(" in ", &.0.repository), .0.error)]
pub(super) struct FailedDrill(Box<DrillResult>);

/// Returns `text` after `prefix`, or nothing if `text` is empty.
fn prefix_unless_empty(prefix: &str, text: &str) -> String {
    if text.is_empty() {
        String::new()
    } else {
        format!("{prefix}{text}")
    }
}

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
    on_phase: impl Fn(&str),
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
    // The result is stored even if the drill fails, provided that it got as far as choosing a repository.
    let mut result_destination = None;
    let outcome = Box::pin(execute(
        archive,
        consensus,
        scope,
        lock,
        &mut result,
        &mut result_destination,
        on_phase,
    ))
    .await;
    result.succeeded = outcome.is_ok();
    let has_failed = outcome
        .as_ref()
        .map_or_else(|error| error.concerns_backup().then_some(true), |()| Some(false));
    result.error = outcome.err().map(|error| error.to_string()).unwrap_or_default();
    if let Some((repository, incarnation)) = result_destination {
        let save = async {
            if let Some(has_failed) = has_failed.filter(|_| !result.backup.is_empty()) {
                set_mark(
                    &repository,
                    &incarnation,
                    &result.backup,
                    Mark::FailedDrill,
                    has_failed,
                )
                .await?;
            }
            let json = serde_json::to_vec_pretty(&result)?;
            repository.put_drill_result(&incarnation, id, json).await?;
            Ok::<(), Box<dyn std::error::Error + Send + Sync>>(())
        };
        if let Err(error) = save.await {
            tracing::warn!(%error, "could not save the restore drill result in the repository");
        }
    }
    tracing::info!(
        drill = id,
        succeeded = result.succeeded,
        error = result.error,
        "restore drill finished"
    );
    result
}

impl DrillResult {
    fn set_plan(&mut self, plan: &RestorePlan, required_lsn: Lsn) {
        self.timeline = plan.timeline.0;
        self.wal_segments = plan.segments;
        self.expected_lsn = required_lsn.to_string();
        if let RecoveryTarget::Lsn(lsn) = &plan.target {
            self.target_lsn = lsn.to_string();
        }
    }

    fn into_result(self) -> Result<DrillResult, FailedDrill> {
        if self.succeeded {
            Ok(self)
        } else {
            Err(FailedDrill(Box::new(self)))
        }
    }

    /// Returns the summary that is stored in the cluster state.
    pub(super) fn to_record(&self) -> DrilledBackup {
        DrilledBackup {
            repository: self.repository.clone(),
            which: self.which.clone(),
            backup: self.backup.clone(),
            reached: self.reached_unix_ms.map(WallTime),
        }
    }

    pub(super) fn summary(&self) -> String {
        let until = self.reached_unix_ms.and_then(|at| i64::try_from(at).ok());
        let until = until.map_or_else(String::new, |at| format!(" ({})", show_time(at)));
        format!(
            "the {} backup {} of {} restored in {} and recovered in {} to {}{until} on timeline {}; \
             pg_verifybackup: {}; pg_amcheck: {}{}{}",
            self.which,
            self.backup,
            self.repository,
            HumanDuration(Duration::from_millis(self.restore_ms)),
            HumanDuration(Duration::from_millis(self.recovery_ms)),
            self.reached_lsn,
            self.timeline,
            self.verified,
            self.amcheck,
            prefix_unless_empty("; ", self.comparison.as_ref().map_or("", |it| &it.summary)),
            self.warnings
                .iter()
                .flat_map(|warning| ["; warning: ", warning.as_str()])
                .collect::<String>()
        )
    }
}

/// Performs the drill and fills in `result`. Sets `result_target` to where the result must be stored, as soon as a
/// repository is chosen.
async fn execute(
    archive: &Arc<Archive>,
    consensus: &dyn Consensus,
    scope: DrillScope<'_>,
    lock: OwnedMutexGuard<()>,
    result: &mut DrillResult,
    result_target: &mut Option<(Repository, IncarnationKey)>,
    on_phase: impl Fn(&str),
) -> Result<(), DrillError> {
    let candidates = scope.repositories;
    // Choose the first usable repository, in the order of `candidates`.
    let (system_id, _) = archive.source.identity().ok_or(DrillError::NoDataDirectory)?;
    let incarnation = IncarnationKey::new(&archive.config.cluster, system_id);
    let (usable, last_error) = archive.repository_set.usable_for_job(&incarnation).await;
    // `plain` is the repository handle for everything except writing WAL.
    let mut usable = usable.into_iter().map(|opened| opened.plain).collect::<Vec<_>>();
    usable.retain(|repository| candidates.iter().any(|name| name == repository.name()));
    usable.sort_by_key(|repository| candidates.iter().position(|name| name == repository.name()));
    let repository = match (usable.into_iter().next(), last_error) {
        (Some(repository), _) => repository,
        (None, Some(error)) => return Err(error.into()),
        (None, None) => return Err(DrillError::NoRepository),
    };
    repository.name().clone_into(&mut result.repository);
    *result_target = Some((repository.clone(), incarnation.clone()));
    // Choose the backup and the recovery target. `archived` lists the repository's WAL, and recovery must reach at
    // least `required_lsn`.
    let archived = inventory(&repository, &incarnation).await?;
    let all_backups = usable_backups(&repository, &incarnation).await?;
    let (plan, mut required_lsn) = choose(&all_backups, &archived, scope.which, rand::random_range)?;
    let entry = all_backups.iter().find(|entry| entry.id == plan.backup);
    let entry = entry.ok_or(DrillError::BackupMissing)?;
    result.backup.clone_from(&entry.id);
    let verdict = repository::unreliable(&all_backups, &entry.id);
    // This drill replaces the result of the backup's last one.
    let verdict =
        verdict.filter(|it| it.cause != entry.id || it.objection != Objection::Marked(Mark::FailedDrill));
    result.warnings.extend(verdict.map(|it| it.to_string()));
    let plan = Box::pin(resolve(&repository, &incarnation, &all_backups, &archived, plan)).await?;
    required_lsn = plan.stop.map_or(required_lsn, |stop| stop.last_record);
    result.set_plan(&plan, required_lsn);
    // Prepare the temporary directory, and check that the restored data will fit.
    let mut temp_server = TempServer::create(
        &archive.config,
        archive.source.superuser(),
        entry.server_version / 10_000,
        lock,
    )?;
    let backup_chain = chain(&all_backups, &entry.id).ok_or(DrillError::ParentMissing)?;
    let estimated_data_bytes = backup_chain
        .iter()
        .map(|part| part.bytes)
        .sum::<u64>()
        .max(entry.source_bytes());
    let mut configs = archive.config.repositories.iter();
    let config = configs.find(|config| config.name == repository.name());
    let mut setup = RecoverySetup {
        data: &temp_server.data(),
        config: config.ok_or(DrillError::RepositoryRemoved)?,
        repository: &repository,
        incarnation: &incarnation,
        inventory: &archived,
        plan: &plan,
        backup: entry,
        is_temporary: true,
    };
    let pgctl = command::installed_program("pgctl", "restore drills")?;
    check_free_space(&setup, estimated_data_bytes)?;
    // Map the backup's tablespaces, the second element of `restored_sizes`, into the temporary directory.
    let mappings = temp_server.tablespace_mappings(&restored_sizes(&backup_chain).1)?;
    on_phase("restoring");
    let begun = Instant::now();
    // The two closures ignore the progress and skip the recovery setup, which follows the verification.
    let restored = restore_into(
        &repository,
        entry,
        &temp_server.data(),
        &mappings,
        |_| (),
        |_| Ok(()),
    )
    .await?;
    (result.files, result.bytes) = (restored.files, restored.bytes);
    result.verified = verify(archive, &temp_server.data()).await?;
    result.restore_ms = elapsed_ms(begun);
    // Read the primary's tables, and recover to their position. If that fails, recover to the end of the archive.
    let subject = Subject::Backup {
        id: entry.id.clone(),
        chain: backup_chain.first().map_or(&entry.id, |full| &full.id).clone(),
    };
    let state = consensus.state();
    let start = Findings::continuing(&state, &subject);
    let mut reference = None;
    if scope.compares {
        on_phase("comparing");
        reference = Some(comparison::read_primary(archive, &state, &setup, start.from).await);
    }
    if let Some(Ok(reference)) = &reference {
        (setup.plan, setup.inventory, required_lsn) = (&reference.plan, &reference.inventory, reference.lsn);
        result.set_plan(setup.plan, required_lsn);
        check_free_space(&setup, 0)?;
    }
    let (pauses, stop) = (matches!(reference, Some(Ok(_))), setup.plan.stop);
    temp_server.configure()?;
    setup.configure(&pgctl, None, settings(&setup.plan.target, pauses))?;
    on_phase("recovering");
    let begun = Instant::now();
    // Give the recovering server access to the WAL that it needs.
    setup.hand_over().await?;
    temp_server.start(archive.source.as_ref())?;
    let (server, findings, comparing) = match reference {
        Some(Ok(reference)) => {
            let (server, findings, took) =
                comparison::recover_and_compare(&mut temp_server, archive, reference, start, &on_phase)
                    .await?;
            (server, Some(findings), took)
        }
        other => {
            let findings = other.and_then(Result::err).map(|why| start.failed(&why));
            (
                wait_for_recovery(&mut temp_server, archive.source.as_ref()).await?,
                findings,
                Duration::ZERO,
            )
        }
    };
    result.recovery_ms = elapsed_ms(begun + comparing);
    if let Some(findings) = findings {
        let comparison = result
            .comparison
            .insert(findings.publish(archive, consensus, &subject).await);
        if comparison.outcome == DIFFERENT {
            return Err(DrillError::Differs(comparison.summary.clone()));
        }
    }
    on_phase("checking");
    let begun = Instant::now();
    let lsn: Lsn = server.value("SELECT pg_last_wal_replay_lsn()").await?;
    result.reached_lsn = lsn.to_string();
    if lsn < required_lsn {
        return Err(DrillError::EndedEarly {
            reached: lsn,
            expected: required_lsn,
        });
    }
    if let Some(stop) = stop.filter(|stop| stop.compare(lsn).is_ne()) {
        return Err(DrillError::MissedTarget {
            reached: lsn,
            target: stop.last_record,
        });
    }
    check_epoch(archive, &server, lsn, result).await?;
    find_newest_commit(&server, result).await?;
    result.amcheck = amcheck(archive, &temp_server).await?;
    // Run the operator's own check, if one is configured.
    let query = (archive.view)().drill_sql;
    if !query.is_empty() {
        let server = TempServerClient::connect(&temp_server, &(archive.view)().drill_database).await?;
        result.query_rows = server.user_rows(&query).await.map_err(DrillError::DrillSql)?;
    }
    result.checks_ms = elapsed_ms(begun);
    Ok(())
}

fn elapsed_ms(begun: Instant) -> u64 {
    u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX)
}

/// Checks that the volume has space for `bytes` of restored data plus 20%, the WAL of the recovery, and
/// `RESERVED_BYTES`.
fn check_free_space(setup: &RecoverySetup<'_>, bytes: u64) -> Result<(), DrillError> {
    let (dir, plan, archived) = (setup.data, setup.plan, setup.inventory);
    let last_segment = match plan.target {
        RecoveryTarget::Lsn(lsn) => archived.segment_number(lsn),
        RecoveryTarget::Immediate => archived.segment_number(setup.backup.stop),
        // For any other target, the last segment is not known in advance, so count all of them.
        _ => u64::MAX,
    };
    // Recovery replays the archived segments on its path through the timelines, up to the target's segment. They need
    // space of their own if they are copied for the server in advance.
    let replayed = archived.sizes.iter().filter(|((timeline, number), _)| {
        *number <= last_segment && plan.spans.iter().any(|span| span.contains(*timeline, *number))
    });
    let copied_wal_bytes = if setup.copies_wal() {
        replayed.map(|(_, bytes)| bytes).sum()
    } else {
        0
    };
    let free = free_bytes(dir)?;
    // Replayed WAL is recycled, so only a bounded amount is on disk at a time.
    let recycled_wal_bytes = plan
        .segments
        .saturating_mul(archived.segment_bytes)
        .min(RESERVED_BYTES);
    let needed = bytes
        .saturating_add(bytes / 5)
        .saturating_add(recycled_wal_bytes)
        .saturating_add(copied_wal_bytes)
        .saturating_add(RESERVED_BYTES);
    if free < needed {
        return Err(DrillError::NoSpace {
            dir: dir.to_owned(),
            needed: Size(needed),
            free: Size(free),
        });
    }
    Ok(())
}

/// Checks the restored files against the backup manifest with `pg_verifybackup`. Returns the outcome for the result. A
/// missing program is not an error.
async fn verify(archive: &Archive, data: &Path) -> Result<String, DrillError> {
    let mut command = archive.source.low_priority_command("pg_verifybackup");
    // The WAL is replayed next, which is a stricter check than parsing it.
    command.arg("--no-parse-wal").arg("--quiet").arg(data);
    // The result is `None` if the program is missing, and otherwise whether it succeeded, with its output.
    match run_to_completion(command).await.map_err(DrillError::Process)? {
        None => Ok("not installed".to_owned()),
        Some((true, _)) => Ok("ok".to_owned()),
        Some((false, output)) => Err(DrillError::Check {
            program: "pg_verifybackup",
            output,
        }),
    }
}

/// Checks the restored databases for corruption with `pg_amcheck`. A missing program or extension is reported, but is
/// not an error.
async fn amcheck(archive: &Archive, temp_server: &TempServer) -> Result<String, DrillError> {
    let mut command = archive.source.low_priority_command("pg_amcheck");
    command
        // It connects with the names that it reads from the server, so they must not be converted.
        .env("PGCLIENTENCODING", "SQL_ASCII")
        .args(["--all", "--install-missing", "--no-password"])
        .arg(format!("--username={}", temp_server.superuser))
        .arg(format!("--host={}", temp_server.sockets().display()))
        .arg(format!("--port={PORT}"));
    // The result is `None` if the program is missing, and otherwise whether it succeeded, with its output.
    match run_to_completion(command).await.map_err(DrillError::Process)? {
        None => Ok("not installed".to_owned()),
        Some((true, _)) => Ok("ok".to_owned()),
        Some((false, output))
            if output.contains("is not available") || output.contains("could not open extension control") =>
        {
            Ok("amcheck is not installed".to_owned())
        }
        Some((false, output)) => Err(DrillError::Check {
            program: "pg_amcheck",
            output,
        }),
    }
}

struct RestoredEpoch {
    epoch: u64,
    /// When the primary recorded the epoch.
    at: Option<String>,
}

impl RestoredEpoch {
    async fn read(server: &TempServerClient, query: &str) -> Result<Option<RestoredEpoch>, QueryError> {
        let Some(row) = server.rows(query).await?.optional()? else {
            return Ok(None);
        };
        Ok(Some(RestoredEpoch {
            epoch: row.get("epoch")?,
            at: row.get("at")?,
        }))
    }
}

/// Each new primary records its epoch in the database. Checks that the newest such record was restored, if recovery has
/// passed its LSN.
async fn check_epoch(
    archive: &Archive,
    server: &TempServerClient,
    reached: Lsn,
    result: &mut DrillResult,
) -> Result<(), DrillError> {
    // The epoch and its time, in Unix microseconds, are stored as the values of two sequences.
    let sequence = |name: &str| format!("pg_sequence_last_value(to_regclass('pgctl.{name}'))");
    let mut sources = format!(
        "SELECT {} AS epoch, to_timestamp({} / 1e6) AS at",
        sequence("epoch"),
        sequence("epoch_unix_us")
    );
    // pgctl 0.1 and 0.2 write a table.
    if has_table(server, "pgctl.epochs").await? {
        sources.push_str(" UNION ALL SELECT epoch, at FROM pgctl.epochs");
    }
    let newest = format!(
        "SELECT epoch, at FROM ({sources}) epochs WHERE epoch IS NOT NULL ORDER BY epoch DESC LIMIT 1"
    );
    let Some(newest) = RestoredEpoch::read(server, &newest).await? else {
        return Ok(());
    };
    let restored_epoch = newest.epoch;
    result.newest_epoch = restored_epoch.to_string();
    if let Some(at) = newest.at {
        result.newest_epoch_at = at;
    }
    // Compare with the cluster's latest promotion: its epoch, and the LSN of its record.
    match (archive.view)().promotion {
        Some((epoch, lsn)) if lsn <= reached && restored_epoch < epoch => Err(DrillError::EpochMissing {
            epoch,
            lsn,
            found: restored_epoch,
        }),
        _ => Ok(()),
    }
}

/// Determines how recent the restored data is. The agent's commit probe records the time every second on a primary,
/// regardless of client activity. The probe is called `pulse` in the database and `canary` in the result.
async fn find_newest_commit(server: &TempServerClient, result: &mut DrillResult) -> Result<(), DrillError> {
    if has_table(server, "pgctl.pulse").await? {
        let canary = "SELECT (extract(epoch FROM max(at)) * 1000)::bigint FROM pgctl.pulse";
        result.canary_unix_ms = server.value::<Option<u64>>(canary).await?;
    }
    // The time may be stored in a sequence, in microseconds, instead of the table. The later value counts.
    let in_sequence = "SELECT pg_sequence_last_value(to_regclass('pgctl.pulse_unix_us')) / 1000";
    let in_sequence: Option<u64> = server.value(in_sequence).await?;
    result.canary_unix_ms = result.canary_unix_ms.max(in_sequence);
    let replayed = "SELECT (extract(epoch FROM pg_last_xact_replay_timestamp()) * 1000)::bigint";
    let replayed: Option<u64> = server.value(replayed).await?;
    result.reached_unix_ms = replayed.max(result.canary_unix_ms);
    Ok(())
}

/// Accepts only a table, because a view of that name could run untrusted functions.
async fn has_table(server: &TempServerClient, name: &str) -> Result<bool, QueryError> {
    let exists =
        format!("SELECT EXISTS (SELECT FROM pg_class WHERE oid = to_regclass('{name}') AND relkind = 'r')");
    server.value(&exists).await
}
