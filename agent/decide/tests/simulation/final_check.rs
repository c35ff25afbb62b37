//! The liveness check that ends many simulation runs. The healthy cluster loses its primary once more, and the fault
//! persists until another node is primary. A protocol that never fails over would pass every check but this one.
//!
//! `begin_final_check` injects the fault and sets a deadline. At the deadline, `end_final_check` reports a violation
//! unless there is a new primary, or one of a few legitimate reasons for having none.
//!
//! The `holder` is the node that holds the lease, the permission to be primary. An epoch is one term of a primary.
//! `rng.chance` takes a probability in thousandths.

use crate::clock::{MS, Time};
use crate::event::Event;
use crate::faults::FaultEvent;
use crate::network::DatagramPolicy;
use crate::postgres::RunState;
use crate::raft::index;
use crate::world::World;
use agent_core::cluster::{StonithMode, SyncMode};
use agent_core::ids::Epoch;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FinalCheck {
    Pending,
    /// The node `primary`, which was the primary in `epoch`, has been made to fail.
    Running {
        primary: usize,
        epoch: Epoch,
    },
    Finished,
}

/// A way for the primary to fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PrimaryFailure {
    /// The machine loses power.
    Node,
    /// Only PostgreSQL crashes.
    Server,
    /// Only the agent crashes.
    Agent,
    AgentFrozen,
    Isolated,
    /// The primary can send but not receive.
    InboundCut,
    /// The primary can receive but not send.
    OutboundCut,
    /// The primary's lease renewals arrive, but the replies are dropped.
    RepliesDropped,
    /// The server has a fault of the `stuck` module.
    Stuck,
}

const PRIMARY_FAILURES: [PrimaryFailure; 8] = [
    PrimaryFailure::Node,
    PrimaryFailure::Server,
    PrimaryFailure::Agent,
    PrimaryFailure::AgentFrozen,
    PrimaryFailure::Isolated,
    PrimaryFailure::InboundCut,
    PrimaryFailure::OutboundCut,
    PrimaryFailure::RepliesDropped,
];

impl World {
    /// Starts the final check in some runs, and returns whether it started. A failover is required only if nothing
    /// forbids one.
    pub fn begin_final_check(&mut self) -> bool {
        let state = self.raft.newest().clone();
        let Some(holder) = state.holder else { return false };
        // The seeds that catch the mutants (deliberately broken protocol variants) were found with the final check in
        // quorum mode only.
        let skipped = self.mutant.is_some() && state.settings.sync_mode != SyncMode::Quorum;
        if self.final_check != FinalCheck::Pending || skipped || !self.rng.chance(300) {
            return false;
        }
        let primary = index(holder);
        let mut failure = *self.rng.pick(&PRIMARY_FAILURES);
        // An asynchronous primary that renews its lease for over a second without reporting may have written any amount
        // of WAL. The cluster rightly waits for it.
        if failure == PrimaryFailure::InboundCut
            && state.settings.sync_mode == SyncMode::Async
            && state.settings.timing.lease_ms > 500
        {
            failure = PrimaryFailure::Isolated;
        }
        let stuck_for = self.fail_by_getting_stuck(primary);
        if stuck_for.is_some() {
            failure = PrimaryFailure::Stuck;
        }
        self.trace(|| format!("--- final check: {failure:?} n{}", primary + 1));
        self.final_check = FinalCheck::Running {
            primary,
            epoch: state.epoch,
        };
        // Inject the failure: first the failures of processes, then those of the network.
        let others: Vec<usize> = (0..self.nodes.len()).filter(|node| *node != primary).collect();
        match failure {
            PrimaryFailure::Node => {
                self.kill_server(primary);
                self.reset_guard(primary);
                self.stop_agent(primary);
            }
            PrimaryFailure::Server => {
                self.kill_server(primary);
                self.wake_node_loop(primary);
            }
            PrimaryFailure::Agent => self.stop_agent(primary),
            PrimaryFailure::AgentFrozen => {
                self.nodes[primary].frozen = true;
                // Without a guard process, nothing enforces the lease while the agent is frozen.
                self.nodes[primary].unguarded |= self.nodes[primary].guard.is_none();
            }
            _ => {}
        }
        for other in others {
            if matches!(failure, PrimaryFailure::Isolated | PrimaryFailure::OutboundCut) {
                self.net.cut(primary, other);
            }
            if matches!(failure, PrimaryFailure::Isolated | PrimaryFailure::InboundCut) {
                self.net.cut(other, primary);
            }
            if failure == PrimaryFailure::RepliesDropped {
                self.net.set_datagram_policy(other, primary, DatagramPolicy::Drop);
            }
        }
        if failure == PrimaryFailure::Node && self.rng.chance(500) {
            self.delete_dns_record(primary);
        }
        // In async mode, the next Raft leader may have just restarted, and so never have seen the primary's reports.
        if failure == PrimaryFailure::Node && state.settings.sync_mode == SyncMode::Async {
            let restarted = (primary + 1) % self.nodes.len();
            self.stop_agent(restarted);
            self.start_agent(restarted);
        }
        let timing = state.settings.timing;
        // An attempt with a hung fence device may be in progress.
        let fence_device_ms = match state.settings.stonith {
            StonithMode::None => 0,
            StonithMode::BestEffort | StonithMode::Required => 6_000,
        };
        // The time allowed for the failover, in milliseconds, with margins. `promise_ms` is how long the voters keep
        // supporting the old primary, and `failover_pause_ms` is the coordinator's delay between successive failovers.
        let failover_limit_ms: Time =
            timing.promise_ms * 5 + state.settings.failover_pause_ms * 11 / 10 + 3_000 + fence_device_ms;
        // The new primary replays its backlog before and after it catches up, and a standby before it connects.
        let replay_time = 3 * self.plan.replay_lag.iter().copied().max().unwrap_or_default();
        self.after(
            failover_limit_ms * MS + replay_time + stuck_for.unwrap_or_default(),
            Event::Fault(FaultEvent::FinalCheckEnds),
        );
        true
    }

    /// Returns whether `node` is the primary that the final check has failed.
    pub fn is_failed_by_final_check(&self, node: usize) -> bool {
        matches!(self.final_check, FinalCheck::Running { primary, .. } if primary == node)
    }

    /// Ends the final check. Another node must be primary by now, unless a failover was not permitted.
    pub fn end_final_check(&mut self) {
        let FinalCheck::Running { epoch, primary } = self.final_check else {
            return;
        };
        self.final_check = FinalCheck::Finished;
        let state = self.raft.newest().clone();
        let new_primary_serves = state.promotion.is_some_and(|promotion| promotion.epoch > epoch)
            && state
                .holder
                .is_some_and(|holder| self.nodes[index(holder)].server.run == RunState::Primary);
        // A switch to degraded mode (commits wait for `k == 0` standbys) that was in transit when the primary failed
        // may have been committed afterward. No failover is allowed then.
        let mode = state.settings.sync_mode;
        let degraded =
            mode != SyncMode::Async && state.sync.iter().any(|rule| rule.epoch == epoch && rule.k == 0);
        // In quorum mode with every node eligible, a failover must always be possible.
        let always_possible = mode == SyncMode::Quorum && self.ineligible_nodes().is_empty();
        // A pause or maintenance forbids a failover. The operator's command for it may have arrived only now.
        let may_fail_over = state.pause.is_none()
            && state.maintenance.is_empty()
            && (always_possible || (self.mutant.is_none() && self.can_fail_over_from(primary, &[primary])));
        if new_primary_serves {
            self.coverage.count(match mode {
                SyncMode::Async => "the final check ended with a new primary in async mode",
                SyncMode::Quorum => "the final check ended with a new primary in quorum mode",
                SyncMode::Strict => "the final check ended with a new primary in strict mode",
            });
        }
        // A standby that was not chosen, or reported its position late, can be ahead of the new primary. It confirms
        // commits only after a rewind. `standby-is-on-the-line` is the ID of the check for a compatible timeline.
        let why = self.convergence_blocker();
        let waits_for_rewind =
            state.epoch > epoch && (why.contains("standby-is-on-the-line") || why.contains(": rewind"));
        // The coordinator correctly waits for an asynchronous primary whose end of WAL is unknown.
        let loss_is_unknown =
            mode == SyncMode::Async && state.epoch == epoch && !self.survivors_know_wal_end(primary);
        if !new_primary_serves && !degraded && !waits_for_rewind && !loss_is_unknown && may_fail_over {
            self.violation(&format!("no node was promoted in time: {why}"));
        }
        // Remove the fault. The cluster must now become healthy again.
        self.convergence_deadline = self.now + crate::world::CONVERGENCE_TIMEOUT;
        self.checks.commits_at_convergence = None;
        self.heal_all();
    }
}
