//! The milestones of this node's time as the primary, from its promotion until its server is fenced (stopped, so that
//! it cannot acknowledge writes).
//!
//! An epoch is a numbered period with at most one primary. A fence receipt confirms that the primary of an epoch has
//! stopped, which lets a successor be promoted early. Its `incarnation` is the number of the agent's start.

use agent_core::ids::{Epoch, RequestId};
use agent_core::time::MonoTime;
use agent_core::view::{FenceReceipt, Preparation};

/// What this node has done as the primary since the agent started.
#[derive(Default)]
pub struct PrimaryState {
    /// The epoch for which the promotion hooks ran. Taken when the demotion hooks run.
    pub promoted: Option<Epoch>,
    /// The epoch in which the timeline history in the operator's WAL archive was completed.
    pub history_archived: Option<Epoch>,
    /// How far this primary has prepared a switchover.
    pub preparation: Option<Preparation>,
    /// The switchover whose rehearsal was skipped because the server did not work.
    pub unrehearsed: Option<RequestId>,
    /// The latest epoch that began while this agent was running, and when the agent learned of it.
    pub epoch_seen: Option<(Epoch, MonoTime)>,
    receipt: Option<FenceReceipt>,
    /// The latest epoch whose end has been given a reason.
    stopped_epoch: Epoch,
    /// That reason, until it is taken.
    stop_reason: Option<String>,
}

impl PrimaryState {
    /// Stores why `epoch` ends, unless it already has a reason. Later reasons are consequences of the first.
    pub fn note_stop(&mut self, epoch: Epoch, why: &str) {
        if self.stopped_epoch < epoch {
            self.stopped_epoch = epoch;
            self.stop_reason = Some(why.to_owned());
        }
    }

    /// Returns the reason why `epoch` has ended, but only once.
    pub fn take_stop_reason(&mut self, epoch: Epoch) -> Option<String> {
        let is_of_epoch = self.stopped_epoch == epoch;
        self.stop_reason.take_if(|_| is_of_epoch)
    }

    /// Like `take_stop_reason`, but returns `default` if `epoch` has never had a reason.
    pub fn take_stop_reason_or(&mut self, epoch: Epoch, default: &str) -> Option<String> {
        self.note_stop(epoch, default);
        self.take_stop_reason(epoch)
    }

    /// Discards the reason for the end of `epoch`, and any that is noted for it later.
    pub fn suppress_stop_reason(&mut self, epoch: Epoch) {
        if self.stopped_epoch <= epoch {
            self.stopped_epoch = epoch;
            self.stop_reason = None;
        }
    }

    /// Returns the latest confirmation that this node's server has stopped.
    pub fn receipt(&self) -> Option<FenceReceipt> {
        self.receipt
    }

    /// Stores `receipt`, unless the stored one is newer or more informative.
    pub fn record_receipt(&mut self, receipt: FenceReceipt) {
        let keep_old = self.receipt.is_some_and(|old| {
            let is_newer = (old.epoch, old.incarnation) > (receipt.epoch, receipt.incarnation);
            // The receipt of a clean shutdown has the end of WAL, which a later receipt for the same epoch may lack.
            is_newer || (old.epoch == receipt.epoch && old.clean_end.is_some())
        });
        if !keep_old {
            self.receipt = Some(receipt);
        }
    }
}
