//! The coordinator's memory as the agent holds it. The agent reports what has happened, and only this crate decides
//! what is remembered of it.
//!
//! The *coordinator* is the part of the Raft leader that runs failovers. An *epoch* is a numbered period with one
//! primary, its *lease holder*. A voter's *promise* keeps it from supporting the next epoch for a fixed time. In a
//! *release round*, each node *pledges* to the next epoch: it durably abandons the old primary, and reports its WAL
//! position.

use super::{CoordinatorMemory, PrimaryWalReport, StonithProgress};
use agent_core::cluster::{CatchUp, ClusterState, Release};
use agent_core::ids::{Epoch, NodeId};
use agent_core::time::MonoTime;
use agent_core::view::ClusterView;
use std::time::Duration;

/// A [`CoordinatorMemory`] that others can only read.
#[derive(Debug, Default)]
pub struct Memory(CoordinatorMemory);

impl std::ops::Deref for Memory {
    type Target = CoordinatorMemory;

    fn deref(&self) -> &CoordinatorMemory {
        &self.0
    }
}

/// The result of one attempt to power off a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PowerOffAttempt {
    /// The machine is off, and the proof is committed.
    Succeeded,
    /// The attempt has failed with this error, and the agent makes another without a new decision.
    Retrying(String),
    /// The attempt has failed with this error, and only a decision starts another.
    Failed(String),
}

impl PowerOffAttempt {
    #[must_use]
    pub fn error(&self) -> Option<&str> {
        match self {
            PowerOffAttempt::Succeeded => None,
            PowerOffAttempt::Retrying(error) | PowerOffAttempt::Failed(error) => Some(error.as_str()),
        }
    }
}

impl Memory {
    /// See [`CoordinatorMemory::observe`].
    pub fn observe(&mut self, me: NodeId, state: &ClusterState, reports: &ClusterView, now: MonoTime) {
        self.0.observe(me, state, reports, now);
    }

    /// See [`CoordinatorMemory::on_leader_change`].
    pub fn on_leader_change(&mut self, previous: NodeId, state: &ClusterState, me: NodeId, now: MonoTime) {
        self.0.on_leader_change(previous, state, me, now);
    }

    /// See [`CoordinatorMemory::discard_failover_progress`].
    pub fn discard_failover_progress(&mut self) {
        self.0.discard_failover_progress();
    }

    /// See [`CoordinatorMemory::record_release_request`].
    pub fn record_release_request(
        &mut self,
        state: &ClusterState,
        epoch: Epoch,
        catch_up: Option<CatchUp>,
        now: MonoTime,
    ) -> bool {
        self.0.record_release_request(state, epoch, catch_up, now)
    }

    /// Records how long the promise of `voter` still keeps it from supporting `next`, unless the epoch has changed
    /// since the query.
    pub fn record_promise(&mut self, voter: NodeId, next: Epoch, remaining: Duration, now: MonoTime) {
        if self.0.epoch.next() == next {
            self.0.bound.insert(voter, (now, remaining));
        }
    }

    /// Adds what a node that has pledged to `next` knows about the old primary's WAL, unless the epoch has changed
    /// since the request.
    pub fn record_primary_wal(&mut self, next: Epoch, report: PrimaryWalReport, now: MonoTime) {
        if self.0.epoch.next() == next {
            self.0.primary_wal.merge(report, now);
        }
    }

    /// Records the reply of `node` in the release round for `epoch`. `release` is `None` if the node has not pledged.
    /// Returns whether that round is still in progress.
    pub fn record_release(&mut self, node: NodeId, epoch: Epoch, release: Option<Release>) -> bool {
        let Some(round) = self.0.round.as_mut().filter(|round| round.epoch == epoch) else {
            return false;
        };
        round.pending.remove(&node);
        if let Some(release) = release {
            round.released.insert(node, release);
        }
        true
    }

    /// Records that the agent begins to power off the lease holder of `epoch`. Returns `false` if it already does.
    pub fn begin_power_off(&mut self, epoch: Epoch) -> bool {
        if let Some(progress) = self.power_off_in(epoch) {
            // `ended` is `None` while an attempt is in progress.
            let was_idle = progress.ended.is_some();
            progress.ended = None;
            return was_idle;
        }
        self.0.stonith = Some(StonithProgress {
            epoch,
            tries: 0,
            ended: None,
            failure: None,
        });
        true
    }

    /// Records an attempt to power off the lease holder of `epoch`. Returns whether it begins a series of failures.
    pub fn record_power_off(&mut self, epoch: Epoch, attempt: &PowerOffAttempt, now: MonoTime) -> bool {
        let Some(progress) = self.power_off_in(epoch) else {
            return false;
        };
        let is_first_failure = progress.failure.is_none() && attempt.error().is_some();
        progress.tries += 1;
        progress.failure = attempt.error().map(str::to_owned);
        progress.ended = match attempt {
            PowerOffAttempt::Retrying(_) => None,
            PowerOffAttempt::Succeeded | PowerOffAttempt::Failed(_) => Some(now),
        };
        is_first_failure
    }

    /// Records that the agent omits the retry that it has announced, so that a decision can start another.
    pub fn abandon_power_off(&mut self, epoch: Epoch, now: MonoTime) {
        if let Some(progress) = self.power_off_in(epoch) {
            progress.ended = Some(now);
        }
    }

    fn power_off_in(&mut self, epoch: Epoch) -> Option<&mut StonithProgress> {
        self.0.stonith.as_mut().filter(|progress| progress.epoch == epoch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_power_off_runs_at_a_time_and_its_attempts_are_counted() {
        let (mut memory, now) = (Memory::default(), MonoTime(5));
        assert!(memory.begin_power_off(Epoch(1)));
        assert!(!memory.begin_power_off(Epoch(1)));
        assert!(memory.record_power_off(Epoch(1), &PowerOffAttempt::Retrying("no route".to_owned()), now));
        assert!(!memory.begin_power_off(Epoch(1)));
        assert!(!memory.record_power_off(Epoch(1), &PowerOffAttempt::Failed("no route".to_owned()), now));
        assert!(memory.begin_power_off(Epoch(1)));
        assert_eq!(memory.stonith.as_ref().map(|progress| progress.tries), Some(2));
        assert!(memory.begin_power_off(Epoch(2)));
        assert_eq!(memory.stonith.as_ref().map(|progress| progress.tries), Some(0));
    }

    #[test]
    fn an_abandoned_power_off_can_begin_again() {
        let (mut memory, now) = (Memory::default(), MonoTime(5));
        memory.begin_power_off(Epoch(1));
        memory.record_power_off(Epoch(1), &PowerOffAttempt::Retrying("no route".to_owned()), now);
        memory.abandon_power_off(Epoch(1), now);
        assert!(memory.begin_power_off(Epoch(1)));
    }

    #[test]
    fn replies_about_another_epoch_are_ignored() {
        let (mut memory, node, now) = (Memory::default(), NodeId(1), MonoTime(5));
        memory.record_promise(node, Epoch(2), Duration::ZERO, now);
        assert!(memory.bound.is_empty());
        memory.record_release_request(&ClusterState::default(), Epoch(1), None, now);
        assert!(!memory.record_release(node, Epoch(2), Some(Release::default())));
        assert!(memory.record_release(node, Epoch(1), Some(Release::default())));
    }
}
