//! A simulated operator that issues random `pgctl` commands on a seeded schedule, concurrently with the faults.
//!
//! An action is a command and the commands that undo it. Up to two actions of different kinds run at a time.

mod actions;
mod kind;
mod progress;
mod session;

pub use kind::{Action, choose};
pub use session::{Pgctl, Setup};

use crate::checker::operator::Log;
use anyhow::{Context, Result};
use session::{Session, Shared};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use test_support::Rng;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::sleep;

/// A running operator.
pub struct Operator {
    shared: Arc<Shared>,
    task: JoinHandle<Result<()>>,
}

impl Operator {
    /// Starts to issue commands.
    pub fn start(setup: Setup, rng: Rng) -> Operator {
        let shared = Arc::new(Shared::new(setup));
        let task = tokio::spawn(dispatch(Arc::clone(&shared), rng));
        Operator { shared, task }
    }

    /// Returns whether a command has exceeded its time budget. No new fault may start then, so that a hang cannot be
    /// blamed on faults.
    pub fn is_overdue(&self) -> bool {
        self.shared.overdue.load(Ordering::Relaxed) > 0
    }

    /// Suspends or allows the start of further actions.
    pub fn suspend(&self, suspended: bool) {
        self.shared.suspended.store(suspended, Ordering::Relaxed);
    }

    /// Starts no further action. The operator completes the current ones, and checks that nothing is left in progress.
    pub fn stop(&self) {
        self.shared.stopping.store(true, Ordering::Relaxed);
    }

    /// Whether [`Operator::log`] would return immediately.
    pub fn is_finished(&self) -> bool {
        self.task.is_finished()
    }

    /// Waits for a stopped operator to finish, and returns its log.
    ///
    /// # Errors
    ///
    /// Fails if the operator panicked.
    pub async fn log(self) -> Result<Log> {
        self.task.await.context("the operator panicked")??;
        Ok(std::mem::take(&mut *self.shared.log()))
    }
}

/// Starts the scheduled actions until the operator is stopped. Then waits for them, and checks that no long operation
/// is left in progress, and that the repository is intact.
async fn dispatch(shared: Arc<Shared>, rng: Rng) -> Result<()> {
    let mut tasks = JoinSet::new();
    let mut running: Vec<Action> = Vec::new();
    'schedule: for planned in kind::schedule(rng, shared.setup.actions.clone()) {
        // Wait until this action may start: alone, or next to one action of another kind if it may overlap.
        loop {
            while let Some(finished) = tasks.try_join_next() {
                let finished = finished.context("an action panicked")?;
                running.retain(|action| *action != finished);
            }
            if shared.stopping.load(Ordering::Relaxed) {
                break 'schedule;
            }
            let on_hold =
                shared.suspended.load(Ordering::Relaxed) || shared.overdue.load(Ordering::Relaxed) > 0;
            if !on_hold
                && running.len() <= usize::from(planned.overlaps)
                && !running.contains(&planned.action)
            {
                break;
            }
            sleep(Duration::from_millis(100)).await;
        }
        running.push(planned.action);
        let session = Session::new(Arc::clone(&shared), planned.action.name());
        tasks.spawn(async move {
            sleep(planned.delay).await;
            Box::pin(actions::perform(&session, planned.action, Rng::new(planned.seed))).await;
            planned.action
        });
    }
    while let Some(finished) = tasks.join_next().await {
        finished.context("an action panicked")?;
    }
    let session = Session::new(shared, "end");
    Box::pin(progress::check_all_finished(&session)).await;
    // No fault targets the repository, and WAL that a failed node had not archived must arrive once it is back.
    session
        .undo(&["backup", "verify", "--config", &session.setup().config])
        .await;
    Ok(())
}
