//! Runs the scheduled jobs that are assigned to this node, and reports their results.

use super::backups::{self, Claimed};
use super::maintenance::{self, Read};
use super::{Archive, drill, dumps, increments};
use agent_core::cluster::{
    ClusterState, Command, Drilled, Duty, DutyChange, DutyKind, DutyOutcome, DutyRecord, JobStep,
    ProcedureKey, ProcedureKind, StepError, next_job_step,
};
use agent_core::time::WallTime;
use agent_ports::wall_time::stamp;
use agent_ports::{Consensus, ProposeError};
use agent_runner::{Claim, Executor, Meters, Next, Runner, Then};
use futures::future::{BoxFuture, FutureExt};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

/// The timeout of one attempt to commit a command.
const PROPOSAL: Duration = Duration::from_secs(5);
const AGAIN: Duration = Duration::from_millis(500);

/// The result of a job, or its error.
type Outcome = Result<Done, String>;

/// The result of a job that ran to completion.
#[derive(Clone, Default)]
pub(super) struct Done {
    pub text: String,
    /// The job found a problem, such as damaged objects.
    pub alarm: bool,
    /// For a drill, the backups that it restored.
    pub drilled: Vec<Drilled>,
    /// For a backup, its ID if that differs from the job's.
    pub resumed: Option<String>,
}

impl From<String> for Done {
    fn from(text: String) -> Done {
        Done {
            text,
            ..Done::default()
        }
    }
}

/// Executes the jobs of one kind on this node.
pub(super) struct Jobs {
    pub kind: DutyKind,
    pub archive: Weak<Archive>,
    pub consensus: Arc<dyn Consensus>,
    pub incarnation: u64,
    pub meters: Meters,
    /// The last job that was started, and its result. A job runs once; the coordinator schedules any retry.
    pub last: Mutex<Option<(String, Outcome)>>,
}

impl Jobs {
    pub(super) async fn run(self) {
        let runner = Runner {
            executor: &self,
            consensus: self.consensus.as_ref(),
            meters: &self.meters,
        };
        runner.run().await;
    }

    async fn outcome(
        &self,
        archive: &Arc<Archive>,
        state: &ClusterState,
        job: &Duty,
        step: JobStep,
    ) -> Outcome {
        let known = self.last().clone().filter(|(id, _)| *id == job.id);
        match (known, step) {
            (Some((_, Ok(done))), _) => Ok(done),
            (_, JobStep::Abandon(why)) => Err(why.to_owned()),
            (Some((_, failed)), JobStep::Run { .. }) => failed,
            (None, JobStep::Run { .. }) => {
                tracing::info!(duty = job.id, attempt = job.attempt, "starting scheduled job");
                // This result remains if the runner interrupts the job and it is still assigned to this node.
                *self.last() = Some((job.id.clone(), Err("the role of this node changed".to_owned())));
                let outcome = begin(archive, &self.consensus, &self.meters, state, job.clone()).await;
                *self.last() = Some((job.id.clone(), outcome.clone()));
                outcome
            }
        }
    }

    fn last(&self) -> MutexGuard<'_, Option<(String, Outcome)>> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Executor for Jobs {
    type Step = JobStep;

    fn next(&self, state: &ClusterState) -> Next<JobStep> {
        let step = next_job_step(state, self.kind, self.consensus.node_id(), self.incarnation);
        let Some((step, job)) = step.zip(state.duties.running.get(&self.kind)) else {
            return Next::Idle;
        };
        let key = ProcedureKey {
            kind: ProcedureKind::Job(self.kind),
            request: job.id.clone(),
        };
        Next::Run(Claim {
            key,
            step,
            deadline: None,
            interruptible: true,
        })
    }

    fn execute<'a>(
        &'a self,
        state: &'a ClusterState,
        step: JobStep,
    ) -> BoxFuture<'a, Result<Then, StepError>> {
        Box::pin(async move {
            let Some((archive, job)) = self.archive.upgrade().zip(state.duties.running.get(&self.kind))
            else {
                return Ok(Then::Done);
            };
            let _reported = Reported::new(&archive, &job.id);
            let outcome = self.outcome(&archive, state, job, step).await;
            end(&self.consensus, state, job, outcome).await?;
            Ok(Then::Done)
        })
    }
}

/// Lists a job in this node's reports, without which the coordinator reassigns it.
struct Reported<'a>(&'a Archive, &'a str);

impl<'a> Reported<'a> {
    fn new(archive: &'a Archive, id: &'a str) -> Reported<'a> {
        archive
            .reports
            .send_modify(|report| report.duties.push(id.to_owned()));
        Reported(archive, id)
    }
}

impl Drop for Reported<'_> {
    fn drop(&mut self) {
        self.0
            .reports
            .send_modify(|report| report.duties.retain(|id| id != self.1));
    }
}

fn begin(
    archive: &Arc<Archive>,
    consensus: &Arc<dyn Consensus>,
    meters: &Meters,
    state: &ClusterState,
    duty: Duty,
) -> BoxFuture<'static, Outcome> {
    let archive = Arc::clone(archive);
    match duty.kind {
        DutyKind::Backup => {
            let rate = (state.settings.backup_rate_mb > 0)
                .then(|| state.settings.backup_rate_mb.saturating_mul(1024));
            let attempts = || state.duties.attempts_for(duty.kind, duty.due);
            let order = state.duties.ordered.get(&duty.kind);
            let extent = increments::scheduled(
                state.settings.backup_full_every,
                order.is_some_and(|order| order.at == duty.due),
                attempts().any(|record| record.outcome == DutyOutcome::Failed),
            );
            let earlier = attempts().map(|record| record.id.clone()).collect();
            let (seal_with, sealed) = (Arc::clone(consensus), duty.clone());
            let claimed = Claimed {
                earlier,
                extent,
                meters: meters.clone(),
                seal: Box::new(move || seal(Arc::clone(&seal_with), sealed.clone()).boxed()),
            };
            let records_id = state.level >= 3;
            async move {
                let (id, text) = backups::claimed(archive, duty.id.clone(), rate, claimed).await?;
                Ok(Done {
                    text,
                    resumed: Some(id).filter(|id| records_id && *id != duty.id),
                    ..Done::default()
                })
            }
            .boxed()
        }
        DutyKind::Drill => {
            let turn = drill::turn(&archive, state);
            async move {
                let (text, drilled) = drill::scheduled(&archive, &duty.id, turn).await?;
                Ok(Done {
                    text,
                    drilled,
                    ..Done::default()
                })
            }
            .boxed()
        }
        DutyKind::Dump => {
            let names = state.settings.dump_databases.split(',');
            let names = names.filter(|name| !name.is_empty()).map(str::to_owned).collect();
            let keep = state.settings.dump_keep as usize;
            let jobs = state.settings.dump_jobs;
            async move { Ok(dumps::claimed(archive, duty.id, names, keep, jobs).await?.into()) }.boxed()
        }
        DutyKind::Expire => async move { Ok(maintenance::expire_all(archive).await?.into()) }.boxed(),
        DutyKind::Verify => {
            let percent = state.settings.verify_share_percent;
            async move {
                Ok(match maintenance::verify_share(archive, percent).await? {
                    Read::Whole(text) => text.into(),
                    Read::Wrong(text) => Done {
                        text,
                        alarm: true,
                        ..Done::default()
                    },
                })
            }
            .boxed()
        }
    }
}

/// Confirms through the cluster that the job is still assigned to this node. Its result counts from then on.
async fn seal(consensus: Arc<dyn Consensus>, duty: Duty) -> Result<(), String> {
    let command = Command::Duty(Box::new(DutyChange::Seal {
        kind: duty.kind,
        id: duty.id.clone(),
        node: duty.node,
    }));
    loop {
        match consensus.propose(command.clone(), PROPOSAL).await {
            Ok(_) => return Ok(()),
            Err(ProposeError::Rejected(rejected)) => return Err(rejected.to_string()),
            Err(error) => {
                tracing::warn!(%error, "could not confirm the job assignment with the cluster; retrying")
            }
        }
        tokio::time::sleep(AGAIN).await;
    }
}

/// Reports the result to the cluster.
async fn end(
    consensus: &Arc<dyn Consensus>,
    state: &ClusterState,
    duty: &Duty,
    outcome: Outcome,
) -> Result<(), StepError> {
    let ended = match &outcome {
        Ok(done) if done.alarm => DutyOutcome::Alarm,
        Ok(_) => DutyOutcome::Done,
        Err(_) => DutyOutcome::Failed,
    };
    let done = outcome.unwrap_or_else(Done::from);
    let record = DutyRecord {
        kind: duty.kind,
        id: duty.id.clone(),
        node: state.name_of(duty.node),
        due: Some(duty.due),
        attempt: duty.attempt,
        began: duty.claimed_at,
        ended: stamp(),
        outcome: ended,
        text: done.text,
        drilled: done.drilled,
        resumed: done.resumed,
    };
    let command = Command::Duty(Box::new(DutyChange::End { record }));
    match consensus.propose(command, PROPOSAL).await {
        Ok(_) | Err(ProposeError::Rejected(_)) => Ok(()),
        Err(error) => Err(StepError::retry(format!(
            "could not report the job's result: {error}"
        ))),
    }
}

/// Records a successful manual job in the cluster state.
pub(super) async fn done_by_hand(
    consensus: &Arc<dyn Consensus>,
    kind: DutyKind,
    id: &str,
    done: Done,
    began_ms: u64,
) {
    let record = DutyRecord {
        kind,
        id: id.to_owned(),
        node: consensus.state().name_of(consensus.node_id()),
        due: None,
        attempt: 1,
        began: WallTime(began_ms),
        ended: stamp(),
        outcome: DutyOutcome::Done,
        text: done.text,
        drilled: done.drilled,
        resumed: done.resumed,
    };
    let command = Command::Duty(Box::new(DutyChange::End { record }));
    if let Err(error) = consensus.propose(command, PROPOSAL).await {
        tracing::warn!(%error, "could not report the manual job's result to the cluster");
    }
}
