//! Tracks the addresses and responsiveness of the other voters.
//!
//! Datagrams go both to the addresses that a voter's name resolves to and to the source address of its latest datagram.
//! Neither replaces the other: a DNS record may be stale, and a source address only shows where the sender was.

use super::wire::{Datagram, Kind};
use agent_core::ids::{Epoch, NodeId};
use agent_core::time::ClockReading;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

/// How many unanswered renewals can be timed at once.
const TIMED: usize = 32;

/// The peers, the renewal interval, and when this node's latest renewals were sent.
#[derive(Debug, Default)]
pub(super) struct Addresses(BTreeMap<NodeId, Peer>, Duration, VecDeque<(Stamp, ClockReading)>);

#[derive(Debug, Default)]
struct Peer {
    /// The `host:port` that the member announced.
    name: String,
    looked_up: Vec<SocketAddr>,
    came_from: Option<SocketAddr>,
    /// The stamp of the peer's latest renewal and, in the next field, of its latest reply to ours. A replayed datagram
    /// is never newer than these.
    asked: Stamp,
    answered: Stamp,
    /// When the peer's latest datagram arrived.
    heard: Option<ClockReading>,
    longest_silence: Option<Duration>,
    /// The incarnation of the peer's agent, according to its reports.
    agent: Option<u64>,
}

/// The epoch, the incarnation of the lease holder's agent, and the round. It increases with every renewal.
type Stamp = (Epoch, u64, u64);

impl Addresses {
    /// Replaces the member list. A changed name keeps its old addresses until it has been resolved.
    pub(super) fn follow(&mut self, members: BTreeMap<NodeId, String>) {
        self.0.retain(|node, _| members.contains_key(node));
        for (node, name) in members {
            self.0.entry(node).or_default().name = name;
        }
    }

    /// Stores the resolved addresses of `name`, unless there are none. Returns whether they changed.
    pub(super) fn found(&mut self, node: NodeId, name: &str, addresses: Vec<SocketAddr>) -> bool {
        let peer = self.0.get_mut(&node).filter(|peer| peer.name == name);
        let news = peer.filter(|peer| !addresses.is_empty() && peer.looked_up != addresses);
        news.map(|peer| peer.looked_up = addresses).is_some()
    }

    /// Records an authenticated datagram and its source address, if it is the latest from its sender. Returns whether
    /// it is. A datagram from an unknown node always counts as new.
    pub(super) fn heard(&mut self, datagram: &Datagram, from: SocketAddr, now: ClockReading) -> bool {
        let Some(peer) = self.0.get_mut(&datagram.from) else {
            return true;
        };
        let stamp = (datagram.epoch, datagram.incarnation, datagram.round);
        let newest = match datagram.kind {
            Kind::Renew { .. } => &mut peer.asked,
            Kind::Granted | Kind::Pledged { .. } | Kind::TooLong => &mut peer.answered,
            Kind::Restarting { .. } => return false,
        };
        let news = stamp > *newest;
        if news {
            // Within one epoch and incarnation, a renewal is sent in every interval, so a longer gap is a silence.
            if let Some(before) = peer.heard.filter(|_| (newest.0, newest.1) == (stamp.0, stamp.1)) {
                peer.longest_silence = peer
                    .longest_silence
                    .max(Some(now.since_longest(before.plus(self.1))));
            }
            // Constant latency leaves no gaps, but shortens the lease all the same.
            let sent = self
                .2
                .iter()
                .find(|(sent, _)| *sent == stamp && datagram.kind == Kind::Granted);
            peer.longest_silence = peer
                .longest_silence
                .max(sent.map(|(_, at)| now.since_longest(*at)));
            *newest = stamp;
            peer.came_from = Some(from);
            peer.heard = Some(now);
        }
        news
    }

    /// Starts timing a renewal's round trip.
    pub(super) fn sent(&mut self, stamp: Stamp, now: ClockReading) {
        self.2.truncate(TIMED - 1);
        self.2.push_front((stamp, now));
    }

    /// Returns every address at which `node` may be reachable.
    pub(super) fn of(&self, node: NodeId) -> impl Iterator<Item = SocketAddr> {
        let peer = self.0.get(&node);
        let looked_up = peer.into_iter().flat_map(|peer| peer.looked_up.iter().copied());
        let learned = peer.and_then(|peer| peer.came_from.filter(|from| !peer.looked_up.contains(from)));
        looked_up.chain(learned)
    }

    /// Datagrams that are further apart than `interval` count as a silence. After a change, either interval may apply.
    pub(super) fn expect_every(&mut self, interval: Duration) {
        if std::mem::replace(&mut self.1, interval) != interval {
            self.0.values_mut().for_each(|peer| peer.heard = None);
        }
    }

    /// A restart of a peer's agent is no stall, so it begins a new measurement.
    pub(super) fn runs_as(&mut self, node: NodeId, incarnation: u64) {
        if let Some(peer) = self.0.get_mut(&node)
            && peer
                .agent
                .replace(incarnation)
                .is_some_and(|before| before != incarnation)
        {
            (peer.heard, peer.longest_silence) = (None, None);
        }
    }

    /// Records how late this node's own lease thread woke up. No peer measures a stall that ends in a failover.
    pub(super) fn stalled(&mut self, me: NodeId, late: Duration) {
        if let Some(own) = self.0.get_mut(&me) {
            own.longest_silence = own.longest_silence.max(Some(late));
        }
    }

    pub(super) fn longest_silences_ms(&self) -> Vec<(NodeId, u64)> {
        let silences = self.0.iter();
        silences
            .filter_map(|(node, peer)| Some((*node, peer.longest_silence?.as_millis().try_into().ok()?)))
            .collect()
    }

    /// Returns each member's ID and name, and when its last datagram arrived.
    pub(super) fn names(&self) -> impl Iterator<Item = (NodeId, &str, Option<ClockReading>)> {
        self.0
            .iter()
            .map(|(node, peer)| (*node, peer.name.as_str(), peer.heard))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(2);

    fn at(text: &str) -> SocketAddr {
        text.parse().expect("an address")
    }

    fn book(found: &[&str]) -> Addresses {
        let mut book = Addresses::default();
        book.follow([(PEER, "w:7".to_owned())].into());
        book.found(PEER, "w:7", found.iter().map(|a| at(a)).collect());
        book
    }

    fn datagram(round: u64, kind: Kind) -> Datagram {
        Datagram {
            from: PEER,
            to: NodeId(1),
            epoch: Epoch(3),
            round,
            incarnation: 1,
            kind,
        }
    }

    fn of(book: &Addresses) -> Vec<SocketAddr> {
        book.of(PEER).collect()
    }

    const RENEW: Kind = Kind::Renew {
        promise: Duration::from_secs(1),
    };

    #[test]
    fn a_silence_is_the_delay_beyond_the_interval_within_one_epoch() {
        let mut book = book(&[]);
        book.expect_every(Duration::from_millis(100));
        let mut hear = |epoch, round, ms| {
            let datagram = Datagram {
                epoch: Epoch(epoch),
                ..datagram(round, RENEW)
            };
            book.heard(
                &datagram,
                at("10.0.0.1:7"),
                ClockReading::default().plus(Duration::from_millis(ms)),
            );
            book.longest_silences_ms()
        };
        assert_eq!(hear(3, 1, 0), []);
        assert_eq!(hear(3, 2, 90), [(PEER, 0)]);
        assert_eq!(hear(3, 3, 440), [(PEER, 250)]);
        assert_eq!(hear(5, 1, 9_000), [(PEER, 250)]);
        book.runs_as(PEER, 1);
        book.stalled(PEER, Duration::from_secs(3));
        assert_eq!(book.longest_silences_ms(), [(PEER, 3_000)]);
        book.runs_as(PEER, 2);
        assert_eq!(book.longest_silences_ms(), []);
    }

    #[test]
    fn a_slow_round_trip_counts_although_answers_arrive_evenly() {
        let mut book = book(&[]);
        book.expect_every(Duration::from_millis(100));
        let time = |ms| ClockReading::default().plus(Duration::from_millis(ms));
        let answers = [1, 2, 3].map(|round| datagram(round, Kind::Granted));
        for it in &answers {
            book.sent((it.epoch, it.incarnation, it.round), time(it.round * 100));
        }
        for it in &answers {
            book.heard(it, at("10.0.0.1:7"), time(it.round * 100 + 320));
        }
        assert_eq!(book.longest_silences_ms(), [(PEER, 320)]);
    }

    #[test]
    fn what_is_learned_stands_beside_what_was_looked_up() {
        let mut book = book(&["10.0.0.1:7"]);
        book.heard(
            &datagram(1, Kind::Granted),
            at("10.0.0.9:7"),
            ClockReading::default(),
        );
        assert_eq!(of(&book), [at("10.0.0.1:7"), at("10.0.0.9:7")]);
        book.heard(
            &datagram(2, Kind::Granted),
            at("10.0.0.1:7"),
            ClockReading::default(),
        );
        assert_eq!(of(&book), [at("10.0.0.1:7")], "each once");
    }

    #[test]
    fn a_datagram_that_is_sent_again_from_elsewhere_teaches_nothing() {
        let mut book = book(&[]);
        book.heard(&datagram(5, RENEW), at("10.0.0.1:7"), ClockReading::default());
        for round in [4, 5] {
            book.heard(&datagram(round, RENEW), at("6.6.6.6:6"), ClockReading::default());
        }
        assert_eq!(of(&book), [at("10.0.0.1:7")]);
    }

    #[test]
    fn an_answer_is_not_older_for_the_renewals_that_its_sender_made_as_a_holder() {
        let mut book = book(&[]);
        book.heard(&datagram(500, RENEW), at("10.0.0.1:7"), ClockReading::default());
        book.heard(
            &datagram(1, Kind::Granted),
            at("10.0.0.2:7"),
            ClockReading::default(),
        );
        assert_eq!(of(&book), [at("10.0.0.2:7")]);
    }

    #[test]
    fn a_name_without_an_answer_keeps_its_address_and_a_former_member_none() {
        let mut book = book(&["10.0.0.1:7"]);
        assert!(!book.found(PEER, "w:7", vec![]));
        book.follow([(PEER, "other:7".to_owned())].into());
        assert!(
            !book.found(PEER, "w:7", vec![at("10.0.0.3:7")]),
            "its former name"
        );
        assert_eq!(of(&book), [at("10.0.0.1:7")]);
        assert!(book.found(PEER, "other:7", vec![at("10.0.0.2:7")]));
        assert_eq!(of(&book), [at("10.0.0.2:7")]);
        book.follow(BTreeMap::new());
        assert_eq!(of(&book), []);
        book.heard(&datagram(1, RENEW), at("10.0.0.1:7"), ClockReading::default());
        assert_eq!(of(&book), [], "a non-member has no address");
    }
}
