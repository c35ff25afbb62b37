//! Reads the WAL that an in-place restore will replay, so that a damaged segment is found before the cluster stops.

use parking_lot::Mutex;
use pg_formats::TimelineId;
use repository::{
    BackupMetadata, IncarnationKey, Inventory, PlanError, Repository, RestorePlan, replay_needs,
};
use std::time::{Duration, Instant};

/// How long the check of a preview also serves the restore that follows it.
const VALIDITY: Duration = Duration::from_secs(600);

/// The WAL that one plan replays.
pub(super) struct Replay {
    pub repository: Repository,
    pub incarnation: IncarnationKey,
    pub archived: Inventory,
    pub plan: RestorePlan,
    pub backup: BackupMetadata,
}

#[derive(PartialEq)]
struct ReplayKey {
    repository: String,
    backup: String,
    timeline: TimelineId,
    stop: Option<agent_core::cluster::StopPoint>,
}

/// Remembers the last successful check until the next one.
#[derive(Default)]
pub(crate) struct ReplayCheck(Mutex<Option<(ReplayKey, Instant)>>);

impl ReplayCheck {
    pub(super) async fn run(&self, replay: &Replay) -> Result<(), PlanError> {
        let key = ReplayKey {
            repository: replay.repository.name().to_owned(),
            backup: replay.backup.id.clone(),
            timeline: replay.plan.timeline,
            stop: replay.plan.stop,
        };
        let last = self.0.lock().take();
        if last.is_some_and(|(checked, at)| checked == key && at.elapsed() < VALIDITY) {
            return Ok(());
        }
        let plan = (&replay.plan, &replay.backup);
        replay_needs(
            &replay.repository,
            &replay.incarnation,
            &replay.archived,
            plan,
            |_| (),
        )
        .await?;
        *self.0.lock() = Some((key, Instant::now()));
        Ok(())
    }
}
