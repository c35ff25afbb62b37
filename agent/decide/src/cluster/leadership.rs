//! Moves Raft leadership to a voter that can reach the nodes on which writes depend.
//!
//! Proposals, reports and the log need a direct link to the Raft leader, whereas the lease needs only some majority. A
//! node without that link is *stranded*, and sends its report to all other members. They list it in their own reports,
//! which tells the leader who could do better. If only the leader's connections fail, the node lists itself too.
//! Safety does not depend on which node leads.

use super::candidate::{best_grant, passes_gate};
use super::failover::holder_is_healthy;
use super::{ClusterAction, CoordinatorView};
use crate::Decision;
use agent_core::catalog::check;
use agent_core::ids::NodeId;
use agent_core::time::MonoTime;
use agent_core::view::Server;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A node whose reports have reached no Raft leader for this long is stranded.
pub const STRANDED_AFTER: Duration = Duration::from_secs(2);
/// Older reports prove no link.
const MAX_AGE: Duration = Duration::from_millis(1_500);
/// After an election, nodes may report to the wrong member for this long.
const ELECTION_GRACE: Duration = Duration::from_millis(500);
/// How long a failover that could be completed keeps its coordinator.
const GRANT_GRACE: Duration = Duration::from_secs(12);

/// When a node other than the Raft leader first and last received each stranded node's report.
#[derive(Debug, Clone, Default)]
pub struct StrandedNodes(BTreeMap<NodeId, (MonoTime, MonoTime)>);

impl StrandedNodes {
    pub fn record(&mut self, node: NodeId, now: MonoTime) {
        let earlier = self.0.get(&node).filter(|(_, last)| now.since(*last) <= MAX_AGE);
        self.0
            .insert(node, (earlier.map_or(now, |(first, _)| *first), now));
    }

    /// Call this while this node reaches no leader either.
    pub fn clear(&mut self) {
        self.0.clear();
    }

    #[must_use]
    pub fn list(&self, now: MonoTime) -> BTreeSet<NodeId> {
        let is_stranded =
            |first, last: MonoTime| last.since(first) >= ELECTION_GRACE && now.since(last) <= MAX_AGE;
        let stranded = self
            .0
            .iter()
            .filter(|(_, (first, last))| is_stranded(*first, *last));
        stranded.map(|(node, _)| *node).collect()
    }
}

/// Hands leadership to a voter that hears a stranded node, if that node is the primary or commits may be blocked.
pub(super) fn decide(view: &CoordinatorView<'_>) -> Option<Decision<ClusterAction>> {
    let state = &view.state;
    if is_completing_failover(view) || awaits_lease(view) {
        return None;
    }
    let recent = |node| view.reports.fresh(node, view.now, MAX_AGE);
    // A new leader may know a node only from the reports that it received before its election.
    let was_heard = |node: &NodeId| recent(view.me).is_some_and(|own| own.stranded.contains(node));
    let is_needed = |node: &&NodeId| {
        state.members.contains_key(node)
            && recent(**node).map_or_else(|| !was_heard(node), |report| report.stranded.contains(node))
            && (state.holder == Some(**node) || !commits(view))
    };
    // Taking the next voter after this one tries each in turn if several links are cut.
    let (to, stranded) = view
        .reports
        .reports
        .keys()
        .filter(|node| **node != view.me && state.voters.votes(**node))
        .filter_map(|node| Some((*node, *recent(*node)?.stranded.iter().find(is_needed)?)))
        .filter(|(node, stranded)| node != stranded)
        .min_by_key(|(node, _)| (*node < view.me, *node))?;
    let (stranded, name) = (view.name(stranded), view.name(to));
    let reason = check::RAFT_LEADER_IS_REACHED.blocked(
        format!(
            "node \"{stranded}\" reaches node \"{name}\", but not the Raft leader \"{}\"",
            view.name(view.me)
        ),
        format!("Restore the network between them. Meanwhile, node \"{name}\" becomes the Raft leader."),
    );
    Some(
        Decision::execute("transfer-leadership", ClusterAction::TransferLeadership { to })
            .with_reason(reason),
    )
}

/// Returns whether the grant only waits for a better candidate, or for a catch-up. The next leader would begin anew.
fn is_completing_failover(view: &CoordinatorView<'_>) -> bool {
    let Some(round) = &view.memory.round else {
        return false;
    };
    let (catch_up, is_recent) = (&view.memory.catch_up, |at| view.now.since(at) < GRANT_GRACE);
    if catch_up.requested().is_some() {
        return is_recent(round.started) || catch_up.last_advance().is_some_and(is_recent);
    }
    is_recent(round.started) && best_grant(view, round, "").is_some_and(|change| passes_gate(view, &change))
}

/// Returns whether this leader hears a new primary that is still acquiring its lease, which needs no leader. If that
/// fails, the next leader must begin with the failover, or it would hand leadership back for that node's sake.
fn awaits_lease(view: &CoordinatorView<'_>) -> bool {
    let (state, memory) = (&view.state, &view.memory);
    // The attempt lasts two leases. No release round ends it in a paused cluster, or during a restore.
    let is_recent = |since| view.now.since(since) < 3 * state.settings.timing.promise();
    let is_heard = |holder| view.reports.fresh(holder, view.now, MAX_AGE).is_some();
    state.promotion.is_none()
        && memory.epoch_since.is_some_and(is_recent)
        && memory.round.as_ref().is_none_or(|it| it.epoch <= state.epoch)
        && state
            .holder
            .is_some_and(|it| is_heard(it) && !holder_is_healthy(view, it))
}

/// Returns whether the primary is known to have its lease and enough synchronous standbys, with no change pending.
fn commits(view: &CoordinatorView<'_>) -> bool {
    let state = &view.state;
    let Some((holder, rule)) = state.holder.zip(state.sync_rule()) else {
        return false;
    };
    let server = view
        .fresh_report(holder)
        .and_then(|report| Some(&report.pg.as_ref()?.server));
    let has_standbys = matches!(server, Some(Server::Primary(primary))
        if (&state.members_streaming(&primary.standbys) & &rule.members).len() >= rule.k as usize);
    has_standbys
        && state.promotion.is_some()
        && state.manual_failover.is_none()
        && holder_is_healthy(view, holder)
}
