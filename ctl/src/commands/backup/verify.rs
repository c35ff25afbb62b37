//! `pgctl backup verify`: verifies repositories and optionally repairs them.
//!
//! Findings are printed as JSON, so their fields keep their released names: `wrong` is the kind of defect, and
//! `mended_from` names the repository that supplied the repair. `incarnation_key` selects the part of a repository that
//! belongs to one cluster name and system identifier.

use crate::arg_error::ArgError;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Format, Meter, bytes};
use crate::preflight::{Consent, Preflight, Unattended};
use crate::repositories::{OpenedRepository, Repositories, RepositoryArgs, repository_failure};
use crate::wall_time::now_ms;
use repository::{DefectKind, Repository, Sample, VerifyReport, encrypt_in_place, repair, verify};
use serde::Serialize;

const DAY_MS: i64 = 86_400_000;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Verify only this backup, its parent backups and its WAL
    #[arg(value_name = "BACKUP")]
    id: Option<String>,
    /// Verify a sample that rotates daily; 5% covers the repository in 20 days
    #[arg(long, value_name = "PERCENT", value_parser = percent, conflicts_with = "id")]
    share: Option<f64>,
    /// Repair damaged or missing objects from another configured repository
    #[arg(long)]
    repair: bool,
    /// Trust and encrypt the unencrypted objects that have this name in their path: a backup or dump ID, a file name,
    /// `wal`, or the cluster name for all (repeatable)
    #[arg(long, value_name = "NAME", requires = "repair")]
    accept_unencrypted: Vec<String>,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    which: RepositoryArgs,
}

#[derive(Serialize)]
struct RepositoryVerification {
    repository: String,
    #[serde(flatten)]
    verified: VerifyReport,
}

fn percent(text: &str) -> Result<f64, ArgError> {
    let number: f64 = text
        .trim_end_matches('%')
        .parse()
        .map_err(|_| ArgError::NotPercentage)?;
    let is_valid = text.ends_with('%') && number > 0.0 && number <= 100.0;
    is_valid
        .then_some(number / 100.0)
        .ok_or(ArgError::PercentageOutOfRange)
}

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    let (format, which) = (globals.output, args.which.select(globals).await?);
    let opened = match args.repair {
        true => which.open_each_to_change().await?,
        false => which.open_each().await?,
    };
    let sources = sources(args, &which, &opened).await?;
    // The day number selects the sample, so that each day verifies a different part.
    let round = u64::try_from(now_ms() / DAY_MS).unwrap_or(0);
    let mut results = Vec::new();
    for target in &opened {
        let mut verified = verify_one(args, target, round).await?;
        if args.repair && approve_repairs(format, args, target, &verified)? {
            repair_one(args, target, &sources, &mut verified).await?;
        }
        if !args.consent.dry_run {
            record_damage(target, &verified).await;
        }
        results.push(RepositoryVerification {
            repository: target.config.name.clone(),
            verified,
        });
    }
    if !args.consent.dry_run {
        // Tell the agents that the repositories may have changed, and whether this run counts as a passed verification.
        let succeeded = has_passed_in_full(args, &results).then_some(agent_core::cluster::JobKind::Verify);
        super::notice::send(globals, super::notice::of(&opened, succeeded)).await;
    }
    print_results(format, &results)?;
    reject_remaining_defects(args, &results)
}

/// Stores in the repository which backups are damaged. A failure is only a warning.
async fn record_damage(target: &OpenedRepository, verified: &VerifyReport) {
    if let Err(error) = repository::record_damage(&target.repository, &target.incarnation_key, verified).await
    {
        eprintln!("warning: could not record which backups are damaged: {error}");
    }
}

fn print_results(format: Format, results: &[RepositoryVerification]) -> Result<(), Failure> {
    match format {
        Format::Json => output::json(&results)?,
        Format::Table => results.iter().try_for_each(print)?,
    }
    for target in results {
        for warning in &target.verified.warnings {
            eprintln!("warning: repository \"{}\": {warning}", target.repository);
        }
    }
    Ok(())
}

/// Returns whether everything was verified, and no defect remains.
fn has_passed_in_full(args: &Args, results: &[RepositoryVerification]) -> bool {
    let is_complete = args.id.is_none() && args.share.is_none();
    let mut findings = results.iter().flat_map(|target| &target.verified.findings);
    is_complete && findings.all(|finding| finding.mended_from.is_some())
}

async fn verify_one(args: &Args, target: &OpenedRepository, round: u64) -> Result<VerifyReport, Failure> {
    let sample = args.share.map(|fraction| Sample { fraction, round });
    let mut meter = Meter::new(&target.config.name);
    let progress = |read, all| meter.update(format!("{} of {}", bytes(read), bytes(all)));
    let verified = verify(
        &target.repository,
        &target.incarnation_key,
        sample,
        args.id.as_deref(),
        progress,
    )
    .await;
    verified.map_err(repository_failure)
}

/// Replaces damaged objects from `sources`, and encrypts the accepted ones. Records each repair in its finding.
async fn repair_one(
    args: &Args,
    target: &OpenedRepository,
    sources: &[Repository],
    verified: &mut VerifyReport,
) -> Result<(), Failure> {
    repair(
        &target.repository,
        &target.incarnation_key,
        sources,
        &mut verified.findings,
    )
    .await
    .map_err(repository_failure)?;
    let accepting = target.repository.accepting_unencrypted(&args.accept_unencrypted);
    encrypt_in_place(&accepting, &target.incarnation_key, &mut verified.findings)
        .await
        .map_err(repository_failure)?;
    Ok(())
}

/// Fails if a finding was not repaired. Damage takes precedence over missing encryption.
fn reject_remaining_defects(args: &Args, results: &[RepositoryVerification]) -> Result<(), Failure> {
    let all = results.iter().flat_map(|target| &target.verified.findings);
    let (unencrypted, damaged): (Vec<_>, Vec<_>) = all
        .filter(|finding| finding.mended_from.is_none())
        .partition(|finding| finding.wrong == DefectKind::Unencrypted);
    let (unencrypted, unrepaired) = (unencrypted.len(), damaged.len());
    if unrepaired == 0 && unencrypted == 0 {
        return Ok(());
    }
    if unrepaired == 0 {
        return Err(Failure::Refused {
            id: "unencrypted".to_owned(),
            message: format!("{unencrypted} objects in an encrypted repository are readable without the key"),
            hint: "Configure the key on every node. Delete the objects that the cluster did not write. Encrypt the others with \
                   `pgctl backup verify --repair --accept-unencrypted NAME`; the cluster name stands for all."
                .to_owned(),
        });
    }
    Err(Failure::Refused {
        id: "damaged".to_owned(),
        message: format!("{unrepaired} objects are damaged, missing or invalid"),
        hint: if args.consent.dry_run {
            "Nothing was changed. To repair them from another repository, use --repair without --dry-run."
        } else if args.repair {
            "No repository has intact copies. Take a new backup with `pgctl backup create`."
        } else {
            "Retry with --repair if you have another repository, or take a new backup with `pgctl backup \
             create`."
        }
        .to_owned(),
    })
}

/// Shows the objects that a repair may replace. Returns false for a dry run, which goes on to the next repository.
fn approve_repairs(
    format: Format,
    args: &Args,
    target: &OpenedRepository,
    verified: &VerifyReport,
) -> Result<bool, Failure> {
    let objects = verified.findings.iter().map(|finding| {
        format!(
            "{} ({}), in repository {}",
            finding.key, finding.wrong, target.config.name
        )
    });
    let preflight = Preflight::of_archives([target]).changes("repair", objects);
    if args.consent.dry_run {
        preflight.print();
    } else if preflight.has_changes() {
        preflight.pass(format, args.consent, "Repair these objects?", Unattended::Proceed)?;
    }
    Ok(!args.consent.dry_run)
}

/// Returns the repair sources: all configured repositories, even if only one is being verified.
async fn sources(
    args: &Args,
    which: &Repositories,
    opened: &[OpenedRepository],
) -> Result<Vec<Repository>, Failure> {
    if !args.repair {
        return Ok(Vec::new());
    }
    let mut sources: Vec<Repository> = opened.iter().map(|one| one.repository.clone()).collect();
    let (all_configs, _) = which.with_repository(None).read_each()?;
    for config in all_configs {
        if sources.iter().any(|source| source.name() == config.name) {
            continue;
        }
        match Repository::open(&config).await {
            Ok(source) => sources.push(source),
            Err(error) => eprintln!(
                "could not open repository \"{}\" as a repair source: {error}",
                config.name
            ),
        }
    }
    Ok(sources)
}

fn print(result: &RepositoryVerification) -> Result<(), Failure> {
    let verified = &result.verified;
    output::line(format!(
        "repository {}: read {} of {} objects, {} of {}; {} backups intact with {} tablespaces, {} pages \
         with valid checksums",
        result.repository,
        verified.objects,
        verified.all_objects,
        bytes(verified.stored_bytes),
        bytes(verified.all_stored_bytes),
        verified.backups,
        verified.tablespaces,
        verified.pages
    ))?;
    for finding in &verified.findings {
        let repaired = finding
            .mended_from
            .as_ref()
            .map(|from| match finding.wrong {
                DefectKind::Unencrypted => "; now ENCRYPTED".to_owned(),
                _ => format!("; REPAIRED from {from}"),
            })
            .unwrap_or_default();
        output::line(format!(
            "  {}: {}: {}{repaired}",
            finding.wrong, finding.key, finding.why
        ))?;
    }
    Ok(())
}
