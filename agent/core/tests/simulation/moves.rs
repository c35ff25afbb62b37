//! Simulates address changes. Each other node finds the new address only when its own name lookup completes. A resolver
//! may hang, and a DNS record may disappear.

use crate::clock::{MS, Time};
use crate::event::Msg;
use crate::mutants::Mutant;
use crate::raft::id;
use crate::world::World;

/// The maximum duration of a name lookup.
const SLOW: Time = 8_000 * MS;

impl World {
    pub fn moves(&mut self, node: usize) {
        self.tally.count("a node got another address");
        let now = self.now;
        self.net.has_moved(node, now);
        for other in 0..self.nodes.len() {
            let until = now + self.rng.mostly_short(50 * MS, SLOW);
            self.net.lose(other, node, until);
            // Connections to the old address break.
            let server = &mut self.nodes[other].server;
            if other == node || server.receiver.as_ref().is_some_and(|r| r.upstream == node) {
                server.receiver = None;
            }
        }
    }

    /// Makes `node` unresolvable, as when its DNS record is deleted with its machine.
    pub fn record_is_gone(&mut self, node: usize) {
        for other in 0..self.nodes.len() {
            self.net.lose(other, node, Time::MAX);
        }
    }

    /// Returns whether `from` has a working address for sending `msg` to `to`.
    pub fn finds(&self, from: usize, to: usize, msg: &Msg) -> bool {
        // Replies go to the source address of the request.
        let answer = matches!(
            msg,
            Msg::Renewed { .. } | Msg::Bound { .. } | Msg::Released { .. } | Msg::Proposed { .. }
        );
        // An agent has addresses only for members.
        if !answer && self.state(from).was_removed(id(to)) {
            return false;
        }
        let renewal = matches!(msg, Msg::Renew { .. });
        if renewal && self.mutant == Some(Mutant::AddressesLookedUpOnce) {
            return self.net.moved_at(to) <= self.nodes[from].agent_since;
        }
        answer || self.net.knows(from, to, self.now) || (renewal && self.net.has_heard(from, to))
    }

    /// For the mutant that starts an epoch only when every name is resolved.
    pub fn waits_for_names(&self, node: usize) -> bool {
        let all = 0..self.nodes.len();
        self.mutant == Some(Mutant::EpochWaitsForNames)
            && all
                .into_iter()
                .any(|other| !self.net.knows(node, other, self.now))
    }
}
