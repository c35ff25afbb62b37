//! Predicts whether clients could still log in and commit after the loss of some nodes.
//!
//! `Remaining` has the nodes that are left, and `fails_over` says whether the primary, `state.holder`, is among the
//! lost ones. The *synchronous rule* lists the standbys that commits wait for.

use super::{Prediction, Remaining};
use crate::assessment::{Answer, Outcome};
use agent_core::cluster::SyncMode;
use agent_core::ids::NodeId;
use agent_core::readiness::Check;
use agent_core::view::{Server, ServerPhase};
use std::collections::BTreeSet;

impl Remaining<'_> {
    /// Requires that no remaining server rejects the clients that try it on their way to the primary.
    pub(super) fn logins(&self) -> Option<Prediction> {
        let evidence = self.evidence;
        let mut rejecting = self.answering(Check::Clients, Answer::No);
        let mut unchecked = BTreeSet::new();
        // The primary is judged by its availability.
        let standbys = self.data_nodes().filter(|it| evidence.state.holder != Some(*it));
        for (node, pg) in standbys.filter_map(|node| Some((node, evidence.pg(node)?))) {
            if !takes_logins(&pg.server) {
                continue;
            }
            // A client that verifies certificates gives up at an expired one.
            let has_bad_certificate = evidence.passes(node, Check::Tls) == Answer::No;
            if has_bad_certificate || pg.probes.connections.is_some_and(|it| it.are_exhausted()) {
                rejecting.insert(node);
            } else if evidence.passes(node, Check::Clients) == Answer::Unknown {
                unchecked.insert(node);
            }
        }
        if !rejecting.is_empty() {
            let text = format!(
                "clients that try {} first may be rejected",
                evidence.names(rejecting)
            );
            return Some(Prediction::new(Outcome::AtRisk, text));
        }
        if !unchecked.is_empty() {
            let names = evidence.names(unchecked);
            let text = format!("clients that try {names} first are not known to be accepted");
            return Some(Prediction::new(Outcome::Unknown, text));
        }
        None
    }

    /// Predicts how commits are confirmed afterward. With too few standbys, strict mode blocks them, while quorum mode
    /// waits for fewer standbys.
    pub(super) fn commits(&self) -> Prediction {
        let state = self.evidence.state;
        // In a failover, one of the standbys becomes the primary and no longer confirms commits.
        let needed = state.required_standbys() as usize + usize::from(self.fails_over);
        let enough = self.enough_stream(needed, |node| self.may_confirm_commits(node));
        let (normal, degraded) = match self.fails_over {
            true => (
                "automatic failover without data loss",
                "automatic failover without data loss, then fewer copies of each commit",
            ),
            false => (
                "writes continue",
                "writes continue, with fewer copies of each commit",
            ),
        };
        match (state.settings.sync_mode, enough) {
            (SyncMode::Async, _) if self.fails_over => Prediction::new(
                Outcome::Survives,
                "automatic failover, which can lose recent commits",
            ),
            (SyncMode::Async, _) | (_, Answer::Yes) => Prediction::new(Outcome::Survives, normal),
            (SyncMode::Quorum, _) => Prediction::new(Outcome::Survives, degraded),
            (SyncMode::Strict, Answer::No) => Prediction::new(
                Outcome::Stops,
                "too few synchronous standbys remain for strict mode",
            ),
            (SyncMode::Strict, Answer::Unknown) => Prediction::new(
                Outcome::Unknown,
                "a standby that strict mode needs has not been observed",
            ),
        }
    }

    /// Returns whether `node` may be a synchronous standby after the loss.
    fn may_confirm_commits(&self, node: NodeId) -> bool {
        let state = self.evidence.state;
        if state.holder == Some(node) {
            return false;
        }
        if state.maintenance.contains(&node) {
            // Strict mode keeps a member that is in maintenance for as long as it has no replacement.
            return state.settings.sync_mode == SyncMode::Strict
                && !self.fails_over
                && state.sync_rule().is_some_and(|rule| rule.members.contains(&node));
        }
        match self.fails_over {
            true => state.confirms_after_promotion(node),
            false => state.may_be_synchronous(node),
        }
    }

    /// Predicts for a standby cluster, which only needs a streaming standby.
    pub(super) fn replication(&self) -> Prediction {
        match self.enough_stream(1, |_| true) {
            Answer::Yes => Prediction::new(Outcome::Survives, "replication continues"),
            Answer::Unknown => Prediction::new(Outcome::Unknown, "no remaining standby has been observed"),
            Answer::No => Prediction::new(Outcome::Stops, "no standby remains"),
        }
    }

    /// Returns whether at least `needed` of the remaining nodes that satisfy `counts` are streaming.
    fn enough_stream(&self, needed: usize, counts: impl Fn(NodeId) -> bool) -> Answer {
        let standbys = self.data_nodes().filter(|node| counts(*node));
        let answers: Vec<Answer> = standbys.map(|node| self.evidence.streams(node)).collect();
        if answers.iter().filter(|it| **it == Answer::Yes).count() >= needed {
            Answer::Yes
        } else if answers.iter().filter(|it| **it != Answer::No).count() >= needed {
            Answer::Unknown
        } else {
            Answer::No
        }
    }
}

/// libpq tries the next host if a server is down, or does not accept connections yet.
fn takes_logins(server: &Server) -> bool {
    server.answers_queries()
        || server.phase() == Some(ServerPhase::RefusingAgent)
        || matches!(server, Server::Unresponsive { .. })
}
