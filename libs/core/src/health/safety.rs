//! Answers "is the cluster safe right now?" for `/ui`, `pgctl top` and `pgctl status`.
//!
//! This predicts what the coordinator (the part of the Raft leader that decides on failovers) would do, and decides
//! nothing. Its texts contain only node and site names, because the HTTP port shows them without authentication. A site
//! is the set of nodes that have the same `site` tag.

use crate::cluster::{ClusterState, JobKind, JobOutcome, MemberKind, SyncMode};
use crate::decide::node::HEALTH_CHECKS;
use crate::ids::NodeId;
use crate::time::WallTime;
use crate::view::{NodeReport, Recoverable, Server};
use std::collections::{BTreeMap, BTreeSet};

/// WAL that has waited longer than this to be archived causes a warning.
const ARCHIVE_DELAY_MS: u64 = 300_000;

/// The result of [`assess`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Safety {
    /// Whether clients can write. For a standby cluster, whether a node is streaming.
    pub available: bool,
    pub warnings: Vec<String>,
    /// The predicted effect of losing each node or site.
    pub losses: Vec<Loss>,
    /// The range that the backups and archived WAL can restore.
    pub recoverable: Option<Recoverable>,
    /// When the last successful test restore ended.
    pub last_drill: Option<WallTime>,
}

/// The consequence of losing a node or a site.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loss {
    /// The name of the node or site.
    pub lost: String,
    /// Whether writes would continue without an operator.
    pub survived: bool,
    pub consequence: &'static str,
}

/// The inputs of the assessment.
struct Cluster<'a> {
    state: &'a ClusterState,
    /// The reports of the nodes that have reported recently.
    reports: BTreeMap<NodeId, &'a NodeReport>,
}

/// Assesses which failures the cluster would survive. `recent` returns a node's report, or `None` if the node is
/// silent.
#[must_use]
pub fn assess<'a>(state: &'a ClusterState, recent: impl Fn(NodeId) -> Option<&'a NodeReport>) -> Safety {
    let reports = state
        .members
        .keys()
        .filter_map(|node| Some((*node, recent(*node)?)));
    let cluster = Cluster {
        state,
        reports: reports.collect(),
    };
    // The groups whose loss is simulated: first each responding node alone, then each site.
    let mut groups: Vec<(String, BTreeSet<NodeId>)> = Vec::new();
    let mut sites: BTreeMap<String, BTreeSet<NodeId>> = BTreeMap::new();
    for (node, member) in &state.members {
        if cluster.reports.contains_key(node) {
            groups.push((member.name.clone(), BTreeSet::from([*node])));
        }
        if let Some(site) = state.tags_of(*node).get("site") {
            sites.entry(format!("site {site}")).or_default().insert(*node);
        }
    }
    // The number of groups that consist of a single node. They come first in `groups` and in `losses`.
    let nodes = groups.len();
    if sites.len() > 1 {
        groups.extend(sites);
    }
    let available = cluster.is_available();
    // Losses are predicted only for a cluster that is available now.
    let losses = groups.into_iter().filter(|_| available).map(|(lost, nodes)| {
        let (survived, consequence) = match cluster.after_losing(&nodes) {
            Consequence::Survives(text) => (true, text),
            Consequence::Outage(text) => (false, text),
        };
        Loss {
            lost,
            survived,
            consequence,
        }
    });
    let losses: Vec<Loss> = losses.collect();
    let mut warnings = cluster.warnings();
    // Warn only about single nodes. With two sites, losing the one that has the majority is always fatal.
    let fatal_losses: Vec<&str> = losses
        .iter()
        .take(nodes)
        .filter(|loss| !loss.survived)
        .map(|loss| loss.lost.as_str())
        .collect();
    if !fatal_losses.is_empty() {
        warnings.push(format!(
            "the cluster would not survive the loss of {}",
            fatal_losses.join(" or ")
        ));
    }
    let archive = cluster.holder().and_then(|report| report.archive.as_ref());
    Safety {
        available,
        warnings,
        losses,
        recoverable: archive.and_then(|archive| archive.recoverable.clone()),
        last_drill: state
            .jobs
            .last_done
            .get(&JobKind::Drill)
            .map(|record| record.ended),
    }
}

/// The predicted effect of losing some nodes, with its description for users.
enum Consequence {
    Survives(&'static str),
    Outage(&'static str),
}

impl Cluster<'_> {
    /// Returns the recent report of the lease holder, the node that is allowed to be primary.
    fn holder(&self) -> Option<&NodeReport> {
        self.reports.get(&self.state.holder?).copied()
    }

    /// Returns whether the primary reports a valid lease for the current epoch and is open to clients. A standby
    /// cluster is available if any node is streaming.
    fn is_available(&self) -> bool {
        if self.state.is_standby_cluster() {
            return self.reports.keys().any(|node| self.is_streaming(*node));
        }
        // A report's `holder` field is the state of that node's lease, and `left` is the time until it expires. The
        // client gate is open once the synchronous standbys have confirmed a write in this epoch.
        let lease = self.holder().and_then(|report| report.holder);
        lease.is_some_and(|lease| {
            lease.epoch == self.state.epoch && lease.client_gate_open && !lease.left.is_zero()
        })
    }

    fn is_streaming(&self, node: NodeId) -> bool {
        let server = self
            .reports
            .get(&node)
            .and_then(|report| report.pg.as_ref())
            .map(|pg| &pg.server);
        matches!(server, Some(Server::Standby(it)) if it.receiver.as_ref().is_some_and(|it| it.streaming))
    }

    /// Predicts the consequence of losing the nodes in `lost`.
    fn after_losing(&self, lost: &BTreeSet<NodeId>) -> Consequence {
        let state = self.state;
        let remains = |node: &NodeId| self.reports.contains_key(node) && !lost.contains(node);
        // First, a majority of every voter set must remain. There are several sets around a membership change.
        let has_majority =
            |voters: &BTreeSet<NodeId>| 2 * voters.iter().filter(|node| remains(node)).count() > voters.len();
        if !state.voters.sets.iter().all(has_majority) {
            return Consequence::Outage("no majority remains");
        }
        let standbys = state
            .members
            .keys()
            .filter(|node| remains(node) && self.is_streaming(**node));
        let standbys: Vec<NodeId> = standbys.copied().collect();
        // A standby cluster has no primary, and only needs a streaming standby.
        let Some(holder) = state.holder.filter(|_| !state.is_standby_cluster()) else {
            return if standbys.is_empty() {
                Consequence::Outage("no standby remains")
            } else {
                Consequence::Survives("replication continues")
            };
        };
        let fails_over = lost.contains(&holder);
        // The synchronous rule: each commit waits for `k` of the standbys in `members`.
        let rule = state.sync_rule().filter(|rule| rule.k > 0);
        // If the primary is lost, an automatic failover must be possible.
        if fails_over {
            // `fenced` lists the nodes that an operator has forbidden to run a server.
            let is_eligible = |node: &NodeId| {
                state.is_auto_promotable(*node)
                    && !state.maintenance.contains(node)
                    && !state.fenced.contains_key(node)
            };
            if state.pause.is_some() {
                return Consequence::Outage("automatic failover is paused");
            }
            if !standbys.iter().any(is_eligible) {
                return Consequence::Outage("no standby can be promoted");
            }
            let candidate_has_all_commits = match rule {
                Some(rule) => {
                    // If `k` members are gone or cannot be promoted, a commit may have been confirmed by exactly those.
                    let unpromotable = rule
                        .members
                        .iter()
                        .filter(|node| !remains(node) || !state.is_auto_promotable(**node));
                    unpromotable.count() < rule.k as usize
                }
                None => state.settings.sync_mode == SyncMode::Async,
            };
            if !candidate_has_all_commits {
                return Consequence::Outage("no remaining standby is known to have every commit");
            }
        }
        // Finally, check whether enough standbys remain to confirm commits.
        let confirming = standbys
            .iter()
            .filter(|node| match fails_over {
                true => state.confirms_after_promotion(**node),
                false => state.may_be_synchronous(**node),
            })
            .count();
        // In a failover, one of these standbys becomes the primary and no longer confirms commits.
        let too_few_standbys = confirming < state.required_standbys() as usize + usize::from(fails_over);
        // With too few standbys, `Strict` blocks writes, while `Quorum` waits for fewer standbys. `Async` waits for
        // none.
        match (state.settings.sync_mode, fails_over, too_few_standbys) {
            (SyncMode::Async, true, _) => {
                Consequence::Survives("automatic failover, which can lose recent commits")
            }
            (SyncMode::Strict, _, true) => {
                Consequence::Outage("too few synchronous standbys remain for strict mode")
            }
            (SyncMode::Quorum, true, true) => Consequence::Survives(
                "automatic failover without data loss, then fewer copies of each commit",
            ),
            (SyncMode::Quorum, false, true) => {
                Consequence::Survives("writes continue, with fewer copies of each commit")
            }
            (_, true, _) => Consequence::Survives("automatic failover without data loss"),
            (_, false, _) => Consequence::Survives("writes continue"),
        }
    }

    /// Returns the current problems: first those of each node, then those of the whole cluster.
    fn warnings(&self) -> Vec<String> {
        let state = self.state;
        let mut warnings = Vec::new();
        for (node, member) in &state.members {
            let mut warn = |condition: bool, message: &str| {
                warnings.extend(condition.then(|| format!("{} {message}", member.name)))
            };
            let Some(report) = self.reports.get(node) else {
                warn(true, "is not responding");
                continue;
            };
            let is_standby = member.kind == MemberKind::Data && state.holder != Some(*node);
            warn(is_standby && !self.is_streaming(*node), "is not streaming");
            let is_unhealthy = report
                .explain
                .iter()
                // `explain` lists the checks that the node evaluated, and `open` means that a check passed.
                .any(|reason| !reason.open && HEALTH_CHECKS.contains(&reason.id.as_str()));
            warn(is_unhealthy, "fails a health probe");
            let cluster_archives = self.reports.values().any(|report| report.archive.is_some());
            warn(
                cluster_archives && member.kind == MemberKind::Data && report.archive.is_none(),
                "has no backup repository",
            );
            warn(
                report.archive.as_ref().is_some_and(|archive| archive.lacks_key),
                "cannot archive without the repository's current encryption key (set key_file on that node; see pgctl wal status)",
            );
            let oldest_unarchived_ms = report
                .archive
                .as_ref()
                .and_then(|archive| archive.oldest_ready_ms);
            warn(
                oldest_unarchived_ms > Some(ARCHIVE_DELAY_MS),
                "has not archived its WAL for over 5 minutes",
            );
        }
        let mut warn =
            |condition: bool, message: &str| warnings.extend(condition.then(|| message.to_owned()));
        warn(state.pause.is_some(), "automatic failover is paused");
        warn(
            state.clients.refused.is_some(),
            "this cluster is rejecting clients during a major upgrade",
        );
        let too_few_standbys = state
            .sync_rule()
            .is_some_and(|rule| rule.k < state.required_standbys());
        warn(
            too_few_standbys && state.settings.sync_mode != SyncMode::Async,
            "commits wait for fewer standbys than configured",
        );
        if let Some(archive) = self.holder().and_then(|report| report.archive.as_ref()) {
            warn(archive.missing_segments > Some(0), "the WAL archive has gaps");
            warn(
                // `missing_segments` is `None` until the archive has been checked.
                archive.missing_segments.is_some() && archive.recoverable.is_none(),
                "there is no complete backup",
            );
        }
        for (kind, message) in [
            (JobKind::Backup, "the last scheduled backup failed"),
            (JobKind::Drill, "the last scheduled restore drill failed"),
            (JobKind::Verify, "the last scheduled backup verification failed"),
        ] {
            let last = state.jobs.records.iter().rfind(|record| record.kind == kind);
            warn(
                last.is_some_and(|record| matches!(record.outcome, JobOutcome::Failed | JobOutcome::Alarm)),
                message,
            );
        }
        warnings
    }
}
