//! A node gets another address. The others find it when they have looked its name up, each in its own time: a resolver may
//! hang, and a record may be gone.

use crate::clock::{MS, Time};
use crate::event::Msg;
use crate::mutants::Mutant;
use crate::raft::id;
use crate::world::World;

/// The longest that a look-up takes.
const SLOW: Time = 8_000 * MS;

impl World {
    pub fn moves(&mut self, node: usize) {
        self.tally.count("a node got another address");
        let now = self.now;
        self.net.has_moved(node, now);
        for other in 0..self.nodes.len() {
            let until = now + self.rng.mostly_short(50 * MS, SLOW);
            self.net.lose(other, node, until);
            // Connections are those of the old address.
            let server = &mut self.nodes[other].server;
            if other == node || server.receiver.as_ref().is_some_and(|r| r.upstream == node) {
                server.receiver = None;
            }
        }
    }

    /// Nobody finds `node` any more: with a machine its record may go, too.
    pub fn record_is_gone(&mut self, node: usize) {
        for other in 0..self.nodes.len() {
            self.net.lose(other, node, Time::MAX);
        }
    }

    /// Whether `from` knows where to send this.
    pub fn finds(&self, from: usize, to: usize, msg: &Msg) -> bool {
        // Answers go back to where the question came from.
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

    /// For the mutant that takes an epoch up only when every name is resolved.
    pub fn waits_for_names(&self, node: usize) -> bool {
        let all = 0..self.nodes.len();
        self.mutant == Some(Mutant::EpochWaitsForNames)
            && all
                .into_iter()
                .any(|other| !self.net.knows(node, other, self.now))
    }
}
