//! Determines what the backups can restore, and their problems.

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

/// Returns the primary's report, once it has listed the repositories.
fn listed<'a>(evidence: &Evidence<'a>) -> Option<&'a ArchiveReport> {
    let archive = evidence.holder_report()?.archive.as_ref();
    archive.filter(|archive| archive.missing_segments.is_some())
}

/// Returns the newest listing of any node, if it is recent and the primary has not finished or failed one of its own.
fn inherited<'a>(evidence: &Evidence<'a>) -> Option<&'a ArchiveReport> {
    let own = evidence.holder_report()?.archive.as_ref()?;
    let listings = evidence.reports.values().filter_map(|(report_age, report)| {
        let archive = report.archive.as_ref()?;
        Some((report_age.as_secs() + archive.listing_age_s?, archive))
    });
    let (age_s, newest) = listings.min_by_key(|(age_s, _)| *age_s)?;
    (own.missing_segments.is_none() && !own.search_failed && age_s < INHERITED_LISTING_S).then_some(newest)
}

pub(super) fn known(evidence: &Evidence<'_>) -> Backups {
    if let Some(archive) = listed(evidence) {
        return archive
            .recoverable
            .clone()
            .map_or(Backups::None, Backups::Current);
    }
    let reports = evidence.reports.values();
    let archives = Vec::from_iter(reports.filter_map(|(_, report)| report.archive.as_ref()));
    let latest = archives.iter().max_by_key(|archive| archive.listed_at);
    match latest.map(|it| it.recoverable.clone().zip(it.listed_at)) {
        Some(Some((period, at))) => Backups::Outdated(period, at),
        None if evidence.state.repositories.is_empty() => Backups::None,
        _ => Backups::Unknown,
    }
}

pub(super) fn problems(evidence: &Evidence<'_>) -> Vec<Problem> {
    let state = evidence.state;
    let mut problems = Vec::new();
    let primary = evidence.holder_report().filter(|_| !state.is_standby_cluster());
    if let Some(archive) = primary.and_then(|report| report.archive.as_ref()) {
        // The last listing's problems remain while the next one fails.
        let inherited = inherited(evidence);
        let listing = inherited.unwrap_or(archive);
        if listing.missing_segments.is_some() || listing.listed_at.is_some() {
            problems = of_repositories(evidence, listing);
        }
        if inherited.is_none() && archive.missing_segments.is_none() && archive.repository_errors.is_empty() {
            problems.push(Problem::new(problem::BACKUPS_UNKNOWN).with_severity(Severity::Unknown));
        }
        problems.extend(
            archive
                .withholds_secrets
                .then(|| Problem::new(problem::REPOSITORY_KEY_OUTDATED)),
        );
    }
    for (kind, entry) in [
        (JobKind::Backup, problem::BACKUP_FAILED),
        (JobKind::Dump, problem::DUMP_FAILED),
        (JobKind::Expire, problem::EXPIRATION_FAILED),
        (JobKind::Drill, problem::DRILL_FAILED),
        (JobKind::Verify, problem::VERIFICATION_FAILED),
    ] {
        // A skipped run says nothing about an earlier failure. Without a schedule, no later run could clear it.
        let mut records = state.jobs.records.iter();
        let last = records.rfind(|it| it.kind == kind && it.outcome != JobOutcome::Skipped);
        let is_repeated = kind == JobKind::Backup || !kind.schedule(&state.settings).is_empty();
        let failed = last
            .filter(|it| it.outcome == JobOutcome::Alarm || (it.outcome != JobOutcome::Done && is_repeated));
        let known_damage = known_damage(evidence).filter(|_| kind == JobKind::Verify);
        let cause = failed.map(|it| &it.text).or(known_damage);
        problems.extend(cause.map(|cause| Problem::new(entry).with_cause(cause)));
    }
    problems.extend(differing_data(evidence));
    problems
}

fn known_damage<'a>(evidence: &Evidence<'a>) -> Option<&'a String> {
    let own = evidence.holder_report()?.archive.as_ref();
    inherited(evidence).or(own)?.damaged_objects.as_ref()
}

fn of_repositories(evidence: &Evidence<'_>, archive: &ArchiveReport) -> Vec<Problem> {
    let found = [
        (
            archive.missing_segments > Some(0) || archive.had_gaps,
            problem::ARCHIVE_GAPS,
        ),
        (is_overdue(evidence, archive) == Some(true), problem::BACKUP_OLD),
    ];
    let mut problems = Vec::from_iter(found.iter().filter(|it| it.0).map(|it| Problem::new(it.1)));
    if archive.recoverable.is_none() {
        problems.push(match &archive.unreadable_backups {
            Some(cause) => Problem::new(problem::NO_BACKUP).with_cause(cause),
            None => Problem::new(problem::NO_BACKUP),
        });
    }
    if let Some(cause) = &archive.unreliable_backup {
        // Without a node, the backup would come from the same standby again.
        let state = evidence.state;
        let mut nodes = state
            .holder
            .into_iter()
            .chain(state.data_members().map(|(node, _)| node));
        let intact = nodes.find(|node| !archive.damaged_nodes.contains_key(&state.name_of(*node)));
        let remedy = problem::BACKUP_UNRELIABLE.hint(&evidence.names(intact.or(state.holder)));
        problems.push(
            Problem::new(problem::BACKUP_UNRELIABLE)
                .with_cause(cause)
                .with_remedy(remedy),
        );
    }
    for (node, member) in &evidence.state.members {
        let damage = archive.damaged_nodes.get(&member.name);
        problems.extend(damage.map(|it| evidence.problem(*node, problem::DATA_DAMAGED).with_cause(it)));
    }
    problems
}

/// Returns whether the newest backup is two days old. With a schedule, the next one must also be a day late.
fn is_overdue(evidence: &Evidence<'_>, archive: &ArchiveReport) -> Option<bool> {
    let newest = archive.recoverable.as_ref()?.backups.last()?.0;
    let schedule = Schedule::parse(&evidence.state.settings.backup_schedule)
        .ok()
        .flatten();
    let due = schedule.and_then(|it| it.next_after(newest)).unwrap_or(newest);
    Some(archive.listed_at?.0 > (newest + DAY_MS).max(due) + DAY_MS)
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
