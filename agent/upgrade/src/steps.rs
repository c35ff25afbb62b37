//! Connects major upgrades to the procedure runner, the agent's loop for long operations: chooses the next step from
//! the cluster state, and executes it.
//!
//! The *cutover* switches clients to the new cluster. `Switched` is the step afterward, with the operator's pending
//! request if there is one, and `Hold` keeps replication disabled while the upgrade is paused. `self.writable` returns
//! the epoch in which this node may write, if it is the primary.

use super::error::UpgradeError;
use super::executor::UpgradeExecutor;
use super::{Upgrades, plan::disk_space};
use agent_core::cluster::{
    ClusterState, ProcedureKey, ProcedureKind, StepError, UpgradePhase, UpgradeStep, next_upgrade_step,
};
use agent_core::ids::Epoch;
use agent_runner::{Claim, DEADLINE, Executor, Next, Runner, Then};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The pause between attempts of a step that is making progress.
const SOON: Then = Then::RepeatAfter(Duration::from_millis(500));
/// The pause between attempts of a step that only maintains the current state.
const OCCASIONALLY: Then = Then::RepeatAfter(Duration::from_secs(5));

/// How long a step may continue after an abort was requested.
const ABORT_GRACE: Duration = Duration::from_secs(5);

impl Upgrades {
    /// Executes upgrades while this node is the primary, until `stop` is set or Raft has stopped.
    pub async fn run(self: Arc<Self>, stop: watch::Receiver<bool>) {
        let runner = Runner {
            executor: self.as_ref(),
            consensus: self.consensus.as_ref(),
            meters: &self.meters,
        };
        runner.run_until(stop).await;
    }
}

impl Executor for Upgrades {
    /// The epoch (the numbered period of the current primary), the sequence number of the decision whether clients are
    /// accepted, and the step. The number counts phase changes, so that the runner treats a return to a phase as a new
    /// step.
    type Step = (Epoch, u64, UpgradeStep);

    /// Chooses the step to run. A node without an upgrade in progress, or without a server, has none.
    fn next(&self, state: &ClusterState) -> Next<Self::Step> {
        let (Some(upgrade), Some(_)) = (&state.upgrade, &self.server) else {
            return Next::Idle;
        };
        let low_on_space = upgrade.phase == UpgradePhase::Copying
            && disk_space::find_low_volume(state, &(self.reports)()).is_some();
        let Some(step) = next_upgrade_step(state, self.consensus.node_id(), (self.writable)(), low_on_space)
        else {
            return Next::Poll;
        };
        Next::Run(Claim {
            key: ProcedureKey::new(ProcedureKind::Upgrade, &upgrade.id),
            step: (state.epoch, state.clients.sequence, step),
            deadline: (!may_block_clients(step)).then_some(DEADLINE),
            // A statement of an interrupted attempt could still be running during a cutover. So only an abort
            // interrupts a step.
            interruptible: false,
        })
    }

    fn execute<'a>(
        &'a self,
        state: &'a ClusterState,
        (epoch, _, step): Self::Step,
    ) -> BoxFuture<'a, Result<Then, StepError>> {
        Box::pin(async move {
            let (Some(upgrade), Some(server)) = (&state.upgrade, &self.server) else {
                return Ok(Then::Done);
            };
            let executor = UpgradeExecutor {
                upgrades: self,
                server,
                state,
                upgrade,
                epoch,
            };
            let result = tokio::select! {
                biased;
                result = executor.execute(step) => result,
                () = executor.abort_is_overdue(), if precedes_cutover(step) => Ok(SOON),
            };
            if let Err(error) = &result
                && affects_health(step)
            {
                executor.record_failed_step(error).await;
            }
            let result = result.map_err(|error| error.to_step_error(may_block_clients(step)));
            if let Err(error) = &result {
                // `pgctl upgrade status` shows the note.
                executor.set_status(&error.message).await;
            }
            result
        })
    }
}

/// Returns when to repeat `step` after a successful attempt.
fn next_attempt(step: UpgradeStep) -> Then {
    match step {
        UpgradeStep::Hold | UpgradeStep::Follow | UpgradeStep::Switched(None) => OCCASIONALLY,
        // `pg_upgrade` is prepared, and nothing happens until the operator requests the cutover.
        UpgradeStep::Ready { cutover: false } => Then::RepeatAfter(Duration::from_secs(30)),
        _ => SOON,
    }
}

/// Whether clients may be waiting while `step` runs. Such a step has no deadline, and is retried without delay.
fn may_block_clients(step: UpgradeStep) -> bool {
    use UpgradeStep::{BackUpAndFinish, Convert, CutOver, Enter, HandOver, Switched};
    matches!(
        step,
        Enter(_) | CutOver | Switched(_) | Convert | HandOver | BackUpAndFinish
    )
}

/// The steps that an abort may interrupt.
fn precedes_cutover(step: UpgradeStep) -> bool {
    matches!(
        step,
        UpgradeStep::Build | UpgradeStep::Copy | UpgradeStep::Hold | UpgradeStep::Follow
    )
}

/// The steps whose failure leaves the recorded replication lag outdated.
fn affects_health(step: UpgradeStep) -> bool {
    precedes_cutover(step) || step == UpgradeStep::Switched(None)
}

impl UpgradeExecutor<'_> {
    /// Returns once `ABORT_GRACE` has passed since an abort request. A step that waits for the new cluster must not
    /// keep an operator from removing that cluster.
    async fn abort_is_overdue(&self) {
        self.wait_for_abort().await;
        tokio::time::sleep(ABORT_GRACE).await;
    }

    /// Makes one attempt at `step`, and returns when to repeat it.
    async fn execute(&self, step: UpgradeStep) -> Result<Then, UpgradeError> {
        match step {
            UpgradeStep::Enter(phase) => self.advance_to(phase).await?,
            UpgradeStep::Build => self.build().await?,
            UpgradeStep::Copy => self.copy().await?,
            UpgradeStep::PauseForSpace => self.pause_automatically().await?,
            UpgradeStep::Hold => self.stay_paused().await?,
            UpgradeStep::Follow => self.follow().await?,
            UpgradeStep::CutOver => self.cut_over().await?,
            UpgradeStep::Switched(request) => self.run_switched(request).await?,
            UpgradeStep::Abort => self.abort().await?,
            UpgradeStep::Finish => self.finish().await?,
            // The remaining steps belong to an upgrade with `pg_upgrade`. `activate_new_cluster` returns whether the
            // handover of the converted data directory is complete.
            UpgradeStep::Prepare => self.prepare_pg_upgrade().await?,
            UpgradeStep::Ready { .. } => self.stop_if_requested().await?,
            UpgradeStep::Convert => self.convert().await?,
            UpgradeStep::BackUpAndFinish => {
                if self.activate_new_cluster().await? && self.back_up_before_finish().await {
                    self.mark_finished(Vec::new()).await?;
                }
            }
            UpgradeStep::HandOver => return self.hand_over().await,
        }
        Ok(next_attempt(step))
    }

    /// Hands the data directory that `pg_upgrade` has converted to the new cluster, and returns when to check again.
    async fn hand_over(&self) -> Result<Then, UpgradeError> {
        if !self.activate_new_cluster().await? {
            return Ok(Then::RepeatAfter(Duration::from_millis(200)));
        }
        // A finish without a backup takes effect at once, without `mark_finished`. So hand the old version's backups
        // over to the new cluster's retention here.
        if self.upgrade.phase == UpgradePhase::Finished
            && let Err(why) = self.record_succession().await
        {
            tracing::warn!(
                why = why.to_string(),
                "scheduled retention may not expire the old version's backups"
            );
        }
        Ok(Then::Done)
    }
}
