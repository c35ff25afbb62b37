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

use super::{Answer, Evidence, Loss, Outcome, Problem, Severity};
use agent_core::catalog::problem;
use agent_core::cluster::{Candidates, Pledged, Quorum, Replication, StonithMode, SyncMode};
use agent_core::ids::NodeId;
use agent_core::readiness::Check;
use agent_core::view::{Server, ServerPhase, StandbyView};
use std::collections::{BTreeMap, BTreeSet};

/// To pledge, a standby writes to its state directory, and disconnects from the primary by reloading its configuration.
const PLEDGE_CHECKS: [Check; 3] = [Check::StateVolume, Check::Configuration, Check::DataDirectory];

/// An outcome, and its explanation for users.
pub(super) type Prediction = (Outcome, String);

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
    let (outcome, consequence) = after_losing(evidence, lost);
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
        let paused = (Outcome::Stops, "automatic failover is paused".to_owned());
        predictions.extend(state.pause.is_some().then_some(paused));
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
    let outcome_of = |(outcome, _): &Prediction| *outcome;
    let mut worst = service;
    for earlier in predictions.into_iter().rev() {
        if outcome_of(&earlier) >= outcome_of(&worst) {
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
            return Some((Outcome::Stops, "no majority remains".to_owned()));
        }
        let cut_off = self.nodes_where(|node| self.evidence.misses_renewals(node));
        if let Some(names) = self.needed_for_majority(cut_off) {
            let text =
                format!("the remaining majority depends on {names}, which lease renewals do not reach");
            return Some((Outcome::AtRisk, text));
        }
        let failing = self.answering(Check::StateVolume, Answer::No);
        if let Some(names) = self.needed_for_majority(failing) {
            let text = format!("the remaining majority depends on the failing state volume of {names}");
            return Some((Outcome::AtRisk, text));
        }
        let late = self.nodes_where(|node| self.evidence.is_late(node));
        if let Some(names) = self.needed_for_majority(late) {
            let text = format!("the remaining majority depends on {names}, whose reports are late");
            return Some((Outcome::Unknown, text));
        }
        // Only a failover is certain to write to the state volumes.
        let passing = self.answering(Check::StateVolume, Answer::Yes);
        (self.fails_over && !voters.is_majority(&passing)).then(|| {
            let names = self
                .evidence
                .names(self.answering(Check::StateVolume, Answer::Unknown));
            let text = format!("the state volume of {names} has not been checked");
            (Outcome::Unknown, text)
        })
    }

    /// Requires a standby that is ready to be promoted. It first fetches any WAL that another standby has.
    fn successor(&self) -> Option<Prediction> {
        let state = self.evidence.state;
        let mut obstacles = Vec::new();
        let mut has_ready_standby = false;
        for node in self.data_nodes() {
            match obstacle(self.evidence, node) {
                None => has_ready_standby = true,
                Some((outcome, why)) => obstacles.push((outcome, format!("{} {why}", state.name_of(node)))),
            }
        }
        if !has_ready_standby {
            return Some(without_ready_standby(&obstacles));
        }
        if state.settings.sync_mode != SyncMode::Async {
            return None;
        }
        // In asynchronous mode, the most advanced standby is promoted even if another one is in better condition.
        obstacles.retain(|(outcome, _)| *outcome != Outcome::Stops);
        let (outcome, why) = obstacles.into_iter().max()?;
        Some((outcome, format!("any standby may be promoted, and {why}")))
    }

    /// Returns whether the remaining data nodes that satisfy `counts` together have every acknowledged commit. This is
    /// the rule that a real promotion applies: they must cover each quorum that can have confirmed a commit.
    fn have_every_commit(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        let evidence = self.evidence;
        // Below feature level 4, the new primary cannot fetch WAL from another standby.
        let is_source = |node| evidence.state.level >= 4 || evidence.state.is_auto_promotable(node);
        let nodes = self.data_nodes().filter(|node| counts(*node) && is_source(*node));
        let pledged: Pledged = nodes
            .map(|node| (node, evidence.pg(node).and_then(|pg| pg.data)))
            .collect();
        let quorums = Quorum::possible(&evidence.state.sync);
        quorums.iter().all(|quorum| quorum.covered_by(&pledged))
    }

    /// Requires that the standbys which can pledge have every acknowledged commit. If they do not, the outcome depends
    /// on which further standbys would be needed.
    fn every_commit(&self) -> Option<Prediction> {
        let evidence = self.evidence;
        let has_position = |node| evidence.pg(node).is_some_and(|pg| pg.position().is_some());
        let can_pledge = |node| {
            has_position(node)
                && PLEDGE_CHECKS
                    .iter()
                    .all(|it| evidence.passes(node, *it) != Answer::No)
        };
        if evidence.state.settings.sync_mode == SyncMode::Async || self.have_every_commit(can_pledge) {
            return None;
        }
        let (outcome, text) = if self.have_every_commit(has_position) {
            let text = "the failover needs a standby whose configuration or directories fail their checks";
            (Outcome::AtRisk, text)
        } else if self
            .have_every_commit(|node| has_position(node) || evidence.streams(node) == Answer::Unknown)
        {
            (Outcome::Unknown, "a synchronous standby has not been observed")
        } else {
            (
                Outcome::Stops,
                "no remaining standby is known to have every commit",
            )
        };
        Some((outcome, text.to_owned()))
    }

    /// Requires a usable fence device on every node that may coordinate the failover, if STONITH is required.
    fn power_off(&self) -> Option<Prediction> {
        if self.evidence.state.settings.stonith != StonithMode::Required {
            return None;
        }
        let doubts = [
            (Answer::No, Outcome::AtRisk, "fails"),
            (Answer::Unknown, Outcome::Unknown, "has no result"),
        ];
        doubts.into_iter().find_map(|(answer, outcome, verb)| {
            let names = self.evidence.names(self.answering(Check::Fencing, answer));
            let text = format!("STONITH is required, and the fencing check {verb} on {names}");
            (!names.is_empty()).then_some((outcome, text))
        })
    }

    /// Requires that no remaining server rejects the clients that try it on their way to the primary.
    fn logins(&self) -> Option<Prediction> {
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
        let (nodes, outcome, verb) = if !rejecting.is_empty() {
            (rejecting, Outcome::AtRisk, "may be rejected")
        } else if !unchecked.is_empty() {
            (unchecked, Outcome::Unknown, "are not known to be accepted")
        } else {
            return None;
        };
        let text = format!("clients that try {} first {verb}", evidence.names(nodes));
        Some((outcome, text))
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

    /// Predicts for a standby cluster, which only needs a streaming standby.
    fn replication(&self) -> Prediction {
        let (outcome, text) = match self.enough_stream(1, |_| true) {
            Answer::Yes => (Outcome::Survives, "replication continues"),
            Answer::Unknown => (Outcome::Unknown, "no remaining standby has been observed"),
            Answer::No => (Outcome::Stops, "no standby remains"),
        };
        (outcome, text.to_owned())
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

    /// Predicts how commits are confirmed afterward. With too few standbys, strict mode blocks them, while quorum mode
    /// waits for fewer standbys.
    fn commits(&self) -> Prediction {
        let state = self.evidence.state;
        // In a failover, one of the standbys becomes the primary and no longer confirms commits.
        let needed = state.required_standbys() as usize + usize::from(self.fails_over);
        let enough = self.enough_stream(needed, |node| self.may_confirm_commits(node));
        let (outcome, text) = match (state.settings.sync_mode, self.fails_over, enough) {
            (SyncMode::Async, true, _) => (
                Outcome::Survives,
                "automatic failover, which can lose recent commits",
            ),
            (SyncMode::Async, false, _) | (_, false, Answer::Yes) => (Outcome::Survives, "writes continue"),
            (_, true, Answer::Yes) => (Outcome::Survives, "automatic failover without data loss"),
            (SyncMode::Strict, _, Answer::No) => (
                Outcome::Stops,
                "too few synchronous standbys remain for strict mode",
            ),
            (SyncMode::Strict, _, Answer::Unknown) => (
                Outcome::Unknown,
                "a standby that strict mode needs has not been observed",
            ),
            (SyncMode::Quorum, true, _) => (
                Outcome::Survives,
                "automatic failover without data loss, then fewer copies of each commit",
            ),
            (SyncMode::Quorum, false, _) => (
                Outcome::Survives,
                "writes continue, with fewer copies of each commit",
            ),
        };
        (outcome, text.to_owned())
    }
}

/// Predicts a failover in which every standby has an obstacle. The mildest one decides.
fn without_ready_standby(obstacles: &[Prediction]) -> Prediction {
    let Some(mildest) = obstacles.iter().map(|(outcome, _)| *outcome).min() else {
        return (Outcome::Stops, "no standby remains".to_owned());
    };
    let (outcome, text) = match mildest {
        Outcome::Stops => (Outcome::Stops, "no standby can be promoted"),
        Outcome::AtRisk => (Outcome::AtRisk, "no standby is ready to take over"),
        Outcome::Unknown | Outcome::Survives => (Outcome::Unknown, "no standby is known to be ready"),
    };
    let reasons: Vec<&str> = obstacles.iter().map(|(_, why)| why.as_str()).collect();
    (outcome, format!("{text} ({})", reasons.join("; ")))
}

/// libpq tries the next host if a server is down, or does not accept connections yet.
fn takes_logins(server: &Server) -> bool {
    server.answers_queries()
        || server.phase() == Some(ServerPhase::RefusingAgent)
        || matches!(server, Server::Unresponsive { .. })
}

/// Returns why `node` is not known to be ready for an automatic promotion. The text follows the node's name.
fn obstacle(evidence: &Evidence<'_>, node: NodeId) -> Option<(Outcome, &'static str)> {
    let state = evidence.state;
    let unobserved = Some((Outcome::Unknown, "has not been observed"));
    let Some(report) = evidence.report(node) else {
        return unobserved;
    };
    let fitness = Candidates::new(state, evidence.holder_report().into_iter().chain([report])).assess(node);
    if let Some(exclusion) = fitness.exclusion {
        return Some((Outcome::Stops, exclusion.describe()));
    }
    let streams = evidence.streams(node);
    if streams == Answer::Unknown || evidence.is_late(node) || report.pg.is_none() {
        return unobserved;
    }
    let Some(standby) = fitness.standby else {
        return Some((Outcome::Stops, "has no running standby"));
    };
    if fitness.replication == Replication::Diverged {
        return Some((Outcome::Stops, "has diverged from the primary"));
    }
    if state.settings.sync_mode == SyncMode::Async
        && lag_bytes(evidence, node, standby) > state.settings.max_lag_bytes
    {
        return Some((Outcome::Stops, "is further behind than max_lag_bytes"));
    }
    if let Some((check, ..)) = fitness.failed_checks.first() {
        return Some((Outcome::AtRisk, check.problem().summary));
    }
    if streams == Answer::No {
        return Some((Outcome::AtRisk, "is not streaming"));
    }
    if evidence.misses_renewals(node) {
        return Some((Outcome::AtRisk, "receives no lease renewals"));
    }
    if standby.replay_paused {
        return Some((Outcome::AtRisk, "has paused WAL replay"));
    }
    if let Some(why) = fitness.health_problem {
        return Some((Outcome::AtRisk, why));
    }
    let readiness = report.readiness.as_ref();
    let is_checked = readiness.is_some_and(|readiness| readiness.unknowns().next().is_none());
    (!is_checked).then_some((Outcome::Unknown, "has takeover checks without a result"))
}

/// Returns how much of the primary's WAL a standby has not flushed.
///
/// Two reports are of different moments, which overstates the lag under load. So the primary's own view of the standby
/// is used if it has one.
fn lag_bytes(evidence: &Evidence<'_>, node: NodeId, standby: &StandbyView) -> u64 {
    let state = evidence.state;
    let server = evidence.holder_report().and_then(|report| report.pg.as_ref());
    let Some(Server::Primary(primary)) = server.map(|pg| &pg.server) else {
        let end = standby.receiver.as_ref().map(|receiver| receiver.latest_end);
        return end.map_or(u64::MAX, |end| end.bytes_since(standby.position.lsn));
    };
    let connections = primary.standbys.iter();
    let flushed = connections
        .filter(|it| state.parse_application_name(node, &it.application_name).is_some())
        .fold(standby.position.lsn, |flushed, it| flushed.max(it.flush));
    primary.position.lsn.bytes_since(flushed)
}
