//! Executes the moves that the core's step function returns.

use super::job::{Job, Stop};
use super::{Rollouts, backfill, cleanup, concurrent, fingerprint, ledger, transaction};
use agent_core::cluster::{
    ClusterState, ProcedureKey, ProcedureKind, RolloutAct, RolloutPhase, StepClass, StepError, StepReport,
};
use agent_core::ids::Epoch;
use agent_core::rollout::{Move, next_move};
use agent_runner::{Claim, DEADLINE, Executor, Next, Runner, Then};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

impl Rollouts {
    /// Executes rollouts while this node is the primary, until `stop` is set or Raft has stopped.
    pub async fn run(self: Arc<Self>, stop: watch::Receiver<bool>) {
        let runner = Runner {
            executor: &Moves(&self),
            consensus: self.consensus.as_ref(),
            meters: &self.meters,
        };
        runner.run_until(stop).await;
    }
}

struct Moves<'a>(&'a Arc<Rollouts>);

impl Executor for Moves<'_> {
    type Step = (Epoch, Move);

    fn next(&self, state: &ClusterState) -> Next<Self::Step> {
        let (Some(rollout), Some(_)) = (&state.rollouts.current, &self.0.server) else {
            return Next::Idle;
        };
        let settled = match rollout.phase {
            RolloutPhase::Done => rollout.verified == state.epoch,
            phase => phase.ended(),
        };
        match next_move(state, self.0.consensus.node_id(), (self.0.writable)()) {
            Move::Rest if settled => Next::Idle,
            Move::Rest => Next::Poll,
            next => Next::Run(Claim {
                key: ProcedureKey::new(ProcedureKind::Rollout, &rollout.id),
                step: (state.epoch, next),
                deadline: Some(DEADLINE),
                // A move must cancel its own statement, which would otherwise keep its locks.
                interruptible: false,
            }),
        }
    }

    fn execute<'a>(
        &'a self,
        state: &'a ClusterState,
        (epoch, next): Self::Step,
    ) -> BoxFuture<'a, Result<Then, StepError>> {
        Box::pin(async move {
            let (Some(rollout), Some(server)) = (state.rollouts.current.clone(), self.0.server.clone())
            else {
                return Ok(Then::Done);
            };
            let job = Job {
                room: Arc::clone(self.0),
                server,
                rollout,
                epoch,
            };
            match make(&job, next).await {
                Ok(()) => Ok(Then::RepeatAfter(Duration::ZERO)),
                Err(stop) => settle(&job, next, stop).await,
            }
        })
    }
}

async fn make(job: &Job, next: Move) -> Result<(), Stop> {
    let id = job.rollout.id.clone();
    let epoch = job.epoch;
    match next {
        Move::Rest => Ok(()),
        Move::Verify => {
            job.tell(|live| live.doing = "verifying");
            let kept = ledger::kept(&job.agent().await?, job).await?;
            let kept = kept.min(job.rollout.next());
            verified(job, kept, false).await
        }
        Move::Intend(step) => {
            let node = job.room.consensus.node_id();
            job.propose(RolloutAct::Intend {
                id,
                step,
                epoch,
                node,
            })
            .await
        }
        Move::Carry(step) => {
            job.tell(|live| {
                *live = super::live::Live {
                    step,
                    doing: "running",
                    ..Default::default()
                };
            });
            let report = carry(job, step).await?;
            job.tell(|live| live.doing = "committing");
            ledger::confirm(&mut job.agent().await?, job, step).await?;
            tracing::info!(rollout = %id, step, took_ms = report.took_ms, "rollout step completed");
            job.done(step, report).await
        }
        Move::Finish => {
            let agent = job.agent().await?;
            let fingerprint = fingerprint::of(&agent).await?;
            job.propose(RolloutAct::Finished {
                id,
                epoch,
                fingerprint,
            })
            .await
        }
        Move::CleanUp(step) => cleanup::clean_up(job, step).await,
        Move::Undo(step) => cleanup::undo(job, step).await,
        Move::EndAbort => {
            let done = agent_core::units::counted(job.rollout.next(), "step");
            let mut message = format!("aborted by an operator; {done} still applied");
            if !job.rollout.left.is_empty() {
                message.push_str("; ");
                message.push_str(&job.rollout.left);
            }
            job.propose(RolloutAct::Aborted { id, epoch, message }).await
        }
    }
}

/// Checks the ledger for the step's progress, then executes the step.
async fn carry(job: &Job, number: u32) -> Result<StepReport, Stop> {
    let agent = job.agent().await?;
    job.alone(&agent).await?;
    let role = job.server.rollout_role().unwrap_or_default().to_owned();
    ledger::prepare(&agent, &role).await?;
    let known = ledger::entry(&agent, job, number).await?;
    if let Some(entry) = known.as_ref().filter(|entry| entry.complete) {
        return Ok(StepReport {
            epoch: job.epoch,
            rows: entry.rows,
            note: "already completed".to_owned(),
            ..StepReport::default()
        });
    }
    let step = job.step(number)?;
    if step.parts_before > 0 {
        let kept = ledger::kept(&agent, job).await?;
        if kept < number {
            verified(job, kept, true).await?;
            return Err(Stop::Unclear(
                "repeating the earlier steps of this statement".to_owned(),
            ));
        }
    }
    match &step.class {
        StepClass::Transaction => transaction::carry(job, number, step, &agent).await,
        StepClass::Backfill { table, set, filter } => {
            let work = backfill::Work { table, set, filter };
            backfill::carry(job, number, step, work, &agent, known).await
        }
        _ => concurrent::carry(job, number, step, &agent, known.is_some()).await,
    }
}

/// Records in the replicated state how many steps are in effect in the database.
async fn verified(job: &Job, kept: u32, taken_back: bool) -> Result<(), Stop> {
    let act = RolloutAct::Verified {
        id: job.rollout.id.clone(),
        epoch: job.epoch,
        kept,
        taken_back,
    };
    job.propose(act).await
}

/// Records a step that the server rejected, which then waits for an operator. The runner retries other failures.
async fn settle(job: &Job, next: Move, stop: Stop) -> Result<Then, StepError> {
    let (next, stop) = match (next, stop) {
        (Move::Carry(step), Stop::Refused(why)) => refused(job, step, why).await,
        other => other,
    };
    match (next, stop) {
        (Move::Carry(step), Stop::Refused(why) | Stop::InTheWay(why)) => {
            tracing::warn!(rollout = %job.rollout.id, step, why, "rollout step failed");
            job.tell(|live| *live = Default::default());
            let failed = RolloutAct::Failed {
                id: job.rollout.id.clone(),
                step,
                epoch: job.epoch,
                why,
                begun: begun(job, step).await,
            };
            job.propose(failed).await.map_err(StepError::retry)?;
        }
        (_, Stop::Ordered) => job.tell(|live| *live = Default::default()),
        (_, Stop::Refused(why) | Stop::InTheWay(why) | Stop::Unclear(why)) => {
            job.tell(|live| live.detail.clone_from(&why));
            return Err(StepError::retry(why));
        }
    }
    // By then this node has applied the change of phase.
    Ok(Then::RepeatAfter(Duration::from_millis(300)))
}

/// Reverts the earlier steps of a rejected statement before the failure is reported. Run unsplit, the statement would
/// have left nothing behind. Returns the step at which the rollout stops, and the failure.
async fn refused(job: &Job, step: u32, why: String) -> (Move, Stop) {
    match cleanup::whole_statement(job, step).await {
        Ok(None) => (Move::Carry(step), Stop::Refused(why)),
        Ok(Some(first)) => match verified(job, first, true).await {
            Ok(()) => {
                let why = format!("{why}; the statement was fully reverted");
                (Move::Carry(first), Stop::Refused(why))
            }
            Err(stop) => (Move::Carry(step), Stop::Unclear(stop.to_string())),
        },
        Err(Stop::Refused(in_force)) => {
            let why = format!(
                "{why}; earlier steps of the statement remain in effect because they could not be reverted: {in_force}"
            );
            (Move::Carry(step), Stop::Refused(why))
        }
        Err(other) => (Move::Carry(step), other),
    }
}

/// Returns whether a rejected step may have had a partial effect.
async fn begun(job: &Job, step: u32) -> bool {
    match job.agent().await {
        Ok(agent) => ledger::begun(&agent, job, step).await.unwrap_or(true),
        // For example, the database does not exist.
        Err(Stop::Refused(_)) => false,
        Err(_) => true,
    }
}
