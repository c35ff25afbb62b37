//! Models of the agent's background tasks, and of the I/O that procedures (long operations, such as a switchover or a
//! rollout of a schema change) need. The tasks run next to the node loop, in which the agent observes its server and
//! acts on it. Each module names the code in `agent/src` that it mirrors.

mod passwords;
mod pooler;
mod reinit;
mod restore;
mod rollout;
mod scheduled_jobs;
mod site;
mod switchover;
mod upgrade;

pub use restore::RestoreMark;
pub use site::SOURCE;
pub use upgrade::Conversion;

use crate::clock::MS;
use crate::event::Timer;
use crate::postgres::RunState;
use crate::raft::id;
use crate::world::World;
use agent_core::cluster::{ClusterState, Command, MemberKind, RestorePhase};
use agent_core::ids::Epoch;

/// A bug that an agent once had, or could have. The generic procedure tests must find each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Defect {
    /// An agent resumes only the pooler pauses in its own memory.
    PauseRecordsIgnored,
    /// A new primary sets the replication password only after its first commit.
    PasswordAfterFirstCommit,
    /// A standby ignores the setting that rejects clients after a cutover, also when it is promoted.
    PromotionAdmitsClients,
}

/// The memory of one agent's tasks. A crash discards it.
#[derive(Debug, Default)]
pub struct Tasks {
    /// Whether `poll_soon` has set a timer that has not fired yet.
    poll_pending: bool,
    preparer: Option<switchover::Preparer>,
    pooler: pooler::Client,
    passwords: passwords::Task,
    rollout: Option<rollout::Confirmation>,
    jobs: scheduled_jobs::Runner,
    upgrade: upgrade::Executor,
}

/// The state that tasks change outside the agents.
#[derive(Debug, Default)]
pub struct Effects {
    pub pooler_paused: bool,
    roles: passwords::Roles,
    ledger: rollout::Ledger,
    backups: scheduled_jobs::Repository,
    source: Option<site::SourceCluster>,
    new_cluster: upgrade::NewCluster,
}

impl World {
    /// Runs each task of the node's agent once, if the simulation's plan enables tasks.
    pub fn run_tasks(&mut self, node: usize) {
        if !self.plan.tasks || self.nodes[node].runs_old_version {
            return;
        }
        let state = self.state(node);
        self.run_upgrade(node, &state);
        if self.nodes[node].kind == MemberKind::Data {
            self.run_preparer(node, &state);
            self.resume_pooler(node, &state);
            self.apply_passwords(node, &state);
            self.run_rollout(node, &state);
            self.run_scheduled_jobs(node, &state);
        }
    }

    fn tasks(&mut self, node: usize) -> &mut Tasks {
        &mut self.agent(node).tasks
    }

    /// Runs the tasks again sooner than the node loop would.
    fn poll_soon(&mut self, node: usize) {
        if !std::mem::replace(&mut self.tasks(node).poll_pending, true) {
            self.agent_after(node, 20 * MS, Timer::Tasks);
        }
    }

    /// Handles the timer that `poll_soon` has set.
    pub fn poll_tasks(&mut self, node: usize) {
        self.tasks(node).poll_pending = false;
        self.run_tasks(node);
    }

    /// Passes the result of a proposal to the task that waits for it. A timeout counts as not accepted.
    pub fn task_proposal_ended(&mut self, node: usize, command: &Command, accepted: bool) {
        match command {
            Command::RecordPoolerPause {
                pause: Some(pause), ..
            } => self.pause_recorded(node, pause.epoch, accepted),
            Command::Job(change) => self.job_change_ended(node, change, accepted),
            _ => {}
        }
    }

    /// The epoch (term of a primary) in which this node's server accepts writes, as far as its agent knows.
    fn writable_epoch(&self, node: usize) -> Option<Epoch> {
        let agent = self.nodes[node].agent.as_ref()?;
        let lease = agent.holder.as_ref()?;
        let is_primary_with_lease =
            lease.is_valid(self.reading(node)) && self.nodes[node].server.run == RunState::Primary;
        agent
            .memory
            .client_gate_epoch
            .filter(|epoch| is_primary_with_lease && *epoch == lease.epoch())
    }

    /// Runs the checks and applies the effects of a committed Raft log entry, given the state before and after it.
    pub fn procedure_entry(&mut self, before: &ClusterState, after: &ClusterState) {
        self.track_source_cluster(before, after);
        self.check_rollout_entry(before, after);
    }

    /// Describes the first procedure that has not finished, or whose effects are incomplete.
    pub fn unfinished_procedure(&self) -> Option<String> {
        let state = self.raft.newest();
        // A cascading standby gets no copy of the slot, so a restart that has no other successor needs an operator.
        let standbys = state
            .data_members()
            .map(|(node, _)| node)
            .filter(|it| state.holder != Some(*it));
        let successors = Vec::from_iter(standbys.filter(|it| state.is_auto_promotable(*it)));
        let lacks_slot = |it: &agent_core::ids::NodeId| {
            state.streams_from(*it).is_some() && !self.has_slot(crate::raft::index(*it))
        };
        if state.restart.is_some()
            && !state.logical_slots.is_empty()
            && !successors.is_empty()
            && successors.iter().all(lacks_slot)
        {
            return None;
        }
        let rollout = state.rollouts.current.as_ref();
        let restore = state.restores.running.as_ref().map(|running| running.phase);
        let unfinished = [
            ("a scheduled switchover", state.planned_switchover.is_some()),
            ("a restart", state.restart.is_some()),
            ("a restore", restore.is_some()),
            ("an upgrade", state.upgrade.is_some()),
            ("a site change", state.following.is_some()),
            ("a rollout", rollout.is_some_and(|it| !it.phase.has_ended())),
            (
                "the verification of a rollout",
                !self.rollout_is_in_the_database(),
            ),
            ("a scheduled job", !state.jobs.running.is_empty()),
            ("a requested job", !state.jobs.requested.is_empty()),
            ("a password rotation", !self.passwords_are_applied()),
            (
                "a procedure record",
                state.procedures.unfinished().next().is_some(),
            ),
            (
                "the cleanup of a restore",
                self.nodes.iter().any(|it| it.disk.restore.is_some()),
            ),
            ("a pooler pause", self.effects.pooler_paused),
            ("the record of a pooler pause", !state.pooler_pauses.is_empty()),
        ];
        let (name, _) = unfinished.into_iter().find(|(_, unfinished)| *unfinished)?;
        let phase = restore.map(RestorePhase::name);
        let phase = phase.or(state.upgrade.as_ref().map(|upgrade| upgrade.phase.name()));
        Some(format!("{name} has not ended {}", phase.unwrap_or_default()))
    }

    /// Records an event, as `driver::perform::note` does.
    fn propose_note(&mut self, node: usize, kind: &str) {
        let command = Command::Note {
            kind: kind.to_owned(),
            text: self.state(node).name_of(id(node)),
            at: self.wall(),
        };
        self.propose(node, command);
    }
}
