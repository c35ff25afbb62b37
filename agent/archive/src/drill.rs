//! Restore drills. A drill restores a backup into a temporary directory, recovers it, checks it and deletes it. The
//! result is stored in the repository.

use super::drill_choice::{Which, choose, in_turn};
use super::in_place::free_bytes;
use super::scratch::{self, PORT, Scratch};
use super::scratch_server::{Server, recovered};
use super::{Archive, command};
use agent_core::cluster::{ClusterState, Drilled, DutyKind};
use agent_core::pg::Lsn;
use agent_core::time::WallTime;
use agent_core::units::{Size, Span};
use agent_ports::wall_time::stamp;
use repository::{
    Line, RecoverySetup, Repository, Target, backups, chain, inventory, restore_into, show_time, sizes,
};
use serde::Serialize;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::OwnedMutexGuard;

/// The space that must remain free on the volume.
const SPARE: u64 = 1 << 30;
/// How long a drill waits for the previous one to finish and remove its files.
const TURN_WITHIN: Duration = Duration::from_secs(60);
const HBA_FILE: &str = "pgctl-drill-hba.conf";

/// The result of a drill, which is the operator's proof that a backup can be restored.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Evidence {
    pub id: String,
    pub node: String,
    pub succeeded: bool,
    /// Empty if the drill succeeded.
    pub error: String,
    pub repository: String,
    /// `newest` or `older`.
    pub which: String,
    pub backup: String,
    pub timeline: u32,
    /// Empty if the target was the end of the archive.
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
    /// The newest epoch recorded in the restored database. `newest_epoch_at` is when the primary wrote it.
    pub newest_epoch: String,
    pub newest_epoch_at: String,
    /// The time of the newest commit probe, which the primary writes every second, in Unix milliseconds.
    pub canary_unix_ms: Option<u64>,
    /// The time of the last replayed commit or of that probe, whichever is later.
    pub reached_unix_ms: Option<u64>,
    /// The rows that the operator's `drill_sql` returned.
    pub query_rows: Vec<String>,
    /// Known risks of this backup that a drill cannot detect.
    pub warnings: Vec<String>,
}

/// Runs a scheduled drill on the first usable repository of `turn`: the newest backup to the end of the archive, then
/// an older one to a random point. Returns a summary and the results.
pub(super) async fn scheduled(
    archive: &Arc<Archive>,
    id: &str,
    turn: Vec<String>,
) -> Result<(String, Vec<Drilled>), String> {
    let newest = run(archive, id, Which::Newest, &turn, |_| ()).await.outcome()?;
    // The disk may hold only one restore, so wait until the first is removed.
    drop(archive.drilling.lock().await);
    let same = [newest.repository.clone()];
    let id = format!("{id}-older");
    let older = run(archive, &id, Which::Older, &same, |_| ()).await.outcome()?;
    let said = format!("{}; {}", newest.in_words(), older.in_words());
    Ok((said, vec![newest.drilled(), older.drilled()]))
}

/// Returns the repositories, starting after that of the last successful drill. A failing repository stays first, so
/// that successes of the others do not hide it.
pub(super) fn turn(archive: &Archive, state: &ClusterState) -> Vec<String> {
    let last = state.duties.last_done.get(&DutyKind::Drill);
    let last = last.and_then(|record| record.drilled.last());
    let names = archive.config.repositories.iter().map(|it| it.name.clone());
    in_turn(names.collect(), last.map(|last| last.repository.as_str()))
}

/// Runs a drill on the first usable of these repositories. Any failure is part of the result.
pub(super) async fn run(
    archive: &Arc<Archive>,
    id: &str,
    which: Which,
    repositories: &[String],
    tell: impl Fn(&str),
) -> Evidence {
    let mut evidence = Evidence {
        id: id.to_owned(),
        node: archive.config.node.clone(),
        which: which.name().to_owned(),
        began_unix_ms: stamp().0,
        ..Evidence::default()
    };
    let waiting = Arc::clone(&archive.drilling).lock_owned();
    let Ok(alone) = tokio::time::timeout(TURN_WITHIN, waiting).await else {
        "another restore drill is running on this node".clone_into(&mut evidence.error);
        return evidence;
    };
    let mut kept_in = None;
    let outcome = hold(
        archive,
        which,
        repositories,
        alone,
        &mut evidence,
        &mut kept_in,
        tell,
    )
    .await;
    evidence.succeeded = outcome.is_ok();
    evidence.error = outcome.err().unwrap_or_default();
    if let Some((repository, line)) = kept_in {
        let kept = serde_json::to_vec_pretty(&evidence).map_err(|error| error.to_string());
        let kept = match kept {
            Ok(json) => repository
                .keep_evidence(&line, id, json)
                .await
                .map_err(|error| error.to_string()),
            Err(error) => Err(error),
        };
        if let Err(error) = kept {
            tracing::warn!(error, "could not save the restore drill result in the repository");
        }
    }
    tracing::info!(
        drill = id,
        succeeded = evidence.succeeded,
        error = evidence.error,
        "restore drill finished"
    );
    evidence
}

impl Evidence {
    fn outcome(self) -> Result<Evidence, String> {
        if self.succeeded {
            return Ok(self);
        }
        let backup = match self.backup.as_str() {
            "" => String::new(),
            id => format!(" {id}"),
        };
        let repository = match self.repository.as_str() {
            "" => String::new(),
            name => format!(" in {name}"),
        };
        let Evidence { which, error, .. } = &self;
        Err(format!("the {which} backup{backup}{repository}: {error}"))
    }

    /// Returns the summary that is stored in the cluster state.
    pub(super) fn drilled(&self) -> Drilled {
        Drilled {
            repository: self.repository.clone(),
            which: self.which.clone(),
            backup: self.backup.clone(),
            reached: self.reached_unix_ms.map(WallTime),
        }
    }

    pub(super) fn in_words(&self) -> String {
        let until = self.reached_unix_ms.and_then(|at| i64::try_from(at).ok());
        let until = until.map_or_else(String::new, |at| format!(" ({})", show_time(at)));
        format!(
            "the {} backup {} of {} restored in {} and recovered in {} to {}{until} on timeline {}; \
             pg_verifybackup: {}; pg_amcheck: {}{}",
            self.which,
            self.backup,
            self.repository,
            Span(Duration::from_millis(self.restore_ms)),
            Span(Duration::from_millis(self.recovery_ms)),
            self.reached_lsn,
            self.timeline,
            self.verified,
            self.amcheck,
            self.warnings
                .iter()
                .flat_map(|warning| ["; warning: ", warning.as_str()])
                .collect::<String>()
        )
    }
}

async fn hold(
    archive: &Arc<Archive>,
    which: Which,
    wanted: &[String],
    alone: OwnedMutexGuard<()>,
    evidence: &mut Evidence,
    kept_in: &mut Option<(Repository, Line)>,
    tell: impl Fn(&str),
) -> Result<(), String> {
    let said = |error: repository::Error| error.to_string();
    let (system_id, _) = archive
        .source
        .identity()
        .ok_or("this node has no data directory yet")?;
    let line = Line::new(&archive.config.cluster, system_id);
    let (usable, trouble) = archive.doors.usable(&line).await;
    let mut usable = usable.into_iter().map(|opened| opened.plain).collect::<Vec<_>>();
    usable.retain(|repository| wanted.iter().any(|name| name == repository.name()));
    usable.sort_by_key(|repository| wanted.iter().position(|name| name == repository.name()));
    let repository = match (usable.into_iter().next(), trouble) {
        (Some(repository), _) => repository,
        (None, Some(error)) => return Err(error.to_string()),
        (None, None) => return Err("no repository is available".to_owned()),
    };
    repository.name().clone_into(&mut evidence.repository);
    *kept_in = Some((repository.clone(), line.clone()));
    let there = inventory(&repository, &line).await.map_err(said)?;
    let entries = backups(&repository, &line).await.map_err(said)?;
    let (plan, expected) = choose(&entries, &there, which, rand::random_range)?;
    let entry = entries.iter().find(|entry| entry.id == plan.backup);
    let entry = entry.ok_or("the backup in the restore plan does not exist")?;
    evidence.backup.clone_from(&entry.id);
    evidence
        .warnings
        .extend(repository::unreliable(&entries, &entry.id).map(|found| found.to_string()));
    evidence.timeline = plan.timeline.0;
    evidence.wal_segments = plan.segments;
    evidence.expected_lsn = expected.to_string();
    if let Target::Lsn(lsn) = &plan.target {
        evidence.target_lsn = lsn.to_string();
    }
    let mut scratch = Scratch::make(&archive.config, archive.source.superuser(), alone)?;
    let parts = chain(&entries, &entry.id).ok_or("a parent of the incremental backup is missing")?;
    let bytes = parts
        .iter()
        .map(|part| part.bytes)
        .sum::<u64>()
        .max(entry.source_bytes());
    let mut configs = archive.config.repositories.iter();
    let config = configs.find(|config| config.name == repository.name());
    let setup = RecoverySetup {
        data: &scratch.data(),
        config: config.ok_or("the repository is no longer configured")?,
        repository: &repository,
        line: &line,
        inventory: &there,
        plan: &plan,
        backup: entry,
        is_temporary: true,
    };
    let pgctl = command::installed_program("pgctl", "restore drills")?;
    check_room(&setup, bytes)?;
    let places = scratch.places(&sizes(&parts).1)?;
    tell("restoring");
    let begun = Instant::now();
    let unpacked = restore_into(&repository, entry, &scratch.data(), &places, |_| (), |_| Ok(()))
        .await
        .map_err(said)?;
    (evidence.files, evidence.bytes) = (unpacked.files, unpacked.bytes);
    evidence.verified = verify(archive, &scratch.data()).await?;
    evidence.restore_ms = ms(begun);
    // Only the server's account can reach the socket directory.
    os_account::write(setup.data.join(HBA_FILE), "local all all trust\n")
        .map_err(|error| format!("{HBA_FILE}: {error}"))?;
    setup
        .configure(&pgctl, None, settings(&scratch, &plan.target))
        .map_err(said)?;
    tell("recovering");
    let begun = Instant::now();
    setup.hand_over().await.map_err(said)?;
    scratch.start(archive.source.as_ref())?;
    let server = recovered(&mut scratch).await?;
    evidence.recovery_ms = ms(begun);
    tell("checking");
    let begun = Instant::now();
    let reached = server.value("SELECT pg_last_wal_replay_lsn()").await?;
    evidence.reached_lsn.clone_from(&reached);
    let lsn: Lsn = reached.parse().map_err(|_| format!("invalid LSN {reached:?}"))?;
    if lsn < expected {
        return Err(format!(
            "recovery ended at {lsn}, before the required LSN {expected}"
        ));
    }
    check_epoch(archive, &server, lsn, evidence).await?;
    find_newest_commit(&server, evidence).await?;
    evidence.amcheck = amcheck(archive, &scratch).await?;
    let query = (archive.sight)().drill_sql;
    if !query.is_empty() {
        let server = Server::connect(&scratch, &(archive.sight)().drill_database).await?;
        evidence.query_rows = server
            .user_rows(&query)
            .await
            .map_err(|error| format!("drill_sql: {error}"))?;
    }
    evidence.checks_ms = ms(begun);
    Ok(())
}

fn ms(begun: Instant) -> u64 {
    u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX)
}

fn check_room(setup: &RecoverySetup<'_>, bytes: u64) -> Result<(), String> {
    let (place, plan, there) = (setup.data, setup.plan, setup.inventory);
    let last = match plan.target {
        Target::Lsn(lsn) => there.number_of(lsn),
        Target::Immediate => there.number_of(setup.backup.stop),
        _ => u64::MAX,
    };
    let replayed = there.sizes.iter().filter(|((timeline, number), _)| {
        *number <= last && plan.spans.iter().any(|span| span.contains(*timeline, *number))
    });
    let copied = if setup.copies_wal() {
        replayed.map(|(_, bytes)| bytes).sum()
    } else {
        0
    };
    let free = free_bytes(place)?;
    // Replayed WAL is recycled, so only a bounded amount is on disk at a time.
    let wal = plan.segments.saturating_mul(there.segment_bytes).min(SPARE);
    let needed = bytes
        .saturating_add(bytes / 5)
        .saturating_add(wal)
        .saturating_add(copied)
        .saturating_add(SPARE);
    if free < needed {
        return Err(format!(
            "not enough free disk space on the volume of \"{}\": {} required, {} available",
            place.display(),
            Size(needed),
            Size(free)
        ));
    }
    Ok(())
}

/// Checks the restored files against the backup manifest with `pg_verifybackup`.
async fn verify(archive: &Archive, data: &Path) -> Result<String, String> {
    let mut command = archive.source.at_low_priority("pg_verifybackup");
    // The WAL is replayed next, which is a stricter check than parsing it.
    command.arg("--no-parse-wal").arg("--quiet").arg(data);
    match scratch::run(command).await? {
        None => Ok("not installed".to_owned()),
        Some((true, _)) => Ok("ok".to_owned()),
        Some((false, said)) => Err(format!("pg_verifybackup: {}", said.trim())),
    }
}

async fn amcheck(archive: &Archive, scratch: &Scratch) -> Result<String, String> {
    let mut command = archive.source.at_low_priority("pg_amcheck");
    command
        .args(["--all", "--install-missing", "--no-password"])
        .arg(format!("--username={}", scratch.superuser))
        .arg(format!("--host={}", scratch.sockets().display()))
        .arg(format!("--port={PORT}"));
    match scratch::run(command).await? {
        None => Ok("not installed".to_owned()),
        Some((true, _)) => Ok("ok".to_owned()),
        Some((false, said))
            if said.contains("is not available") || said.contains("could not open extension control") =>
        {
            Ok("amcheck is not installed".to_owned())
        }
        Some((false, said)) => Err(format!("pg_amcheck: {}", said.trim())),
    }
}

/// Checks that the current epoch, which each new primary records in the database, is present if recovery has passed its
/// position.
async fn check_epoch(
    archive: &Archive,
    server: &Server,
    reached: Lsn,
    evidence: &mut Evidence,
) -> Result<(), String> {
    let sequence = |name: &str| format!("pg_sequence_last_value(to_regclass('pgctl.{name}'))");
    let mut sources = format!(
        "SELECT {} AS epoch, to_timestamp({} / 1e6) AS at",
        sequence("epoch"),
        sequence("epoch_unix_us")
    );
    // pgctl 0.1 and 0.2 write a table.
    let table = "SELECT count(*) FROM pg_class WHERE oid = to_regclass('pgctl.epochs') AND relkind = 'r'";
    if server.value(table).await? == "1" {
        sources.push_str(" UNION ALL SELECT epoch, at FROM pgctl.epochs");
    }
    let newest = format!(
        "SELECT concat(epoch, ' ', at) FROM ({sources}) epochs WHERE epoch IS NOT NULL ORDER BY epoch DESC LIMIT 1"
    );
    let rows = server.rows(&newest).await?;
    if rows.is_empty() {
        return Ok(());
    }
    if let Some((epoch, at)) = rows.first().and_then(|row| row.split_once(' ')) {
        evidence.newest_epoch = epoch.to_owned();
        evidence.newest_epoch_at = at.to_owned();
    }
    let found: u64 = evidence.newest_epoch.parse().unwrap_or(0);
    match (archive.sight)().promotion {
        Some((epoch, lsn)) if lsn <= reached && found < epoch => Err(format!(
            "the restored database has no record of epoch {epoch}, written before {lsn}; its latest \
             epoch is {found}"
        )),
        _ => Ok(()),
    }
}

/// Determines how recent the restored data is. The agent's commit probe records the time every second on a primary,
/// regardless of client activity.
async fn find_newest_commit(server: &Server, evidence: &mut Evidence) -> Result<(), String> {
    // Accept only a table, because a view of that name could run untrusted functions.
    let there = "SELECT count(*) FROM pg_class WHERE oid = to_regclass('pgctl.pulse') AND relkind = 'r'";
    if server.value(there).await? == "1" {
        let canary = "SELECT (extract(epoch FROM max(at)) * 1000)::bigint FROM pgctl.pulse";
        evidence.canary_unix_ms = server.value(canary).await?.parse().ok();
    }
    let pulse = "SELECT concat(pg_sequence_last_value(to_regclass('pgctl.pulse_unix_us')) / 1000)";
    evidence.canary_unix_ms = evidence
        .canary_unix_ms
        .max(server.value(pulse).await?.parse().ok());
    let replayed = "SELECT (extract(epoch FROM pg_last_xact_replay_timestamp()) * 1000)::bigint";
    let replayed: Option<u64> = server.value(replayed).await?.parse().ok();
    evidence.reached_unix_ms = replayed.max(evidence.canary_unix_ms);
    Ok(())
}

/// Returns settings that override the restored configuration: no network, no background work, little memory and no
/// durability.
fn settings(scratch: &Scratch, target: &Target) -> Vec<(&'static str, String)> {
    let text = str::to_owned;
    let mut all = vec![
        ("cluster_name", text("drill")),
        ("listen_addresses", String::new()),
        ("port", PORT.to_string()),
        ("unix_socket_directories", scratch.sockets().display().to_string()),
        ("hba_file", scratch.data().join(HBA_FILE).display().to_string()),
        ("ssl", text("off")),
        ("logging_collector", text("off")),
        ("log_destination", text("stderr")),
        // Preloaded libraries and subscriptions could otherwise run their jobs on this copy too.
        ("shared_preload_libraries", String::new()),
        ("session_preload_libraries", String::new()),
        ("max_logical_replication_workers", text("0")),
        ("autovacuum", text("off")),
        ("shared_buffers", text("32MB")),
        ("huge_pages", text("off")),
        ("max_wal_size", text("1GB")),
        ("fsync", text("off")),
        ("full_page_writes", text("off")),
    ];
    if *target != Target::Latest {
        all.push(("recovery_target_action", text("promote")));
    }
    all
}
