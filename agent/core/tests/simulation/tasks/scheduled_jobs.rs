//! Models a scheduled job that the coordinator has assigned to a node (`archive/`). The node does the work, seals its
//! claim, publishes the result and reports completion.

use crate::clock::{MS, Time};
use crate::postgres::Run;
use crate::raft::id;
use crate::world::World;
use agent_core::cluster::{ClusterState, Command, Duty, DutyChange, DutyOutcome, DutyRecord};
use agent_core::decide::cluster::{FRESH, is_heard_of};
use agent_core::view::ArchiveReport;

const DURATION: Time = 600 * MS;

/// The IDs of the published results.
#[derive(Debug, Default)]
pub struct Repository(Vec<String>);

#[derive(Debug, Default)]
pub struct Runner {
    started: Vec<String>,
    running: Option<Job>,
}

#[derive(Debug)]
struct Job {
    duty: Duty,
    until: Time,
    server_life: u64,
    outcome: Option<DutyOutcome>,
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
            duties: runner.running.iter().map(|job| job.duty.id.clone()).collect(),
            ..ArchiveReport::default()
        })
    }

    /// The coordinator's record of jobs that do not report (`Coordinator::remember`).
    pub fn track_silent_jobs(&mut self, node: usize, state: &ClusterState) {
        let now = self.nodes[node].clock.mono(self.now);
        let agent = self.agent(node);
        let silent = &mut agent.coordinator.duty_silent_since;
        silent.retain(|kind, _| state.duties.running.contains_key(kind));
        for (kind, duty) in &state.duties.running {
            let report = agent.reports.fresh(duty.node, now, FRESH);
            if is_heard_of(duty, report.map(|report| &**report)) {
                silent.remove(kind);
            } else {
                silent.entry(*kind).or_insert(now);
            }
        }
    }

    pub(super) fn run_scheduled_jobs(&mut self, node: usize, state: &ClusterState) {
        let (now, at, it) = (self.now, self.wall(), &self.nodes[node]);
        let (incarnation, server_life) = (it.life, it.server.life);
        let runs = matches!(it.server.run, Run::Primary | Run::Standby);
        let runner = &mut self.tasks(node).jobs;
        let Some(job) = &mut runner.running else {
            let mut duties = state.duties.running.values();
            let assigned = |duty: &&Duty| {
                (duty.node, duty.incarnation) == (id(node), incarnation) && !runner.started.contains(&duty.id)
            };
            if let Some(duty) = duties.find(assigned) {
                runner.started.push(duty.id.clone());
                runner.running = Some(Job {
                    duty: duty.clone(),
                    until: now + DURATION,
                    server_life,
                    outcome: None,
                });
            }
            return;
        };
        if now < job.until && (!runs || job.server_life != server_life) {
            job.outcome = Some(DutyOutcome::Failed);
        }
        let duty = &job.duty;
        let change = match job.outcome {
            None if now < job.until => return,
            None => DutyChange::Seal {
                kind: duty.kind,
                id: duty.id.clone(),
                node: id(node),
            },
            Some(outcome) => DutyChange::End {
                record: DutyRecord {
                    kind: duty.kind,
                    id: duty.id.clone(),
                    node: state.name_of(id(node)),
                    due: Some(duty.due),
                    attempt: duty.attempt,
                    began: duty.claimed_at,
                    ended: at,
                    outcome,
                    text: String::new(),
                    drilled: Vec::new(),
                    resumed: None,
                },
            },
        };
        self.propose(node, Command::Duty(Box::new(change)));
    }

    pub(super) fn job_change_ended(&mut self, node: usize, change: &DutyChange, accepted: bool) {
        let running = &mut self.tasks(node).jobs.running;
        match (change, running.as_mut()) {
            (DutyChange::Seal { .. }, Some(job)) if !accepted => job.outcome = Some(DutyOutcome::Failed),
            (DutyChange::Seal { id, .. }, Some(job)) => {
                job.outcome = Some(DutyOutcome::Done);
                if self.effects.backups.0.contains(id) {
                    self.violation(&format!("job \"{id}\" published its result twice"));
                }
                self.effects.backups.0.push(id.clone());
            }
            (DutyChange::End { record }, Some(job)) if accepted && record.id == job.duty.id => {
                *running = None
            }
            _ => {}
        }
    }

    pub fn job_result_exists(&self, id: &String) -> bool {
        self.effects.backups.0.contains(id)
    }
}
