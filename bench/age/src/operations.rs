//! The measured operations. Each makes the calls that the agent or `pgctl` makes, and checks their result.

use crate::past::{BACKUPS_PER_YEAR, BUCKET, DAY_MS, SEGMENT_BYTES, incarnation};
use anyhow::{Context, Result, ensure};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use repository::{
    BackupMetadata, DefectKind, GapSearch, Inventory, RecoveryTarget, Repository, RepositoryConfig,
    RetentionPeriod, RetentionPolicy, Sample,
};
use serde::{Deserialize, Serialize};
use serde_json::json;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Operation {
    /// The primary's first search for gaps and for the recovery window.
    FirstStatus,
    /// Each later one.
    Status,
    /// The part of that which needs no request.
    Window,
    List,
    /// What a backup does besides copying: it finds its parent and an interrupted attempt, and checks its WAL.
    Backup,
    RestorePlan,
    Verify,
    /// A preview of the expiration of all but the last two chains.
    ExpirePreview,
    /// The deletion of the oldest week.
    Expire,
}

#[derive(Serialize, Deserialize)]
pub struct Usage {
    pub cpu_ms: i64,
    pub peak_mib: u64,
}

pub fn config(endpoint: &str) -> Result<RepositoryConfig> {
    let s3 = json!({ "bucket": BUCKET, "endpoint": endpoint, "access_key_id": "id", "secret_access_key": "secret" });
    Ok(serde_json::from_value(json!({ "name": "aged", "s3": s3 }))?)
}

fn cpu_ms() -> Result<i64> {
    let usage = getrusage(UsageWho::RUSAGE_SELF)?;
    Ok((usage.user_time() + usage.system_time()).num_milliseconds())
}

/// `getrusage` would include the parent's memory at the fork.
fn peak_mib() -> Result<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    Ok(line
        .context("no VmHWM")?
        .trim_end_matches("kB")
        .trim()
        .parse::<u64>()?
        >> 10)
}

pub async fn run(operation: Operation, endpoint: &str, years: u64) -> Result<Usage> {
    let (repository, mut search) = (&Repository::open(&config(endpoint)?).await?, GapSearch::default());
    let (key, count) = (&incarnation(), usize::try_from(years * BACKUPS_PER_YEAR)?);
    let now_ms = i64::try_from(count)? * DAY_MS;
    let earlier = match operation {
        Operation::Status | Operation::Window => Some(list_for_status(repository, &mut search).await?),
        _ => None,
    };
    println!();
    std::io::stdin().read_line(&mut String::new())?;
    let begun_ms = cpu_ms()?;
    match operation {
        Operation::FirstStatus | Operation::Status => {
            check_window(list_for_status(repository, &mut search).await?, count)?
        }
        Operation::Window => check_window(earlier.context("nothing was listed")?, count)?,
        Operation::List => ensure!(repository::list_backups(repository, key).await?.backups.len() == count),
        Operation::Backup => prepare_backup(repository, now_ms).await?,
        Operation::RestorePlan => plan_restore(repository).await?,
        Operation::Verify => {
            let sample = Sample {
                fraction: 0.0001,
                round: 0,
            };
            let report = repository::verify(repository, key, Some(sample), None, |_, _| {}).await?;
            // The filler is not the WAL that its name promises.
            ensure!(
                report.findings.iter().all(|it| it.wrong == DefectKind::Misnamed),
                "{:?}",
                report.findings
            );
        }
        Operation::ExpirePreview => {
            let report = repository::expire(repository, key, &keep_chains(2)?, now_ms, &[], true).await?;
            ensure!(report.going.len() == 7 * (count.div_ceil(7) - 2));
        }
        Operation::Expire => {
            let policy = keep_chains(count.div_ceil(7) - 1)?;
            ensure!(
                repository::expire(repository, key, &policy, now_ms, &[], false)
                    .await?
                    .deleted
                    .backups
                    .len()
                    == 7
            );
        }
    }
    Ok(Usage {
        cpu_ms: cpu_ms()? - begun_ms,
        peak_mib: peak_mib()?,
    })
}

fn keep_chains(count: usize) -> Result<RetentionPolicy> {
    Ok(RetentionPolicy {
        last: Some(count.try_into()?),
        grace: RetentionPeriod { ms: 0 },
        ..RetentionPolicy::default()
    })
}

async fn list_for_status(
    repository: &Repository,
    search: &mut GapSearch,
) -> Result<(Vec<BackupMetadata>, Inventory)> {
    let backups = repository::backups(repository, &incarnation()).await?;
    ensure!(
        repository::damaged_objects(repository, &incarnation())
            .await?
            .is_empty()
    );
    Ok((
        backups,
        search
            .inventory(repository, &incarnation(), SEGMENT_BYTES)
            .await?,
    ))
}

fn check_window((backups, archived): (Vec<BackupMetadata>, Inventory), count: usize) -> Result<()> {
    ensure!(archived.reportable_gaps(&backups).is_empty());
    let chains = repository::Chains::new(&backups);
    ensure!(backups.iter().all(|it| chains.unreliable(&it.id).is_none()));
    let windows = repository::windows(&backups, &archived);
    ensure!(
        windows.iter().map(|it| it.backups.len()).eq([count]),
        "{windows:?}"
    );
    Ok(())
}

async fn prepare_backup(repository: &Repository, now_ms: i64) -> Result<()> {
    let key = &incarnation();
    let backups = repository::backups(repository, key).await?;
    let newest = backups.last().context("no backup")?;
    ensure!(repository::deletion_due_times(repository, key).await?.is_empty());
    ensure!(
        repository::find_interrupted(std::slice::from_ref(repository), key, now_ms)
            .await?
            .is_none()
    );
    ensure!(
        newest
            .missing_wal(&repository::inventory_for(repository, key, newest).await?)
            .is_empty()
    );
    Ok(())
}

/// Plans with all archived WAL, as an in-place restore does.
async fn plan_restore(repository: &Repository) -> Result<()> {
    let key = &incarnation();
    let (backups, archived) = (
        repository::backups(repository, key).await?,
        repository::inventory(repository, key).await?,
    );
    let plan = repository::plan(&backups, &archived, &RecoveryTarget::Latest, None, None)?;
    ensure!(backups.last().is_some_and(|newest| newest.id == plan.backup));
    Ok(())
}
