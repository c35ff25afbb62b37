//! A model test: the subscriber of a major upgrade never skips a commit without the agent reporting a gap.
//!
//! The subscriber reads a disposable *stream* slot, while the *anchor* slot retains everything that it may still lose.
//! The test explores every interleaving of an apply worker, failures of both clusters, and the agent's statements. A
//! `World` is one state, whose positions count the publisher's commits. A `Mutant` is a deliberate flaw in the
//! protocol, which the model must detect.
//!
//! A subscription is *anchored* once it reads a stream slot. It then needs a password file, which any recovery of the
//! subscriber deletes. `Kept` is what the subscriber has certainly kept through its promotions.

use super::decide::{Action, Kept, Subscription, decide};
use std::collections::BTreeSet;

/// The number of commits on the publisher.
const COMMITS: u8 = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mutant {
    /// A recovery keeps the password file.
    PasswordSurvivesRecovery,
    /// The password file is written before the new stream slot is assigned.
    PasswordBeforeSlot,
    /// The anchor advances without a synchronous commit on the subscriber.
    AdvanceWithoutCommit,
    /// That commit precedes the reading of the confirmed position.
    CommitBeforeReading,
    /// A stream slot is assigned while the worker still reads the anchor.
    AnchorWithRunningWorker,
    /// A new stream slot has the old name, so a failover of the publisher can bring the old one back.
    ReusedSlotName,
    /// A subscription that reads the anchor itself is assumed to survive a failover.
    TrustsDirectSubscription,
    /// A failover that loses synchronous commits is treated like one that keeps them.
    IgnoresAcceptedLoss,
}

/// One action of the agent. A failure can occur between any two.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Statement {
    CopyAnchor,
    StopWorker,
    AssignSlot,
    WritePassword,
    Enable,
    ReadConfirmed,
    Commit,
    Advance,
}

/// The part of the subscriber that its WAL determines.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Data {
    /// The replication origin: the last commit that was applied.
    origin: u8,
    has_skipped: bool,
    anchored: bool,
    disabled: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct World {
    /// The subscribing cluster's servers.
    primary: Data,
    standby: Data,
    /// `None` if there was no promotion.
    kept: Option<Kept>,
    has_password: bool,
    worker_reads_anchor: bool,
    /// The confirmed positions of the slots on the publisher.
    anchor: u8,
    stream: Option<u8>,
    /// Their copies on the publisher's standby.
    anchor_copy: u8,
    stream_copy: Option<u8>,
    /// The agent's remaining statements, and the position that it has read or copied.
    pending: &'static [Statement],
    position: u8,
}

impl World {
    /// Returns the agent's decision. Two mutants overestimate what the subscriber has kept.
    fn action(self, mutant: Option<Mutant>) -> Action {
        let kept = match (self.kept, mutant) {
            (None, _) | (Some(Kept::SynchronousCommits), Some(Mutant::TrustsDirectSubscription)) => {
                Kept::Everything
            }
            (Some(Kept::Unknown), Some(Mutant::IgnoresAcceptedLoss)) => Kept::SynchronousCommits,
            (Some(kept), _) => kept,
        };
        let subscription = match self.primary.anchored {
            true => Subscription::Anchored {
                has_password: self.has_password,
                has_stream_slot: self.stream.is_some(),
            },
            false => Subscription::Direct { can_anchor: true },
        };
        decide(kept, subscription)
    }

    /// Starts an attempt, abandoning any unfinished one.
    fn plan(mut self, mutant: Option<Mutant>) -> World {
        use Statement::{
            Advance, AssignSlot, Commit, CopyAnchor, Enable, ReadConfirmed, StopWorker, WritePassword,
        };
        self.position = 0;
        self.pending = match (self.action(mutant), mutant) {
            (Action::ReportGap | Action::Continue, _) => &[],
            (Action::AdvanceAnchor, Some(Mutant::AdvanceWithoutCommit)) => &[ReadConfirmed, Advance],
            (Action::AdvanceAnchor, Some(Mutant::CommitBeforeReading)) => &[Commit, ReadConfirmed, Advance],
            (Action::AdvanceAnchor, _) => &[ReadConfirmed, Commit, Advance, Enable],
            (_, Some(Mutant::PasswordBeforeSlot)) => {
                &[WritePassword, CopyAnchor, StopWorker, AssignSlot, Enable]
            }
            (_, Some(Mutant::AnchorWithRunningWorker)) => &[CopyAnchor, AssignSlot, WritePassword],
            (Action::RestartFromAnchor, _) => &[CopyAnchor, StopWorker, AssignSlot, WritePassword, Enable],
        };
        self
    }

    /// Executes the agent's next statement. Returns `None` if there is none, or if it fails.
    fn execute(mut self, mutant: Option<Mutant>) -> Option<World> {
        let (statement, rest) = self.pending.split_first()?;
        self.pending = rest;
        match statement {
            Statement::CopyAnchor => (self.position, self.stream) = (self.anchor, None),
            Statement::StopWorker => (self.primary.disabled, self.worker_reads_anchor) = (true, false),
            Statement::AssignSlot => {
                (self.primary.anchored, self.stream) = (true, Some(self.position));
                self.standby = self.primary;
                // The standby's copy has the previous slot's name, so it no longer counts.
                if mutant != Some(Mutant::ReusedSlotName) {
                    self.stream_copy = None;
                }
            }
            Statement::WritePassword => self.has_password = true,
            Statement::Enable => self.primary.disabled = false,
            Statement::ReadConfirmed => self.position = self.stream?,
            Statement::Commit => self.standby = self.primary,
            Statement::Advance => self.anchor = self.anchor.max(self.position),
        }
        Some(self)
    }

    /// Applies one commit, and may confirm it before it is durable.
    fn apply(mut self, confirms: bool) -> Option<World> {
        self.worker_reads_anchor |= !self.primary.anchored;
        let slot = match self.worker_reads_anchor {
            true => &mut self.anchor,
            false => self.stream.as_mut().filter(|_| self.has_password)?,
        };
        self.primary.has_skipped |= *slot > self.primary.origin;
        self.primary.origin = COMMITS.min(self.primary.origin.max(*slot) + 1);
        if confirms {
            *slot = self.primary.origin;
        }
        (!self.primary.disabled).then_some(self)
    }

    /// Promotes the subscriber's standby. With `Kept::Unknown`, it has lost every commit.
    fn fail_subscriber(mut self, kept: Kept, mutant: Option<Mutant>) -> World {
        if kept == Kept::Unknown {
            self.standby.origin = 0;
        }
        self.primary = self.standby;
        self.kept = Some(self.kept.map_or(kept, |before| before.min(kept)));
        if mutant != Some(Mutant::PasswordSurvivesRecovery) {
            self.has_password = false;
        }
        self.worker_reads_anchor = false;
        // The agent's session has ended, but advancing the anchor does not need it.
        self.pending = match self.pending {
            [Statement::Advance, ..] => &[Statement::Advance],
            _ => &[],
        };
        self
    }

    fn successors(self, mutant: Option<Mutant>) -> impl Iterator<Item = World> {
        let always = [
            self.plan(mutant),
            self.fail_subscriber(Kept::SynchronousCommits, mutant),
            self.fail_subscriber(Kept::Unknown, mutant),
            // The subscriber's standby catches up.
            World {
                standby: self.primary,
                ..self
            },
            // The publisher's standby synchronizes the slots.
            World {
                anchor_copy: self.anchor,
                stream_copy: self.stream,
                ..self
            },
            // The publisher fails over.
            World {
                anchor: self.anchor_copy,
                stream: self.stream_copy,
                ..self
            },
        ];
        let possible = [self.execute(mutant), self.apply(true), self.apply(false)];
        possible.into_iter().flatten().chain(always)
    }
}

/// Returns a state in which the subscriber has skipped a commit, and the agent reports no gap.
fn find_silent_loss(mutant: Option<Mutant>) -> Option<World> {
    let (mut seen, mut queue) = (BTreeSet::new(), vec![World::default()]);
    while let Some(world) = queue.pop() {
        if world.primary.has_skipped && world.action(mutant) != Action::ReportGap {
            return Some(world);
        }
        queue.extend(world.successors(mutant).filter(|next| seen.insert(*next)));
    }
    let has_resumed = |it: &World| it.kept.is_some() && it.action(mutant) == Action::AdvanceAnchor;
    assert!(
        seen.iter().any(has_resumed),
        "replication never resumes after a failover"
    );
    None
}

#[test]
fn no_interleaving_loses_a_commit_silently() {
    assert_eq!(find_silent_loss(None), None);
}

#[test]
fn every_mutant_loses_a_commit() {
    for mutant in [
        Mutant::PasswordSurvivesRecovery,
        Mutant::PasswordBeforeSlot,
        Mutant::AdvanceWithoutCommit,
        Mutant::CommitBeforeReading,
        Mutant::AnchorWithRunningWorker,
        Mutant::ReusedSlotName,
        Mutant::TrustsDirectSubscription,
        Mutant::IgnoresAcceptedLoss,
    ] {
        assert!(find_silent_loss(Some(mutant)).is_some(), "{mutant:?}");
    }
}
