//! Measures the progress of long operations (*procedures*) on this node, such as the bytes copied or the rows updated
//! so far. The agent's status reports derive a rate and a remaining time from these measurements.

use agent_core::cluster::{ProcedureKind, WorkProgress, WorkUnit};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// For each kind of procedure, when its measurement started and its latest progress.
type Measurements = BTreeMap<ProcedureKind, (Instant, WorkProgress)>;

/// One meter for each kind of procedure. Clones share the meters.
#[derive(Debug, Clone, Default)]
pub struct Meters(Arc<Mutex<Measurements>>);

impl Meters {
    /// Sets the progress. The measurement of the rate restarts if the count falls.
    pub fn update(&self, kind: ProcedureKind, unit: WorkUnit, done: u64, total: Option<u64>) {
        let mut meters = self.0.lock();
        match meters.get_mut(&kind) {
            Some((_, progress)) if progress.unit == unit && progress.done <= done => {
                progress.done = done;
                progress.total = total;
            }
            _ => {
                let progress = WorkProgress {
                    kind,
                    unit,
                    done,
                    total,
                    initial: done,
                    elapsed: Duration::ZERO,
                };
                meters.insert(kind, (Instant::now(), progress));
            }
        }
    }

    /// Ends the measurement.
    pub fn clear(&self, kind: ProcedureKind) {
        self.0.lock().remove(&kind);
    }

    /// Returns all measurements with the elapsed time updated, so that a stall lowers the rate.
    #[must_use]
    pub fn report(&self) -> Vec<WorkProgress> {
        let current = |(since, progress): &(Instant, WorkProgress)| WorkProgress {
            elapsed: since.elapsed(),
            ..*progress
        };
        self.0.lock().values().map(current).collect()
    }
}
