//! The context of one move: database sessions, Raft proposals and cancellation checks.

use super::Rollouts;
use super::live::Live;
use super::sql::Db;
use agent_core::cluster::{
    Command, ProcedureKind, Rollout, RolloutAct, RolloutPhase, RolloutStep, StepReport, WorkUnit,
};
use agent_core::ids::Epoch;
use agent_core::rollout::{Trouble, trouble};
use agent_ports::wall_time::stamp;
use agent_ports::{ProposeError, SchemaServer, SqlError, SqlRole};
use std::sync::Arc;
use std::time::Duration;

const PROPOSE_WITHIN: Duration = Duration::from_secs(10);
/// How long to wait for the sessions of an earlier attempt to terminate.
const LEFT_OVER_WITHIN: Duration = Duration::from_secs(30);
const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// The reason why a move did not complete.
#[derive(Debug, thiserror::Error)]
pub(super) enum Stop {
    /// The server rejected the step. An operator must intervene.
    #[error("{0}")]
    Refused(String),
    /// Other sessions blocked the step for its whole lock budget. It can be retried unchanged.
    #[error("{0}")]
    InTheWay(String),
    /// The outcome is unknown, or this node is no longer the executor. The state must be checked again.
    #[error("{0}")]
    Unclear(String),
    /// An operator paused or aborted the rollout.
    #[error("paused or aborted by an operator")]
    Ordered,
}

impl From<SqlError> for Stop {
    fn from(error: SqlError) -> Stop {
        match trouble(error.code.as_deref()) {
            Trouble::Refused => Stop::Refused(error.message),
            Trouble::Locked | Trouble::Lost => Stop::Unclear(error.message),
        }
    }
}

impl From<ProposeError> for Stop {
    fn from(error: ProposeError) -> Stop {
        Stop::Unclear(error.to_string())
    }
}

/// One move of one rollout in one epoch.
pub(super) struct Job {
    pub room: Arc<Rollouts>,
    pub server: Arc<dyn SchemaServer>,
    pub rollout: Rollout,
    pub epoch: Epoch,
}

impl Job {
    pub fn step(&self, number: u32) -> Result<&RolloutStep, Stop> {
        let step = self.rollout.plan.steps.get(number as usize);
        step.ok_or_else(|| Stop::Unclear(format!("step {number} does not exist")))
    }

    /// Fails unless the rollout is running and this node is still its executor.
    pub fn go_on(&self) -> Result<(), Stop> {
        self.still_ours()?;
        let state = self.room.consensus.state();
        match state.rollouts.current.as_ref().map(|rollout| rollout.phase) {
            Some(RolloutPhase::Running) => Ok(()),
            Some(_) => Err(Stop::Ordered),
            None => Err(Stop::Unclear("the rollout no longer exists".to_owned())),
        }
    }

    /// Fails if the running statement must be canceled. A pause lets the statement finish.
    pub fn break_off(&self) -> Result<(), Stop> {
        match self.go_on() {
            Err(Stop::Ordered) => {
                let state = self.room.consensus.state();
                let paused = state
                    .rollouts
                    .current
                    .as_ref()
                    .is_some_and(|rollout| rollout.phase == RolloutPhase::Paused);
                if paused { Ok(()) } else { Err(Stop::Ordered) }
            }
            other => other,
        }
    }

    /// Fails unless this rollout is still current and this node still accepts writes in the same epoch.
    pub fn still_ours(&self) -> Result<(), Stop> {
        let state = self.room.consensus.state();
        let same = state
            .rollouts
            .current
            .as_ref()
            .is_some_and(|rollout| rollout.id == self.rollout.id);
        if !same || state.epoch != self.epoch || (self.room.writable)() != Some(self.epoch) {
            return Err(Stop::Unclear(
                "this node is no longer the writable primary of this epoch".to_owned(),
            ));
        }
        Ok(())
    }

    pub fn tell(&self, change: impl FnOnce(&mut Live)) {
        self.room.live.send_modify(change);
        let live = self.room.live.borrow();
        if live.rows_total > 0 {
            self.room.meters.update(
                ProcedureKind::Rollout,
                WorkUnit::Rows,
                live.rows,
                Some(live.rows_total),
            );
        }
    }

    pub async fn propose(&self, act: RolloutAct) -> Result<(), Stop> {
        let command = Command::Rollout {
            request: None,
            act: Box::new(act),
            at: stamp(),
        };
        self.room.consensus.propose(command, PROPOSE_WITHIN).await?;
        Ok(())
    }

    pub async fn done(&self, step: u32, report: StepReport) -> Result<(), Stop> {
        agent_ports::failpoint::reach("rollout-step-executed");
        self.propose(RolloutAct::Done {
            id: self.rollout.id.clone(),
            step,
            epoch: self.epoch,
            report,
        })
        .await?;
        agent_ports::failpoint::reach("rollout-step-recorded");
        Ok(())
    }

    /// Opens a session as the agent's role, which can see all objects and sessions.
    pub async fn agent(&self) -> Result<Db, Stop> {
        let database = &self.rollout.plan.database;
        Ok(Db::open(
            self.server.as_ref(),
            database,
            SqlRole::Agent,
            &["synchronous_commit=on", "session_replication_role=origin"],
        )
        .await?)
    }

    /// Opens a session as the rollout role and applies the step's settings.
    pub async fn worker(&self, step: &RolloutStep) -> Result<Db, Stop> {
        // A commit keeps its locks while it waits for standbys. This session therefore commits locally, and
        // `ledger::confirm` waits instead.
        let settings = ["synchronous_commit=local", "client_min_messages=warning"];
        let database = &self.rollout.plan.database;
        let worker = Db::open(self.server.as_ref(), database, SqlRole::Rollout, &settings).await?;
        for setting in &step.settings {
            worker.rows(setting).await?;
        }
        Ok(worker)
    }

    /// Terminates the sessions of earlier attempts. They can outlive a crashed agent, and their statements could take
    /// effect later.
    pub async fn alone(&self, agent: &Db) -> Result<(), Stop> {
        let left_over = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
             WHERE application_name = 'pgctl-rollout' AND pid <> pg_backend_pid()";
        let begun = std::time::Instant::now();
        while !agent.rows(left_over).await?.is_empty() {
            if begun.elapsed() > LEFT_OVER_WITHIN {
                return Err(Stop::Unclear(
                    "a session from an earlier attempt has not terminated; check pg_stat_activity for application_name \
                     \"pgctl-rollout\""
                        .to_owned(),
                ));
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
        Ok(())
    }
}
