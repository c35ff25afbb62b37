//! The first step of the procedures that stop the whole cluster (an in-place restore, `pg_upgrade`, becoming a standby
//! cluster): waits for the primary to shut down, and confirms that it cannot write again.

use super::step::{Step, Wait};
use crate::Decision;
use crate::cluster::CoordinatorView;
use crate::cluster::failover::EndedEpoch;
use agent_core::cluster::Command;
use agent_core::ids::NodeId;
use std::collections::BTreeSet;

/// The texts with which a procedure explains that its primary is shutting down.
pub(super) struct Shutdown {
    /// The rule ID of the waiting decision.
    pub rule: &'static str,
    /// The blocked check.
    pub reason: &'static agent_core::catalog::Entry,
    /// The end of the sentence "primary is shutting down ...".
    pub purpose: &'static str,
    /// The command with which an operator cancels the procedure.
    pub cancel: &'static str,
}

impl Shutdown {
    /// Returns the step that waits for the primary, `holder`, to shut down.
    pub fn wait(&self, view: &CoordinatorView<'_>, holder: NodeId) -> Step {
        let reason = self.reason.waiting(format!(
                "primary \"{}\" is shutting down {}",
                view.name(holder),
                self.purpose
            ), format!(
                "Wait for the last session to end or the lease to expire. To cancel without changes, run \"{}\".",
                self.cancel
            ));
        Step::Wait(Wait::in_progress(Decision::wait(self.rule, reason)))
    }
}

/// Proposes the command that `stopped` builds, once a majority of the voters has *pledged*: durably withdrawn its
/// support for the current epoch, the numbered term of this primary. From then on, no server of that epoch can be
/// writable, whatever its agent does. `round.released` holds the pledges so far.
pub(super) fn confirm(
    view: &CoordinatorView<'_>,
    ended: &EndedEpoch<'_>,
    stopped: impl FnOnce(BTreeSet<NodeId>) -> Command,
) -> Step {
    let Some(round) = ended.round else {
        return Step::Execute(ended.request_pledges("release-to-stop"));
    };
    let released: BTreeSet<NodeId> = round.released.keys().copied().collect();
    if view.state.voters.is_majority(&released) {
        return Step::propose("epoch-has-ended", stopped(released));
    }
    Step::Wait(Wait::in_progress(ended.retry_pledge_request(view, round)))
}
