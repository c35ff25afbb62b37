//! The reasons that `pgctl explain` shows for this node.
//!
//! The agent repeatedly decides what to do with its server, and each decision comes with reasons. A copy of the data
//! directory outlasts the decision that started it, so the reasons for that decision are kept while the copy runs.

use agent_core::reason::Reason;
use agent_decide::node::NodeAction;

/// The reasons for the last decision.
#[derive(Default)]
pub struct Explanation {
    reasons: Vec<Reason>,
    /// The reasons for choosing the source of the copy in progress.
    copy_reasons: Vec<Reason>,
}

impl Explanation {
    pub fn reasons(&self) -> &[Reason] {
        &self.reasons
    }

    /// Records a decision that was made while other actions were in progress.
    pub fn record_while_busy(&mut self, reasons: &[Reason]) {
        reasons.clone_into(&mut self.reasons);
    }

    /// Records a decision. While a long operation on the data directory runs (`has_job`), the reasons for choosing the
    /// source of the copy, if any, are appended.
    pub fn record(&mut self, reasons: &[Reason], actions: &[NodeAction], has_job: bool) {
        let is_copy =
            |action: &NodeAction| matches!(action, NodeAction::Copy { .. } | NodeAction::Restore { .. });
        if actions.iter().any(is_copy) {
            reasons.clone_into(&mut self.copy_reasons);
        }
        reasons.clone_into(&mut self.reasons);
        if has_job {
            self.reasons.extend_from_slice(&self.copy_reasons);
        } else if actions.is_empty() {
            self.copy_reasons.clear();
        }
    }
}
