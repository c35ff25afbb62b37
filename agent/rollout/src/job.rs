//! The context for executing one *move*, which is a single action of a rollout (a multi-step schema change). It
//! provides database sessions, Raft proposals and cancellation checks.

use super::Rollouts;
use super::sql::Db;
use super::step_status::StepStatus;
use agent_core::cluster::{
    Command, ProcedureKind, Rollout, RolloutCommand, RolloutPhase, RolloutStep, StepReport, WorkUnit,
};
use agent_core::ids::Epoch;
use agent_core::rollout::{SqlErrorClass, classify_sqlstate};
use agent_ports::wall_time::stamp;
use agent_ports::{ProposeError, SchemaServer, SqlError, SqlRole};
use pg_client::RowError;
use std::sync::Arc;
use std::time::Duration;

const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for the sessions of an earlier attempt to terminate.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The reason why a move did not complete.
#[derive(Debug, thiserror::Error)]
pub(super) enum StepFailure {
    /// The server rejected the step. An operator must intervene.
    #[error("{0}")]
    Rejected(String),
    /// Other sessions blocked the step for its whole lock budget, the time that it may spend on acquiring locks. It can
    /// be retried unchanged.
    #[error("{0}")]
    Blocked(String),
    /// The outcome is unknown, or this node is no longer the executor. The state must be checked again.
    #[error("{0}")]
    Indeterminate(String),
    /// An operator paused or aborted the rollout.
    #[error("paused or aborted by an operator")]
    Canceled,
}

impl From<SqlError> for StepFailure {
    fn from(error: SqlError) -> StepFailure {
        match classify_sqlstate(error.code.as_deref()) {
            SqlErrorClass::Permanent => match error.code.as_deref().and_then(remedy) {
                Some(remedy) => StepFailure::Rejected(format!("{}; {remedy}", error.message)),
                None => StepFailure::Rejected(error.message),
            },
            SqlErrorClass::LockUnavailable | SqlErrorClass::ConnectionLost => {
                StepFailure::Indeterminate(error.message)
            }
        }
    }
}

impl From<RowError> for StepFailure {
    fn from(error: RowError) -> StepFailure {
        StepFailure::from(SqlError::from(error))
    }
}

/// Returns the remedy for an error that repeats until the script is changed, and for which PostgreSQL gives none.
fn remedy(sqlstate: &str) -> Option<&'static str> {
    Some(match sqlstate {
        // `object_in_use`
        "55006" => {
            "if trigger events are pending, add SET CONSTRAINTS ALL IMMEDIATE after the change of rows"
        }
        // `unsafe_new_enum_value_usage`
        "55P04" => "add the value in a file of its own",
        _ => return None,
    })
}

impl From<ProposeError> for StepFailure {
    fn from(error: ProposeError) -> StepFailure {
        StepFailure::Indeterminate(error.to_string())
    }
}

/// The context of one move of a rollout. It is valid only within `epoch`, this node's current period as primary.
pub(super) struct Job {
    pub service: Arc<Rollouts>,
    pub server: Arc<dyn SchemaServer>,
    pub rollout: Rollout,
    pub epoch: Epoch,
}

impl Job {
    /// Returns the report of a step that has done nothing yet.
    pub fn new_report(&self) -> StepReport {
        StepReport {
            epoch: self.epoch,
            ..StepReport::default()
        }
    }

    pub fn step(&self, number: u32) -> Result<&RolloutStep, StepFailure> {
        let step = self.rollout.plan.steps.get(number as usize);
        step.ok_or_else(|| StepFailure::Indeterminate(format!("step {number} does not exist")))
    }

    /// Fails unless the rollout is running and this node is still its executor.
    pub fn ensure_running(&self) -> Result<(), StepFailure> {
        self.ensure_still_primary()?;
        let state = self.service.consensus.state();
        match state.rollouts.current.as_ref().map(|rollout| rollout.phase) {
            Some(RolloutPhase::Running) => Ok(()),
            Some(_) => Err(StepFailure::Canceled),
            None => Err(StepFailure::Indeterminate(
                "the rollout no longer exists".to_owned(),
            )),
        }
    }

    /// Fails if the running statement must be canceled. A pause lets the statement finish.
    pub fn ensure_not_aborted(&self) -> Result<(), StepFailure> {
        match self.ensure_running() {
            Err(StepFailure::Canceled) => {
                let state = self.service.consensus.state();
                let paused = state
                    .rollouts
                    .current
                    .as_ref()
                    .is_some_and(|rollout| rollout.phase == RolloutPhase::Paused);
                if paused {
                    Ok(())
                } else {
                    Err(StepFailure::Canceled)
                }
            }
            other => other,
        }
    }

    /// Fails unless this rollout is still current and this node still accepts writes in the same epoch.
    pub fn ensure_still_primary(&self) -> Result<(), StepFailure> {
        let state = self.service.consensus.state();
        let same = state
            .rollouts
            .current
            .as_ref()
            .is_some_and(|rollout| rollout.id == self.rollout.id);
        if !same || state.epoch != self.epoch || (self.service.writable_epoch)() != Some(self.epoch) {
            return Err(StepFailure::Indeterminate(
                "this node is no longer the writable primary of this epoch".to_owned(),
            ));
        }
        Ok(())
    }

    /// Changes the in-memory status of the running step, which clients can watch, and updates the progress metric.
    pub fn update_status(&self, change: impl FnOnce(&mut StepStatus)) {
        self.service.step_status.send_modify(change);
        let status = self.service.step_status.borrow();
        if status.rows_total > 0 {
            self.service.meters.update(
                ProcedureKind::Rollout,
                WorkUnit::Rows,
                status.rows,
                Some(status.rows_total),
            );
        }
    }

    /// Appends `rollout_command` to the Raft log.
    pub async fn propose(&self, rollout_command: RolloutCommand) -> Result<(), StepFailure> {
        let command = Command::Rollout {
            request: None,
            action: Box::new(rollout_command),
            at: stamp(),
        };
        self.service.consensus.propose(command, PROPOSE_TIMEOUT).await?;
        Ok(())
    }

    /// Records in the replicated state that `step` is complete. Tests can interrupt the agent at the two failpoints.
    pub async fn record_done(&self, step: u32, report: StepReport) -> Result<(), StepFailure> {
        agent_ports::failpoint::reach("rollout-step-executed");
        self.propose(RolloutCommand::Done {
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
    pub async fn agent_session(&self) -> Result<Db, StepFailure> {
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
    pub async fn worker_session(&self, step: &RolloutStep) -> Result<Db, StepFailure> {
        // A commit keeps its locks while it waits for standbys. This session therefore commits locally, and
        // `ledger::confirm` waits instead.
        let mut settings = vec!["synchronous_commit=local", "client_min_messages=warning"];
        let search_path = startup_search_path(step);
        settings.extend(search_path.as_deref());
        let database = &self.rollout.plan.database;
        let worker = Db::open(self.server.as_ref(), database, SqlRole::Rollout, &settings).await?;
        for setting in &step.settings {
            worker.rows(setting).await?;
        }
        Ok(worker)
    }

    /// Terminates the sessions of earlier attempts. They can outlive a crashed agent, and their statements could take
    /// effect later.
    pub async fn terminate_stale_sessions(&self, agent: &Db) -> Result<(), StepFailure> {
        let terminate_sql = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
             WHERE application_name = 'pgctl-rollout' AND pid <> pg_backend_pid()";
        let started = std::time::Instant::now();
        while !agent.rows(terminate_sql).await?.is_empty() {
            if started.elapsed() > TERMINATE_TIMEOUT {
                return Err(StepFailure::Indeterminate(
                    "a session from an earlier attempt has not terminated; check pg_stat_activity for application_name \
                     \"pgctl-rollout\""
                        .to_owned(),
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// Returns the step's default `search_path` as a startup setting, unless its value would need escaping there.
fn startup_search_path(step: &RolloutStep) -> Option<String> {
    let first_setting = step.settings.first()?;
    let value = first_setting.strip_prefix(agent_core::rollout::DEFAULT_SEARCH_PATH)?;
    let needs_escaping = value.contains(|c: char| c.is_whitespace() || c == '\\');
    (!needs_escaping).then(|| format!("search_path={value}"))
}
