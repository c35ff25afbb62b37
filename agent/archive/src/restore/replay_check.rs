//! Reads the WAL that an in-place restore will replay, so that a damaged segment is found before the cluster stops.

use parking_lot::Mutex;
use pg_formats::TimelineId;
use repository::{
    BackupMetadata, IncarnationKey, Inventory, PlanError, Repository, RestorePlan, replay_needs,
};
use std::collections::BTreeSet;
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

#[derive(Default)]
pub(crate) struct ReplayCheck {
    /// The last successful check, until the next one.
    passed: Mutex<Option<(ReplayKey, Instant)>>,
    /// The repositories whose last check has failed.
    failed: Mutex<BTreeSet<String>>,
}

impl ReplayCheck {
    pub(super) async fn run(&self, replay: &Replay) -> Result<(), PlanError> {
        let name = replay.repository.name();
        let key = ReplayKey {
            repository: name.to_owned(),
            backup: replay.backup.id.clone(),
            timeline: replay.plan.timeline,
            stop: replay.plan.stop,
        };
        let passed = self.passed.lock().take_if(|(checked, _)| *checked == key);
        if passed.is_some_and(|(_, at)| at.elapsed() < VALIDITY) {
            return Ok(());
        }
        let plan = (&replay.plan, &replay.backup);
        let read = replay_needs(
            &replay.repository,
            &replay.incarnation,
            &replay.archived,
            plan,
            |_| (),
        );
        if let Err(error) = read.await {
            self.failed.lock().insert(name.to_owned());
            return Err(error);
        }
        self.failed.lock().remove(name);
        *self.passed.lock() = Some((key, Instant::now()));
        Ok(())
    }

    pub(super) fn has_failed(&self, replay: &Replay) -> bool {
        self.failed.lock().contains(replay.repository.name())
    }
}
