//! Predicts whether writes would continue without an operator after the loss of some nodes.
//!
//! Each requirement yields a [`Prediction`] if it is in doubt, and the worst one is the result. A failed takeover check
//! puts a loss at risk rather than making it fatal, because it never blocks a promotion. It affects only these:
//!
//! | Failed check | Prediction |
//! |---|---|
//! | State volume | Every loss after which the majority depends on that node |
//! | Clients, or no free connection | Every loss after which that node remains, because libpq stops at the first host that rejects a login |
//! | State volume, configuration, data directory | The loss of the primary, if that standby must pledge |
//! | Fencing, with `stonith = required` | The loss of the primary, because any node may have to power it off |
//! | Any check | The loss of the primary, if that node would have to take over |
//!
//! Terms:
//!
//! * *Takeover checks* test in advance whether a node could become the primary.
//! * The *state volume* holds the agent's state directory, with its Raft log.
//! * The *lease* is the primary's time-limited permission to accept writes. A majority of the voters renews it, and
//!   `state.holder` is the node that has it.
//! * Before a failover, nodes *pledge*: they durably commit to no longer support the old primary.

mod clients;
mod failover;

use super::{Answer, Evidence, Loss, Outcome, Problem, Severity};
use agent_core::catalog::problem;
use agent_core::ids::NodeId;
use agent_core::readiness::Check;
use std::collections::{BTreeMap, BTreeSet};

/// An outcome, and its explanation for users. A worse outcome sorts later.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Prediction {
    pub(super) outcome: Outcome,
    consequence: String,
}

impl Prediction {
    fn new(outcome: Outcome, consequence: impl Into<String>) -> Prediction {
        Prediction {
            outcome,
            consequence: consequence.into(),
        }
    }
}

/// Predicts the loss of each responding node.
pub(super) fn node_losses(evidence: &Evidence<'_>) -> Vec<Loss> {
    let nodes = evidence.responding().into_iter();
    nodes
        .map(|node| loss(evidence, evidence.state.name_of(node), &BTreeSet::from([node])))
        .collect()
}

/// Predicts the loss of each site, if there are several.
pub(super) fn site_losses(evidence: &Evidence<'_>) -> Vec<Loss> {
    let mut sites: BTreeMap<String, BTreeSet<NodeId>> = BTreeMap::new();
    for node in evidence.state.members.keys() {
        if let Some(site) = evidence.state.tags_of(*node).get("site") {
            sites.entry(format!("site {site}")).or_default().insert(*node);
        }
    }
    let sites = sites.iter().filter(|_| sites.len() > 1);
    sites
        .map(|(name, nodes)| loss(evidence, name.clone(), nodes))
        .collect()
}

fn loss(evidence: &Evidence<'_>, name: String, lost: &BTreeSet<NodeId>) -> Loss {
    let Prediction { outcome, consequence } = after_losing(evidence, lost);
    Loss {
        lost: name,
        outcome,
        consequence,
    }
}

/// Summarizes the losses that the cluster is not known to survive, with one problem for each outcome.
pub(super) fn problems(losses: &[Loss]) -> Vec<Problem> {
    let kinds = [
        (Outcome::Stops, Severity::Warning, problem::LOSS_IS_FATAL),
        (Outcome::AtRisk, Severity::Warning, problem::LOSS_IS_RISKY),
        (Outcome::Unknown, Severity::Unknown, problem::LOSS_IS_UNKNOWN),
    ];
    let problems = kinds.into_iter().filter_map(|(outcome, severity, entry)| {
        let losses = losses.iter().filter(|loss| loss.outcome == outcome);
        let (lost, mut causes): (Vec<&str>, Vec<&str>) = losses
            .map(|loss| (loss.lost.as_str(), loss.consequence.as_str()))
            .unzip();
        causes.dedup();
        let problem = Problem::new(entry).followed_by(&format!(" {}", lost.join(" or ")));
        (!lost.is_empty()).then(|| problem.with_cause(causes.join("; ")).with_severity(severity))
    });
    problems.collect()
}

/// Predicts the consequence of losing the nodes in `lost`.
pub(super) fn after_losing(evidence: &Evidence<'_>, lost: &BTreeSet<NodeId>) -> Prediction {
    let state = evidence.state;
    let remaining = Remaining {
        evidence,
        nodes: &evidence.responding() - lost,
        fails_over: !state.is_standby_cluster() && state.holder.is_some_and(|holder| lost.contains(&holder)),
    };
    let mut predictions = Vec::from_iter(remaining.majority());
    if remaining.fails_over {
        if state.pause.is_some() {
            predictions.push(Prediction::new(Outcome::Stops, "automatic failover is paused"));
        }
        predictions.extend(remaining.successor());
        predictions.extend(remaining.every_commit());
        predictions.extend(remaining.power_off());
    }
    predictions.extend(remaining.logins());
    let service = match state.is_standby_cluster() {
        true => remaining.replication(),
        false => remaining.commits(),
    };
    // Of equally bad predictions, the earliest is the most fundamental.
    let mut worst = service;
    for earlier in predictions.into_iter().rev() {
        if earlier.outcome >= worst.outcome {
            worst = earlier;
        }
    }
    worst
}

/// The responding nodes that remain after a loss.
struct Remaining<'a> {
    evidence: &'a Evidence<'a>,
    nodes: BTreeSet<NodeId>,
    /// Whether the primary is lost.
    fails_over: bool,
}

impl Remaining<'_> {
    fn data_nodes(&self) -> impl Iterator<Item = NodeId> {
        let data_nodes = self.evidence.state.data_members().map(|(node, _)| node);
        data_nodes.filter(|node| self.nodes.contains(node))
    }

    fn nodes_where(&self, test: impl Fn(NodeId) -> bool) -> BTreeSet<NodeId> {
        self.nodes.iter().copied().filter(|node| test(*node)).collect()
    }

    /// Returns the remaining nodes for which `check` has the result `answer`.
    fn answering(&self, check: Check, answer: Answer) -> BTreeSet<NodeId> {
        self.nodes_where(|node| self.evidence.passes(node, check) == answer)
    }

    /// Returns the names of the `doubtful` nodes if the others are no majority.
    fn needed_for_majority(&self, doubtful: BTreeSet<NodeId>) -> Option<String> {
        let others = &self.nodes - &doubtful;
        (!self.evidence.state.voters.is_majority(&others)).then(|| self.evidence.names(doubtful))
    }

    /// Requires a majority of the voters that can renew a lease, and write their pledges and the Raft log.
    fn majority(&self) -> Option<Prediction> {
        let voters = &self.evidence.state.voters;
        if !voters.is_majority(&self.nodes) {
            return Some(Prediction::new(Outcome::Stops, "no majority remains"));
        }
        let cut_off = self.nodes_where(|node| self.evidence.misses_renewals(node));
        if let Some(names) = self.needed_for_majority(cut_off) {
            let text =
                format!("the remaining majority depends on {names}, which lease renewals do not reach");
            return Some(Prediction::new(Outcome::AtRisk, text));
        }
        let failing = self.answering(Check::StateVolume, Answer::No);
        if let Some(names) = self.needed_for_majority(failing) {
            let text = format!("the remaining majority depends on the failing state volume of {names}");
            return Some(Prediction::new(Outcome::AtRisk, text));
        }
        let late = self.nodes_where(|node| self.evidence.is_late(node));
        if let Some(names) = self.needed_for_majority(late) {
            let text = format!("the remaining majority depends on {names}, whose reports are late");
            return Some(Prediction::new(Outcome::Unknown, text));
        }
        // Only a failover is certain to write to the state volumes.
        let passing = self.answering(Check::StateVolume, Answer::Yes);
        (self.fails_over && !voters.is_majority(&passing)).then(|| {
            let names = self
                .evidence
                .names(self.answering(Check::StateVolume, Answer::Unknown));
            let text = format!("the state volume of {names} has not been checked");
            Prediction::new(Outcome::Unknown, text)
        })
    }
}
