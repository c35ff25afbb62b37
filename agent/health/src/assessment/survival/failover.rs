//! Predicts whether the nodes that remain after the loss of the primary could replace it without an operator.
//!
//! Each method checks one requirement, and returns a `Prediction` only if it is in doubt:
//!
//! * `successor`: a standby is ready to be promoted.
//! * `every_commit`: the remaining standbys have every acknowledged commit.
//! * `power_off`: the old primary can be powered off, if that is required.
//!
//! *Takeover checks* test in advance whether a node could become the primary. Before a failover, nodes *pledge*: they
//! durably commit to no longer support the old primary.

use super::{Prediction, Remaining};
use crate::assessment::{Answer, Evidence, Outcome};
use agent_core::cluster::{Candidates, Replication, StonithMode, SyncMode, WalEnd};
use agent_core::ids::NodeId;
use agent_core::readiness::Check;
use agent_core::view::{PgObservation, Server, StandbyView};
use pg_formats::{Lsn, Position};

/// To pledge, a standby writes to its state directory, and disconnects from the primary by reloading its configuration.
const PLEDGE_CHECKS: [Check; 3] = [Check::StateVolume, Check::Configuration, Check::DataDirectory];

impl Remaining<'_> {
    /// Requires a standby that is ready to be promoted. It first fetches any WAL that another standby has.
    pub(super) fn successor(&self) -> Option<Prediction> {
        let state = self.evidence.state;
        let mut obstacles: Vec<Prediction> = Vec::new();
        let mut has_ready_standby = false;
        for node in self.data_nodes() {
            match obstacle(self.evidence, node) {
                None => has_ready_standby = true,
                Some(Prediction { outcome, consequence }) => {
                    let text = format!("{} {consequence}", state.name_of(node));
                    obstacles.push(Prediction::new(outcome, text));
                }
            }
        }
        if !has_ready_standby {
            return Some(without_ready_standby(&obstacles));
        }
        if state.settings.sync_mode != SyncMode::Async {
            return None;
        }
        // In asynchronous mode, the most advanced standby is promoted even if another one is in better condition.
        obstacles.retain(|obstacle| obstacle.outcome != Outcome::Stops);
        let Prediction { outcome, consequence } = obstacles.into_iter().max()?;
        Some(Prediction::new(
            outcome,
            format!("any standby may be promoted, and {consequence}"),
        ))
    }

    /// Requires that the standbys which can pledge have every acknowledged commit. If they do not, the outcome depends
    /// on which further standbys would be needed.
    pub(super) fn every_commit(&self) -> Option<Prediction> {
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
        if self.have_every_commit(has_position) {
            let text = "the failover needs a standby whose configuration or directories fail their checks";
            return Some(Prediction::new(Outcome::AtRisk, text));
        }
        let may_have_position = |node| has_position(node) || evidence.streams(node) == Answer::Unknown;
        if self.have_every_commit(may_have_position) {
            return Some(Prediction::new(
                Outcome::Unknown,
                "a synchronous standby has not been observed",
            ));
        }
        Some(Prediction::new(
            Outcome::Stops,
            "no remaining standby is known to have every commit",
        ))
    }

    /// Returns whether the remaining data nodes that satisfy `counts` together have every acknowledged commit. One
    /// without a position is assumed to have all WAL.
    fn have_every_commit(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        let evidence = self.evidence;
        // Below feature level 4, the new primary cannot fetch WAL from another standby.
        let is_source = |node| evidence.state.level >= 4 || evidence.state.is_auto_promotable(node);
        let nodes = self.data_nodes().filter(|node| counts(*node) && is_source(*node));
        let all_wal = Position {
            timeline: evidence.state.timeline,
            lsn: Lsn(u64::MAX),
        };
        evidence.state.have_every_commit(nodes.map(|node| {
            let pg = evidence.pg(node);
            let position = pg.and_then(PgObservation::position).unwrap_or(all_wal);
            let data = pg.and_then(|pg| pg.data);
            (node, WalEnd { position, data })
        }))
    }

    /// Requires a usable fence device on every node that may coordinate the failover, if STONITH is required.
    pub(super) fn power_off(&self) -> Option<Prediction> {
        if self.evidence.state.settings.stonith != StonithMode::Required {
            return None;
        }
        let failing = self.evidence.names(self.answering(Check::Fencing, Answer::No));
        if !failing.is_empty() {
            let text = format!("STONITH is required, and the fencing check fails on {failing}");
            return Some(Prediction::new(Outcome::AtRisk, text));
        }
        let unchecked = self
            .evidence
            .names(self.answering(Check::Fencing, Answer::Unknown));
        if !unchecked.is_empty() {
            let text = format!("STONITH is required, and the fencing check has no result on {unchecked}");
            return Some(Prediction::new(Outcome::Unknown, text));
        }
        None
    }
}

/// Predicts a failover in which every standby has an obstacle. The mildest one decides.
fn without_ready_standby(obstacles: &[Prediction]) -> Prediction {
    let Some(mildest) = obstacles.iter().map(|obstacle| obstacle.outcome).min() else {
        return Prediction::new(Outcome::Stops, "no standby remains");
    };
    let (outcome, text) = match mildest {
        Outcome::Stops => (Outcome::Stops, "no standby can be promoted"),
        Outcome::AtRisk => (Outcome::AtRisk, "no standby is ready to take over"),
        Outcome::Unknown | Outcome::Survives => (Outcome::Unknown, "no standby is known to be ready"),
    };
    let reasons: Vec<&str> = obstacles
        .iter()
        .map(|obstacle| obstacle.consequence.as_str())
        .collect();
    Prediction::new(outcome, format!("{text} ({})", reasons.join("; ")))
}

/// Returns why `node` is not known to be ready for an automatic promotion. The text follows the node's name.
fn obstacle(evidence: &Evidence<'_>, node: NodeId) -> Option<Prediction> {
    let state = evidence.state;
    let unobserved = Some(Prediction::new(Outcome::Unknown, "has not been observed"));
    let Some(report) = evidence.report(node) else {
        return unobserved;
    };
    let fitness = Candidates::new(state, evidence.holder_report().into_iter().chain([report])).assess(node);
    if let Some(exclusion) = fitness.exclusion {
        return Some(Prediction::new(Outcome::Stops, exclusion.describe()));
    }
    let streams = evidence.streams(node);
    if streams == Answer::Unknown || evidence.is_late(node) || report.pg.is_none() {
        return unobserved;
    }
    let Some(standby) = fitness.standby else {
        return Some(Prediction::new(Outcome::Stops, "has no running standby"));
    };
    if fitness.replication == Replication::Diverged {
        return Some(Prediction::new(Outcome::Stops, "has diverged from the primary"));
    }
    if state.settings.sync_mode == SyncMode::Async
        && lag_bytes(evidence, node, standby) > state.settings.max_lag_bytes
    {
        return Some(Prediction::new(
            Outcome::Stops,
            "is further behind than max_lag_bytes",
        ));
    }
    if let Some((check, ..)) = fitness.failed_checks.first() {
        return Some(Prediction::new(Outcome::AtRisk, check.problem().summary));
    }
    if streams == Answer::No {
        return Some(Prediction::new(Outcome::AtRisk, "is not streaming"));
    }
    if evidence.misses_renewals(node) {
        return Some(Prediction::new(Outcome::AtRisk, "receives no lease renewals"));
    }
    if standby.replay_paused {
        return Some(Prediction::new(Outcome::AtRisk, "has paused WAL replay"));
    }
    if let Some(why) = fitness.health_problem {
        return Some(Prediction::new(Outcome::AtRisk, why));
    }
    let readiness = report.readiness.as_ref();
    let is_checked = readiness.is_some_and(|readiness| readiness.unknowns().next().is_none());
    (!is_checked).then(|| Prediction::new(Outcome::Unknown, "has takeover checks without a result"))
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
