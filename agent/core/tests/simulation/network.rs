//! Simulates the network. A link can be cut in one or both directions, and messages on an open link may be lost or
//! delayed. A node with a new address is reachable only by nodes that have resolved it.

use crate::clock::{MS, Time};
use crate::rng::Rng;

/// How a firewall or a full queue treats UDP datagrams.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Datagrams {
    Pass,
    Drop,
    Delay(Time),
}

#[derive(Debug, Clone)]
pub struct Network {
    nodes: usize,
    cut: Vec<bool>,
    /// The treatment of datagrams on each directed link. Other traffic is unaffected.
    datagrams: Vec<Datagrams>,
    /// For each pair of nodes, the time until which the first has only an outdated address of the second.
    lost: Vec<Time>,
    /// For each pair of nodes, whether the first has received a datagram from the second's current address. Renewals
    /// are also sent there.
    heard: Vec<bool>,
    /// When each node got its current address.
    moved: Vec<Time>,
    /// Datagrams lost, per thousand.
    pub loss: u64,
    /// The maximum delay of a delivered message.
    pub longest: Time,
}

impl Network {
    pub fn new(nodes: usize) -> Network {
        Network {
            nodes,
            cut: vec![false; nodes * nodes],
            datagrams: vec![Datagrams::Pass; nodes * nodes],
            lost: vec![0; nodes * nodes],
            heard: vec![false; nodes * nodes],
            moved: vec![0; nodes],
            loss: 0,
            longest: 20 * MS,
        }
    }

    pub fn open(&self, from: usize, to: usize) -> bool {
        !self.cut[from * self.nodes + to]
    }

    /// Returns whether the link is open in both directions, as a connection requires.
    pub fn both(&self, a: usize, b: usize) -> bool {
        self.open(a, b) && self.open(b, a)
    }

    /// Returns whether `from` has the current address of `to`.
    pub fn knows(&self, from: usize, to: usize, now: Time) -> bool {
        self.lost[from * self.nodes + to] <= now
    }

    /// Whether `from` can open a connection to `to`.
    pub fn reaches(&self, from: usize, to: usize, now: Time) -> bool {
        self.both(from, to) && self.knows(from, to, now)
    }

    /// Makes `from` unable to resolve `to` before `until`.
    pub fn lose(&mut self, from: usize, to: usize, until: Time) {
        if from != to {
            self.lost[from * self.nodes + to] = until;
            self.heard[from * self.nodes + to] = false;
        }
    }

    pub fn has_moved(&mut self, node: usize, now: Time) {
        self.moved[node] = now;
    }

    pub fn moved_at(&self, node: usize) -> Time {
        self.moved[node]
    }

    /// Records that `by` has learned the address of `of` from a datagram.
    pub fn hear(&mut self, by: usize, of: usize) {
        self.heard[by * self.nodes + of] = true;
    }

    pub fn has_heard(&self, by: usize, of: usize) -> bool {
        self.heard[by * self.nodes + of]
    }

    /// Makes every name lookup succeed.
    pub fn find_all(&mut self) {
        self.lost.fill(0);
    }

    pub fn cut(&mut self, from: usize, to: usize) {
        if from != to {
            self.cut[from * self.nodes + to] = true;
        }
    }

    pub fn datagrams(&self, from: usize, to: usize) -> Datagrams {
        self.datagrams[from * self.nodes + to]
    }

    pub fn treat_datagrams(&mut self, from: usize, to: usize, how: Datagrams) {
        if from != to {
            self.datagrams[from * self.nodes + to] = how;
        }
    }

    pub fn heal(&mut self) {
        self.cut.fill(false);
        self.datagrams.fill(Datagrams::Pass);
        self.loss = 0;
        self.longest = 20 * MS;
    }

    pub fn delay(&self, rng: &mut Rng) -> Time {
        if rng.chance(950) {
            rng.between(100, 900)
        } else {
            rng.mostly_short(100, self.longest)
        }
    }
}
