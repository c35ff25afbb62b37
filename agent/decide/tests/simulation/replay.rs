//! Simulates WAL replay on a standby. It trails the received position by the node's replay lag or by
//! `recovery_min_apply_delay`, whichever is longer.

use crate::clock::Time;
use crate::world::World;
use agent_core::ids::DataId;
use std::collections::VecDeque;

/// The WAL that a standby has received and not replayed.
#[derive(Debug, Default)]
pub struct Backlog {
    /// The data directory that the backlog belongs to.
    data: Option<DataId>,
    /// The arrival time and starting LSN of each piece of WAL.
    pieces: VecDeque<(Time, u64)>,
}

impl World {
    fn replay_lag(&self, node: usize) -> Time {
        self.plan.replay_lag[node].max(self.nodes[node].server.options.apply_delay)
    }

    /// Queues the WAL that follows the standby's current position.
    pub fn queue_for_replay(&mut self, node: usize) {
        if self.replay_lag(node) == 0 {
            return;
        }
        self.advance_replay(node);
        let server = &mut self.nodes[node].server;
        if let Some(point) = server.position() {
            server.backlog.pieces.push_back((self.now, point.lsn));
        }
    }

    /// Drops the replayed part of the backlog, or all of it if the data directory was replaced.
    pub fn advance_replay(&mut self, node: usize) {
        let (replayed, data) = (self.replayed_pieces(node), self.data_of(node));
        let backlog = &mut self.nodes[node].server.backlog;
        backlog.pieces.drain(..replayed);
        backlog.data = data;
    }

    /// Returns how many pieces at the front of the backlog have been replayed by now.
    fn replayed_pieces(&self, node: usize) -> usize {
        let backlog = &self.nodes[node].server.backlog;
        if backlog.data != self.data_of(node) {
            return backlog.pieces.len();
        }
        let lag = self.replay_lag(node);
        backlog.pieces.partition_point(|(at, _)| at + lag <= self.now)
    }

    /// The result of `pg_last_wal_replay_lsn()`.
    pub fn replay_lsn(&self, node: usize) -> u64 {
        let server = &self.nodes[node].server;
        let received = server.position().map_or(0, |point| point.lsn);
        let next = server.backlog.pieces.get(self.replayed_pieces(node));
        next.map_or(received, |(_, lsn)| received.min(*lsn))
    }

    pub fn has_replayed_all(&self, node: usize) -> bool {
        self.replayed_pieces(node) == self.nodes[node].server.backlog.pieces.len()
    }
}
