//! Simulates the node loop, in which an agent observes its server, decides and executes. Mirrors the agent's driver.
//!
//! Timers and Raft entries wake the loop. `run_node_loop` passes a `NodeView` to the real decision code, and each
//! resulting action to `perform`. A slow action runs as the node's single *job*; *tasks* run beside the loop.
//! Branches that test for a `Mutant` inject a deliberate bug; skip them to read the correct behavior.
//!
//! Each *epoch* has at most one primary, the lease holder. It accepts writes (opens its *client gate*) once the epoch's
//! first commit is acknowledged. In a failover, nodes *pledge*: they durably commit not to support an earlier epoch. To
//! *fence* a server is to kill it. See `docs/safety.md`, sections 2 and 3.

use crate::clock::MS;
use crate::coverage::Decider;
use crate::event::Timer;
use crate::jobs::Job;
use crate::mutants::Mutant;
use crate::node::Agent;
use crate::postgres::{RunState, Step};
use crate::raft::id;
use crate::tasks::Tasks;
use crate::world::{REPORT_INTERVAL, World};
use agent_core::cluster::Command;
use agent_core::ids::Epoch;
use agent_core::lease::GuardState;
use agent_core::lease::{Holder, Voter};
use agent_core::time::WallTime;
use agent_core::view::{ClusterView, Server};
use agent_decide::cluster::CoordinatorMemory;
use agent_decide::node::{
    self, Conf, DataState, LeaseView, Memory, NodeAction, NodeMemory, NodeView, Observation, Outcome,
    StallDetector, Upkeep,
};
use std::borrow::Cow;
use std::time::Duration;

/// The interval of the node loop when no event wakes it.
const TICK: u64 = 150 * MS;
/// The delay before the agent first tries to write the marker of a synchronous rule, in microseconds.
const SYNC_MARKER_DELAY: u64 = 100;
/// Decisions ignore reports that are older than this.
const REPORT_FRESH: Duration = Duration::from_secs(3);

impl World {
    /// Starts the agent of `node`. Only the state on its disk survives from the previous run.
    pub fn start_agent(&mut self, node: usize) {
        let reading = self.reading(node);
        let now = self.nodes[node].clock.mono(self.now);
        let last_log_index = self.raft.last_index();
        // The commit index is durable before an entry is applied. Agents up to 0.3.0 saved it only with the next entry,
        // so the decisions for a stopped server must still tolerate an older state. Such an agent therefore starts up
        // to five entries before the one that it had applied when it stopped.
        let previously_applied = self.nodes[node].applied_floor.min(last_log_index);
        let lost_entries = if self.nodes[node].server.run == RunState::Down {
            self.rng.index(6)
        } else if self.mutant == Some(Mutant::CommitIndexSavedLate) {
            self.rng.index(3)
        } else {
            0
        };
        let start_index = previously_applied.saturating_sub(lost_entries);
        let mutant = self.mutant;
        let sim_node = &mut self.nodes[node];
        sim_node.incarnation += 1;
        sim_node.agent_since = self.now;
        let mut voter = if mutant == Some(Mutant::NoQuarantine) {
            Voter::on_start(sim_node.disk.pledge, Duration::ZERO, reading)
        } else {
            Voter::on_start(sim_node.disk.pledge, sim_node.disk.promise_limit, reading)
        };
        voter.allow_promises(sim_node.disk.promise_limit);
        let mut coordinator = CoordinatorMemory::default();
        coordinator.observe(
            id(node),
            &self.raft.states[start_index],
            &ClusterView::default(),
            now,
        );
        let restored = sim_node.disk.restore.as_ref().map(|mark| mark.data.clone());
        sim_node.agent = Some(Agent {
            applied: start_index,
            voter,
            holder: None,
            old_deadline: None,
            // Tracks which voters the lease depends on. Of earlier deadlines, only an upper bound is known.
            support: agent_core::lease::Support::unknown(reading.plus(sim_node.disk.promise_limit)),
            fenced: Epoch(0),
            fencing: None,
            receipt: None,
            memory: Memory::new(sim_node.incarnation, sim_node.disk.data, restored),
            conf: None,
            reports: ClusterView::default(),
            leader_answered: self.now,
            stranded: Default::default(),
            rules: Default::default(),
            coordinator,
            job: None,
            diverged_timeline: 0,
            opening: None,
            marking: None,
            checkpointing: false,
            timeline_checkpoint: None,
            proposals: Vec::new(),
            releasing: false,
            catch_up: None,
            node_loop_pending: false,
            coordinate_pending: false,
            explain: Vec::new(),
            coordinator_reasons: Vec::new(),
            renewal_replies: Vec::new(),
            tasks: Tasks::default(),
        });
        self.trace(|| format!("n{} agent starts at entry {start_index}", node + 1));
        self.check_readable(node, start_index);
        self.follow_epoch(node);
        self.tick(node);
        let delay = self.rng.below(REPORT_INTERVAL);
        self.agent_after(node, delay, Timer::Report);
    }

    pub fn stop_agent(&mut self, node: usize) {
        let sim_node = &mut self.nodes[node];
        let Some(agent) = sim_node.agent.take() else {
            return;
        };
        if agent.job.as_ref().is_some_and(Job::is_copy) {
            self.coverage.count("a copy was interrupted");
        }
        sim_node.applied_floor = agent.applied;
        // The guard is the process that kills the server when the lease expires. A writable server counts as unguarded
        // if it already was, if it has no guard, or if the machine was frozen, because the guard can then act only now.
        let unprotected = sim_node.unguarded || sim_node.guard.is_none() || sim_node.host_frozen;
        sim_node.unguarded = sim_node.server.writable() && unprotected;

        sim_node.resumed = sim_node.host_frozen.then_some(self.now).or(sim_node.resumed);
        sim_node.frozen = false;
        sim_node.host_frozen = false;
        let deferred = std::mem::take(&mut sim_node.deferred_events);
        self.poll_guard(node);
        for event in deferred {
            self.after(0, event);
        }
        self.trace(|| format!("n{} agent exited", node + 1));
    }

    pub fn tick(&mut self, node: usize) {
        let delay = TICK + self.rng.below(20 * MS);
        self.agent_after(node, delay, Timer::Tick);
        self.wake_node_loop(node);
    }

    /// Applies the Raft log on `node` up to index `to`.
    pub fn apply_up_to(&mut self, node: usize, to: usize) {
        if self.nodes[node].frozen {
            return;
        }
        let Some(agent) = &mut self.nodes[node].agent else {
            return;
        };
        if agent.applied >= to {
            return;
        }
        agent.applied = to;
        self.check_readable(node, to);
        self.update_coordinator_memory(node);
        self.follow_epoch(node);
        self.report(node);
        self.wake_node_loop(node);
    }

    /// Runs one iteration of the node loop: observes, decides and executes.
    pub fn run_node_loop(&mut self, node: usize) {
        self.agent(node).node_loop_pending = false;
        self.run_tasks(node);
        if self.nodes[node].kind == agent_core::cluster::MemberKind::Witness {
            return;
        }
        if self.mutant == Some(Mutant::EpochWaitsForNames) {
            self.follow_epoch(node);
        }
        let state = self.state(node);
        let pg = self.observe(node);
        let reading = self.reading(node);
        let now = self.nodes[node].clock.mono(self.now);
        let backup = self.newest_backup();
        let mutant = self.mutant;
        let without_lease = mutant == Some(Mutant::PromoteWithoutLease);
        let guard_deadline = self.nodes[node].guard.as_ref().and_then(GuardState::armed);
        let cooperates = self.primary_cooperates();
        let agent = self.agent(node);
        // Assemble the inputs of the decision.
        let lease = LeaseView {
            has_packet_filter: crate::admission::has_packet_filter(node),
            inherited: guard_deadline.is_some_and(|(epoch, _)| epoch == state.epoch),
            epoch: if without_lease {
                state.epoch
            } else {
                agent.holder.as_ref().map_or(Epoch(0), Holder::epoch)
            },
            valid: without_lease
                || agent
                    .holder
                    .as_ref()
                    .is_some_and(|lease_holder| lease_holder.is_valid(reading)),
            fenced: agent.fenced,
            unguarded: None,
            suspended: agent
                .holder
                .as_ref()
                .is_some_and(|lease_holder| lease_holder.is_suspended(reading)),
            just_resumed: false,
        };
        let deadline = agent.holder.as_ref().and_then(Holder::deadline);
        agent.memory.observe(&Observation {
            me: id(node),
            state: &state,
            pg: &pg,
            lease: &lease,
            lease_left: deadline.map(|it| reading.until_any(it)).unwrap_or_default(),
            reports: &agent.reports,
            // A simulated server's only sign of progress is a change in its observation.
            idle: match StallDetector::is_needed(&state, id(node), &pg) {
                true => Duration::MAX,
                false => Duration::ZERO,
            },
            is_busy: agent.job.is_some(),
            is_removed: false,
            now,
        });
        let lease_holder = state.holder.filter(|lease_holder| *lease_holder != id(node));
        let mut view = NodeView {
            me: id(node),
            state: Cow::Borrowed(&state),
            now,
            pledge: agent.voter.pledge(),
            lease,
            pg,
            conf: agent.conf.take(),
            holder: lease_holder
                .and_then(|lease_holder| agent.reports.fresh(lease_holder, now, REPORT_FRESH))
                .cloned(),
            peers: agent
                .reports
                .reports
                .values()
                .filter(|(at, report)| report.node != id(node) && now.since(*at) <= REPORT_FRESH)
                .map(|(_, report)| report.clone())
                .collect(),
            memory: NodeMemory::clone(&agent.memory),
            watchdog: None,
            backup: Some(backup),
        };
        if !cooperates {
            view.peers.iter_mut().for_each(|report| report.service = None);
        }
        match mutant {
            Some(Mutant::PromotesReplacedData) if state.holder == Some(id(node)) => {
                let granted = state.sync_rule().and_then(|rule| rule.data.get(&id(node)));
                view.pg.data = granted.copied().or(view.pg.data);
            }
            // Posing as an unrecovered copy hides the divergence from the decision code.
            Some(Mutant::DivergedDataCounts) => view.pg.unrecovered = true,
            Some(Mutant::DivergedByStaleState) if view.pg.server == Server::Down => {
                view.pledge = view.pledge.min(state.epoch);
            }
            _ => {}
        }
        let shuts_down = |job: &Job| {
            matches!(
                job.action,
                NodeAction::Shutdown { .. } | NodeAction::RestartInPlace { .. }
            )
        };
        let mut decision =
            match mutant.is_none_or(Mutant::affects_restarts) && agent.job.as_ref().is_some_and(shuts_down) {
                true => node::decide_while_busy(&view, "shutdown"),
                false => node::decide(&view),
            };
        let upkeep = agent.job.is_none().then(|| view.upkeep());
        let is_running = matches!(view.pg.server, Server::Primary(_) | Server::Standby(_));
        agent.conf = view.conf;
        if let Some(upkeep) = upkeep {
            self.perform_upkeep(node, upkeep);
            self.maintain_slots(node);
            if is_running && decision.actions.is_empty() {
                self.record(node, Outcome::Running);
            }
        }
        self.review_if_stuck(node, &mut decision);
        self.note_rule(node, Decider::Node, &decision);
        self.check_explained(
            node,
            &decision.rule,
            decision.actions.len(),
            &decision.reasons,
            decision.wake_at.is_some(),
        );
        let agent = self.agent(node);
        if agent.explain != decision.reasons || !decision.actions.is_empty() {
            agent.explain = decision.reasons;
            self.trace(|| format!("n{} {} {:?}", node + 1, decision.rule, decision.actions));
        }
        for action in decision.actions {
            self.perform(node, action);
        }
    }

    /// Leaves `outcome` for the node's later decisions.
    pub fn record(&mut self, node: usize, outcome: Outcome) {
        let now = self.nodes[node].clock.mono(self.now);
        if let Outcome::Stored(stored) = outcome {
            self.nodes[node].disk.data = stored;
        }
        self.agent(node).memory.record(outcome, now);
    }

    /// Stores the epoch whose timeline history the data follows, and that it is neither broken nor in need of WAL.
    pub fn store_lineage(&mut self, node: usize, lineage: Option<Epoch>) {
        let stored = DataState {
            lineage,
            ..DataState::default()
        };
        self.record(node, Outcome::Stored(stored));
    }

    fn perform_upkeep(&mut self, node: usize, upkeep: Upkeep) {
        self.nodes[node].has_closed_port = upkeep.close_port && crate::admission::has_packet_filter(node);
        if upkeep.mark_consistent {
            self.store_lineage(node, self.nodes[node].disk.data.lineage);
        }
        let (generation, epoch) = (self.nodes[node].server.generation, self.state(node).epoch);
        let yields = self.mutant == Some(Mutant::CheckpointAfterFirstCommit)
            && self.agent(node).memory.client_gate_epoch != Some(epoch);
        if upkeep.checkpoint
            && !yields
            && self.agent(node).timeline_checkpoint.replace(generation) != Some(generation)
        {
            let delay = self.draw_duration(5 * MS, 300 * MS);
            self.server_after(node, delay, Step::Checkpointed);
        }
    }

    /// Executes one action of a decision.
    fn perform(&mut self, node: usize, action: NodeAction) {
        let has_job = self.agent(node).job.is_some();
        match action {
            // The previous version did not fence a server again in an epoch that it had already fenced.
            NodeAction::Fence { epoch, .. }
                if self.mutant == Some(Mutant::FencedOnceIsEnough) && self.agent(node).fenced >= epoch => {}
            NodeAction::Fence { epoch, why } => self.fence(node, epoch, &why),
            NodeAction::MarkDiverged { .. } => {
                let records_divergence =
                    !self.nodes[node].runs_old_version && self.mutant != Some(Mutant::DivergedDataCounts);
                if let Some(data) = self.nodes[node]
                    .server
                    .data
                    .as_mut()
                    .filter(|_| records_divergence)
                {
                    data.diverged = true;
                    let newest = data.newest_timeline;
                    let agent = self.agent(node);
                    agent.diverged_timeline = agent.diverged_timeline.max(newest);
                    self.coverage.count("a data directory was marked as diverged");
                }
                self.wake_node_loop(node);
            }
            NodeAction::Propose(command) => {
                if self.mutant == Some(Mutant::RulePublishedAfterApply)
                    && let Command::SyncBegin { rule, .. } = &command
                {
                    let state = self.state(node);
                    let mut conf = self.conf_without_upstream(node);
                    conf.synchronous_standby_names = state.synchronous_standby_names(rule);
                    self.reload_server(node, &conf);
                }
                self.propose(node, command);
            }
            NodeAction::HastenShutdown => {
                self.record(node, Outcome::ShutdownHastened(self.observe(node).postmaster_pid));
            }
            NodeAction::OpenClientGate { epoch } => self.open_client_gate(node, epoch),
            NodeAction::MarkSync { rule, from_zero } => {
                if self.agent(node).marking.as_ref() != Some(&rule) {
                    self.agent(node).marking = Some(rule.clone());
                    let generation = self.nodes[node].server.generation;
                    self.agent_after(
                        node,
                        SYNC_MARKER_DELAY,
                        Timer::SyncMarker {
                            rule,
                            from_zero,
                            generation,
                        },
                    );
                }
            }
            NodeAction::Checkpoint { request } if self.plan.tasks && !self.nodes[node].runs_old_version => {
                self.prepare_switchover(node, &request);
            }
            NodeAction::Checkpoint { request } => {
                if !self.agent(node).checkpointing {
                    self.agent(node).checkpointing = true;
                    let delay = self.draw_duration(10 * MS, 500 * MS);
                    self.agent_after(node, delay, Timer::CheckpointDone { request });
                }
            }
            // The log decides whether a database already exists, because this node's state may be outdated.
            NodeAction::CreateDatabase => {
                let (node_id, at) = (id(node), WallTime(0));
                self.propose(node, Command::ChooseCreator { node: node_id, at });
            }
            // The remaining actions are skipped during a job, a fence or the making of a pledge (`releasing`).
            _ if has_job || self.agent(node).fencing.is_some() || self.agent(node).releasing => {}
            NodeAction::Start { conf } => self.perform_start(node, conf),
            NodeAction::StartSocketOnly { conf } => {
                self.kill_server(node);
                self.perform_start(node, conf);
                self.nodes[node].server.socket_only = Some(self.nodes[node].server.generation);
            }
            NodeAction::Configure { conf, lineage } => self.perform_configure(node, conf, lineage),
            action => self.begin_job(node, action),
        }
    }

    /// Returns whether `conf` may be applied, which a pledge forbids if `conf` has an upstream.
    fn may_attach(&mut self, node: usize, conf: &Conf) -> bool {
        let attaches = conf.upstream.is_some() && !self.pledge_forbids_upstream(node);
        let current = self.nodes[node]
            .server
            .upstream
            .as_ref()
            .map(|(_, upstream)| upstream);
        let keeps_upstream =
            self.nodes[node].server.run != RunState::Down && current == conf.upstream.as_ref();
        if attaches && !keeps_upstream {
            self.check_may_follow(node);
        }
        conf.upstream.is_none() || attaches
    }

    /// Returns whether the node has pledged to an epoch that has not started yet, and so must not receive WAL.
    pub fn pledge_forbids_upstream(&mut self, node: usize) -> bool {
        let state = self.state(node);
        self.agent(node).voter.pledge() > state.epoch && !state.is_standby_cluster()
    }

    pub fn perform_start(&mut self, node: usize, conf: Conf) {
        if self.may_attach(node, &conf) {
            self.start_server(node, &conf);
            self.agent(node).conf = Some(conf);
            self.record(node, Outcome::Running);
            if let Some(restart) = self
                .state(node)
                .restart
                .as_ref()
                .filter(|restart| restart.turn == Some(id(node)))
            {
                let restart = restart.request.clone();
                self.coverage.count("a rolling restart restarted a server");
                self.record(node, Outcome::Restarting(Some(restart)));
            }
        }
    }

    /// Applies `conf`, unless a pledge forbids its upstream. `lineage` is stored durably first: it is the epoch whose
    /// primary's timeline history is known to include this node's data.
    fn perform_configure(&mut self, node: usize, conf: Conf, lineage: Option<Epoch>) {
        if !self.may_attach(node, &conf) {
            return;
        }
        if lineage.is_some() {
            self.store_lineage(node, lineage);
        }
        self.begin_job(node, NodeAction::Configure { conf, lineage });
    }

    /// Proposes `command` to the Raft leader, unless the same proposal is pending.
    pub fn propose(&mut self, node: usize, command: Command) {
        // Proposals that differ only in their time are duplicates.
        let command = command.at(WallTime(0));
        let agent = self.agent(node);
        if agent.proposals.iter().any(|(_, running)| *running == command) {
            return;
        }
        self.tickets += 1;
        let ticket = self.tickets;
        self.agent(node).proposals.push((ticket, command.clone()));
        self.send_proposal(node, ticket, command.at(self.wall()));
        self.agent_after(node, 1_000 * MS, Timer::ProposalLost { ticket });
    }

    pub fn proposal_lost(&mut self, node: usize, ticket: u64) {
        self.on_proposed(node, ticket, false);
    }

    /// Handles the result of the proposal with the ID `ticket`, unless that proposal has already ended.
    pub fn on_proposed(&mut self, node: usize, ticket: u64, accepted: bool) {
        let agent = self.agent(node);
        let Some(at) = agent.proposals.iter().position(|(running, _)| *running == ticket) else {
            return;
        };
        let (_, command) = agent.proposals.remove(at);
        if let Command::OpenClientGate { epoch, .. } = &command {
            agent.opening = None;
            if accepted {
                self.record(node, Outcome::ClientGate(Some(*epoch)));
            }
        }
        self.task_proposal_ended(node, &command, accepted);
        if let Command::ChooseCreator { node: creator, .. } = command
            && accepted
            && creator == id(node)
            && self.agent(node).job.is_none()
            && self.nodes[node].server.data.is_none()
        {
            self.begin_job(node, NodeAction::CreateDatabase);
        }
        self.wake_node_loop(node);
    }
}
