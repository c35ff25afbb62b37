//! Simulates the coordinator, which makes the cluster-wide decisions. It runs on every node that believes it is the
//! Raft leader.
//!
//! The primary (the *lease holder*) may write only while a majority of the voting nodes keeps renewing its lease. An
//! *epoch* is one term of a primary. Before a failover, the coordinator asks the voters how long they are still *bound*
//! to support the old lease. It then asks each node for a *release*: a durable *pledge* never to support the old epoch
//! again, with the node's WAL position. See `docs/safety.md`, sections 2 and 3.
//!
//! A `Mutant` is a deliberate bug that the simulator must detect.

use crate::event::Msg;
use crate::mutants::Mutant;
use crate::raft::id;
use crate::world::World;
use agent_core::cluster::Release;
use agent_core::decide::cluster::{self, ClusterAction, CoordinatorView, PrimaryWalEstimate, ReleaseRound};
use agent_core::ids::Epoch;
use std::borrow::Cow;
use std::collections::BTreeMap;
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
        self.track_orphaned_pledges(node);
        self.track_silent_jobs(node, &state);
        let mutated = Mutant::coordinators_state(self.mutant, &state);
        let uses_real_estimate = self.mutant != Some(Mutant::UnknownLagIsNone);
        let agent = self.agent(node);
        agent
            .coordinator
            .track_contact(id(node), &state, &agent.reports, now);
        let mut view = CoordinatorView {
            me: id(node),
            state: mutated.map_or(Cow::Borrowed(&*state), Cow::Owned),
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
                } => {
                    let recipients: std::collections::BTreeSet<_> = state.members.keys().copied().collect();
                    let round = &mut self.agent(node).coordinator.round;
                    match round.as_mut().filter(|round| round.epoch == epoch) {
                        Some(round) => {
                            round.asked = now;
                            round.pending = recipients;
                        }
                        None => {
                            *round = Some(ReleaseRound {
                                epoch,
                                started: now,
                                asked: now,
                                released: BTreeMap::new(),
                                pending: recipients,
                            });
                        }
                    }
                    self.broadcast(
                        node,
                        &Msg::AskRelease {
                            epoch,
                            receipt,
                            wait_for,
                        },
                    );
                }
                // Powers off the old primary's machine through a fence device.
                ClusterAction::TurnOff { node: target, epoch } => self.turn_off(node, target, epoch),
            }
        }
    }

    /// Tracks since when a node has been pledged to an epoch that never started, although the current lease holder is
    /// healthy.
    fn track_orphaned_pledges(&mut self, node: usize) {
        let state = self.state(node);
        let now = self.nodes[node].clock.mono(self.now);
        let repair_enabled = self.mutant != Some(Mutant::NoPledgeRepair);
        let agent = self.agent(node);
        let orphaned = agent
            .reports
            .reports
            .values()
            .any(|(_, report)| report.pledge > state.epoch);
        let holder_healthy = state
            .holder
            .and_then(|holder| agent.reports.fresh(holder, now, Duration::from_secs(1)))
            .and_then(|report| report.holder)
            .is_some_and(|held| held.epoch == state.epoch && !held.left.is_zero());
        if orphaned && holder_healthy && repair_enabled {
            agent.coordinator.orphaned_pledge_since.get_or_insert(now);
        } else {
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
    pub fn on_released(&mut self, node: usize, by: usize, epoch: Epoch, release: Option<Release>) {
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
