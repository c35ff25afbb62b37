//! Plans a restore from the contents of the repository.

use super::current_wal::{self, CurrentWal};
use super::incarnation;
use super::request::Target;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::bytes;
use crate::repositories::{OpenedRepository, repository_failure};
use crate::wall_time::utc;
use pg_formats::TimelineId;
use repository::{
    Ambiguous, BackupMetadata, Inventory, PlanError, RecoveryTarget, RestoreEstimate, RestorePlan,
    RestoreRequest, Segment, Tablespace, chain, check_commit_after_target, check_unfinished_drop, inventory,
    inventory_from, last_record_in, latest_drill_speed, plan_with_wal_search, restored_sizes,
};

/// A restore plan, with the backup and the archived WAL that it uses.
pub(super) struct PreparedPlan {
    pub plan: RestorePlan,
    /// Whether recovery stops just before the target.
    pub exclusive: bool,
    /// The backup to restore.
    pub entry: BackupMetadata,
    /// The listing of the archived WAL from which the plan was made.
    pub wal_inventory: Inventory,
    /// The minimum sizes in bytes: `.0` is that of the data directory, and `.1` has that of each tablespace.
    pub sizes: (u64, Vec<Tablespace>),
    /// The estimated cost of the restore.
    pub forecast: RestoreEstimate,
    /// Without a target, the cluster's commits that the restore may lack.
    pub lacks: Option<String>,
}

impl PreparedPlan {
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
        if let Some(ms) = plan.reach_ms {
            lines.push(format!("          archived until {}", time(ms)));
        }
        lines.extend(self.lacks.iter().map(|lacks| format!("LACKS     {lacks}")));
        lines.extend(plan.timeline_note.iter().map(|note| format!("WARNING   {note}")));
        lines.extend(plan.holes.iter().map(|gap| {
            format!(
                "MISSING   {} to {} ({} segments): recovery cannot cross this gap",
                gap.first, gap.last, gap.segments
            )
        }));
        lines
    }
}

/// Why there is no plan.
struct NoPlan {
    failure: Failure,
    /// Whether the target may be in WAL that is not archived yet.
    may_be_recent: bool,
}

impl From<Failure> for NoPlan {
    fn from(failure: Failure) -> NoPlan {
        NoPlan {
            failure,
            may_be_recent: false,
        }
    }
}

/// Chooses the backup, timeline and WAL that reach the recovery target. If the target needs it, the cluster that
/// `agents` reaches archives its current WAL.
pub(super) async fn plan_restore(
    target: &Target,
    opened: &OpenedRepository,
    agents: Option<&Globals>,
) -> Result<PreparedPlan, Failure> {
    let archive_current_wal = async || match agents {
        Some(globals) => current_wal::archive_for(globals, &opened.incarnation_key, &target.point).await,
        None => CurrentWal::Unknown,
    };
    // A plan would not show that these need it: the archive always has an end, and may have an older restore point of
    // the same name.
    let current = match target.point {
        RecoveryTarget::Latest | RecoveryTarget::Name(_) | RecoveryTarget::Xid(_) => {
            Some(archive_current_wal().await)
        }
        RecoveryTarget::Immediate | RecoveryTarget::Time(_) | RecoveryTarget::Lsn(_) => None,
    };
    let mut planned = plan_from_archive(target, opened).await;
    if current.is_none()
        && planned.as_ref().is_err_and(|it| it.may_be_recent)
        && !matches!(archive_current_wal().await, CurrentWal::Unknown)
    {
        planned = plan_from_archive(target, opened).await;
    }
    let mut planned = planned.map_err(|no_plan| no_plan.failure);
    if let (Ok(planned), Some(current), RecoveryTarget::Latest) = (&mut planned, current, &target.point) {
        planned.lacks = current.lacking_from(&planned.plan, planned.wal_inventory.segment_bytes);
    }
    if let Err(Failure::Refused { hint, .. }) = &mut planned
        && let Some(alternatives) = incarnation::alternatives(opened).await
    {
        *hint = format!("{hint} {alternatives}");
    }
    planned
}

async fn plan_from_archive(target: &Target, opened: &OpenedRepository) -> Result<PreparedPlan, NoPlan> {
    let backups = opened.backups().await?;
    // Try with only the WAL since the most likely backup, which is usually enough. List all WAL only if that fails.
    let likely_backup = backups
        .iter()
        .rfind(|entry| match (&target.backup, &target.point) {
            // The search for these may need the WAL before a named backup.
            (_, RecoveryTarget::Xid(_) | RecoveryTarget::Name(_)) => false,
            (Some(id), _) => entry.id == *id,
            (None, RecoveryTarget::Latest | RecoveryTarget::Immediate) => true,
            (None, RecoveryTarget::Time(micros)) => entry.ended_ms <= micros / 1_000,
            (None, RecoveryTarget::Lsn(lsn)) => entry.stop <= *lsn,
        });
    if let Some(likely_backup) = likely_backup.filter(|it| repository::unreliable(&backups, &it.id).is_none())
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

/// Plans the restore from `backups` and the WAL in `wal_inventory`, and estimates its size and duration.
async fn plan_from_inventory(
    target: &Target,
    opened: &OpenedRepository,
    backups: &[BackupMetadata],
    wal_inventory: Inventory,
) -> Result<PreparedPlan, NoPlan> {
    let timeline = target.timeline.map(TimelineId);
    let no_plan = |message: String, hint: &str| Failure::Refused {
        id: "no-plan".to_owned(),
        message,
        hint: hint.to_owned(),
    };
    let plan_request = RestoreRequest {
        target: &target.point,
        backup: target.backup.as_deref(),
        timeline,
    };
    let (repository, incarnation) = (&opened.repository, &opened.incarnation_key);
    let plan = plan_with_wal_search(
        repository,
        incarnation,
        backups,
        &wal_inventory,
        &plan_request,
        |segment| {
            show_status_line(&format!("searching for the recovery target in {segment}"));
        },
    );
    // A time target also needs a later commit in the archive, or the server could not tell where to stop.
    let plan = match plan.await {
        Ok(plan) => match check_commit_after_target(repository, incarnation, &wal_inventory, &plan).await {
            Some(why) => Err(why),
            None => Ok(plan),
        },
        Err(why) => Err(why),
    };
    show_status_line("");
    let plan = match plan {
        Ok(plan) => plan,
        Err(why) => {
            let hint = gap_hint(opened, &wal_inventory, &why).await;
            let hint = hint
                .as_deref()
                .unwrap_or("Check `pgctl backup list` and `pgctl wal holes`.");
            return Err(NoPlan {
                failure: no_plan(why.to_string(), hint),
                may_be_recent: matches!(
                    why,
                    PlanError::TargetNotArchived { .. }
                        | PlanError::TooLate { .. }
                        // The archiver stores several segments at once, so a later one can arrive first.
                        | PlanError::Gap { .. }
                        | PlanError::Ambiguous(Ambiguous::AfterEnd { .. })
                ),
            });
        }
    };
    // `target_at` is where the target was found. The search misses prepared transactions, so with --backup, the server
    // may look for a transaction ID.
    let needs_search = match target.point {
        RecoveryTarget::Name(_) => true,
        RecoveryTarget::Xid(_) => target.backup.is_none(),
        _ => false,
    };
    if needs_search && plan.target_at.is_none() {
        return Err(no_plan(
            "no such restore point or transaction in the WAL archived since the oldest backup".to_owned(),
            "If the target is recent, repeat the command on a node of the running cluster. \
             If it is old, its WAL may have expired: a pin keeps only the backup, for --to-immediate. \
             For a prepared transaction, specify --backup to let the server search for it.",
        )
        .into());
    }
    // The chain is the chosen backup, preceded by the backups that it is based on.
    let chain = chain(backups, &plan.backup);
    let chain = chain.ok_or_else(|| Failure::local("a backup required by the restore plan is missing"))?;
    let sizes = restored_sizes(&chain);
    let backup = chain.last().map(|backup| (*backup).clone());
    let backup = backup.ok_or_else(|| Failure::local("restore plan contains no backup"))?;
    check_unfinished_drop(
        repository,
        incarnation,
        &wal_inventory,
        (&plan, &backup),
        target.exclusive,
    )
    .await
    .map_err(|why| no_plan(why.to_string(), "An earlier time also keeps the database."))?;
    if let Some(warning) = repository::unreliable(backups, &backup.id) {
        eprintln!("warning: {warning}");
    }
    let newer = backups
        .iter()
        .filter(|it| it.ended_ms > backup.ended_ms && target.backup.is_none());
    if let Some(verdict) = newer.rev().find_map(|it| repository::unreliable(backups, &it.id)) {
        eprintln!("warning: using the older backup \"{}\"; {verdict}", backup.id);
    }
    if let Some(behind) = backup
        .behind_bytes
        .filter(|it| *it > 0 && plan.target == repository::RecoveryTarget::Immediate)
    {
        let behind = bytes(behind);
        eprintln!(
            "warning: backup \"{}\" was taken {behind} of WAL behind the primary",
            backup.id
        );
    }
    // The time estimate uses the speed of the last restore drill (a test restore). An unreadable report must not
    // prevent the restore.
    let drill_speed = latest_drill_speed(&opened.repository, &opened.incarnation_key)
        .await
        .ok()
        .flatten();
    let total_bytes = sizes
        .1
        .iter()
        .fold(sizes.0, |sum, tablespace| sum + tablespace.bytes);
    let forecast = RestoreEstimate::new(&plan, &backup, total_bytes, &wal_inventory, drill_speed.as_ref());
    Ok(PreparedPlan {
        plan,
        exclusive: target.exclusive,
        lacks: None,
        entry: backup,
        wal_inventory,
        sizes,
        forecast,
    })
}

/// Replaces the status line on a terminal, to show progress during slow phases. An empty `text` clears the line.
fn show_status_line(text: &str) {
    if std::io::IsTerminal::is_terminal(&std::io::stderr()) {
        eprint!("\r\x1b[K{text}");
    }
}
