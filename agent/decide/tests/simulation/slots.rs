//! Models one logical slot, its copies, and a consumer that resumes from its own position on any primary that admits it.
//!
//! Invariants:
//!
//! * The consumer skips no commit, and keeps no discarded one unless the slot was reported as exposed. Only a bulk
//!   load, which no report may have shown, can take the consumer of such a slot beyond the gap.
//! * A primary lacks the slot only if it was reported as lost, and a lost slot never comes back.

use crate::changes::Handicap;
use crate::plan::Fault;
use crate::postgres::RunState;
use crate::wal::WalPoint;
use crate::world::World;
use agent_core::cluster::{CHANGE_LEVEL, LocalSlot, SlotPlan};
use agent_core::ids::{DataId, Epoch};
use agent_core::view::PgObservation;
use pg_formats::Lsn;
use std::collections::{BTreeMap, BTreeSet};

const NAME: &str = "feed";
const SEGMENT_SIZE: u64 = 16 << 20;

#[derive(Debug)]
pub struct LogicalSlot {
    /// Whether `synchronized_standby_slots` applies, as it does from PostgreSQL 17 on.
    failover: bool,
    /// The data directories that have the slot. A rewind or a copy creates a new one.
    copies: BTreeSet<DataId>,
    /// The end of the WAL that the consumer has received since the cluster has known the slot.
    received: Option<WalPoint>,
    /// The epoch of the last primary that the consumer has connected to.
    epoch: Epoch,
    is_recorded: bool,
    reported_exposed: bool,
    reported_lost: bool,
    /// Whether a primary has accepted writes without the slot.
    pub is_lost: bool,
}

impl World {
    pub fn create_slot(&mut self, primary: usize, failover: bool) {
        let data = self.nodes[primary].server.data.expect("a primary has data");
        self.slot = Some(LogicalSlot {
            failover,
            copies: BTreeSet::from([data.id]),
            received: None,
            epoch: Epoch(0),
            is_recorded: false,
            reported_exposed: false,
            reported_lost: false,
            is_lost: false,
        });
    }

    pub fn has_slot(&self, node: usize) -> bool {
        self.slot
            .as_ref()
            .zip(self.data_of(node))
            .is_some_and(|(slot, data)| slot.copies.contains(&data))
    }

    pub fn local_slots(&self, node: usize) -> BTreeMap<String, bool> {
        let slot = self.slot.iter().filter(|_| self.has_slot(node));
        slot.map(|slot| (NAME.to_owned(), slot.failover)).collect()
    }

    pub fn observe_slots(&self, node: usize, pg: &mut PgObservation) {
        if self.slot.is_some() {
            pg.consumer_slots = self.local_slots(node);
            pg.slot_names = Some(pg.consumer_slots.keys().cloned().collect());
        }
    }

    pub fn plan_slots(&mut self, node: usize) -> SlotPlan {
        let (state, local) = (self.state(node), self.local_slots(node).into_iter());
        let local = local.map(|(name, failover)| {
            (
                name,
                LocalSlot {
                    failover,
                    ..LocalSlot::default()
                },
            )
        });
        let reports = &self.agent(node).reports.reports;
        let previous = state
            .last_writable_grant()
            .and_then(|it| reports.get(&it.holder)?.1.pg.as_ref());
        state.plan_slots(
            &local.collect(),
            None,
            previous.filter(|pg| state.served_last(pg)),
            SEGMENT_SIZE,
        )
    }

    pub fn settle_slots(&mut self, node: usize, plan: &SlotPlan, fork: Lsn) {
        let (Some(slot), Some(data)) = (&mut self.slot, &mut self.nodes[node].server.data) else {
            return;
        };
        slot.reported_exposed |= plan.exposed.contains(NAME);
        slot.reported_lost |= plan.lost.contains(NAME);
        if plan.dropped.contains(NAME) {
            slot.copies.remove(&data.id);
        }
        if data.position.lsn < plan.gap_end(fork).0 {
            data.position.lsn = plan.gap_end(fork).0.next_multiple_of(SEGMENT_SIZE);
        }
        self.send_wal(node);
    }

    /// Records the primary's slots, or updates a standby's copy.
    pub fn maintain_slots(&mut self, node: usize) {
        let Some(data) = self.data_of(node).filter(|_| self.slot.is_some()) else {
            return;
        };
        let state = self.state(node);
        if self.nodes[node].server.run == RunState::Primary
            && self.agent(node).memory.client_gate_epoch == Some(state.epoch)
        {
            let command = state.record_slots_command(self.local_slots(node).into_keys().collect());
            command.into_iter().for_each(|it| self.propose(node, it));
        }
        let upstream = self.nodes[node].server.receiver.as_ref().map(|it| it.upstream);
        let primary = upstream
            .filter(|it| state.promotion.is_some() && self.nodes[*it].server.run == RunState::Primary);
        let (Some(has_original), Some(slot)) = (primary.map(|it| self.has_slot(it)), &mut self.slot) else {
            return;
        };
        if has_original && self.nodes[node].handicap != Some(Handicap::LacksSlot) {
            slot.copies.insert(data);
        } else if !has_original && !state.logical_slots.contains_key(NAME) {
            slot.copies.remove(&data);
        }
    }

    /// Lets the consumer read from `node`, which admits clients and is about to write a commit.
    pub fn feed_consumer(&mut self, node: usize) {
        let (state, server) = (self.raft.newest(), &self.nodes[node].server);
        let is_frozen =
            self.nodes[node].host_frozen || self.nodes[node].halted.is_some() || server.hung_until > self.now;
        // A standby that is misrouted to a primary which nothing has fenced confirms WAL through its slot there.
        let has_stray_standby = self.nodes[node].unguarded
            && server.senders.iter().any(|sender| {
                let upstream = self.nodes[sender.node].server.upstream.as_ref();
                upstream.is_some_and(|(upstream, _)| *upstream != node)
            });
        // pgctl does not manage what a manually promoted server sends.
        if is_frozen || has_stray_standby || server.manually_promoted_at.is_some() {
            return;
        }
        if state.level >= CHANGE_LEVEL - u64::from(self.plan.holds_level_back)
            && state.promotion.is_some_and(|it| it.epoch == server.epoch)
            && let Some(failover) = self.plan.slot_failover.take()
        {
            self.coverage.count("a consumer created a logical slot");
            self.create_slot(node, failover);
        }
        if let Err(violation) = self.try_to_feed(node) {
            self.violation(&format!("n{}: {violation}", node + 1));
        }
    }

    fn try_to_feed(&mut self, node: usize) -> Result<(), &'static str> {
        let (has_slot, server) = (self.has_slot(node), &self.nodes[node].server);
        let (Some(slot), Some(end)) = (&mut self.slot, server.position()) else {
            return Ok(());
        };
        // Without a guard, a replaced primary can still be running. The consumer does not return to it.
        if server.epoch < slot.epoch {
            return Ok(());
        }
        slot.epoch = server.epoch;
        // Nothing is promised for a slot that fails before the cluster has learned of it.
        if !slot.is_recorded {
            slot.is_recorded = self.raft.newest().logical_slots.contains_key(NAME);
            return Ok(());
        }
        if !has_slot {
            slot.is_lost |= self
                .raft
                .newest()
                .promotion
                .is_some_and(|it| it.epoch == server.epoch);
            return if slot.is_lost && !slot.reported_lost {
                Err("the slot was lost without a report")
            } else {
                Ok(())
            };
        }
        if slot.is_lost {
            return Err("a lost slot has come back");
        }
        if let Some(discarded) = slot.received.filter(|it| !self.wal.contains(end, *it)) {
            if end.lsn < discarded.lsn && !self.plan.faults.contains(&Fault::BulkLoad) {
                return Err("the consumer skips a commit");
            }
            if !slot.reported_exposed {
                return Err("the consumer keeps a discarded commit without a report");
            }
        }
        let flushed = |name: &String| {
            let is_its_sender = |node: usize| self.raft.newest().slot_name(crate::raft::id(node)) == *name;
            server
                .senders
                .iter()
                .find(|it| is_its_sender(it.node))
                .map_or(0, |it| it.flush)
        };
        let limits = server
            .options
            .synchronous_slots
            .iter()
            .filter(|_| slot.failover)
            .map(flushed);
        let lsn = limits.fold(end.lsn, u64::min);
        if lsn > self.wal.start(end.branch) && slot.received.is_none_or(|it| lsn > it.lsn) {
            slot.received = Some(WalPoint { lsn, ..end });
        }
        Ok(())
    }
}
