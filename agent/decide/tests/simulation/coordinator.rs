//! Simulates the coordinator, which makes the cluster-wide decisions. It runs on every node that believes it is the
//! Raft leader.
//!
//! The primary (the lease `holder`) may write only while a majority of the voting nodes keeps renewing its lease. Each
//! term of a primary is a numbered epoch. A failover takes two rounds of messages (see `docs/safety.md`, sections 2 and
//! 3):
//!
//! * `AskBound` asks each voter how much longer it must support the old lease. The replies arrive in `on_bound`.
//! * `AskRelease` asks each node to pledge durably never to support the old epoch again, and to report its WAL
//!   position. The replies arrive in `on_released`.
//!
//! A `Mutant` is a deliberate bug that the simulator must detect. `node` is an index into the simulated nodes, and
//! `id(node)` is its node ID.

use crate::coverage::Decider;
use crate::event::Msg;
use crate::mutants::Mutant;
use crate::raft::{id, index};
use crate::world::World;
use agent_core::cluster::Release;
use agent_core::ids::Epoch;
use agent_decide::cluster::{self, ClusterAction, CoordinatorView, PrimaryWalEstimate, PrimaryWalReport};
use std::borrow::Cow;
use std::time::Duration;

impl World {
    /// Runs one iteration of the coordinator on `node`: builds its view, decides, and executes the actions.
    pub fn coordinate(&mut self, node: usize) {
        self.agent(node).coordinate_pending = false;
        if !self.believes_is_leader(node) {
            return;
        }
        let state = self.state(node);
        let now = self.nodes[node].clock.mono(self.now);
        let wall = self.wall();
        self.update_coordinator_memory(node);
        // Some mutants show the coordinator a falsified cluster state. This is `None` for all others.
        let falsified_state = Mutant::coordinators_state(self.mutant, &state);
        let uses_real_estimate = self.mutant != Some(Mutant::UnknownLagIsNone);
        let agent = self.agent(node);
        // The view owns its inputs, so the reports and the coordinator's memory are moved in, and moved back after the
        // decision.
        let mut view = CoordinatorView {
            me: id(node),
            state: falsified_state.map_or(Cow::Borrowed(&*state), Cow::Owned),
            reports: std::mem::take(&mut agent.reports),
            now,
            wall,
            memory: std::mem::take(&mut agent.coordinator),
        };
        if !uses_real_estimate {
            // `Mutant::UnknownLagIsNone` assumes that the highest pledged position is the primary's end of WAL.
            let round = view.memory.round.as_ref();
            let positions = round.map(|round| round.released.values().filter_map(|release| release.position));
            view.memory.primary_wal = PrimaryWalEstimate {
                end: positions.and_then(Iterator::max),
                reported_at: Some(now),
                renewed_at: None,
            };
        }
        let decision = cluster::decide(&view);
        let CoordinatorView { reports, memory, .. } = view;
        agent.reports = reports;
        agent.coordinator = memory;
        self.note_rule(node, Decider::Coordinator, &decision);
        self.check_explained(
            node,
            &decision.rule,
            decision.actions.len(),
            &decision.reasons,
            decision.wake_at.is_some(),
        );
        if !decision.actions.is_empty() || self.verbose {
            self.trace(|| format!("n{} coordinator: {}", node + 1, decision.rule));
        }
        self.agent(node).coordinator_reasons = decision.reasons;
        for action in decision.actions {
            match action {
                ClusterAction::Propose(command) => self.propose(node, command),
                ClusterAction::AskBound { next, receipt } => {
                    self.broadcast(node, &Msg::AskBound { next, receipt });
                }
                ClusterAction::AskRelease {
                    epoch,
                    receipt,
                    wait_for,
                    catch_up,
                } => {
                    self.agent(node)
                        .coordinator
                        .record_release_request(&state, epoch, catch_up, now);
                    self.broadcast(
                        node,
                        &Msg::AskRelease {
                            epoch,
                            receipt,
                            wait_for,
                            catch_up,
                        },
                    );
                }
                ClusterAction::TransferLeadership { to } => {
                    if self.mutant != Some(Mutant::LeadershipStays) && self.raft.leader == Some(node) {
                        self.coverage.count("Raft leadership moved for a stranded node");
                        self.elect_preferring(Some(index(to)));
                    }
                }
                // Powers off the old primary's machine through a fence device.
                ClusterAction::TurnOff { node: target, epoch } => self.turn_off(node, target, epoch),
            }
        }
    }

    /// Updates the memory that every node keeps, leader or not.
    pub fn update_coordinator_memory(&mut self, node: usize) {
        let (state, now) = (self.state(node), self.nodes[node].clock.mono(self.now));
        let (is_leader, mutant) = (self.believes_is_leader(node), self.mutant);
        let agent = self.agent(node);
        agent.coordinator.observe(id(node), &state, &agent.reports, now);
        if !is_leader {
            agent.coordinator.discard_failover_progress();
        }
        if mutant == Some(Mutant::NoPledgeRepair) {
            agent.coordinator.orphaned_pledge_since = None;
        }
    }

    /// Records that voter `by` must wait for another `bound` before it may support epoch `next`.
    pub fn on_bound(&mut self, node: usize, by: usize, next: Epoch, bound: Duration) {
        let state = self.state(node);
        let now = self.nodes[node].clock.mono(self.now);
        if state.epoch.next() == next {
            self.agent(node).coordinator.bound.insert(id(by), (now, bound));
            self.coordinate_soon(node);
        }
    }

    /// Records the reply of node `by` to a release request. `None` is a refusal.
    pub fn on_released(
        &mut self,
        node: usize,
        by: usize,
        epoch: Epoch,
        release: Option<Release>,
        primary_wal: PrimaryWalReport,
    ) {
        if self.state(node).epoch.next() == epoch {
            let now = self.nodes[node].clock.mono(self.now);
            self.agent(node).coordinator.primary_wal.merge(primary_wal, now);
        }
        let Some(round) = self
            .agent(node)
            .coordinator
            .round
            .as_mut()
            .filter(|round| round.epoch == epoch)
        else {
            return;
        };
        round.pending.remove(&id(by));
        if let Some(release) = release {
            round.released.insert(id(by), release);
        }
        self.coordinate_soon(node);
    }
}
