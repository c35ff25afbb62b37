//! Models a scheduled job, such as a backup, that the Raft leader's coordinator has assigned to a node (`archive/`).
//! The node does the work, and then *seals* the job: it confirms in the Raft log that the job is still its own. It then
//! publishes the result and reports completion.

use crate::clock::{MS, Time};
use crate::postgres::RunState;
use crate::raft::id;
use crate::world::World;
use agent_core::cluster::{ClusterState, Command, JobCommand, JobOutcome, JobRecord, JobRun};
use agent_core::view::ArchiveReport;

/// How long a job's work takes.
const DURATION: Time = 600 * MS;

/// The IDs of the published results.
#[derive(Debug, Default)]
pub struct Repository(Vec<String>);

#[derive(Debug, Default)]
pub struct Runner {
    /// The IDs of the jobs that this agent has started.
    started: Vec<String>,
    running: Option<Job>,
}

#[derive(Debug)]
struct Job {
    job_run: JobRun,
    until: Time,
    server_generation: u64,
    outcome: Option<JobOutcome>,
}

impl World {
    pub fn archive_report(&self, node: usize) -> Option<ArchiveReport> {
        let runner = &self.nodes[node]
            .agent
            .as_ref()
            .filter(|_| self.plan.tasks)?
            .tasks
            .jobs;
        Some(ArchiveReport {
            jobs: runner.running.iter().map(|job| job.job_run.id.clone()).collect(),
            ..ArchiveReport::default()
        })
    }

    /// Starts a job that was assigned to this run (`incarnation`) of the agent, or advances the running one. The job
    /// fails if the server stops or restarts during the work.
    pub(super) fn run_scheduled_jobs(&mut self, node: usize, state: &ClusterState) {
        let (now, at, sim_node) = (self.now, self.wall(), &self.nodes[node]);
        let (incarnation, server_generation) = (sim_node.incarnation, sim_node.server.generation);
        let runs = matches!(sim_node.server.run, RunState::Primary | RunState::Standby);
        let runner = &mut self.tasks(node).jobs;
        let Some(job) = &mut runner.running else {
            let mut job_runs = state.jobs.running.values();
            let assigned = |job_run: &&JobRun| {
                (job_run.node, job_run.incarnation) == (id(node), incarnation)
                    && !runner.started.contains(&job_run.id)
            };
            if let Some(job_run) = job_runs.find(assigned) {
                runner.started.push(job_run.id.clone());
                runner.running = Some(Job {
                    job_run: job_run.clone(),
                    until: now + DURATION,
                    server_generation,
                    outcome: None,
                });
            }
            return;
        };
        if now < job.until && (!runs || job.server_generation != server_generation) {
            job.outcome = Some(JobOutcome::Failed);
        }
        let job_run = &job.job_run;
        let change = match job.outcome {
            None if now < job.until => return,
            None => JobCommand::Seal {
                kind: job_run.kind,
                id: job_run.id.clone(),
                node: id(node),
            },
            Some(outcome) => JobCommand::End {
                record: JobRecord {
                    kind: job_run.kind,
                    id: job_run.id.clone(),
                    node: state.name_of(id(node)),
                    due: Some(job_run.due),
                    attempt: job_run.attempt,
                    began: job_run.claimed_at,
                    ended: at,
                    outcome,
                    text: String::new(),
                    drilled: Vec::new(),
                    resumed: None,
                },
            },
        };
        self.propose(node, Command::Job(Box::new(change)));
    }

    /// Handles the result of a proposal to seal or end the running job.
    pub(super) fn job_change_ended(&mut self, node: usize, change: &JobCommand, accepted: bool) {
        let running = &mut self.tasks(node).jobs.running;
        match (change, running.as_mut()) {
            (JobCommand::Seal { .. }, Some(job)) if !accepted => job.outcome = Some(JobOutcome::Failed),
            (JobCommand::Seal { id, .. }, Some(job)) => {
                job.outcome = Some(JobOutcome::Done);
                if self.effects.backups.0.contains(id) {
                    self.violation(&format!("job \"{id}\" published its result twice"));
                }
                self.effects.backups.0.push(id.clone());
            }
            (JobCommand::End { record }, Some(job)) if accepted && record.id == job.job_run.id => {
                *running = None
            }
            _ => {}
        }
    }

    pub fn job_result_exists(&self, id: &String) -> bool {
        self.effects.backups.0.contains(id)
    }
}
