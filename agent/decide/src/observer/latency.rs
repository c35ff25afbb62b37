//! Estimates the round-trip time to the primary, and from that how long a response may take.

use agent_core::probe_results::LATE_MS;
use agent_core::time::MonoTime;
use std::time::Duration;

/// A login and a query take fewer round trips than this.
const ROUND_TRIPS: u64 = 12;

/// A response is overdue after this long, however distant the primary is.
const MAX_LIMIT_MS: u64 = 5_000;

/// TCP repeats a lost connection request after this long, so a quicker connection has lost no packet.
pub const CONNECT_RETRANSMISSION: Duration = Duration::from_secs(1);

/// How long a measured round trip counts.
const ROUND_TRIP_MAX_AGE: Duration = Duration::from_secs(30);

/// A TCP connection to the primary.
#[derive(Debug, Clone, Copy)]
struct RoundTrip {
    at: MonoTime,
    took_ms: u64,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Latency {
    /// The quickest query so far.
    fastest_query_ms: Option<u64>,
    /// The recent TCP connections, quickest first.
    round_trips: Vec<RoundTrip>,
}

impl Latency {
    pub(super) fn record_query(&mut self, took_ms: u64) {
        let fastest = self
            .fastest_query_ms
            .map_or(took_ms, |fastest| fastest.min(took_ms));
        self.fastest_query_ms = Some(fastest);
    }

    /// Records a TCP connection, unless it may have lost a packet.
    pub(super) fn record_connection(&mut self, started: MonoTime, now: MonoTime) {
        if now.since(started) < CONNECT_RETRANSMISSION {
            self.round_trips.push(RoundTrip {
                at: now,
                took_ms: now.0.saturating_sub(started.0),
            });
            self.round_trips.sort_by_key(|trip| trip.took_ms);
        }
    }

    pub(super) fn discard_old_connections(&mut self, now: MonoTime) {
        self.round_trips
            .retain(|trip| now.since(trip.at) < ROUND_TRIP_MAX_AGE);
    }

    /// Returns the time after which a response is overdue, which grows with the distance to the primary.
    pub(super) fn limit_ms(&self) -> u64 {
        let median_connection = self.round_trips.get(self.round_trips.len() / 2);
        let median_connect_ms = median_connection.map(|trip| trip.took_ms);
        let round_trip_ms = self.fastest_query_ms.max(median_connect_ms).unwrap_or(0);
        round_trip_ms
            .saturating_mul(ROUND_TRIPS)
            .clamp(LATE_MS, MAX_LIMIT_MS)
    }
}
