//! Determines what the backups can restore, and their problems.
//!
//! The primary's agent periodically lists the contents of the repositories, and includes that *listing* in its
//! `ArchiveReport`. A new primary has no listing at first, so the former primary's is *inherited* for a while.
//! `holder_report` is the current primary's latest report.

use super::{Evidence, Problem, Severity};
use agent_core::catalog::problem;
use agent_core::cluster::{JobKind, JobOutcome};
use agent_core::schedule::Schedule;
use agent_core::time::WallTime;
use agent_core::view::{ArchiveReport, Recoverable};

const DAY_MS: u64 = 86_400_000;
/// How long a former primary's listing stands in for that of the new one. A primary lists at least every ten minutes.
const INHERITED_LISTING_S: u64 = 900;

/// What the backups can restore. Only the primary's agent lists them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Backups {
    Unknown,
    /// There is no repository, or no complete and reliable backup in it.
    None,
    Current(Recoverable),
    /// What a silent or former primary has found at that time.
    Outdated(Recoverable, WallTime),
}

impl Backups {
    #[must_use]
    pub fn recoverable(&self) -> Option<&Recoverable> {
        match self {
            Backups::Current(period) | Backups::Outdated(period, _) => Some(period),
            Backups::Unknown | Backups::None => None,
        }
    }

    /// Returns the time of an outdated listing.
    #[must_use]
    pub fn as_of(&self) -> Option<WallTime> {
        let Backups::Outdated(_, at) = self else {
            return None;
        };
        Some(*at)
    }
}

/// Only a listing of the repositories counts the missing segments.
fn has_listing(archive: &ArchiveReport) -> bool {
    archive.missing_segments.is_some()
}

/// Returns the primary's report, once it has listed the repositories.
fn primary_listing<'a>(evidence: &Evidence<'a>) -> Option<&'a ArchiveReport> {
    let archive = evidence.holder_report()?.archive.as_ref();
    archive.filter(|archive| has_listing(archive))
}

/// Returns the newest listing of any node, if it is recent and the primary has not finished or failed one of its own.
fn inherited_listing<'a>(evidence: &Evidence<'a>) -> Option<&'a ArchiveReport> {
    let own = evidence.holder_report()?.archive.as_ref()?;
    let listings = evidence.reports.values().filter_map(|(report_age, report)| {
        let archive = report.archive.as_ref()?;
        Some((report_age.as_secs() + archive.listing_age_s?, archive))
    });
    let (age_s, newest) = listings.min_by_key(|(age_s, _)| *age_s)?;
    let primary_has_tried = has_listing(own) || own.search_failed;
    (!primary_has_tried && age_s < INHERITED_LISTING_S).then_some(newest)
}

/// Returns what the backups can restore, from the primary's listing or else from the latest one of any node.
pub(super) fn known(evidence: &Evidence<'_>) -> Backups {
    if let Some(archive) = primary_listing(evidence) {
        return archive
            .recoverable
            .clone()
            .map_or(Backups::None, Backups::Current);
    }
    let reports = evidence.reports.values();
    let archives = reports.filter_map(|(_, report)| report.archive.as_ref());
    let Some(latest) = archives.max_by_key(|archive| archive.listed_at) else {
        return match evidence.state.repositories.is_empty() {
            true => Backups::None,
            false => Backups::Unknown,
        };
    };
    match (&latest.recoverable, latest.listed_at) {
        (Some(period), Some(at)) => Backups::Outdated(period.clone(), at),
        _ => Backups::Unknown,
    }
}

/// Returns the problems of the repositories, of the scheduled jobs, and of the data comparisons.
pub(super) fn problems(evidence: &Evidence<'_>) -> Vec<Problem> {
    let mut problems = of_primary_report(evidence);
    for (kind, entry) in [
        (JobKind::Backup, problem::BACKUP_FAILED),
        (JobKind::Dump, problem::DUMP_FAILED),
        (JobKind::Expire, problem::EXPIRATION_FAILED),
        (JobKind::Drill, problem::DRILL_FAILED),
        (JobKind::Verify, problem::VERIFICATION_FAILED),
    ] {
        let mut cause = last_failure(evidence, kind);
        if kind == JobKind::Verify {
            cause = cause.or(known_damage(evidence));
        }
        problems.extend(cause.map(|cause| Problem::new(entry).with_cause(cause)));
    }
    problems.extend(differing_data(evidence));
    problems
}

/// Returns the problems in the primary's listing, or reports that there is no listing.
fn of_primary_report(evidence: &Evidence<'_>) -> Vec<Problem> {
    let mut problems = Vec::new();
    let primary = evidence
        .holder_report()
        .filter(|_| !evidence.state.is_standby_cluster());
    let Some(archive) = primary.and_then(|report| report.archive.as_ref()) else {
        return problems;
    };
    let inherited = inherited_listing(evidence);
    let listing = inherited.unwrap_or(archive);
    // The last listing's problems remain while the next one fails.
    if has_listing(listing) || listing.listed_at.is_some() {
        problems.extend(of_repositories(evidence, listing));
    }
    let lacks_listing = inherited.is_none() && !has_listing(archive);
    // A repository error explains a missing listing, and is reported as a problem of the node.
    if lacks_listing && archive.repository_errors.is_empty() {
        problems.push(Problem::new(problem::BACKUPS_UNKNOWN).with_severity(Severity::Unknown));
    }
    if archive.withholds_secrets {
        problems.push(Problem::new(problem::REPOSITORY_KEY_OUTDATED));
    }
    problems
}

/// Returns the message of the last job of this kind, if its outcome is a problem.
fn last_failure<'a>(evidence: &Evidence<'a>, kind: JobKind) -> Option<&'a String> {
    let state = evidence.state;
    // A skipped run says nothing about an earlier failure.
    let mut records = state.jobs.records.iter();
    let last = records.rfind(|it| it.kind == kind && it.outcome != JobOutcome::Skipped)?;
    // Without a schedule, no later run could clear a failure.
    let is_repeated = kind == JobKind::Backup || !kind.schedule(&state.settings).is_empty();
    // `Alarm` means that the job completed, but found a problem.
    let is_problem = last.outcome == JobOutcome::Alarm || (last.outcome != JobOutcome::Done && is_repeated);
    is_problem.then_some(&last.text)
}

fn known_damage<'a>(evidence: &Evidence<'a>) -> Option<&'a String> {
    let own = evidence.holder_report()?.archive.as_ref();
    inherited_listing(evidence).or(own)?.damaged_objects.as_ref()
}

fn of_repositories(evidence: &Evidence<'_>, archive: &ArchiveReport) -> Vec<Problem> {
    let mut problems = Vec::new();
    // Unlike `missing_segments`, `had_gaps` outlasts a change of primary.
    if archive.missing_segments.is_some_and(|count| count > 0) || archive.had_gaps {
        problems.push(Problem::new(problem::ARCHIVE_GAPS));
    }
    if is_overdue(evidence, archive) == Some(true) {
        problems.push(Problem::new(problem::BACKUP_OLD));
    }
    if archive.recoverable.is_none() {
        problems.push(match &archive.unreadable_backups {
            Some(cause) => Problem::new(problem::NO_BACKUP).with_cause(cause),
            None => Problem::new(problem::NO_BACKUP),
        });
    }
    if let Some(cause) = &archive.unreliable_backup {
        let problem = Problem::new(problem::BACKUP_UNRELIABLE).with_cause(cause);
        problems.push(problem.with_remedy(unreliable_backup_remedy(evidence, archive)));
    }
    for (node, member) in &evidence.state.members {
        let damage = archive.damaged_nodes.get(&member.name);
        problems.extend(damage.map(|it| evidence.problem(*node, problem::DATA_DAMAGED).with_cause(it)));
    }
    problems
}

/// Names a node with intact data. Without a node, the backup would come from the same standby again.
fn unreliable_backup_remedy(evidence: &Evidence<'_>, archive: &ArchiveReport) -> String {
    let state = evidence.state;
    let data_nodes = state.data_members().map(|(node, _)| node);
    let mut primary_first = state.holder.into_iter().chain(data_nodes);
    let intact = primary_first.find(|node| !archive.damaged_nodes.contains_key(&state.name_of(*node)));
    problem::BACKUP_UNRELIABLE.hint(&evidence.names(intact.or(state.holder)))
}

/// Returns whether the newest backup was two days old at the time of the listing. With a schedule, the next one must
/// also be a day late. `None` without a backup or a listing.
fn is_overdue(evidence: &Evidence<'_>, archive: &ArchiveReport) -> Option<bool> {
    let newest_ms = archive.recoverable.as_ref()?.backups.last()?.0;
    let schedule = Schedule::parse(&evidence.state.settings.backup_schedule)
        .ok()
        .flatten();
    let scheduled_ms = schedule
        .and_then(|it| it.next_after(newest_ms))
        .unwrap_or(newest_ms);
    let due_ms = scheduled_ms.max(newest_ms + DAY_MS);
    Some(archive.listed_at?.0 > due_ms + DAY_MS)
}

/// Reports the backups and standbys that differ from the primary. Only the cause names tables.
fn differing_data(evidence: &Evidence<'_>) -> Vec<Problem> {
    let records = evidence.state.comparisons().map(|(_, record)| record);
    let differing = records.filter(|record| !record.differences.is_empty());
    let problems = differing.map(|record| {
        let problem = match record.standby {
            Some(node) => evidence.problem(node, problem::STANDBY_DIFFERS),
            None => Problem::new(problem::BACKUP_DIFFERS)
                .with_remedy(problem::BACKUP_DIFFERS.hint(&evidence.names(evidence.state.holder))),
        };
        let texts: Vec<&str> = record.differences.iter().map(|it| it.text.as_str()).collect();
        problem.with_cause(texts.join("; "))
    });
    problems.collect()
}
