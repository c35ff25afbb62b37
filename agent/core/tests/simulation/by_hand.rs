//! Simulates a manual `pg_promote()` on a standby, which bypasses the agents.

use crate::checks::allowed_to_end;
use crate::clock::{MS, Time};
use crate::event::Event;
use crate::faults::Trouble;
use crate::postgres::{Data, Run, Step};
use crate::raft::id;
use crate::replay::Backlog;
use crate::wal::Place;
use crate::world::World;
use agent_core::ids::Epoch;
use agent_core::pg::ControlState;

const RECORD: u64 = 100;

impl World {
    /// Schedules the manual promotion of a random standby. Sometimes the standby lags far behind, or its agent is down.
    pub fn somebody_promotes(&mut self, soon: Time) {
        let state = self.raft.newest().clone();
        let standbys: Vec<usize> = (0..self.nodes.len())
            .filter(|node| state.holder != Some(id(*node)))
            .filter(|node| self.nodes[*node].server.run == Run::Standby)
            .collect();
        if standbys.is_empty() || !self.may_lose_data() {
            return;
        }
        let node = *self.rng.pick(&standbys);
        if !self.can_do_without(&[node]) {
            return;
        }
        if self.rng.chance(400) {
            self.crash_agent(node, soon.max(500 * MS) * 2);
        }
        let mut delay = self.rng.between(15, 160) * MS;
        if self.rng.chance(400) {
            self.nodes[node].starved_until = self.now + soon;
            delay += soon;
        }
        self.after(delay, Event::Trouble(Trouble::PromoteByHand { node }));
    }

    pub fn promote_by_hand(&mut self, node: usize) {
        let server = &self.nodes[node].server;
        let (Run::Standby, Some(data)) = (server.run, server.data) else {
            return;
        };
        // Promoting the current lease holder would be equivalent to its agent's own promotion.
        if self.raft.newest().holder == Some(id(node)) || self.nodes[node].suspended {
            return;
        }
        // PostgreSQL picks the lowest timeline above its own for which it has no history file.
        let timeline = data.newest + 1;
        if self.was_next_to_the_last(timeline) {
            return;
        }
        let agent = self.nodes[node].agent.is_some();
        self.tally.count(match agent {
            true => "a standby was promoted by hand",
            false => "a standby was promoted by hand while its agent was down",
        });
        let branch = self.wal.begin_by_hand(timeline, data.place);
        let place = Place {
            branch,
            lsn: data.place.lsn + RECORD,
        };
        let now = self.now;
        let server = &mut self.nodes[node].server;
        server.run = Run::Primary;
        server.epoch = Epoch(0);
        server.backlog = Backlog::default();
        server.by_hand = Some(now);
        server.receiver = None;
        server.data = Some(Data {
            place,
            newest: timeline,
            state: ControlState::InProduction,
            ..data
        });
        self.note(|| format!("--- n{} is promoted by hand at {place:?}", node + 1));
        let delay = self.takes(5 * MS, 300 * MS);
        self.server_after(node, delay, Step::Checkpointed);
        self.look_soon(node);
    }

    /// Returns whether `timeline` was granted with no unused number before it, as older agents did (docs/safety.md,
    /// section 6).
    fn was_next_to_the_last(&self, timeline: u32) -> bool {
        let mut last = 1;
        self.raft.newest().history.iter().any(|record| {
            let next = record.timeline.0 == last + 1;
            last = record.timeline.0;
            next && last == timeline
        })
    }

    /// Treats a manually promoted server as the epoch's primary if its timeline has since been granted to the same
    /// node.
    pub fn adopt_what_was_granted(&mut self, node: usize) {
        let server = &self.nodes[node].server;
        let state = self.raft.newest().clone();
        let Some(place) = server.place().filter(|_| server.by_hand.is_some()) else {
            return;
        };
        let known = self.state(node).epoch == state.epoch;
        if known && state.holder == Some(id(node)) && state.timeline.0 == self.wal.timeline(place.branch) {
            self.wal.adopt(place.branch);
            self.nodes[node].server.by_hand = None;
            self.nodes[node].server.epoch = state.epoch;
            self.check_promotion(node, state.epoch, place);
            // As with a server found running, the agent gets one renewal interval to confirm its lease.
            let asked_until = self.now + state.settings.timing.renew_ms * MS;
            self.checks.lapsed.insert(node, asked_until);
        }
    }

    /// Checks that the agent kills a server promoted without a grant, regardless of earlier fences.
    pub fn check_by_hand(&mut self, node: usize) {
        let it = &self.nodes[node];
        let Some(since) = it.server.by_hand.filter(|_| it.server.run == Run::Primary) else {
            return;
        };
        let from = since
            .max(it.agent_since)
            .max(it.lag_until)
            .max(it.unending_until)
            .max(it.server.hung_until);
        let acts = it.agent.is_some() && !it.frozen;
        if acts && self.now > from + allowed_to_end() {
            self.violation(&format!(
                "n{} was promoted by hand, and its agent leaves it writable",
                node + 1
            ));
        }
    }
}
