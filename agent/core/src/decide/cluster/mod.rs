//! What the cluster should commit next. Runs on the Raft leader, the *coordinator*; safety never depends on there being
//! only one: every grant is a compare-and-set, and its gate is checked again when it is applied.

mod candidate;
mod creation;
mod duties;
mod existing_data;
mod failover;
mod heard;
mod level;
mod pauses;
mod procedures;
mod site;
mod stonith;

pub use duties::is_heard_of;
pub use heard::Word;
pub use procedures::switchover_checks;

use super::Decision;
use crate::cluster::{ClusterState, Command, DutyKind, EpochChange, Release};
use crate::ids::{DataId, Epoch, NodeId};
use crate::pg::Lsn;
use crate::reason::Reason;
use crate::time::{MonoTime, WallTime};
use crate::view::{ClusterView, FenceReceipt, NodeReport, Server};
use failover::Assessment;
use procedures::{Primary, Runner};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// All that the coordinator's decision may look at.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CoordinatorView<'a> {
    /// The coordinator's own node.
    pub me: NodeId,
    #[serde(borrow)]
    pub state: std::borrow::Cow<'a, ClusterState>,
    pub reports: ClusterView,
    pub now: MonoTime,
    pub wall: WallTime,
    pub memory: CoordinatorMemory,
}

/// What the coordinator remembers between two looks; a new coordinator starts with none of it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct CoordinatorMemory {
    /// The newest proof that the holder of the newest epoch has ended its server.
    pub receipt: Option<FenceReceipt>,
    /// How much longer each voter is bound, by its last answer, and when it gave it.
    pub bound: BTreeMap<NodeId, (MonoTime, Duration)>,
    /// The release round under way.
    pub round: Option<Round>,
    /// Since when this coordinator has seen the newest epoch.
    pub epoch_since: Option<MonoTime>,
    /// How many epochs in a row, up to the one before this, have lasted less than `failover_pause_ms`.
    pub short_epochs: u32,
    /// Since when this coordinator has seen the switchover under way in its phase.
    pub switchover_since: Option<MonoTime>,
    /// Since when a pledge beyond the newest epoch has been seen while the holder was well.
    pub stray_pledge_since: Option<MonoTime>,
    /// What this coordinator has tried to turn the holder of the newest epoch off.
    pub stonith: Option<StonithProgress>,
    /// Since when nothing was heard of a claimed duty.
    pub duty_silent_since: BTreeMap<DutyKind, MonoTime>,
    /// When a majority of the voters was last heard from.
    #[serde(default)]
    pub contact: Option<MonoTime>,
    /// When that contact was restored after an outage.
    #[serde(default)]
    pub reconnected: Option<MonoTime>,
    /// What was heard of the holder of the newest epoch.
    #[serde(default)]
    pub word: Word,
    /// Since when each member's agent is known to understand a higher feature level than the cluster has.
    #[serde(default)]
    pub understands: BTreeMap<NodeId, MonoTime>,
}

/// Attempts to turn a holder's machine off. A new coordinator begins anew: to turn off what is off changes nothing.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct StonithProgress {
    /// The epoch whose holder is meant.
    pub epoch: Epoch,
    /// Attempts that have ended.
    pub tries: u32,
    /// When the last one ended; `None` while one is under way.
    pub ended: Option<MonoTime>,
    /// Why the last one failed.
    pub failure: Option<String>,
}

/// The answers to `Release`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Round {
    /// The epoch that was pledged to.
    pub epoch: Epoch,
    pub started: MonoTime,
    /// When it was last asked.
    pub asked: MonoTime,
    /// Who has pledged, with the newest position that it told.
    pub released: BTreeMap<NodeId, Release>,
    /// Who has not answered the last question yet.
    pub pending: BTreeSet<NodeId>,
}

/// One thing that the coordinator wants done.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case")]
pub enum ClusterAction {
    /// Has a command committed.
    Propose(Command),
    /// Asks every member how much longer it is bound; changes nothing there.
    AskBound {
        next: Epoch,
        receipt: Option<FenceReceipt>,
    },
    /// Asks every member to pledge to `epoch`, and its standby to stop receiving. `wait_for`: a standby first waits a
    /// moment until it has the WAL up to there.
    AskRelease {
        epoch: Epoch,
        receipt: Option<FenceReceipt>,
        wait_for: Option<Lsn>,
    },
    /// Has the machine of `node`, which held `epoch`, turned off, beside everything else; the proof comes as
    /// [`Command::RecordStonith`].
    TurnOff { node: NodeId, epoch: Epoch },
}

/// A report older than this says nothing about the present.
pub const FRESH: Duration = Duration::from_millis(3_000);

/// A procedure fails if a node that it needs has not reported for this long.
const NODE_LOST_AFTER: Duration = Duration::from_secs(300);

/// The rule by which nothing has to be done for a cluster with a primary.
pub const HOLDER_IS_WELL: &str = "holder-is-well";

/// Decides.
#[must_use]
pub fn decide(view: &CoordinatorView<'_>) -> Decision<ClusterAction> {
    if view.state.cluster_id.is_empty() {
        return Decision::rest("not-founded");
    }
    if let Some(decision) = pauses::decide(view) {
        return decision;
    }
    let Some(holder) = view.state.holder else {
        let mut runner = Runner::new(view, Primary::None);
        let decision = level::raise(view)
            .or_else(|| runner.advance())
            .or_else(|| runner.control())
            .or_else(|| site::decide(view))
            .unwrap_or_else(|| creation::decide(view));
        return runner.finish(decision);
    };
    match failover::assess(view, holder) {
        Assessment::Unknown(decision) => decision,
        Assessment::Ended(ended) => {
            let mut runner = Runner::new(view, Primary::Ended(&ended));
            let decision = runner
                .control()
                .unwrap_or_else(|| failover::replace(view, &ended));
            runner.finish(decision)
        }
        Assessment::Serving => {
            let mut runner = Runner::new(view, Primary::Serving(holder));
            let decision = runner
                .control()
                .or_else(|| failover::mend_stray_pledge(view, holder))
                .or_else(|| level::raise(view))
                .or_else(|| level::name_the_data(view, holder))
                .or_else(|| runner.advance())
                .or_else(|| procedures::scheduled_restart(view, holder))
                .or_else(|| duties::decide(view))
                .unwrap_or_else(|| Decision::rest(HOLDER_IS_WELL));
            runner.finish(decision)
        }
    }
}

impl CoordinatorView<'_> {
    fn fresh(&self, node: NodeId) -> Option<&NodeReport> {
        self.reports.fresh(node, self.now, FRESH).map(|report| &**report)
    }

    fn name(&self, node: NodeId) -> String {
        self.state.name_of(node)
    }

    fn is_lost(&self, node: NodeId) -> bool {
        let last_report = self.reports.reports.get(&node).map(|(at, _)| *at);
        let silent_since = last_report.max(self.memory.epoch_since);
        silent_since.is_some_and(|since| self.now.since(since) > NODE_LOST_AFTER)
    }

    /// By the node's own report: the primary may not have noticed yet that the old connection is gone.
    fn streams(&self, node: NodeId) -> bool {
        let pg = self.fresh(node).and_then(|report| report.pg.as_ref());
        let receiver = pg.and_then(|pg| match &pg.server {
            Server::Standby(standby) => standby.receiver.as_ref(),
            _ => None,
        });
        receiver.is_some_and(|receiver| receiver.streaming)
    }

    /// The data directory that a node has, by its last word.
    fn data_of(&self, node: NodeId) -> Option<DataId> {
        self.fresh(node)?.pg.as_ref()?.data
    }

    /// Has a grant committed that these gates let through.
    fn grant(&self, change: EpochChange, gates: &[Reason]) -> ClusterAction {
        let mut change = change.decided_in(&self.state, gates);
        // Agents of an earlier level would drop the field.
        if let Some(decided) = change.decided.as_mut().filter(|_| self.state.level >= 3) {
            decided.steps = self.steps();
        }
        ClusterAction::Propose(Command::ChangeEpoch(Box::new(change)))
    }

    /// The steps up to now whose beginning this coordinator has seen.
    fn steps(&self) -> Vec<(String, u64)> {
        let Some(round) = &self.memory.round else {
            return Vec::new();
        };
        let first = match self.memory.switchover_since {
            Some(since) => Some(("shutdown", since)),
            None => self
                .memory
                .word
                .lived
                .filter(|_| self.memory.receipt.is_none())
                .map(|at| ("lease expiration", at)),
        };
        let first = first.and_then(|(name, since)| Some((name, round.started.0.checked_sub(since.0)?)));
        let steps = first
            .into_iter()
            .chain([("pledges", self.now.0.saturating_sub(round.started.0))]);
        steps.map(|(name, ms)| (name.to_owned(), ms)).collect()
    }
}
