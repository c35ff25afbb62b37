//! Plans a restore: chooses the repository, the backup, the timeline and the WAL that reach the recovery target.
//!
//! `plan_restore` has the running cluster archive its current WAL if the target needs that, plans in each repository,
//! and takes the best plan. An *incarnation* is the archive of one cluster name and system identifier. A backup is
//! *unreliable* if it is known that it may restore wrong rows.

use super::current_wal::{self, CurrentWal};
use super::incarnation::{self, Sources};
use super::request::Target;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::bytes;
use crate::repositories::{OpenedRepository, repository_failure};
use crate::wall_time::utc;
use pg_formats::{Lsn, TimelineId};
use repository::{
    BackupMetadata, Chains, Inventory, PlanError, RecoveryTarget, RestoreEstimate, RestorePlan,
    RestoreRequest, Segment, Tablespace, inventory, inventory_from, last_record_in, latest_drill_speed,
    restored_sizes,
};

/// A restore plan, with the backup and the archived WAL that it uses.
pub(super) struct PreparedPlan {
    pub plan: RestorePlan,
    /// The repository to restore from.
    pub opened: OpenedRepository,
    /// Whether that was chosen among several.
    names_repository: bool,
    warnings: Vec<String>,
    /// The backup to restore.
    pub entry: BackupMetadata,
    /// The listing of the archived WAL from which the plan was made.
    pub wal_inventory: Inventory,
    /// The minimum size of the restored data directory.
    pub data_dir_bytes: u64,
    /// The backup's tablespaces, with their minimum sizes.
    pub tablespaces: Vec<Tablespace>,
    /// The estimated cost of the restore.
    pub forecast: RestoreEstimate,
    /// What the restore may lack, if WAL that is not archived could change its result.
    pub lacks: Option<String>,
}

impl PreparedPlan {
    /// Reads the WAL to replay.
    pub(super) async fn replay_needs(&self) -> Result<repository::ReplayNeeds, Failure> {
        let needs = repository::replay_needs(
            &self.opened.repository,
            &self.opened.incarnation_key,
            &self.wal_inventory,
            (&self.plan, &self.entry),
            |segment| show_status_line(&format!("checking WAL segment {segment}")),
        )
        .await;
        show_status_line("");
        needs.map_err(|error| Failure::Refused {
            id: "no-plan".to_owned(),
            message: error.to_string(),
            hint: "Nothing was changed. Run `pgctl backup verify --repair`, or choose another repository or target.".to_owned(),
        })
    }

    pub(super) async fn check_pause(&self) -> Result<(), Failure> {
        let (repository, incarnation) = (&self.opened.repository, &self.opened.incarnation_key);
        let checked = repository::check_pause(
            repository,
            incarnation,
            &self.wal_inventory,
            (&self.plan, &self.entry),
        );
        checked.await.map_err(|error| Failure::Refused {
            id: "no-plan".to_owned(),
            message: error.to_string(),
            hint: "Nothing was changed.".to_owned(),
        })
    }

    /// Formats the plan for the user. `holes` are gaps in the WAL archive, and `reach` is the last segment before any gap.
    pub(super) fn describe(&self) -> Vec<String> {
        let (plan, entry) = (&self.plan, &self.entry);
        let time = |ms: i64| utc(u64::try_from(ms).unwrap_or(0));
        let mut lines = vec![
            format!(
                "backup    {} of {}, ended {}, {}",
                entry.id,
                entry.node,
                time(entry.ended_ms),
                bytes(entry.bytes)
            ),
            format!("timeline  {}", plan.describe_timeline(&self.wal_inventory)),
            format!("WAL       {} segments, up to {}", plan.segments, plan.reach),
        ];
        if let Some(micros) = plan.last_commit_us {
            lines.push(format!(
                "          archived until {}",
                repository::show_time_exactly(micros)
            ));
        }
        if self.names_repository {
            lines.push(format!("from      repository {}", self.opened.config.name));
        }
        lines.extend(self.lacks.iter().map(|lacks| format!("LACKS     {lacks}")));
        lines.extend(plan.warnings().map(|warning| format!("WARNING   {warning}")));
        lines.extend(plan.holes.iter().map(|gap| {
            format!(
                "MISSING   {} to {} ({} segments): recovery cannot cross this gap",
                gap.first, gap.last, gap.segments
            )
        }));
        lines
    }
}

/// Fails unless a recovery whose replayed WAL ends at `end` has stopped where `plan` says.
pub(super) fn check_reached(plan: &RestorePlan, end: Lsn) -> Result<(), Failure> {
    match plan.stop.filter(|stop| stop.compare(end).is_ne()) {
        None => Ok(()),
        Some(stop) => Err(Failure::local(format!(
            "recovery ended at {end}, but its target is the WAL record at {}",
            stop.last_record
        ))),
    }
}

/// Why there is no plan.
struct NoPlan {
    failure: Failure,
    /// Whether the target may be in WAL that is not archived yet.
    may_be_recent: bool,
    /// Whether the target occurs in several histories, which a repository that is behind may not know.
    is_ambiguous: bool,
}

impl From<Failure> for NoPlan {
    fn from(failure: Failure) -> NoPlan {
        NoPlan {
            failure,
            may_be_recent: false,
            is_ambiguous: false,
        }
    }
}

/// Chooses the repository, backup, timeline and WAL that reach the recovery target. If the target needs it, the cluster that
/// `agents` reaches archives its current WAL.
pub(super) async fn plan_restore(
    target: &Target,
    sources: &Sources,
    agents: Option<&Globals>,
) -> Result<PreparedPlan, Failure> {
    let opened = &sources.first;
    let archive_current_wal = async || match agents {
        Some(globals) => current_wal::archive_for(globals, &opened.incarnation_key, &target.point).await,
        None => CurrentWal::Unknown,
    };
    let (planned, current) = if needs_archiving_first(&target.point) {
        let current = archive_current_wal().await;
        (plan_from_best(target, sources).await, Some(current))
    } else {
        let mut planned = plan_from_best(target, sources).await;
        // The target may be in the current WAL, so plan again once the primary has been asked to archive that.
        if planned.as_ref().is_err_and(|it| it.may_be_recent) {
            let has_responded = !matches!(archive_current_wal().await, CurrentWal::Unknown);
            if has_responded {
                planned = plan_from_best(target, sources).await;
            }
        }
        (planned, None)
    };
    match planned {
        Ok(mut planned) => {
            if let Some(current) = &current {
                planned.lacks = describe_lacking(target, &planned, current);
            }
            Ok(planned)
        }
        Err(no_plan) => Err(with_alternatives(no_plan.failure, opened).await),
    }
}

/// Returns whether planning could succeed with a wrong result unless the current WAL is archived: the archive always
/// has an end, and may have an older restore point of the same name.
fn needs_archiving_first(point: &RecoveryTarget) -> bool {
    match point {
        RecoveryTarget::Latest | RecoveryTarget::Name(_) | RecoveryTarget::Xid(_) => true,
        RecoveryTarget::Immediate | RecoveryTarget::Time(_) | RecoveryTarget::Lsn(_) => false,
    }
}

/// Describes what the restore may lack, if WAL that is not archived could change its result.
fn describe_lacking(target: &Target, planned: &PreparedPlan, current: &CurrentWal) -> Option<String> {
    let commits = current.lacking_from(&planned.plan, planned.wal_inventory.segment_bytes)?;
    match target.point {
        RecoveryTarget::Latest => Some(commits),
        RecoveryTarget::Name(_) if target.backup.is_none() && !current.is_archived() => Some(format!(
            "a later restore point of this name, if there is one among {commits}"
        )),
        _ => None,
    }
}

/// Adds the cluster's other incarnations to the hint of a refusal.
async fn with_alternatives(mut failure: Failure, opened: &OpenedRepository) -> Failure {
    if let Failure::Refused { hint, .. } = &mut failure
        && let Some(alternatives) = incarnation::alternatives(opened).await
    {
        *hint = format!("{hint} {alternatives}");
    }
    failure
}

/// Plans in every repository, and chooses the one with the latest history.
async fn plan_from_best(target: &Target, sources: &Sources) -> Result<PreparedPlan, NoPlan> {
    let (mut plans, mut failures) = (Vec::new(), Vec::new());
    for opened in sources.iter() {
        match Box::pin(plan_from_archive(target, opened)).await {
            Ok(planned) => plans.push(planned),
            Err(no_plan) if no_plan.is_ambiguous => return Err(no_plan),
            Err(no_plan) => failures.push((&opened.config.name, no_plan)),
        }
    }
    // `max_by_key` returns the last of equal plans, so reverse them to prefer the first repository.
    let best = plans
        .into_iter()
        .rev()
        .max_by_key(|it| it.plan.recency(&it.wal_inventory));
    let Some(mut best) = best else {
        // Prefer a failure that archiving the current WAL could fix, because the caller then tries that.
        let recent = failures.iter().position(|(_, it)| it.may_be_recent);
        let (_, no_plan) = failures.remove(recent.unwrap_or(0));
        return Err(no_plan);
    };
    for (name, no_plan) in failures {
        incarnation::warn_unused(name, &no_plan.failure.message());
    }
    best.warnings
        .iter()
        .for_each(|warning| eprintln!("warning: {warning}"));
    best.names_repository = !sources.others.is_empty();
    Ok(best)
}

async fn plan_from_archive(target: &Target, opened: &OpenedRepository) -> Result<PreparedPlan, NoPlan> {
    let backups = opened.backups().await?;
    // Try with only the WAL since the most likely backup, which is usually enough. List all WAL only if that fails.
    if let Some(likely_backup) = likely_backup(target, &backups)
        && let Ok(wal_inventory) =
            inventory_from(&opened.repository, &opened.incarnation_key, likely_backup).await
        && let Ok(planned) = plan_from_inventory(target, opened, &backups, wal_inventory).await
        && planned.entry.id == likely_backup.id
    {
        return Ok(planned);
    }
    let wal_inventory = inventory(&opened.repository, &opened.incarnation_key)
        .await
        .map_err(repository_failure)?;
    plan_from_inventory(target, opened, &backups, wal_inventory).await
}

/// Returns the backup that the plan probably uses, unless planning needs the WAL before that backup too.
fn likely_backup<'a>(target: &Target, backups: &'a [BackupMetadata]) -> Option<&'a BackupMetadata> {
    let backup = backups
        .iter()
        .rfind(|entry| match (&target.backup, &target.point) {
            // The search for these may need the WAL before a named backup.
            (_, RecoveryTarget::Xid(_) | RecoveryTarget::Name(_)) => false,
            (Some(id), _) => entry.id == *id,
            (None, RecoveryTarget::Latest | RecoveryTarget::Immediate) => true,
            (None, RecoveryTarget::Time(micros)) => entry.ended_ms <= micros / 1_000,
            (None, RecoveryTarget::Lsn(lsn)) => entry.stop <= *lsn,
        })?;
    // The commits of a new primary whose clock is behind overlap with those of its predecessor.
    if matches!(target.point, RecoveryTarget::Time(_)) && is_first_of_timeline(backup, backups) {
        return None;
    }
    repository::unreliable(backups, &backup.id)
        .is_none()
        .then_some(backup)
}

fn is_first_of_timeline(backup: &BackupMetadata, backups: &[BackupMetadata]) -> bool {
    let earlier = backups.iter().rfind(|it| it.stop <= backup.start);
    earlier.is_some_and(|it| it.timeline != backup.timeline)
}

/// Names the latest target before a gap. An operator cannot derive it, because a target must be followed by a record.
async fn gap_hint(opened: &OpenedRepository, wal_inventory: &Inventory, error: &PlanError) -> Option<String> {
    let PlanError::Gap { reach, .. } = error else {
        return None;
    };
    let (repository, incarnation) = (&opened.repository, &opened.incarnation_key);
    let last = last_record_in(
        repository,
        incarnation,
        Segment::parse(reach)?,
        wal_inventory.segment_bytes,
    );
    let lsn = last.await.ok()??;
    Some(format!(
        "If `pgctl wal status` shows waiting WAL, let the primary archive it. If another repository has the missing WAL, \
         restore from that one. To recover up to the gap and lose all later commits, use --to-lsn {lsn} as the target."
    ))
}

/// Searches the WAL in `wal_inventory` for the target, and chooses the backup and timeline that reach it.
async fn search_for_target(
    target: &Target,
    opened: &OpenedRepository,
    backups: &[BackupMetadata],
    wal_inventory: &Inventory,
) -> Result<RestorePlan, NoPlan> {
    let request = RestoreRequest {
        target: &target.point,
        exclusive: target.exclusive,
        backup: target.backup.as_deref(),
        timeline: target.timeline.map(TimelineId),
    };
    let (repository, incarnation) = (&opened.repository, &opened.incarnation_key);
    let progress =
        |segment: &str| show_status_line(&format!("searching for the recovery target in {segment}"));
    let plan = repository::plan_restore(
        repository,
        incarnation,
        backups,
        wal_inventory,
        &request,
        progress,
    )
    .await;
    show_status_line("");
    let why = match plan {
        Ok(plan) => return Ok(plan),
        Err(why) => why,
    };
    let hint = gap_hint(opened, wal_inventory, &why).await;
    Err(NoPlan {
        failure: Failure::Refused {
            id: "no-plan".to_owned(),
            message: why.to_string(),
            hint: hint.unwrap_or_else(|| why.hint().to_owned()),
        },
        may_be_recent: why.may_be_recent(),
        is_ambiguous: why.is_ambiguous(),
    })
}

/// Plans the restore from `backups` and the WAL in `wal_inventory`, and estimates its size and duration.
async fn plan_from_inventory(
    target: &Target,
    opened: &OpenedRepository,
    backups: &[BackupMetadata],
    wal_inventory: Inventory,
) -> Result<PreparedPlan, NoPlan> {
    let plan = search_for_target(target, opened, backups, &wal_inventory).await?;
    // The chain is the chosen backup, preceded by the backups that it is based on.
    let chains = Chains::new(backups);
    let chain = chains.of(&plan.backup);
    let chain = chain.ok_or_else(|| Failure::local("a backup required by the restore plan is missing"))?;
    let (data_dir_bytes, tablespaces) = restored_sizes(&chain);
    let backup = chain.last().map(|backup| (*backup).clone());
    let backup = backup.ok_or_else(|| Failure::local("restore plan contains no backup"))?;
    let warnings = backup_warnings(target, &plan, &backup, backups, &chains);
    // The time estimate uses the speed of the last restore drill (a test restore). An unreadable report must not
    // prevent the restore.
    let drill_speed = latest_drill_speed(&opened.repository, &opened.incarnation_key)
        .await
        .ok()
        .flatten();
    let total_bytes = data_dir_bytes + tablespaces.iter().map(|it| it.bytes).sum::<u64>();
    let forecast = RestoreEstimate::new(&plan, &backup, total_bytes, &wal_inventory, drill_speed.as_ref());
    Ok(PreparedPlan {
        plan,
        opened: opened.clone(),
        names_repository: false,
        warnings,
        lacks: None,
        entry: backup,
        wal_inventory,
        data_dir_bytes,
        tablespaces,
        forecast,
    })
}

/// Returns the warnings about the `backup` that `plan` has chosen from `backups`.
fn backup_warnings(
    target: &Target,
    plan: &RestorePlan,
    backup: &BackupMetadata,
    backups: &[BackupMetadata],
    chains: &Chains<'_>,
) -> Vec<String> {
    let mut warnings = Vec::from_iter(chains.unreliable(&backup.id).map(|it| it.to_string()));
    // Explain why a newer backup was passed over, unless the user has chosen this one.
    let newer = backups
        .iter()
        .filter(|it| it.ended_ms > backup.ended_ms && target.backup.is_none());
    if let Some(verdict) = newer.rev().find_map(|it| chains.unreliable(&it.id)) {
        warnings.push(format!("using the older backup \"{}\"; {verdict}", backup.id));
    }
    // A recovery that stops at the end of a standby's backup does not make up for that standby's lag.
    if plan.target == RecoveryTarget::Immediate
        && let Some(behind) = backup.behind_bytes.filter(|it| *it > 0)
    {
        let behind = bytes(behind);
        warnings.push(format!(
            "backup \"{}\" was taken {behind} of WAL behind the primary",
            backup.id
        ));
    }
    warnings
}

/// Replaces the status line on a terminal, to show progress during slow phases. An empty `text` clears the line.
fn show_status_line(text: &str) {
    if std::io::IsTerminal::is_terminal(&std::io::stderr()) {
        eprint!("\r\x1b[K{text}");
    }
}
