//! The scheduled jobs that involve only the repositories: retention and sampled verification.
//!
//! An `incarnation` is the part of a repository that belongs to one cluster name and system identifier.

use super::Archive;
use super::error::OpenError;
use agent_core::cluster::JobKind;
use agent_ports::Consensus;
use agent_ports::wall_time::now_ms;
use proto::archive::RecordMaintenanceRequest;
use repository::{
    Error, ExpiryReport, IncarnationKey, Repository, RetentionPolicy, Sample, VerifyReport, expire,
    predecessors, repair, verify,
};
use std::sync::Arc;
use std::time::Duration;
use units::Size;

/// How long a client waits for the listing after its maintenance.
const LISTING_WAIT: Duration = Duration::from_secs(5);

/// The outcome of a scheduled verification, with its summary.
pub(super) enum VerifyOutcome {
    Intact(String),
    /// Some objects are defective, and no repository has an intact copy.
    Damaged(String),
}

/// Why retention or verification failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum MaintenanceError {
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The job failed in at least one repository. `messages` summarizes the work that was done.
    #[error("{}{source}", .messages.iter().flat_map(|message| [message.as_str(), "; "]).collect::<String>())]
    Incomplete {
        messages: Vec<String>,
        source: Box<Error>,
    },
}

/// Records an expiration or verification that `pgctl` has run directly on the repositories, and refreshes the archive
/// report. Ignores the repositories of another cluster.
pub(super) async fn record_manual(
    archive: &Archive,
    consensus: &Arc<dyn Consensus>,
    request: &RecordMaintenanceRequest,
) {
    if !archive
        .incarnation_key()
        .is_ok_and(|own| own.to_string() == request.incarnation)
    {
        return;
    }
    let rows = archive.repository_set.rows();
    let covers_all = rows.iter().all(|row| request.repository_ids.contains(&row.id));
    for kind in [JobKind::Expire, JobKind::Verify] {
        if covers_all && kind.name() == request.succeeded {
            super::scheduled_jobs::supersede_failure(consensus, kind).await;
        }
    }
    // After the timeout, the listing continues in the background.
    let _ = tokio::time::timeout(LISTING_WAIT, archive.searches.repeat()).await;
}

/// Applies every repository's retention policy, and returns a summary.
pub(super) async fn expire_all(archive: Arc<Archive>) -> Result<String, MaintenanceError> {
    let (incarnation, repositories, mut last_error) = usable_repositories(&archive).await?;
    let running_backups = (archive.view)().running_jobs;
    let mut messages = Vec::new();
    for repository in &repositories {
        let config = archive.repository_set.config(repository.name());
        let Some(policy) = config.and_then(|config| config.retention.as_ref()) else {
            messages.push(format!("{}: no retention policy", repository.name()));
            continue;
        };
        let expired =
            expire_repository(repository, &incarnation, policy, &running_backups, &mut messages).await;
        if let Err(error) = expired {
            last_error = Some(error);
        }
    }
    combine_messages(messages, last_error)
}

/// Applies `policy` to `incarnation` and to its predecessors, and adds a summary of each to `messages`.
async fn expire_repository(
    repository: &Repository,
    incarnation: &IncarnationKey,
    policy: &RetentionPolicy,
    running_backups: &[String],
    messages: &mut Vec<String>,
) -> Result<(), Error> {
    let (name, dry_run) = (repository.name(), false);
    let report = expire(
        repository,
        incarnation,
        policy,
        now_ms(),
        running_backups,
        dry_run,
    )
    .await?;
    messages.push(format!("{name}: {}", summarize(&report)));
    for old in predecessors(repository, incarnation).await? {
        let report = expire(repository, &old, policy, now_ms(), &[], dry_run).await?;
        messages.push(format!(
            "{name}, incarnation {}: {}",
            old.incarnation(),
            summarize(&report)
        ));
    }
    Ok(())
}

/// Summarizes an expiry run. The report keeps its released field names: `going` lists the expired backups (`marked_ms`
/// is set if an earlier run marked them), `put_off` the postponed deletions, and `beside` counts other deleted items.
fn summarize(report: &ExpiryReport) -> String {
    let marked = report.going.iter().filter(|it| it.marked_ms.is_none()).count();
    let deleted = &report.deleted;
    let mut text = format!(
        "{marked} marked for deletion; {} backups, {} segments and {} other items deleted, {} freed",
        deleted.backups.len(),
        deleted.segments,
        deleted.beside,
        Size(deleted.stored_bytes)
    );
    if let Some(first) = report.put_off.first() {
        text += &format!(
            "; deletion of {} backups postponed: {}: {}",
            report.put_off.len(),
            first.backup,
            first.why
        );
    }
    text
}

/// Verifies the next sample of every repository, `percent` of its objects. Repairs a damaged object if another
/// repository has an intact copy.
pub(super) async fn verify_sample(
    archive: Arc<Archive>,
    percent: u32,
) -> Result<VerifyOutcome, MaintenanceError> {
    let (incarnation, repositories, mut last_error) = usable_repositories(&archive).await?;
    let (mut messages, mut has_damage) = (Vec::new(), false);
    for repository in &repositories {
        match verify_and_repair(repository, &incarnation, &repositories, percent).await {
            Ok(verified) => {
                has_damage |= !unrepaired_keys(&verified).is_empty();
                messages.push(format!(
                    "{}: {}",
                    repository.name(),
                    summarize_verification(&verified)
                ));
            }
            Err(error) => last_error = Some(error),
        }
    }
    if has_damage {
        // An error from one repository must not hide damage in another.
        messages.extend(last_error.map(|error| error.to_string()));
        return Ok(VerifyOutcome::Damaged(messages.join("; ")));
    }
    combine_messages(messages, last_error).map(VerifyOutcome::Intact)
}

/// Returns the defective objects that were not repaired, except WAL that is still to be archived.
fn unrepaired_keys(verified: &VerifyReport) -> Vec<&str> {
    verified
        .findings
        .iter()
        .filter(|finding| finding.mended_from.is_none() && !verified.awaited.contains(&finding.key))
        .map(|finding| finding.key.as_str())
        .collect()
}

fn summarize_verification(verified: &VerifyReport) -> String {
    let mut text = format!("{} objects read", verified.objects);
    let repaired = verified
        .findings
        .iter()
        .filter(|it| it.mended_from.is_some())
        .count();
    if repaired > 0 {
        text += &format!(", {repaired} repaired");
    }
    let unrepaired = unrepaired_keys(verified);
    if let Some(first) = unrepaired.first() {
        text += &format!(
            ", {} failed verification (first: {first}); see \"pgctl backup verify\"",
            unrepaired.len()
        );
    }
    if !verified.awaited.is_empty() {
        text += &format!(
            ", {} segments of a backup are not archived yet",
            verified.awaited.len()
        );
    }
    if let Some(newest) = verified.warnings.last() {
        text += &format!(", warning: {newest}");
    }
    text
}

/// Joins the messages, or returns them with the error if there was one.
fn combine_messages(messages: Vec<String>, last_error: Option<Error>) -> Result<String, MaintenanceError> {
    match last_error {
        None => Ok(messages.join("; ")),
        Some(error) => Err(MaintenanceError::Incomplete {
            messages,
            source: Box::new(error),
        }),
    }
}

async fn verify_and_repair(
    repository: &Repository,
    incarnation: &IncarnationKey,
    all: &[Repository],
    percent: u32,
) -> Result<VerifyReport, Error> {
    let round = repository::next_round(repository, incarnation).await?;
    let fraction = f64::from(percent) / 100.0;
    let sample = (percent < 100).then_some(Sample { fraction, round });
    let mut verified = verify(repository, incarnation, sample, None, |_, _| {}).await?;
    for finding in &verified.findings {
        tracing::error!(
            repository = repository.name(),
            key = finding.key,
            wrong = %finding.wrong,
            why = finding.why,
            "repository object failed verification"
        );
    }
    if !verified.findings.is_empty()
        && let Err(error) = repair(repository, incarnation, all, &mut verified.findings).await
    {
        tracing::warn!(%error, "could not repair the repository");
    }
    if let Err(error) = repository::record_damage(repository, incarnation, &verified).await {
        tracing::warn!(%error, "could not record which backups are damaged");
    }
    if sample.is_some()
        && let Err(error) = repository::finish_round(repository, incarnation, round).await
    {
        // The next run would read the same sample. Damage is the more important result.
        if verified.findings.is_empty() {
            return Err(error);
        }
        tracing::warn!(%error, "could not record which sample was verified");
    }
    Ok(verified)
}

/// Returns the usable repositories, and the error of an unusable one, if any.
async fn usable_repositories(
    archive: &Archive,
) -> Result<(IncarnationKey, Vec<Repository>, Option<Error>), OpenError> {
    let incarnation = archive.incarnation_key()?;
    let (usable, last_error) = archive.repository_set.usable_for_job(&incarnation).await;
    let repositories = usable.into_iter().map(|opened| opened.plain).collect();
    Ok((incarnation, repositories, last_error))
}
