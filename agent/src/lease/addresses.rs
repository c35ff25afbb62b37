//! Tracks the addresses and responsiveness of the other voters.
//!
//! The primary renews its lease, its time-limited permission to accept writes, by sending a UDP datagram to each voter
//! in every renewal interval. Datagrams go both to the addresses that a voter's name resolves to and to the source
//! address of its latest datagram. Neither replaces the other: a DNS record may be stale, and a source address only
//! shows where the sender was.
//!
//! For each peer, this module also keeps the longest "silence". That is the time by which a gap between its datagrams
//! exceeded the renewal interval, or the round-trip time of a renewal, whichever is longer.

use super::wire::{Datagram, Kind};
use agent_core::ids::{Epoch, NodeId};
use agent_core::time::ClockReading;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

/// How many unanswered renewals can be timed at once.
const MAX_TIMED_RENEWALS: usize = 32;

/// The address book of the lease thread.
#[derive(Debug, Default)]
pub(super) struct Addresses {
    peers: BTreeMap<NodeId, Peer>,
    renew_interval: Duration,
    /// This node's latest renewals and when they were sent, newest first.
    sent_renewals: VecDeque<(Stamp, ClockReading)>,
}

#[derive(Debug, Default)]
struct Peer {
    /// The `host:port` that the member announced.
    name: String,
    resolved: Vec<SocketAddr>,
    last_source: Option<SocketAddr>,
    /// The stamp of the peer's latest renewal. A replayed renewal is never newer.
    last_renewal: Stamp,
    /// The stamp of the peer's latest reply to this node's renewals. A replayed reply is never newer.
    last_reply: Stamp,
    /// When the peer's latest datagram arrived.
    heard: Option<ClockReading>,
    /// The longest observed delay of the peer's datagrams.
    longest_silence: Option<Duration>,
    /// The start counter of the peer's agent, according to its reports.
    agent_incarnation: Option<u64>,
}

/// Identifies a renewal. Stamps compare in the order of their fields, so they increase with every renewal.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Stamp {
    /// The numbered period of one primary.
    pub epoch: Epoch,
    /// The start counter of the primary's agent.
    pub incarnation: u64,
    pub round: u64,
}

impl Stamp {
    fn of(datagram: &Datagram) -> Stamp {
        Stamp {
            epoch: datagram.epoch,
            incarnation: datagram.incarnation,
            round: datagram.round,
        }
    }
}

impl Peer {
    fn record_silence(&mut self, silence: Duration) {
        self.longest_silence = self.longest_silence.max(Some(silence));
    }
}

impl Addresses {
    /// Replaces the member list. A changed name keeps its old addresses until it has been resolved.
    pub(super) fn set_members(&mut self, members: BTreeMap<NodeId, String>) {
        self.peers.retain(|node, _| members.contains_key(node));
        for (node, name) in members {
            self.peers.entry(node).or_default().name = name;
        }
    }

    /// Stores the resolved addresses of `name`, unless there are none. Returns whether they changed.
    pub(super) fn set_resolved(&mut self, node: NodeId, name: &str, addresses: Vec<SocketAddr>) -> bool {
        let Some(peer) = self.peers.get_mut(&node) else {
            return false;
        };
        let is_change = peer.name == name && !addresses.is_empty() && peer.resolved != addresses;
        if is_change {
            peer.resolved = addresses;
        }
        is_change
    }

    /// Records an authenticated datagram and its source address, if it is the latest from its sender. Returns whether
    /// it is. A datagram from an unknown node always counts as new.
    pub(super) fn record_datagram(
        &mut self,
        datagram: &Datagram,
        from: SocketAddr,
        now: ClockReading,
    ) -> bool {
        let Some(peer) = self.peers.get_mut(&datagram.from) else {
            return true;
        };
        let stamp = Stamp::of(datagram);
        // The peer's own renewals and its replies to this node's renewals are ordered separately.
        let newest_stamp = match datagram.kind {
            Kind::Renew { .. } => &mut peer.last_renewal,
            Kind::Granted | Kind::Pledged { .. } | Kind::TooLong => &mut peer.last_reply,
            Kind::Restarting { .. } => return false,
        };
        if stamp <= *newest_stamp {
            return false;
        }
        let previous = std::mem::replace(newest_stamp, stamp);
        // Within one epoch and incarnation, a renewal is sent in every interval, so a longer gap is a silence.
        let is_same_series = previous.epoch == stamp.epoch && previous.incarnation == stamp.incarnation;
        if is_same_series && let Some(previous_arrival) = peer.heard {
            peer.record_silence(now.since_longest(previous_arrival.plus(self.renew_interval)));
        }
        // Constant latency leaves no gaps, but shortens the lease all the same. So the round-trip time counts too.
        if datagram.kind == Kind::Granted
            && let Some((_, sent_at)) = self.sent_renewals.iter().find(|(sent, _)| *sent == stamp)
        {
            peer.record_silence(now.since_longest(*sent_at));
        }
        peer.last_source = Some(from);
        peer.heard = Some(now);
        true
    }

    /// Starts timing a renewal's round trip.
    pub(super) fn record_sent(&mut self, stamp: Stamp, now: ClockReading) {
        self.sent_renewals.truncate(MAX_TIMED_RENEWALS - 1);
        self.sent_renewals.push_front((stamp, now));
    }

    /// Returns every address at which `node` may be reachable.
    pub(super) fn addresses_of(&self, node: NodeId) -> impl Iterator<Item = SocketAddr> {
        let peer = self.peers.get(&node);
        let resolved = peer.into_iter().flat_map(|peer| peer.resolved.iter().copied());
        let learned = peer.and_then(|peer| peer.last_source.filter(|from| !peer.resolved.contains(from)));
        resolved.chain(learned)
    }

    /// Sets the renewal interval. Datagrams that are further apart count as a silence. A change restarts the gap
    /// measurement, because either interval may apply for a while.
    pub(super) fn set_interval(&mut self, interval: Duration) {
        if std::mem::replace(&mut self.renew_interval, interval) != interval {
            self.peers.values_mut().for_each(|peer| peer.heard = None);
        }
    }

    /// Records the start counter of a peer's agent. A restart is not a stall, so it begins a new measurement.
    pub(super) fn set_incarnation(&mut self, node: NodeId, incarnation: u64) {
        if let Some(peer) = self.peers.get_mut(&node)
            && peer
                .agent_incarnation
                .replace(incarnation)
                .is_some_and(|before| before != incarnation)
        {
            (peer.heard, peer.longest_silence) = (None, None);
        }
    }

    /// Records how late this node's own lease thread woke up. No peer measures a stall that ends in a failover.
    pub(super) fn record_stall(&mut self, me: NodeId, late: Duration) {
        if let Some(own_entry) = self.peers.get_mut(&me) {
            own_entry.record_silence(late);
        }
    }

    pub(super) fn longest_silences_ms(&self) -> Vec<(NodeId, u64)> {
        let silences = self.peers.iter();
        silences
            .filter_map(|(node, peer)| Some((*node, peer.longest_silence?.as_millis().try_into().ok()?)))
            .collect()
    }

    /// Returns each member's ID and name, and when its last datagram arrived.
    pub(super) fn names(&self) -> impl Iterator<Item = (NodeId, &str, Option<ClockReading>)> {
        self.peers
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

    fn book_with(resolved: &[&str]) -> Addresses {
        let mut book = Addresses::default();
        book.set_members([(PEER, "w:7".to_owned())].into());
        book.set_resolved(PEER, "w:7", resolved.iter().map(|a| at(a)).collect());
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

    fn peer_addresses(book: &Addresses) -> Vec<SocketAddr> {
        book.addresses_of(PEER).collect()
    }

    const RENEW: Kind = Kind::Renew {
        promise: Duration::from_secs(1),
    };

    #[test]
    fn silence_is_delay_beyond_interval_within_an_epoch() {
        let mut book = book_with(&[]);
        book.set_interval(Duration::from_millis(100));
        // Records a renewal that arrives at `ms` milliseconds, and returns the longest silences.
        let mut hear = |epoch, round, ms| {
            let datagram = Datagram {
                epoch: Epoch(epoch),
                ..datagram(round, RENEW)
            };
            book.record_datagram(
                &datagram,
                at("10.0.0.1:7"),
                ClockReading::default().plus(Duration::from_millis(ms)),
            );
            book.longest_silences_ms()
        };
        assert_eq!(hear(3, 1, 0), []);
        assert_eq!(hear(3, 2, 90), [(PEER, 0)]);
        // The gap of 350 ms exceeds the interval by 250 ms. The gap before a new epoch does not count.
        assert_eq!(hear(3, 3, 440), [(PEER, 250)]);
        assert_eq!(hear(5, 1, 9_000), [(PEER, 250)]);
        book.set_incarnation(PEER, 1);
        book.record_stall(PEER, Duration::from_secs(3));
        assert_eq!(book.longest_silences_ms(), [(PEER, 3_000)]);
        // A restart of the peer's agent resets the measurement.
        book.set_incarnation(PEER, 2);
        assert_eq!(book.longest_silences_ms(), []);
    }

    #[test]
    fn slow_round_trip_counts_as_silence() {
        let mut book = book_with(&[]);
        book.set_interval(Duration::from_millis(100));
        let time = |ms| ClockReading::default().plus(Duration::from_millis(ms));
        let answers = [1, 2, 3].map(|round| datagram(round, Kind::Granted));
        for answer in &answers {
            book.record_sent(Stamp::of(answer), time(answer.round * 100));
        }
        for answer in &answers {
            book.record_datagram(answer, at("10.0.0.1:7"), time(answer.round * 100 + 320));
        }
        assert_eq!(book.longest_silences_ms(), [(PEER, 320)]);
    }

    #[test]
    fn learned_address_supplements_resolved_ones() {
        let mut book = book_with(&["10.0.0.1:7"]);
        book.record_datagram(
            &datagram(1, Kind::Granted),
            at("10.0.0.9:7"),
            ClockReading::default(),
        );
        assert_eq!(peer_addresses(&book), [at("10.0.0.1:7"), at("10.0.0.9:7")]);
        book.record_datagram(
            &datagram(2, Kind::Granted),
            at("10.0.0.1:7"),
            ClockReading::default(),
        );
        assert_eq!(
            peer_addresses(&book),
            [at("10.0.0.1:7")],
            "each address is listed once"
        );
    }

    #[test]
    fn replayed_datagram_does_not_change_the_address() {
        let mut book = book_with(&[]);
        book.record_datagram(&datagram(5, RENEW), at("10.0.0.1:7"), ClockReading::default());
        for round in [4, 5] {
            book.record_datagram(&datagram(round, RENEW), at("6.6.6.6:6"), ClockReading::default());
        }
        assert_eq!(peer_addresses(&book), [at("10.0.0.1:7")]);
    }

    #[test]
    fn replies_and_renewals_are_ordered_separately() {
        let mut book = book_with(&[]);
        book.record_datagram(&datagram(500, RENEW), at("10.0.0.1:7"), ClockReading::default());
        book.record_datagram(
            &datagram(1, Kind::Granted),
            at("10.0.0.2:7"),
            ClockReading::default(),
        );
        assert_eq!(peer_addresses(&book), [at("10.0.0.2:7")]);
    }

    #[test]
    fn unresolved_name_keeps_address_until_member_is_removed() {
        let mut book = book_with(&["10.0.0.1:7"]);
        assert!(!book.set_resolved(PEER, "w:7", vec![]));
        book.set_members([(PEER, "other:7".to_owned())].into());
        assert!(
            !book.set_resolved(PEER, "w:7", vec![at("10.0.0.3:7")]),
            "a lookup of the former name is ignored"
        );
        assert_eq!(peer_addresses(&book), [at("10.0.0.1:7")]);
        assert!(book.set_resolved(PEER, "other:7", vec![at("10.0.0.2:7")]));
        assert_eq!(peer_addresses(&book), [at("10.0.0.2:7")]);
        book.set_members(BTreeMap::new());
        assert_eq!(peer_addresses(&book), []);
        book.record_datagram(&datagram(1, RENEW), at("10.0.0.1:7"), ClockReading::default());
        assert_eq!(peer_addresses(&book), [], "a non-member has no address");
    }
}
