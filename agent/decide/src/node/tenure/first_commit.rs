//! Decides how long a primary keeps its *lease* (its time-limited permission to be primary) while its first commit is
//! not acknowledged.
//!
//! The *first commit* is a write that the agent makes after a promotion or a restart in place, and that the synchronous
//! standbys must confirm. The node releases the lease only if that has stalled and a *successor*, another node, could
//! do better.

use super::{Justification, Tenure, keep_during, release_to_successor};
use crate::node::NodeView;
use crate::node::successor::{NoSuccessor, successor};
use agent_core::cluster::{ClusterState, SyncMode};
use agent_core::view::{NodeReport, PrimaryView, Server};
use std::time::Duration;
use units::HumanDuration;

/// How long a promoted server may wait for its first commit while no standby is catching up.
pub(super) const FIRST_COMMIT_STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a standby that has just returned may take to connect and confirm the commit.
const RETURN_TIMEOUT: Duration = Duration::from_secs(5);

/// A streaming standby that lags by more bytes than this is still catching up.
const CATCH_UP_BYTES: u64 = 16 << 20;

/// Keeps the lease of a promoted server until its first commit has stalled, and another node could do better.
pub(super) fn await_first_commit(view: &NodeView<'_>, primary: &PrimaryView) -> Tenure {
    let limit = first_commit_limit(view, primary);
    let waited = match blocks_commits(view, primary) {
        true => view.memory.stall.has_awaited_standbys_for(view.now),
        false => view.memory.stall.stalled_for(view.now),
    };
    let is_stalled = waited >= limit;
    let enough_since = view.memory.enough_standbys_since;
    let has_just_returned = enough_since.is_some_and(|since| view.now.since(since) < RETURN_TIMEOUT);
    if !is_stalled || has_just_returned || view.peers.iter().any(|peer| is_catching_up(view, primary, peer)) {
        return keep_during("waiting for the first commit to be acknowledged");
    }
    if view.state.promotion_pause().is_some() {
        return Tenure::Keep(Justification::Paused);
    }
    let problem = format!(
        "the first commit of the new primary was not acknowledged within {}",
        HumanDuration(limit)
    );
    if lacks_synchronous_standbys(view) {
        let why = NoSuccessor::TooFewStandbys;
        return Tenure::Keep(Justification::NoSuccessor { problem, why });
    }
    release_to_successor(view, "holder-stalls", problem)
}

/// Returns how long the first commit may make no progress. The voters replace an established `strict` primary that has
/// lacked its standbys for `service_window_ms`, so a new one that its standbys do not reach gets no longer than that.
fn first_commit_limit(view: &NodeView<'_>, primary: &PrimaryView) -> Duration {
    if blocks_commits(view, primary) {
        FIRST_COMMIT_STALL_TIMEOUT.min(Duration::from_millis(view.state.settings.service_window_ms()))
    } else {
        FIRST_COMMIT_STALL_TIMEOUT
    }
}

/// Returns whether this is a `strict` primary from which fewer standbys stream than a commit needs.
pub(super) fn blocks_commits(view: &NodeView<'_>, primary: &PrimaryView) -> bool {
    let state = &view.state;
    let streaming = state.members_streaming(&primary.standbys);
    state.settings.sync_mode == SyncMode::Strict && streaming.len() < state.required_standbys() as usize
}

/// Returns whether fewer standbys are running than a commit needs. Any other primary would then wait too.
fn lacks_synchronous_standbys(view: &NodeView<'_>) -> bool {
    // After a failover, this node would be a standby and the successor would not. That normally leaves the count
    // unchanged. It adds one if this node may be synchronous, and the successor may not and so was not counted.
    let failover_adds_standby = view.state.may_be_synchronous(view.me)
        && successor(view).is_ok_and(|it| !view.state.may_be_synchronous(it));
    missing_standbys(&view.state, view.peers.iter().map(|it| &**it)) > usize::from(failover_adds_standby)
}

/// Returns how many more standbys a first commit needs than the reports of the `peers` show to be running.
pub(in crate::node) fn missing_standbys<'a>(
    state: &ClusterState,
    peers: impl Iterator<Item = &'a NodeReport>,
) -> usize {
    let running = peers.filter(|peer| {
        let server = peer.pg.as_ref().map(|pg| &pg.server);
        matches!(server, Some(Server::Standby(_))) && state.confirms_after_promotion(peer.node)
    });
    let required = state.sync_rule().map_or(0, |rule| rule.k);
    (required as usize).saturating_sub(running.count())
}

/// Returns whether a standby has WAL to replay or receive before it can acknowledge a commit of any primary.
fn is_catching_up(view: &NodeView<'_>, primary: &PrimaryView, peer: &NodeReport) -> bool {
    let Some(Server::Standby(standby)) = peer.pg.as_ref().map(|pg| &pg.server) else {
        return false;
    };
    let is_streaming = standby.receiver.as_ref().is_some_and(|it| it.streaming);
    if is_streaming {
        let backlog = primary.position.lsn.bytes_since(standby.position.lsn);
        return backlog > CATCH_UP_BYTES && view.state.may_be_synchronous(peer.node);
    }
    // Replay may wait indefinitely on a delayed standby, and on one whose agent has no reason to unblock it.
    let is_listed = view
        .state
        .sync_rule()
        .is_some_and(|rule| rule.members.contains(&peer.node));
    let backlog = standby.position.lsn.bytes_since(standby.replay);
    backlog > CATCH_UP_BYTES && is_listed && view.state.confirms_after_promotion(peer.node)
}
