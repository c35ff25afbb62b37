//! The history of acknowledged writes, and its analysis for gaps (write downtime) and split brain (two servers
//! accepting writes concurrently).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::clock::Mono;

/// Identifies a row by its client's number and that client's sequence number, which starts at 1.
pub type RowId = (u32, u64);

/// One acknowledged row.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Ack {
    pub id: RowId,
    /// The time just before the insert was sent.
    pub sent: Mono,
    /// The time at which the acknowledgment arrived.
    pub acked: Mono,
    /// The acknowledging server's own address, even behind a proxy.
    pub server: SocketAddr,
    /// The timeline that this server was writing.
    pub timeline: u32,
}

/// A period without any acknowledgment.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Gap {
    /// The last acknowledgment before the gap.
    pub from: Mono,
    /// The first acknowledgment after the gap, or the end of the run.
    pub to: Mono,
}

impl Gap {
    pub fn length(&self) -> Duration {
        self.to.since(self.from)
    }
}

/// Everything that the clients of one run observed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct History {
    /// The start and end of the run.
    pub run: Gap,
    /// The acknowledged rows, in order of acknowledgment.
    pub acks: Vec<Ack>,
    /// Rows that were sent but not acknowledged. They may or may not have been committed.
    pub unknown: Vec<RowId>,
    /// The count and latest time of each error, for failure messages.
    pub failures: BTreeMap<String, (u64, Mono)>,
}

impl History {
    /// Returns the longest gap that ends after `after`, even if it began earlier. If nothing was acknowledged after
    /// `after`, the gap lasts until the end of the run.
    pub fn longest_gap(&self, after: Mono) -> Gap {
        self.longest_gap_between(after, self.run.to)
    }

    /// Like [`History::longest_gap`], limited to gaps that began before `before`.
    pub fn longest_gap_between(&self, after: Mono, before: Mono) -> Gap {
        let mut longest = Gap {
            from: after,
            to: after,
        };
        let mut last = self.run.from;
        for at in self.acks.iter().map(|ack| ack.acked).chain([self.run.to]) {
            let gap = Gap { from: last, to: at };
            if at > after && last < before && gap.length() > longest.length() {
                longest = gap;
            }
            last = at;
        }
        longest
    }

    /// Returns the number of acknowledged rows.
    pub fn acked(&self) -> u64 {
        self.acks.len() as u64
    }

    /// Returns the first acknowledgment of a row sent after `after`, optionally from one server only.
    pub fn first_ack_after(&self, after: Mono, server: Option<SocketAddr>) -> Option<&Ack> {
        self.acks
            .iter()
            .find(|ack| ack.sent >= after && server.is_none_or(|server| server == ack.server))
    }

    /// Returns the last acknowledgment from `server`.
    pub fn last_ack_of(&self, server: SocketAddr) -> Option<&Ack> {
        self.acks.iter().rev().find(|ack| ack.server == server)
    }

    /// Returns two acknowledgments that prove split brain, if there are any. That is the case if two servers wrote the
    /// same timeline, or if an earlier timeline acknowledged a row that was *sent* after a later timeline had
    /// *acknowledged* one.
    ///
    /// Each promotion starts a higher timeline, so timelines never decrease in a valid history. A finding is a safety
    /// violation, so it also prevents the test from passing on a retry.
    pub fn two_writers(&self) -> Option<(&Ack, &Ack)> {
        self.find_two_writers()
            .inspect(|acks| crate::forbid_retry(format!("two writers: {acks:?}")))
    }

    fn find_two_writers(&self) -> Option<(&Ack, &Ack)> {
        let mut first_by_timeline: BTreeMap<u32, &Ack> = BTreeMap::new();
        for ack in &self.acks {
            let first = first_by_timeline.entry(ack.timeline).or_insert(ack);
            if first.server != ack.server {
                return Some((first, ack));
            }
        }
        self.acks.iter().find_map(|late| {
            let newer = first_by_timeline
                .range(late.timeline + 1..)
                .map(|(_, first)| *first);
            newer
                .into_iter()
                .find(|newer| late.sent > newer.acked)
                .map(|newer| (newer, late))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns an acknowledgment at `at_ms` from the server on `port`, which writes `timeline`. The row was sent one
    /// millisecond earlier.
    fn ack(at_ms: u64, timeline: u32, port: u16) -> Ack {
        let at = Mono::at_ms;
        Ack {
            id: (1, at_ms),
            sent: at(at_ms - 1),
            acked: at(at_ms),
            server: SocketAddr::from(([127, 0, 0, 1], port)),
            timeline,
        }
    }

    fn history(acks: Vec<Ack>) -> History {
        let run = Gap {
            from: Mono::at_ms(0),
            to: Mono::at_ms(10_000),
        };
        History {
            run,
            acks,
            unknown: Vec::new(),
            failures: BTreeMap::new(),
        }
    }

    #[test]
    fn longest_gap_must_end_after_the_fault() {
        let h = history(vec![
            ack(1000, 1, 1),
            ack(4000, 1, 1),
            ack(5000, 1, 1),
            ack(7000, 2, 2),
            ack(9500, 2, 2),
        ]);
        assert_eq!(
            h.longest_gap(Mono::at_ms(5100)).length(),
            Duration::from_millis(2500)
        );
        assert_eq!(
            h.longest_gap_between(Mono::at_ms(5100), Mono::at_ms(6000)),
            Gap {
                from: Mono::at_ms(5000),
                to: Mono::at_ms(7000)
            }
        );
    }

    #[test]
    fn gap_lasts_until_end_without_later_acks() {
        let h = history(vec![ack(1000, 1, 1)]);
        assert_eq!(
            h.longest_gap(Mono::at_ms(1500)).length(),
            Duration::from_millis(9000)
        );
    }

    #[test]
    fn switching_back_is_not_split_brain() {
        let h = history(vec![ack(1000, 1, 1), ack(2000, 2, 2), ack(3000, 3, 1)]);
        assert!(h.two_writers().is_none());
    }

    #[test]
    fn detects_late_write_on_old_primary() {
        let h = history(vec![ack(1000, 1, 1), ack(2000, 2, 2), ack(2500, 1, 1)]);
        let (newer, late) = h
            .two_writers()
            .expect("server 1 acknowledged after server 2 had taken over");
        assert_eq!((newer.server.port(), late.server.port()), (2, 1));
    }

    #[test]
    fn in_flight_write_is_not_split_brain() {
        let mut in_flight = ack(2001, 1, 1);
        in_flight.sent = Mono::at_ms(1900);
        assert!(
            history(vec![ack(1000, 1, 1), ack(2000, 2, 2), in_flight])
                .two_writers()
                .is_none()
        );
    }

    #[test]
    fn detects_two_servers_on_one_timeline() {
        assert!(
            history(vec![ack(1000, 2, 1), ack(2000, 2, 2)])
                .two_writers()
                .is_some()
        );
    }
}
