//! Simulates address changes. Each other node finds the new address only when its own name lookup completes. A resolver
//! may hang, and a DNS record may disappear.
//!
//! `World` is the simulated cluster. A `Mutant` is a deliberate bug that the simulator must detect. A renewal is the
//! message with which the primary extends its lease, its permission to accept writes in an epoch (one term of a
//! primary).

use crate::clock::{MS, Time};
use crate::event::Msg;
use crate::mutants::Mutant;
use crate::raft::id;
use crate::world::World;

/// The maximum duration of a name lookup.
const MAX_LOOKUP_TIME: Time = 8_000 * MS;

impl World {
    pub fn change_address(&mut self, node: usize) {
        self.coverage.count("a node's address changed");
        let now = self.now;
        self.net.record_move(node, now);
        for other in 0..self.nodes.len() {
            let until = now + self.rng.mostly_short(50 * MS, MAX_LOOKUP_TIME);
            self.net.invalidate_address(other, node, until);
            // Connections to the old address break.
            let server = &mut self.nodes[other].server;
            if other == node || server.receiver.as_ref().is_some_and(|r| r.upstream == node) {
                server.receiver = None;
            }
        }
    }

    /// Makes `node` unresolvable, as when its DNS record is deleted with its machine.
    pub fn delete_dns_record(&mut self, node: usize) {
        for other in 0..self.nodes.len() {
            self.net.invalidate_address(other, node, Time::MAX);
        }
    }

    /// Returns whether `from` has a working address for sending `msg` to `to`.
    pub fn can_address(&self, from: usize, to: usize, msg: &Msg) -> bool {
        // Replies go to the source address of the request.
        let is_reply = matches!(
            msg,
            Msg::Renewed { .. }
                | Msg::Bound { .. }
                | Msg::Released { .. }
                | Msg::Proposed { .. }
                | Msg::Reports(_)
        );
        // An agent has addresses only for members.
        if !is_reply && self.state(from).was_removed(id(to)) {
            return false;
        }
        let renewal = matches!(msg, Msg::Renew { .. });
        if renewal && self.mutant == Some(Mutant::AddressesLookedUpOnce) {
            return self.net.moved_at(to) <= self.nodes[from].agent_since;
        }
        is_reply
            || self.net.knows_address(from, to, self.now)
            || (renewal && self.net.has_learned_address(from, to))
    }

    /// Returns whether `Mutant::EpochWaitsForNames` keeps `node` from starting an epoch, because a name is still
    /// unresolved.
    pub fn waits_for_names(&self, node: usize) -> bool {
        let all = 0..self.nodes.len();
        self.mutant == Some(Mutant::EpochWaitsForNames)
            && all
                .into_iter()
                .any(|other| !self.net.knows_address(node, other, self.now))
    }
}
