//! Builds the coordinator's requests for pledges, once the primary's *epoch* (its numbered period) has ended.
//!
//! A node *pledges* by durably abandoning the old primary and reporting its WAL position. A `ReleaseRound` collects the
//! replies. A request can also tell one standby to *catch up*: to stream missing WAL from another node first. A *fence
//! receipt* is the old primary's confirmation that its server has stopped.

use super::{EndedEpoch, PLEDGE_RETRY_INTERVAL};
use crate::Decision;
use crate::cluster::{ClusterAction, CoordinatorView, ReleaseRound};
use agent_core::cluster::CatchUp;
use agent_core::reason::Reason;

impl EndedEpoch<'_> {
    /// Asks every member for a pledge. `rule` is the label of the decision, a stable ID that says why it was made.
    pub fn request_pledges(&self, rule: &str) -> Decision<ClusterAction> {
        self.request(rule, None)
    }

    fn request(&self, rule: &str, catch_up: Option<CatchUp>) -> Decision<ClusterAction> {
        // After a clean shutdown, the receipt has the old primary's end of WAL. Standbys briefly wait to receive it.
        let wait_for = self
            .receipt
            .and_then(|receipt| receipt.clean_end)
            .map(|end| end.lsn);
        let action = ClusterAction::AskRelease {
            epoch: self.next,
            receipt: self.receipt,
            wait_for,
            catch_up,
        };
        Decision::execute(rule, action)
    }

    /// Repeats the pledge request of `round` once the retry interval has passed.
    pub fn retry_pledge_request(
        &self,
        view: &CoordinatorView<'_>,
        round: &ReleaseRound,
    ) -> Decision<ClusterAction> {
        if view.now.since(round.asked) >= PLEDGE_RETRY_INTERVAL {
            return self.request_pledges("ask-release-again");
        }
        Decision::idle("wait-for-pledges")
            .recheck_at(round.asked.plus(PLEDGE_RETRY_INTERVAL), "ask for pledges again")
    }

    /// Waits for `reasons` under the label `rule`, and keeps requesting pledges, with `catch_up` if there is one.
    pub(super) fn keep_asking(
        &self,
        view: &CoordinatorView<'_>,
        round: &ReleaseRound,
        rule: &str,
        reasons: Vec<Reason>,
        catch_up: Option<CatchUp>,
    ) -> Decision<ClusterAction> {
        let retry_at = round.asked.plus(PLEDGE_RETRY_INTERVAL);
        let decision = if view.now >= retry_at || view.memory.catch_up.requested() != catch_up {
            self.request("ask-release-again", catch_up)
        } else {
            Decision::idle(rule)
        };
        Decision { reasons, ..decision }.recheck_at(retry_at, "ask for pledges again")
    }
}
