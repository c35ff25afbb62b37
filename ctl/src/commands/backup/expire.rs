//! `pgctl backup expire`: applies the retention policy of each repository. Objects are marked first, and deleted by a
//! later run after a grace period.
//!
//! The `ExpiryReport` is printed as JSON, so the names of its fields cannot change:
//!
//! * `verdict` is the policy's decision: the backups to keep and the WAL to expire.
//! * `going` lists the expiring backups.
//! * `beside` covers the objects other than backups and WAL, and `sort` is their kind.
//! * `put_off` lists the postponed deletions.
//! * `rescued` lists the backups that are no longer marked for deletion.
//! * `before` and `after` are the recovery windows, the periods that can be restored, before and after the expiration.

mod report;

pub(super) use report::format_window;

use super::schedule;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Format, Meter, bytes};
use crate::preflight::{Consent, Preflight, Unattended};
use crate::repositories::{OpenedRepository, RepositoryArgs, repository_failure};
use crate::wall_time::now_ms;
use repository::{
    AuxiliaryKind, ExpiryReport, RetentionPeriod, RetentionPolicy, expire, expire_with_progress,
};
use serde::Serialize;
use std::sync::Mutex;

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    consent: Consent,
    /// Number of full backups to keep, with their incremental backups and all later WAL
    #[arg(long, short = 'n', value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    last: Option<u32>,
    /// Recovery window to keep, such as 14d
    #[arg(long, value_name = "AGE")]
    within: Option<RetentionPeriod>,
    /// Number of daily backups to keep
    #[arg(long, value_name = "COUNT")]
    daily: Option<u32>,
    /// Number of weekly backups to keep
    #[arg(long, value_name = "COUNT")]
    weekly: Option<u32>,
    /// Number of monthly backups to keep
    #[arg(long, value_name = "COUNT")]
    monthly: Option<u32>,
    /// Number of yearly backups to keep
    #[arg(long, value_name = "COUNT")]
    yearly: Option<u32>,
    /// Delay between marking and deleting an object, such as 24h; 0s deletes immediately
    #[arg(long, value_name = "AGE")]
    grace: Option<RetentionPeriod>,
    #[command(flatten)]
    which: RepositoryArgs,
}

/// Display names for the repository objects other than backups and WAL.
const AUXILIARY_LABELS: [(AuxiliaryKind, &str); 5] = [
    (AuxiliaryKind::Quarantine, "quarantined objects"),
    (AuxiliaryKind::Diverged, "diverged WAL files"),
    (AuxiliaryKind::Evidence, "restore drill reports"),
    (AuxiliaryKind::Dump, "expired dumps"),
    (AuxiliaryKind::UnfinishedDump, "unfinished dumps"),
];

#[derive(Serialize)]
struct RepositoryExpiry {
    repository: String,
    /// The incarnation, if it is that of an aborted major upgrade.
    #[serde(skip_serializing_if = "Option::is_none")]
    aborted_upgrade: Option<String>,
    preview: bool,
    #[serde(flatten)]
    expiry: ExpiryReport,
}

/// One incarnation (the backups and WAL of one cluster name and system identifier) in one repository, with its policy.
struct Archive {
    opened: OpenedRepository,
    policy: RetentionPolicy,
    /// Whether an aborted major upgrade has left it.
    is_aborted: bool,
}

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    let (format, is_dry_run) = (globals.output, args.consent.dry_run);
    let which = args.which.select_to_change(globals).await?;
    let running_backups = running_backups(globals).await;
    let repositories = match is_dry_run {
        true => which.open_each().await?,
        false => which.open_each_to_change().await?,
    };
    // The notice tells the agents that these repositories have changed. It is sent after the expiration.
    let notice = super::notice::of(&repositories, Some(agent_core::cluster::JobKind::Expire));
    let archives = archives(args, repositories).await?;
    let preflight = Preflight::of_archives(archives.iter().map(|archive| &archive.opened));
    if is_dry_run {
        preflight.print();
    } else {
        let preflight = with_expired(preflight, &archives, &running_backups).await?;
        let mut consent = args.consent;
        // Do not prompt if nothing expires.
        consent.yes |= !preflight.has_changes();
        preflight.pass(format, consent, "Expire these objects?", Unattended::Proceed)?;
    }
    let mut results = Vec::new();
    for archive in &archives {
        results.push(expire_one(args, archive, &running_backups).await?);
    }
    if !is_dry_run {
        super::notice::send(globals, notice).await;
    }
    match format {
        Format::Json => output::json(&results),
        Format::Table => results.iter().try_for_each(report::print),
    }
}

/// Returns the IDs of the backups in progress, which must not expire although they are unfinished.
async fn running_backups(globals: &Globals) -> Vec<String> {
    schedule::running_job_ids(globals).await.unwrap_or_else(|_| {
        eprintln!(
            "could not ask an agent for running backups: unfinished backups with no writes for two \
             days are treated as abandoned"
        );
        Vec::new()
    })
}

/// Opens the incarnations that aborted major upgrades have left in `repositories`.
async fn aborted_upgrades(repositories: &[OpenedRepository]) -> Vec<OpenedRepository> {
    let mut aborted = Vec::new();
    for opened in repositories {
        match opened.aborted_upgrades().await {
            Ok(found) => aborted.extend(found),
            Err(error) => eprintln!(
                "warning: could not look for aborted upgrades: {}",
                error.message()
            ),
        }
    }
    aborted
}

/// Returns the incarnations that have a policy: the selected ones, and those that their aborted upgrades have left.
async fn archives(args: &Args, repositories: Vec<OpenedRepository>) -> Result<Vec<Archive>, Failure> {
    let aborted = match args.which.incarnation {
        Some(_) => Vec::new(),
        None => aborted_upgrades(&repositories).await,
    };
    let selected_count = repositories.len();
    let mut archives = Vec::new();
    for (index, opened) in repositories.into_iter().chain(aborted).enumerate() {
        let is_aborted = index >= selected_count;
        match policy(args, &opened)? {
            Some(policy) => archives.push(Archive {
                opened,
                policy,
                is_aborted,
            }),
            None => eprintln!(
                "skipping repository \"{}\": no retention policy",
                opened.config.name
            ),
        }
    }
    if archives.is_empty() {
        return Err(Failure::usage(format!(
            "no retention policy is configured in \"{}\": add `retention = {{ within = \"14d\" }}` to \
             [[archive.repositories]], or use an option such as --within 14d",
            args.which.config.display()
        )));
    }
    Ok(archives)
}

async fn expire_one(
    args: &Args,
    archive: &Archive,
    running_backups: &[String],
) -> Result<RepositoryExpiry, Failure> {
    let opened = &archive.opened;
    let meter = Mutex::new(Meter::new(&opened.config.name));
    let report_progress = |text: String| {
        if let Ok(mut meter) = meter.lock() {
            meter.update(text);
        }
    };
    report_progress("scanning repository".to_owned());
    let expiry = expire_with_progress(
        &opened.repository,
        &opened.incarnation_key,
        &archive.policy,
        now_ms(),
        running_backups,
        args.consent.dry_run,
        &|deleted| report_progress(format!("{deleted} objects deleted")),
    )
    .await
    .map_err(repository_failure)?;
    Ok(RepositoryExpiry {
        repository: opened.config.name.clone(),
        aborted_upgrade: archive.is_aborted.then(|| opened.incarnation_key.to_string()),
        preview: args.consent.dry_run,
        expiry,
    })
}

/// Checks that every repository permits deletions, and adds what will expire in it.
async fn with_expired(
    mut preflight: Preflight,
    archives: &[Archive],
    running_backups: &[String],
) -> Result<Preflight, Failure> {
    for Archive { opened, policy, .. } in archives {
        let (repository, incarnation) = (&opened.repository, &opened.incarnation_key);
        let is_dry_run = true;
        let planned = Box::pin(expire(
            repository,
            incarnation,
            policy,
            now_ms(),
            running_backups,
            is_dry_run,
        ));
        let planned = planned.await.map_err(repository_failure)?;
        repository
            .check_may_delete(incarnation)
            .await
            .map_err(repository_failure)?;
        let objects = describe_expiring(&planned).into_iter();
        preflight = preflight.changes(
            "expire",
            objects.map(|it| format!("{it}, in repository {}", opened.config.name)),
        );
    }
    Ok(preflight)
}

fn describe_expiring(planned: &ExpiryReport) -> Vec<String> {
    let mut objects = Vec::new();
    for it in &planned.going {
        objects.push(format!("backup {}, {}", it.backup, bytes(it.stored_bytes)));
    }
    let segments = expired_segments(planned);
    if segments > 0 {
        objects.push(format!("{segments} WAL segments, {}", bytes(planned.wal_bytes)));
    }
    for (kind, label) in AUXILIARY_LABELS {
        let count = planned.beside.iter().filter(|item| item.sort == kind).count();
        if count > 0 {
            objects.push(format!("{count} {label}"));
        }
    }
    objects
}

fn expired_segments(expiry: &ExpiryReport) -> u64 {
    // Each range includes both its first and its last segment.
    let ranges = expiry.verdict.wal.iter();
    ranges.map(|range| range.span.last - range.span.first + 1).sum()
}

/// Returns the policy given on the command line, or else the repository's configured policy.
fn policy(args: &Args, opened: &OpenedRepository) -> Result<Option<RetentionPolicy>, Failure> {
    let calendar = [args.daily, args.weekly, args.monthly, args.yearly];
    let given_on_command_line =
        args.last.is_some() || args.within.is_some() || calendar.iter().any(Option::is_some);
    let mut policy = match (&opened.config.retention, given_on_command_line) {
        (None, false) => return Ok(None),
        (Some(configured_policy), false) => configured_policy.clone(),
        (configured, true) => RetentionPolicy {
            last: args.last,
            within: args.within,
            daily: args.daily.unwrap_or(0),
            weekly: args.weekly.unwrap_or(0),
            monthly: args.monthly.unwrap_or(0),
            yearly: args.yearly.unwrap_or(0),
            ..configured.clone().unwrap_or_default()
        },
    };
    policy.grace = args.grace.unwrap_or(policy.grace);
    policy
        .check()
        .map_err(|error| Failure::usage(error.to_string()))?;
    Ok(Some(policy))
}
