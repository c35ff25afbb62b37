//! Runs one procedure (a long operation, such as a switchover) on a healthy simulated cluster, and injects at most one
//! fault or operator command at a chosen step.
//!
//! A run without an injection records the procedure's steps, the commands that change the replicated state. A later run
//! repeats it up to one of those steps, and injects there. Two functions drive a run: `poll_scenario` acts as the
//! operator at regular intervals, and `commit_step` sees each command on its way into the Raft log.
//!
//! `state.holder` is the node that has the permission to be primary, and an epoch is one term of a primary. `index` and
//! `id` convert between a node's ID and its index in the simulator.

use super::kinds::Kind;
use crate::clock::{MS, Time};
use crate::event::Event;
use crate::raft::{id, index};
use crate::world::World;
use agent_core::cluster::{ClusterState, Command, ProcedureCommand, ProcedureControl, SyncMode};
use agent_core::ids::Epoch;
use std::sync::Arc;

const POLL: Time = 100 * MS;
/// The delay before the procedure starts. By then, the voters have finished the wait that follows an agent's start.
const START_AFTER: Time = 2_000 * MS;
/// How long the operator keeps a procedure paused.
const PAUSE: Time = 3_000 * MS;
/// The operator resubmits a command that has not reached the log after this time.
const RESUBMIT_AFTER: Time = 700 * MS;
/// The possible downtimes of a crashed agent: shorter than its lease, or long enough for a failover.
const AGENT_DOWNTIMES: [Time; 2] = [150 * MS, 3_000 * MS];
/// A killed primary stays down for at least this long.
const SHORTEST_OUTAGE: Time = 3_000 * MS;
/// The surviving nodes must acknowledge commits within this time. An upgrade waits 30 s for a silent node.
const LONGEST_OUTAGE: Time = 45_000 * MS;
/// The time limit of a run. It exceeds the 180 s that the coordinator waits for a scheduled job that is about to
/// publish its result.
const FINISH_WITHIN: Time = 240_000 * MS;

/// What happens at the chosen step.
#[derive(Clone, Copy)]
pub enum Injection {
    /// The proposing agent crashes, and the command is lost.
    CrashBefore,
    /// The command is committed, and the proposing agent crashes before it learns the result.
    CrashAfter,
    /// The command is committed twice in a row.
    Repeat,
    /// The command is committed again after the next one.
    RepeatLate,
    /// The primary's machine fails while the command is in transit to the log.
    KillPrimaryBefore,
    /// The primary's machine fails just after the command is committed.
    KillPrimaryAfter,
    /// The operator starts another procedure.
    Start(&'static Kind),
    /// The operator pauses or cancels the oldest procedure in progress. A pause ends after a moment.
    Control(ProcedureControl),
}

/// A command that changed the state.
#[derive(Debug, Clone)]
pub struct Step {
    /// Its number among all commands since the start of the procedure.
    pub number: usize,
    pub command: Command,
}

/// A primary that was killed, with its epoch and the time of the kill.
struct Outage {
    node: usize,
    epoch: Epoch,
    since: Time,
}

/// The plan and the progress of one run.
pub struct Scenario {
    /// The procedure under test, followed by the one that `Injection::Start` has started, if any.
    kinds: Vec<&'static Kind>,
    /// The injection that is still due.
    pub injection: Option<(Step, Injection)>,
    /// The state at the start of the procedure. `None` until the procedure has started.
    pub before: Option<Arc<ClusterState>>,
    /// The steps so far.
    pub steps: Vec<Step>,
    /// The number of commands since the start of the procedure.
    commands: usize,
    /// The operator's commands that are not in the log yet, and when each was last submitted.
    unanswered: Vec<(Command, Time)>,
    /// The command that `Injection::RepeatLate` will commit again.
    delayed_duplicate: Option<Command>,
    /// The procedure that the operator has paused, and when to resume it.
    resume: Option<(u64, Time)>,
    outage: Option<Outage>,
}

impl Scenario {
    pub fn new(kind: &'static Kind, injection: Option<(Step, Injection)>) -> Scenario {
        Scenario {
            kinds: vec![kind],
            injection,
            before: None,
            steps: Vec::new(),
            commands: 0,
            unanswered: Vec::new(),
            delayed_duplicate: None,
            resume: None,
            outage: None,
        }
    }
}

impl World {
    pub fn run_scenario(&mut self, scenario: Scenario) {
        self.scenario = Some(scenario);
        // This turns the random faults off.
        self.healed = true;
        self.boot();
        self.after(START_AFTER, Event::Scenario);
        self.convergence_deadline = FINISH_WITHIN;
        self.run_events();
    }

    fn scenario(&mut self) -> &mut Scenario {
        self.scenario.as_mut().expect("the run has a scenario")
    }

    /// Advances the scenario. The run ends once nothing is pending, and the cluster is healthy and acknowledges
    /// commits.
    pub fn poll_scenario(&mut self) {
        self.after(POLL, Event::Scenario);
        if self.scenario().before.is_none() {
            return self.start_when_healthy();
        }
        self.play_operator();
        self.watch_outage();
        let scenario = self.scenario();
        let idle = scenario.unanswered.is_empty() && scenario.outage.is_none();
        // `convergence_blocker` is empty if the cluster is healthy. Clearing `commits_at_convergence` restarts the wait
        // for new commits.
        if !idle || !self.convergence_blocker().is_empty() {
            self.checks.commits_at_convergence = None;
        } else if let Some(command) = self.scenario().delayed_duplicate.take() {
            // No step followed the one that `Injection::RepeatLate` repeats, so commit the duplicate now.
            self.commit_duplicate(&command);
            self.checks.commits_at_convergence = None;
        } else {
            self.done = self.acknowledges_commits();
        }
    }

    fn start_when_healthy(&mut self) {
        let state = self.raft.newest().clone();
        let Some(holder) = state.holder.filter(|_| self.convergence_blocker().is_empty()) else {
            return;
        };
        // Take the backup to which a restore returns. The procedure starts at the next poll, so a restore has commits
        // to discard.
        if self.copies.is_empty() {
            self.copies.extend(self.nodes[index(holder)].server.data);
            return;
        }
        self.scenario().before = Some(state);
        let kind = self.scenario().kinds[0];
        self.start_procedure(kind);
    }

    fn start_procedure(&mut self, kind: &Kind) {
        self.trace(|| format!("--- the operator starts: {}", kind.name));
        if let Some(command) = (kind.start)(self) {
            self.submit(command);
        }
    }

    /// Submits an operator's command, and remembers it for resubmission until it reaches the log.
    fn submit(&mut self, command: Command) {
        let now = self.now;
        self.scenario().unanswered.push((command.clone(), now));
        self.submit_as_operator(command);
    }

    /// Submits the operator's command to pause, resume or cancel procedure `id`.
    fn control(&mut self, id: u64, control: ProcedureControl) {
        let action = Box::new(ProcedureCommand::Control { id, control });
        let command = Command::Procedure {
            request: Some(self.next_request_id()),
            action,
            at: self.wall(),
        };
        self.submit(command);
    }

    /// Acts as the operator: resumes a paused procedure, resubmits lost commands, and issues the next command that a
    /// procedure waits for.
    fn play_operator(&mut self) {
        let now = self.now;
        if let Some((id, _)) = self.scenario().resume.take_if(|(_, at)| now >= *at) {
            self.control(id, ProcedureControl::Resume);
        }
        for (command, since) in std::mem::take(&mut self.scenario().unanswered) {
            if self.now - since >= RESUBMIT_AFTER {
                self.submit(command);
            } else {
                self.scenario().unanswered.push((command, since));
            }
        }
        if self.scenario().unanswered.is_empty() {
            let (state, kinds) = (self.raft.newest().clone(), self.scenario().kinds.clone());
            if let Some(command) = kinds.iter().find_map(|kind| (kind.next_command)(self, &state)) {
                self.submit(command);
            }
        }
    }

    /// Commits a command of the agent on node `proposer`, with the injection if it is due. Returns whether the state
    /// accepted the command; `None` if the command was lost.
    pub fn commit_step(&mut self, proposer: usize, command: &Command) -> Option<bool> {
        // Without a scenario, or before its procedure has started, the command is simply appended.
        let Some(scenario) = self.scenario.as_mut().filter(|it| it.before.is_some()) else {
            return Some(self.append(command).is_ok());
        };
        let number = scenario.commands;
        scenario.commands += 1;
        let due = scenario.injection.take_if(|(step, _)| step.number == number);
        if let Some((step, _)) = &due {
            assert_eq!(
                step.command, *command,
                "the run must match the run without faults up to the injection"
            );
            self.trace(|| format!("--- injection at step {number}"));
        }
        // Apply the injections that precede the commit.
        let injection = due.map(|(_, injection)| injection);
        match injection {
            Some(Injection::CrashBefore) => {
                self.crash_proposer(proposer);
                return None;
            }
            Some(Injection::KillPrimaryBefore) => {
                self.kill_primary();
                // The command is lost if the primary's own agent has proposed it.
                self.nodes[proposer].agent.as_ref()?;
            }
            // The other injections follow the commit.
            _ => {}
        }
        // Commit the command, and record it as a step if it changes the state.
        let before = self.raft.newest().clone();
        let accepted = self.append(command).is_ok();
        let after = self.raft.newest().clone();
        let scenario = self.scenario();
        scenario.unanswered.retain(|(submitted, _)| submitted != command);
        if accepted && before != after {
            let command = command.clone();
            scenario.steps.push(Step { number, command });
            if let Some(copy) = scenario.delayed_duplicate.take() {
                self.commit_duplicate(&copy);
            }
        }
        // Apply the injections that follow the commit.
        match injection {
            Some(Injection::CrashAfter) => self.crash_proposer(proposer),
            Some(Injection::Repeat) => {
                self.check_idempotent(command, &after);
                self.commit_duplicate(command);
            }
            Some(Injection::RepeatLate) => self.scenario().delayed_duplicate = Some(command.clone()),
            Some(Injection::KillPrimaryAfter) => self.kill_primary(),
            Some(Injection::Start(kind)) => {
                self.scenario().kinds.push(kind);
                self.start_procedure(kind);
            }
            Some(Injection::Control(control)) => {
                if let Some(record) = after.procedures.unfinished().next() {
                    self.control(record.id, control);
                    self.scenario().resume =
                        (control == ProcedureControl::Pause).then_some((record.id, self.now + PAUSE));
                }
            }
            // No injection is due, or it has preceded the commit.
            _ => {}
        }
        Some(accepted)
    }

    /// Commits a duplicate, for whose result no agent waits.
    fn commit_duplicate(&mut self, command: &Command) {
        let _ = self.append(command);
    }

    fn crash_proposer(&mut self, node: usize) {
        let downtime = *self.rng.pick(&AGENT_DOWNTIMES);
        self.crash_agent(node, downtime);
    }

    /// Cuts the power of the primary's machine. In a standby cluster, which has no primary, this hits the node that
    /// streams from the source cluster (`creator`).
    fn kill_primary(&mut self) {
        let state = self.raft.newest().clone();
        let node = index(
            state
                .holder
                .or(state.creator)
                .expect("the cluster is bootstrapped"),
        );
        self.kill_server(node);
        self.reset_guard(node);
        self.stop_agent(node);
        self.scenario().outage = Some(Outage {
            node,
            epoch: state.epoch,
            since: self.now,
        });
    }

    /// Keeps the killed primary down until the surviving nodes serve clients, unless they cannot be expected to.
    fn watch_outage(&mut self) {
        let Some(outage) = self.scenario().outage.take() else {
            return;
        };
        let (state, lasted) = (self.raft.newest(), self.now - outage.since);
        // Another node has completed its promotion in a later epoch, and accepts clients.
        let others_serve = state.promotion.is_some_and(|it| it.epoch > outage.epoch)
            && state.holder != Some(id(outage.node))
            && state.accepts_clients();
        // The first two branches end the outage, and the node restarts below. The third fails the run, and the last
        // keeps waiting.
        if lasted >= SHORTEST_OUTAGE && others_serve && !self.effects.pooler_paused {
            self.coverage
                .count("the others served while the killed primary was down");
        } else if lasted >= SHORTEST_OUTAGE && !others_serve && self.must_wait_for_killed_node(&outage) {
            self.coverage
                .count("the cluster had to wait for the killed primary");
        } else if lasted >= LONGEST_OUTAGE {
            let why = self.convergence_blocker();
            let paused = self.effects.pooler_paused;
            return self.violation(&format!(
                "the majority does not serve clients (pooler paused: {paused}): {why}"
            ));
        } else {
            self.scenario().outage = Some(outage);
            return;
        }
        self.start_agent(outage.node);
    }

    /// Returns whether the cluster has to wait for the killed node, because a failover would be unsafe or a restore
    /// runs on that node.
    fn must_wait_for_killed_node(&self, outage: &Outage) -> bool {
        let state = self.raft.newest();
        let restores = &state.restores;
        if let Some(running) = &restores.running {
            return running.node == id(outage.node);
        }
        if state.holder != Some(id(outage.node)) {
            return false;
        }
        // Whether a surviving node has data that a failover may use. After a restore, only the restored history counts.
        let survives_with_usable_data = |node: usize| {
            let data = self.usable_data(node).filter(|_| node != outage.node);
            data.is_some_and(|data| restores.position_counts(id(node), self.wal.position(data.position)))
        };
        // No node knows how much a primary has written if it fails before it reports its promotion.
        // The log has the promotion a moment before any report does.
        let opened_at = state.history.back().and_then(|it| it.opened_at);
        let end_unknown =
            state.promotion.is_none() || opened_at.is_some_and(|at| outage.since < (at.0 + 10) * MS);
        !(0..self.nodes.len()).any(survives_with_usable_data)
            || (state.settings.sync_mode == SyncMode::Async && end_unknown)
            || !self.can_fail_over_from(outage.node, &[outage.node])
    }
}
