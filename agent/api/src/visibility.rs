//! Delays the reply to a command until its effect is visible to the next command, at any agent.
//!
//! The waits are bounded and cannot fail, because the change is committed. `pgctl` then checks each node's progress, and
//! reports the nodes on which the change is not in effect.

use agent_core::cluster::ClusterState;
use agent_core::ids::NodeId;
use agent_core::view::{PgObservation, Progress, SLOT_PREFIX, Server, SlotObstacle};
use agent_ports::{Consensus, Overview};
use std::time::Duration;

/// The longest wait for visibility. Together with the time to commit, it stays below the default timeout of `pgctl`.
const VISIBLE_TIMEOUT: Duration = Duration::from_secs(4);
const REJOIN_TIMEOUT: Duration = Duration::from_secs(10);
const LEAVE_SYNC_SET_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Waits until every running node has acted on the entries that this node has applied, and has received the other
/// nodes' resulting reports.
pub(super) async fn wait_until_visible(consensus: &dyn Consensus, overview: &dyn Overview) {
    let index = consensus.applied_index();
    poll_until(VISIBLE_TIMEOUT, || {
        visible_index(consensus, overview).is_none_or(|visible| visible >= index)
    })
    .await;
}

/// Returns the log index up to which changes are visible on all nodes, or `None` if no node reports its progress.
pub(super) fn visible_index(consensus: &dyn Consensus, overview: &dyn Overview) -> Option<u64> {
    let state = consensus.state();
    state
        .members
        .keys()
        .filter_map(|node| Some(progress(overview, *node)?.visible))
        .min()
}

/// Waits until a running primary has dropped the old voter set, so that the cluster tolerates as many failures as its
/// new size allows. The Raft leader does not wait for this when it removes an unresponsive node.
pub(super) async fn wait_until_settled(consensus: &dyn Consensus, overview: &dyn Overview) {
    poll_until(VISIBLE_TIMEOUT, || {
        let state = consensus.state();
        !state.voters.has_old_sets() || !super::validate_request::lease_is_held(&state, overview)
    })
    .await;
}

/// Before a removal: waits until the primary has taken a standby in maintenance out of the synchronous set, which it
/// does in the background. Returns at once if that cannot happen.
pub(super) async fn wait_until_left_sync_set(
    consensus: &dyn Consensus,
    overview: &dyn Overview,
    node: NodeId,
) {
    poll_until(LEAVE_SYNC_SET_TIMEOUT, || {
        let state = consensus.state();
        let is_leaving = state.maintenance.contains(&node)
            && !state.strict_mode_needs(node)
            && super::validate_request::lease_is_held(&state, overview);
        !is_leaving || state.sync.iter().all(|rule| !rule.members.contains(&node))
    })
    .await;
}

/// After a switchover: waits until the former primary streams from the new one and has its slots, so that it can be the
/// next primary.
pub(super) async fn wait_until_rejoined(consensus: &dyn Consensus, overview: &dyn Overview, node: NodeId) {
    poll_until(REJOIN_TIMEOUT, || {
        let (state, view) = (consensus.state(), overview.view());
        let observation = |node| view.reports.get(&node)?.1.pg.as_ref();
        let (former, primary) = (observation(node), state.holder.and_then(observation));
        let lacks_slots = former.zip(primary).is_some_and(|(it, primary)| awaits_slots(&state, it, primary));
        let receives = matches!(former.map(|it| &it.server), Some(Server::Standby(standby))
            if standby.position.timeline == state.timeline && standby.receiver.as_ref().is_some_and(|it| it.streaming));
        // The node will not rejoin while the cluster is paused, an operator has fenced it, or it reports no progress.
        let stays_down = state.pause.is_some() || state.fenced.contains_key(&node) || progress(overview, node).is_none();
        // A single synchronous rule means that no change of the synchronous set is still in progress.
        stays_down || (receives && !lacks_slots && state.sync.len() == 1)
    })
    .await;
}

/// Returns whether `standby` lacks slots of `primary` that it will get without an operator. From version 17 on, a former
/// primary drops its own slots at its first comparison, before PostgreSQL can make the copies.
fn awaits_slots(state: &ClusterState, standby: &PgObservation, primary: &PgObservation) -> bool {
    use SlotObstacle::{ConsumerIsBehind, NotCompared, NotCopied, NotRecorded};
    let mut names = primary.slot_names.iter().flatten();
    let is_unknown = standby.missing_slots.unchecked && names.any(|name| !name.starts_with(SLOT_PREFIX));
    let mut obstacles = state.slots_at_risk(standby, Some(primary)).into_values();
    is_unknown || obstacles.any(|it| matches!(it, NotCompared | NotCopied | NotRecorded | ConsumerIsBehind))
}

/// Returns how far the node has acted on the log, or `None` if it is unresponsive or its agent is too old to report
/// that.
fn progress(overview: &dyn Overview, node: NodeId) -> Option<Progress> {
    overview
        .report_age(node)
        .filter(|age| *age <= Progress::MAX_AGE)?;
    overview.view().reports.get(&node)?.1.progress
}

/// Waits until `done` returns true or `timeout` has passed.
async fn poll_until(timeout: Duration, done: impl Fn() -> bool) {
    let deadline = tokio::time::Instant::now() + timeout;
    while !done() && tokio::time::Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
