//! Simulates a manual `pg_promote()` on a standby, which bypasses the agents.
//!
//! A legitimate promotion follows a grant: the Raft log entry that names the new primary (the lease holder), starts its
//! term (an epoch) and reserves its timeline number. An agent must kill (fence) a server that was promoted without one.
//! `rng.chance(n)` is true `n` times in 1,000.

use crate::checks::manual_promotion_kill_timeout;
use crate::clock::{MS, Time};
use crate::event::Event;
use crate::faults::FaultEvent;
use crate::mutants::Mutant;
use crate::postgres::{Data, RunState, Step};
use crate::raft::id;
use crate::replay::Backlog;
use crate::wal::WalPoint;
use crate::world::World;
use agent_core::cluster::ClusterState;
use agent_core::ids::Epoch;
use agent_decide::node::Conf;
use pg_formats::ControlState;

/// The size of the WAL record that a promotion writes.
const RECORD_BYTES: u64 = 100;

impl World {
    /// Schedules the manual promotion of a random standby. Sometimes its agent is down, or it first receives no WAL for
    /// `duration`.
    pub fn schedule_manual_promotion(&mut self, duration: Time) {
        let state = self.raft.newest().clone();
        let standbys: Vec<usize> = (0..self.nodes.len())
            .filter(|node| state.holder != Some(id(*node)))
            .filter(|node| self.nodes[*node].server.run == RunState::Standby)
            .collect();
        // The promotion makes the standby's data unusable, so the cluster must be able to do without it.
        if standbys.is_empty() || !self.may_inject_data_loss() {
            return;
        }
        let node = *self.rng.pick(&standbys);
        if !self.can_recover_without(&[node]) {
            return;
        }
        if self.rng.chance(400) {
            self.crash_agent(node, duration.max(500 * MS) * 2);
        }
        let mut delay = self.rng.between(15, 160) * MS;
        if self.rng.chance(400) {
            self.nodes[node].starved_until = self.now + duration;
            delay += duration;
        }
        self.after(delay, Event::Fault(FaultEvent::PromoteManually { node }));
    }

    pub fn promote_manually(&mut self, node: usize) {
        let server = &self.nodes[node].server;
        let (RunState::Standby, Some(data)) = (server.run, server.data) else {
            return;
        };
        // Promoting the current lease holder would be equivalent to its agent's own promotion.
        if self.raft.newest().holder == Some(id(node)) || self.nodes[node].host_frozen {
            return;
        }
        // PostgreSQL picks the lowest timeline above its own for which it has no history file.
        let timeline = data.newest_timeline + 1;
        if self.was_granted_without_gap(timeline) {
            return;
        }
        let agent_runs = self.nodes[node].agent.is_some();
        self.coverage.count(match agent_runs {
            true => "a standby was promoted manually",
            false => "a standby was promoted manually while its agent was down",
        });
        // Start a new branch of the WAL history, and make the server a primary that belongs to no epoch.
        let branch = self.wal.begin_manual(timeline, data.position);
        let position = WalPoint {
            branch,
            lsn: data.position.lsn + RECORD_BYTES,
        };
        let now = self.now;
        let server = &mut self.nodes[node].server;
        server.run = RunState::Primary;
        server.epoch = Epoch(0);
        server.backlog = Backlog::default();
        server.manually_promoted_at = Some(now);
        server.receiver = None;
        server.data = Some(Data {
            position,
            newest_timeline: timeline,
            state: ControlState::InProduction,
            ..data
        });
        self.trace(|| format!("--- n{} is promoted manually at {position:?}", node + 1));
        // The operator may undo the mistake by restarting the server as a standby, which erases the evidence in the
        // control file.
        if !agent_runs && self.raft.newest().marks_timelines() && self.rng.chance(400) {
            self.coverage
                .count("a manually promoted server was made a standby again");
            self.kill_server(node);
            // Its agent may also miss the next grants.
            if self.rng.chance(500) {
                self.nodes[node].lag_until = now + self.rng.between(2_000, 8_000) * MS;
            }
            let conf = Conf::without_upstream(self.raft.newest(), id(node));
            return self.start_server(node, &conf);
        }
        // Schedule the checkpoint that follows a promotion.
        let delay = self.draw_duration(5 * MS, 300 * MS);
        self.server_after(node, delay, Step::Checkpointed);
        self.wake_node_loop(node);
    }

    /// Returns whether the node may report `end` with its pledge to `epoch`.
    pub fn may_pledge_position(&self, node: usize, epoch: Epoch, end: WalPoint) -> bool {
        let (state, position) = (self.state(node), self.wal.position(end));
        let epoch = match self.mutant {
            Some(Mutant::PositionWithoutTimeline) => return true,
            Some(Mutant::PledgeTrustsOldState) => state.epoch.next(),
            _ => epoch,
        };
        let marks = self.wal.marks(end, position.timeline.0);
        self.nodes[node].runs_old_version || state.may_pledge_position(epoch, position, Some(&marks))
    }

    /// Returns whether `end` is on a manual promotion's timeline, whose number `state` has granted with a mark.
    fn is_on_foreign_timeline(&self, state: &ClusterState, end: WalPoint) -> bool {
        self.wal.has_ungranted_wal(end) && state.mark_of(self.wal.position(end).timeline).is_some()
    }

    /// Checks that a position on such a timeline is not reported, because the coordinator would count it.
    pub fn check_pledged_timeline(&mut self, node: usize, epoch: Epoch) {
        let state = self.raft.newest().clone();
        let end = self.nodes[node].server.position();
        if epoch > state.epoch && end.is_some_and(|end| self.is_on_foreign_timeline(&state, end)) {
            self.violation(&format!("n{} pledges a position on a foreign timeline", node + 1));
        }
    }

    /// Checks that a server on such a timeline gets no upstream, which would take its position for a confirmation.
    pub fn check_may_follow(&mut self, node: usize) {
        let (state, end) = (self.state(node), self.nodes[node].server.position());
        if end.is_some_and(|end| self.is_on_foreign_timeline(&state, end)) {
            self.violation(&format!(
                "n{} follows the primary from a foreign timeline",
                node + 1
            ));
        }
    }

    /// Returns whether `timeline` was granted with neither a mark nor an unused number before it, as older agents did
    /// (docs/safety.md, section 6).
    fn was_granted_without_gap(&self, timeline: u32) -> bool {
        let mut latest_granted = 1;
        self.raft.newest().history.iter().any(|record| {
            let is_consecutive = record.timeline.0 == latest_granted + 1;
            latest_granted = record.timeline.0;
            is_consecutive && record.mark.is_none() && latest_granted == timeline
        })
    }

    /// Treats a manually promoted server as the epoch's primary if its timeline has since been granted to the same
    /// node.
    pub fn adopt_if_timeline_granted(&mut self, node: usize) {
        let server = &self.nodes[node].server;
        let state = self.raft.newest().clone();
        let Some(position) = server
            .position()
            .filter(|_| server.manually_promoted_at.is_some())
        else {
            return;
        };
        let has_applied_grant = self.state(node).epoch == state.epoch;
        if has_applied_grant
            && state.mark_of(state.timeline).is_none()
            && state.holder == Some(id(node))
            && state.timeline.0 == self.wal.timeline(position.branch)
        {
            self.wal.adopt(position.branch);
            self.nodes[node].server.manually_promoted_at = None;
            self.nodes[node].server.epoch = state.epoch;
            self.check_promotion(node, state.epoch, position);
            // As with a server found running, the agent gets one renewal interval to confirm its lease.
            let confirm_until = self.now + state.settings.timing.renew_ms * MS;
            self.checks.lease_expired_since.insert(node, confirm_until);
        }
    }

    /// Checks that the agent kills a server promoted without a grant, regardless of earlier fences.
    pub fn check_manual_promotion_fenced(&mut self, node: usize) {
        let sim_node = &self.nodes[node];
        let Some(promoted_at) = sim_node
            .server
            .manually_promoted_at
            .filter(|_| sim_node.server.run == RunState::Primary)
        else {
            return;
        };
        // The timeout starts once no injected fault delays the agent or the kill.
        let timeout_start = promoted_at
            .max(sim_node.agent_since)
            .max(sim_node.lag_until)
            .max(sim_node.unkillable_until)
            .max(sim_node.server.hung_until);
        let agent_runs = sim_node.agent.is_some() && !sim_node.frozen;
        if agent_runs && self.now > timeout_start + manual_promotion_kill_timeout() {
            self.violation(&format!(
                "n{} was promoted manually, and its agent leaves it writable",
                node + 1
            ));
        }
    }
}
