//! Models the executor of a rollout, which is a schema change in resumable steps (`rollout/executor.rs`).
//!
//! Each step is one transaction that also writes its row in the ledger, the table of applied steps. The model runs no
//! SQL. It remembers the WAL position of each ledger change, and a node has that change if its WAL contains the
//! position. A failover or a restore can therefore lose steps.

use crate::clock::{MS, Time};
use crate::postgres::CommitOrigin;
use crate::raft::{id, index};
use crate::wal::WalPoint;
use crate::world::World;
use agent_core::cluster::{
    ClusterState, Command, Rollout, RolloutCommand, RolloutPhase, RolloutPlan, RolloutStep, StepReport,
};
use agent_core::ids::{Epoch, RequestId};
use agent_core::rollout::{RolloutAction, next_move};

/// The shortest duration of a step. An abort can be committed within it even if the log is slow.
const MIN_STEP_DURATION: Time = 800 * MS;
/// The size of a step's commit in the WAL.
const STEP_COMMIT_BYTES: u64 = 100;

/// Every change of a ledger row, on any timeline, oldest first.
#[derive(Debug, Default)]
pub struct Ledger(Vec<Row>);

#[derive(Debug)]
struct Row {
    rollout: RequestId,
    step: u32,
    commit_position: WalPoint,
    /// False if the transaction reverted the step.
    applied: bool,
}

/// A step's commit. The executor reports the step as done only once the commit is acknowledged.
#[derive(Debug)]
pub struct Confirmation {
    /// The rollout, the epoch, the step, and whether it is applied or reverted.
    key: (RequestId, Epoch, u32, bool),
    /// The earliest time at which the step counts as done.
    earliest_done_at: Time,
    lsn: u64,
    /// Identifies the run of the server that wrote the commit.
    server_generation: u64,
}

impl World {
    /// Returns a command that starts a rollout of two steps, each of which adds a column.
    pub fn new_rollout(&mut self) -> Command {
        let step = |column: &str| RolloutStep {
            sql: vec![format!("ALTER TABLE t ADD {column} int")],
            undo: vec![format!("ALTER TABLE t DROP {column}")],
            ..RolloutStep::default()
        };
        let plan = RolloutPlan {
            steps: vec![step("a"), step("b")],
            ..RolloutPlan::default()
        };
        Command::Rollout {
            request: Some(self.next_request_id()),
            action: Box::new(RolloutCommand::Start { plan }),
            at: self.wall(),
        }
    }

    /// Whether the latest ledger change for `step` in the WAL of `node` applied the step rather than reverted it.
    pub fn step_is_applied(&self, node: usize, rollout: &Rollout, step: u32) -> bool {
        let wal_end = self.nodes[node].server.position();
        let rows = self.effects.ledger.0.iter().rev();
        let mut rows = rows.filter(|row| row.rollout == rollout.id && row.step == step);
        rows.find(|row| wal_end.is_some_and(|wal_end| self.wal.contains(wal_end, row.commit_position)))
            .is_some_and(|row| row.applied)
    }

    /// The number of consecutive steps that are in the database of `node`.
    fn count_applied_steps(&self, node: usize, rollout: &Rollout) -> u32 {
        (0..)
            .find(|step| !self.step_is_applied(node, rollout, *step))
            .expect("a rollout has few steps")
    }

    /// Performs the executor's next action on `node`, and proposes its result to the Raft log.
    pub(super) fn run_rollout(&mut self, node: usize, state: &ClusterState) {
        let Some(rollout) = &state.rollouts.current else {
            return;
        };
        if self.nodes[node].server.hung_until > self.now {
            return;
        }
        // The production code chooses the action. It is told the epoch (term of a primary) in which this server is
        // writable.
        let next = next_move(state, id(node), self.writable_epoch(node));
        let (id, epoch) = (rollout.id.clone(), state.epoch);
        let rollout_command = match next {
            RolloutAction::Idle => return,
            // Reports how many of the steps that are recorded as done (`next_index`) are really in this node's
            // database. `reverted: false` attributes any missing ones to a failover.
            RolloutAction::Verify => RolloutCommand::Verified {
                id,
                epoch,
                kept: self.count_applied_steps(node, rollout).min(rollout.next_index()),
                reverted: false,
            },
            RolloutAction::RecordIntent(step) => RolloutCommand::RecordIntent {
                id,
                step,
                epoch,
                node: crate::raft::id(node),
            },
            // The step was started but not applied. `left` would describe leftovers that could not be removed.
            RolloutAction::CleanUp(step) if !self.step_is_applied(node, rollout, step) => {
                RolloutCommand::Cleaned {
                    id,
                    step,
                    epoch,
                    left: String::new(),
                }
            }
            // A cleanup reaches this arm only if its step turned out to be applied. The step is then reported as done.
            RolloutAction::Execute(step) | RolloutAction::CleanUp(step) | RolloutAction::Undo(step) => {
                let applied = next != RolloutAction::Undo(step);
                let report = StepReport::default();
                let confirmed = self.write_step(node, rollout, epoch, step, applied);
                match confirmed {
                    false => return self.poll_soon(node),
                    true if applied => RolloutCommand::Done {
                        id,
                        step,
                        epoch,
                        report,
                    },
                    true => RolloutCommand::Undone { id, step, epoch },
                }
            }
            RolloutAction::Finish => RolloutCommand::Finished {
                id,
                epoch,
                fingerprint: String::new(),
            },
            RolloutAction::FinishAbort => RolloutCommand::Aborted {
                id,
                epoch,
                message: String::new(),
            },
        };
        let command = Command::Rollout {
            request: None,
            action: Box::new(rollout_command),
            at: self.wall(),
        };
        self.propose(node, command);
    }

    /// Applies a step, or reverts it if `applied` is false. The first call commits, and later calls poll that commit.
    /// Returns true once the commit no longer waits for standbys and `MIN_STEP_DURATION` has passed.
    fn write_step(&mut self, node: usize, rollout: &Rollout, epoch: Epoch, step: u32, applied: bool) -> bool {
        let (key, server_generation) = (
            (rollout.id.clone(), epoch, step, applied),
            self.nodes[node].server.generation,
        );
        // If an earlier call has committed this change on the same run of the server, only check on that commit.
        let waiting = self.tasks(node).rollout.as_ref();
        let waiting = waiting.filter(|it| it.key == key && it.server_generation == server_generation);
        if let Some((lsn, earliest_done_at)) = waiting.map(|it| (it.lsn, it.earliest_done_at)) {
            let mut commits = self.nodes[node].server.waiting.iter();
            return self.now >= earliest_done_at && !commits.any(|commit| commit.position.lsn == lsn);
        }
        // If the ledger already shows the change, it stays as it is, but a new commit must still be acknowledged.
        let already_in_ledger = self.step_is_applied(node, rollout, step) == applied;
        if let Some(commit_position) = self.commit(node, STEP_COMMIT_BYTES, CommitOrigin::Client) {
            if !already_in_ledger {
                self.coverage.count("a rollout step was executed");
                self.effects.ledger.0.push(Row {
                    rollout: rollout.id.clone(),
                    step,
                    commit_position,
                    applied,
                });
            }
            self.tasks(node).rollout = Some(Confirmation {
                key,
                earliest_done_at: self.now + MIN_STEP_DURATION,
                lsn: commit_position.lsn,
                server_generation,
            });
        }
        false
    }

    /// Whether the primary has every step of a rollout that is reported as done.
    pub(super) fn rollout_is_in_the_database(&self) -> bool {
        let state = self.raft.newest();
        let done = state.rollouts.current.as_ref();
        match (
            done.filter(|rollout| rollout.phase == RolloutPhase::Done),
            state.holder,
        ) {
            (Some(rollout), Some(holder)) => {
                self.count_applied_steps(index(holder), rollout) == rollout.next_index()
            }
            // Without a completed rollout or a primary, there is nothing to check.
            _ => true,
        }
    }

    /// An operator may restore the cluster to undo a schema change. A rollout that had completed must not run again.
    pub(super) fn check_rollout_entry(&mut self, before: &ClusterState, after: &ClusterState) {
        let (Some(old), Some(new)) = (&before.rollouts.current, &after.rollouts.current) else {
            return;
        };
        // `old.verified` is the epoch in which the steps were last found in the database. The check below fails if a
        // restore has happened since then.
        let reopened =
            old.id == new.id && old.phase == RolloutPhase::Done && new.phase == RolloutPhase::Running;
        if reopened
            && after
                .restores
                .restored
                .is_some_and(|restored| old.verified < restored.epoch)
        {
            self.violation("a completed rollout runs again after a restore has discarded its steps");
        }
    }
}
