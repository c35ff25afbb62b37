//! Runs the scheduled jobs that are assigned to this node, and reports their results.
//!
//! The coordinator, the decision-making part of the Raft leader, assigns each job (a backup, restore drill, dump,
//! retention run or verification) to one node. That assignment is called the node's claim. Each kind of job has a
//! `JobExecutor`. A `Runner` watches the cluster state, asks the executor's `next` whether there is work, and calls its
//! `execute`, which runs the job and commits the result through Raft.
//!
//! Logs call a job a `duty`.

use super::backup::backups::{self, ScheduledBackup};
use super::backup::error::BackupError;
use super::dump::error::DumpError;
use super::maintenance::{self, MaintenanceError, VerifyOutcome};
use super::{Archive, backup::incremental, drill, dump::dumps};
use agent_core::cluster::{
    ClusterState, Command, DrilledBackup, JobCommand, JobKind, JobOutcome, JobRecord, JobRun, JobStep,
    ProcedureKey, ProcedureKind, Rejected, StepError, next_job_step,
};
use agent_core::time::WallTime;
use agent_ports::wall_time::stamp;
use agent_ports::{Consensus, ProposeError};
use agent_runner::{Claim, Executor, Meters, Next, Runner, Then};
use futures::future::{BoxFuture, FutureExt};
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The timeout of one attempt to commit a command.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The feature level (the cluster's protocol version) from which agents understand `JobRecord::resumed`.
const RESUMED_ID_LEVEL: u64 = 3;

/// A job that runs when it is awaited.
type JobFuture = BoxFuture<'static, Result<JobResult, JobError>>;

/// The result of a job, or its error.
type Outcome = Result<JobResult, Arc<JobError>>;

/// Why a job failed. The failure is reported as the job's result, and the coordinator schedules any retry.
#[derive(Debug, thiserror::Error)]
pub(super) enum JobError {
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error(transparent)]
    Drill(#[from] drill::FailedDrill),
    #[error(transparent)]
    Dump(#[from] DumpError),
    #[error(transparent)]
    Maintenance(#[from] MaintenanceError),
    /// The cluster state requires this node to abandon the job, for the reason in [`JobStep::Abandon`].
    #[error("{0}")]
    Abandoned(&'static str),
    #[error("the role of this node changed")]
    Interrupted,
}

/// The result of a job that ran to completion.
#[derive(Clone, Default)]
pub(super) struct JobResult {
    /// A summary for the operator.
    pub text: String,
    /// The job found a problem, such as damaged objects.
    pub alarm: bool,
    /// For a drill, the backups that it restored.
    pub drilled: Vec<DrilledBackup>,
    /// For a backup, its ID if that differs from the job's ID, because an earlier backup was resumed.
    pub resumed: Option<String>,
}

impl From<String> for JobResult {
    fn from(text: String) -> JobResult {
        JobResult {
            text,
            ..JobResult::default()
        }
    }
}

/// Executes the jobs of one kind on this node.
pub(super) struct JobExecutor {
    pub kind: JobKind,
    pub archive: Weak<Archive>,
    pub consensus: Arc<dyn Consensus>,
    /// The sequence number of the agent's current start.
    pub incarnation: u64,
    /// Receives the progress of a running job.
    pub meters: Meters,
    /// The ID and result of the last job that was started. It keeps a job from running twice if `execute` is repeated
    /// because the result could not be reported.
    pub last: Mutex<Option<(String, Outcome)>>,
}

impl JobExecutor {
    pub(super) async fn run(self) {
        let runner = Runner {
            executor: &self,
            consensus: self.consensus.as_ref(),
            meters: &self.meters,
        };
        runner.run().await;
    }

    /// Runs `job` and returns its result. If the job has already run, returns the stored result instead.
    async fn outcome(
        &self,
        archive: &Arc<Archive>,
        state: &ClusterState,
        job: &JobRun,
        step: JobStep,
    ) -> Outcome {
        let stored_result = self.last.lock().clone().filter(|(id, _)| *id == job.id);
        // A stored success is reported even if the job is now to be abandoned.
        match (stored_result, step) {
            (Some((_, Ok(done))), _) => Ok(done),
            (_, JobStep::Abandon(why)) => Err(Arc::new(JobError::Abandoned(why))),
            // A stored failure is reported again, without another run.
            (Some((_, stored_failure)), JobStep::Run { .. }) => stored_failure,
            (None, JobStep::Run { .. }) => {
                tracing::info!(duty = job.id, attempt = job.attempt, "starting scheduled job");
                // This result remains if the runner interrupts the job and it is still assigned to this node.
                *self.last.lock() = Some((job.id.clone(), Err(Arc::new(JobError::Interrupted))));
                let outcome = start_job(archive, &self.consensus, &self.meters, state, job.clone())
                    .await
                    .map_err(Arc::new);
                *self.last.lock() = Some((job.id.clone(), outcome.clone()));
                outcome
            }
        }
    }
}

impl Executor for JobExecutor {
    type Step = JobStep;

    /// Returns the step to perform (run or abandon) if a job of this kind is assigned to this node.
    fn next(&self, state: &ClusterState) -> Next<JobStep> {
        let step = next_job_step(state, self.kind, self.consensus.node_id(), self.incarnation);
        let Some((step, job)) = step.zip(state.jobs.running.get(&self.kind)) else {
            return Next::Idle;
        };
        let key = ProcedureKey {
            kind: ProcedureKind::Job(self.kind),
            request: job.id.clone(),
        };
        // The runner's `Claim` describes the step to execute. It has no deadline, and the runner may interrupt it.
        Next::Run(Claim {
            key,
            step,
            deadline: None,
            interruptible: true,
        })
    }

    /// Runs or abandons the job, and reports its result. `Then::Done` tells the runner that the step is complete.
    fn execute<'a>(
        &'a self,
        state: &'a ClusterState,
        step: JobStep,
    ) -> BoxFuture<'a, Result<Then, StepError>> {
        Box::pin(async move {
            let Some((archive, job)) = self.archive.upgrade().zip(state.jobs.running.get(&self.kind)) else {
                return Ok(Then::Done);
            };
            let _listed_in_reports = ReportedJob::new(&archive, &job.id);
            let outcome = self.outcome(&archive, state, job, step).await;
            report_result(&self.consensus, state, job, outcome).await?;
            Ok(Then::Done)
        })
    }
}

/// Lists a job ID in this node's reports until dropped. The coordinator reassigns a job that is not listed.
struct ReportedJob<'a>(&'a Archive, &'a str);

impl<'a> ReportedJob<'a> {
    fn new(archive: &'a Archive, id: &'a str) -> ReportedJob<'a> {
        archive
            .reports
            .send_modify(|report| report.jobs.push(id.to_owned()));
        ReportedJob(archive, id)
    }
}

impl Drop for ReportedJob<'_> {
    fn drop(&mut self) {
        self.0
            .reports
            .send_modify(|report| report.jobs.retain(|id| id != self.1));
    }
}

/// Returns a future that performs `job` with the settings in `state`.
fn start_job(
    archive: &Arc<Archive>,
    consensus: &Arc<dyn Consensus>,
    meters: &Meters,
    state: &ClusterState,
    job: JobRun,
) -> JobFuture {
    let archive = Arc::clone(archive);
    match job.kind {
        JobKind::Backup => start_backup(archive, consensus, meters, state, job),
        JobKind::Drill => start_drill(archive, Arc::clone(consensus), state, job.id),
        JobKind::Dump => start_dump(archive, state, job),
        JobKind::Expire => async move { Ok(maintenance::expire_all(archive).await?.into()) }.boxed(),
        JobKind::Verify => start_verification(archive, state.settings.verify_share_percent),
    }
}

fn start_backup(
    archive: Arc<Archive>,
    consensus: &Arc<dyn Consensus>,
    meters: &Meters,
    state: &ClusterState,
    job: JobRun,
) -> JobFuture {
    // A rate of 0 means unlimited.
    let rate_mb = state.settings.backup_rate_mb;
    let max_rate_kb = (rate_mb > 0).then(|| rate_mb.saturating_mul(1024));
    let attempts = || state.jobs.attempts_for(job.kind, job.due);
    let request = state.jobs.requested.get(&job.kind);
    let is_requested = request.is_some_and(|request| request.at == job.due);
    let is_retry = attempts().any(|record| record.outcome == JobOutcome::Failed);
    let earlier_attempts = attempts().map(|record| record.id.clone()).collect();
    let (consensus, claimed_job) = (Arc::clone(consensus), job.clone());
    let scheduled = ScheduledBackup {
        earlier_attempts,
        extent: incremental::scheduled_scope(state.settings.backup_full_every, is_requested, is_retry),
        meters: meters.clone(),
        check_claim: Box::new(move || confirm_claim(Arc::clone(&consensus), claimed_job.clone()).boxed()),
    };
    let can_record_resumed_id = state.level >= RESUMED_ID_LEVEL;
    async move {
        let (id, text) = backups::run_scheduled(archive, job.id.clone(), max_rate_kb, scheduled).await?;
        Ok(JobResult {
            text,
            resumed: Some(id).filter(|id| can_record_resumed_id && *id != job.id),
            ..JobResult::default()
        })
    }
    .boxed()
}

fn start_drill(
    archive: Arc<Archive>,
    consensus: Arc<dyn Consensus>,
    state: &ClusterState,
    id: String,
) -> JobFuture {
    let rotation = drill::repository_rotation(&archive, state);
    async move {
        let (text, drilled) = drill::run_scheduled(&archive, consensus.as_ref(), &id, rotation).await?;
        Ok(JobResult {
            text,
            drilled,
            ..JobResult::default()
        })
    }
    .boxed()
}

fn start_dump(archive: Arc<Archive>, state: &ClusterState, job: JobRun) -> JobFuture {
    let names = state.settings.dump_databases.split(',');
    let databases = names.filter(|name| !name.is_empty()).map(str::to_owned).collect();
    let runs_to_keep = state.settings.dump_keep as usize;
    let connections = state.settings.dump_jobs;
    let mut attempts = state.jobs.attempts_for(job.kind, job.due);
    let is_retry = attempts.any(|record| record.outcome == JobOutcome::Failed);
    async move {
        let summary =
            dumps::run_scheduled(archive, job.id, databases, runs_to_keep, connections, is_retry).await?;
        Ok(summary.into())
    }
    .boxed()
}

fn start_verification(archive: Arc<Archive>, sample_percent: u32) -> JobFuture {
    async move {
        Ok(match maintenance::verify_sample(archive, sample_percent).await? {
            VerifyOutcome::Intact(text) => text.into(),
            VerifyOutcome::Damaged(text) => JobResult {
                text,
                alarm: true,
                ..JobResult::default()
            },
        })
    }
    .boxed()
}

/// Confirms through Raft that the job is still assigned to this node. From then on, the cluster accepts the job's
/// result.
async fn confirm_claim(consensus: Arc<dyn Consensus>, job: JobRun) -> Result<(), Rejected> {
    // `Seal` is rejected unless the job is still assigned to this node.
    let command = Command::Job(Box::new(JobCommand::Seal {
        kind: job.kind,
        id: job.id.clone(),
        node: job.node,
    }));
    loop {
        match consensus.propose(command.clone(), PROPOSAL_TIMEOUT).await {
            Ok(_) => return Ok(()),
            Err(ProposeError::Rejected(rejected)) => return Err(rejected),
            Err(error) => {
                tracing::warn!(%error, "could not confirm the job assignment with the cluster; retrying")
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Reports the result to the cluster.
async fn report_result(
    consensus: &Arc<dyn Consensus>,
    state: &ClusterState,
    job: &JobRun,
    outcome: Outcome,
) -> Result<(), StepError> {
    let job_outcome = match &outcome {
        Ok(result) if result.alarm => JobOutcome::Alarm,
        Ok(_) => JobOutcome::Done,
        Err(_) => JobOutcome::Failed,
    };
    let result = outcome.unwrap_or_else(|error| error.to_string().into());
    let record = JobRecord {
        kind: job.kind,
        id: job.id.clone(),
        node: state.name_of(job.node),
        due: Some(job.due),
        attempt: job.attempt,
        began: job.claimed_at,
        ended: stamp(),
        outcome: job_outcome,
        text: result.text,
        drilled: result.drilled,
        resumed: result.resumed,
    };
    let command = Command::Job(Box::new(JobCommand::End { record }));
    match consensus.propose(command, PROPOSAL_TIMEOUT).await {
        // A rejection is final, so the report is not repeated.
        Ok(_) | Err(ProposeError::Rejected(_)) => Ok(()),
        Err(error) => Err(StepError::retry(format!(
            "could not report the job's result: {error}"
        ))),
    }
}

/// Records a successful manual job in the cluster state.
pub(super) async fn record_manual_job(
    consensus: &Arc<dyn Consensus>,
    kind: JobKind,
    id: &str,
    done: JobResult,
    began_ms: u64,
) {
    let record = JobRecord {
        kind,
        id: id.to_owned(),
        node: consensus.state().name_of(consensus.node_id()),
        due: None,
        attempt: 1,
        began: WallTime(began_ms),
        ended: stamp(),
        outcome: JobOutcome::Done,
        text: done.text,
        drilled: done.drilled,
        resumed: done.resumed,
    };
    let command = Command::Job(Box::new(JobCommand::End { record }));
    if let Err(error) = consensus.propose(command, PROPOSAL_TIMEOUT).await {
        tracing::warn!(%error, "could not report the manual job's result to the cluster");
    }
}

/// Records a successful manual run if the last run of that kind has failed, which ends the problem.
pub(super) async fn supersede_failure(consensus: &Arc<dyn Consensus>, kind: JobKind) {
    let state = consensus.state();
    let mut records = state.jobs.records.iter();
    let last = records.rfind(|it| it.kind == kind && it.outcome != JobOutcome::Skipped);
    if last.is_some_and(|it| it.outcome != JobOutcome::Done) {
        let (id, text) = (
            format!("{}-manual", kind.name()),
            "a manual run has succeeded".to_owned(),
        );
        record_manual_job(consensus, kind, &id, text.into(), stamp().0).await;
    }
}
