//! This node's part in a failover or switchover. The coordinator, which runs on the Raft leader, asks each node to
//! *release* the old epoch (the numbered period of the old primary). The node then takes these steps:
//!
//! * It refuses while it is *bound*: by renewing the primary's lease, it has promised to support no other primary for a
//!   fixed time. A *fence receipt*, which confirms that the primary has stopped, ends that time early.
//! * It *pledges*: it records on disk that it will never support the old epoch again.
//! * It disconnects its standby and reports its end of WAL in a `Release`. `Release::default()` has no position.
//! * If the coordinator asks for it, the standby first catches up from another pledged node, and disconnects again.
//!
//! The coordinator chooses the new primary from these positions. Invariant: a position is reported only after the
//! pledge is on disk.

use super::catch_up;
use crate::driver::node::{AppliedConf, ManagedServer, Node, server_conf};
use crate::driver::peers::PeerError;
use crate::driver::restore::may_report_position;
use crate::lease::{PledgeError, ReleaseAnswer};
use agent_core::cluster::{CatchUp, Release};
use agent_core::ids::Epoch;
use agent_core::sabotage::Rule;
use agent_core::view::{FenceReceipt, Server};
use agent_ports::trace::Traced;
use pg_formats::{Lsn, Position};
use std::sync::Arc;
use std::time::Duration;

/// How long a standby waits for WAL that the coordinator knows was sent.
const WAL_WAIT_TIMEOUT: Duration = Duration::from_millis(1_000);
const WAL_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How long a release waits for the server's operation lock.
const LOCK_TIMEOUT: Duration = Duration::from_millis(2_000);

/// The coordinator's request to pledge to `epoch`.
#[derive(Clone, Copy)]
pub struct PledgeRequest {
    pub epoch: Epoch,
    pub receipt: Option<FenceReceipt>,
    /// A standby first gets a short time to receive the WAL up to this LSN.
    pub wait_for: Option<Lsn>,
    /// Applies only to its target.
    pub catch_up: Option<CatchUp>,
}

/// A node's reply to a release request.
pub enum ReleaseOutcome {
    /// The node has pledged. The value has its WAL position, if that is known.
    Pledged(Release),
    /// The node has not pledged, because its promise lasts this much longer.
    Bound(Duration),
}

/// The reason why a node did not answer a release request. The coordinator repeats the request while it needs the
/// pledge.
#[derive(Debug, thiserror::Error)]
pub enum ReleaseError {
    #[error(transparent)]
    Pledge(#[from] PledgeError),
    /// The node cannot write its Raft log, so it would never learn of a grant.
    #[error("{0}")]
    RaftLog(String),
    /// The primary runs without its agent, so nothing would stop it.
    #[error("{0}")]
    StandalonePrimary(String),
    #[error(transparent)]
    Interrupted(#[from] tokio::task::JoinError),
    #[error(transparent)]
    Peer(#[from] PeerError),
}

/// Pledges to the new epoch and disconnects the standby from its upstream, unless this node is still bound by a
/// promise.
pub async fn release(node: &Arc<Node>, request: PledgeRequest) -> Result<ReleaseOutcome, ReleaseError> {
    let PledgeRequest {
        epoch,
        receipt,
        wait_for,
        catch_up,
    } = request;
    if let Some(server) = &node.server {
        server
            .catch_up
            .set(epoch, catch_up.filter(|it| it.target == node.id()));
    }
    let bound_for = node.lease.bound_for(epoch, receipt.as_ref());
    if !bound_for.is_zero() {
        return Ok(ReleaseOutcome::Bound(bound_for));
    }
    if let Some(error) = node.consensus.write_error() {
        return Err(ReleaseError::RaftLog(error));
    }
    if let Some(reason) = crate::driver::standalone_primary::obstacle(node).await {
        return Err(ReleaseError::StandalonePrimary(reason.found));
    }
    let wrote_the_wal = receipt.is_some_and(|receipt| receipt.node == node.id());
    if let (Some(lsn), Some(server)) = (wait_for.filter(|_| !wrote_the_wal), &node.server) {
        wait_for_wal(server, lsn).step("receive the last WAL").await;
    }
    let lease = node.lease.clone();
    let answer = tokio::task::spawn_blocking(move || lease.release(epoch, receipt.as_ref()))
        .step("pledge")
        .await?;
    node.lock_state().pledge_error = answer
        .as_ref()
        .err()
        .map(|error| (node.clock.now(), error.to_string()));
    match answer? {
        ReleaseAnswer::Bound(bound_for) => Ok(ReleaseOutcome::Bound(bound_for)),
        ReleaseAnswer::Pledged => Ok(ReleaseOutcome::Pledged(
            pledged_position_deduplicated(node, epoch).await,
        )),
    }
}

/// Returns the result of `pledged_position`, sharing one run among concurrent requests.
///
/// The coordinator repeats its request more often than a busy standby can answer it. If each request disconnected the
/// standby itself, they would queue up and time out in turn, and none would report a position.
async fn pledged_position_deduplicated(node: &Arc<Node>, epoch: Epoch) -> Release {
    let Some(server) = &node.server else {
        return Release::default();
    };
    let node = Arc::clone(node);
    let work = Box::pin(async move {
        pledged_position(&node, epoch)
            .step("detach and report the position")
            .await
    });
    server.pledging.run(epoch, work).await.unwrap_or_default()
}

/// Returns the position, data directory ID and newest timeline that accompany a pledge.
async fn pledged_position(node: &Arc<Node>, epoch: Epoch) -> Release {
    let Some(server) = &node.server else {
        return Release::default();
    };
    let observer = server.instance.observer();
    // The next primary needs a timeline ID that is unused, both on this node and in the WAL archive.
    let search_archive = async {
        let reserved = node.consensus.state().timeline;
        let known = observer.newest_timeline().await.unwrap_or_default().max(reserved);
        server
            .instance
            .wal_archiver()
            .newest_archived_timeline(known)
            .await
    };
    let (mut release, archived) =
        tokio::join!(Box::pin(disconnect_standby(node, server, epoch)), search_archive);
    // Each timeline that pgctl creates has a mark in its history file. The coordinator sees only timeline IDs, so this
    // node must verify the mark, and otherwise reports no position.
    if let Some(position) = release.position {
        let marks = observer
            .timeline_marks(position.timeline, position.timeline)
            .await;
        if !node
            .consensus
            .state()
            .may_pledge_position(epoch, position, marks.as_ref())
        {
            release = Release::default();
        }
    }
    Release {
        newest_timeline: observer.newest_timeline().await.max(archived),
        ..release
    }
}

/// Waits up to [`WAL_WAIT_TIMEOUT`] for the standby to receive WAL up to `lsn`.
async fn wait_for_wal(server: &ManagedServer, lsn: Lsn) {
    let observer = server.instance.observer();
    let received = async {
        while observer.standby_wal_end().await.is_ok_and(|end| end.lsn < lsn) {
            tokio::time::sleep(WAL_POLL_INTERVAL).await;
        }
    };
    // The position that is reported afterward shows whether the WAL has arrived.
    let _ = tokio::time::timeout(WAL_WAIT_TIMEOUT, received).await;
}

/// The replication part of a pledge: disconnects the standby and reads its end of WAL.
///
/// The result has no position if the server is not running or cannot be disconnected. The node then does not count in
/// the checks that precede a promotion.
async fn disconnect_standby(node: &Arc<Node>, server: &ManagedServer, epoch: Epoch) -> Release {
    // Restored data may report a position only while its restore is being committed.
    if !may_report_position(node) {
        return Release::default();
    }
    if let Some(release) = release_after_clean_shutdown(node, server, epoch).await {
        return release;
    }
    let Ok(mut applied) = tokio::time::timeout(LOCK_TIMEOUT, server.operation_lock.lock()).await else {
        tracing::warn!("could not disconnect the standby from its upstream: another action is in progress");
        return Release::default();
    };
    let observation = server.instance.observer().observe_with_long_timeout().await;
    if is_data_being_replaced(node) || !matches!(observation.server, Server::Standby(_)) {
        return Release::default();
    }
    // Data that has diverged from the cluster's history is disconnected too, but reports no position.
    let is_diverged = observation.diverged.is_some();
    let release_at = |position: Option<Position>| Release {
        data: observation.data,
        ..Release::at(if is_diverged { None } else { position })
    };
    // Only tests turn this safety rule off, to show that they detect its absence.
    if Rule::PledgedStandbyDisconnects.is_off() {
        return release_at(observation.position());
    }
    let Some(position) = disconnect(node, server, &mut applied).await else {
        return Release::default();
    };
    if is_diverged {
        return release_at(None);
    }
    match catch_up_if_requested(node, server, &mut applied, epoch, position).await {
        Some(position) => release_at(Some(position)),
        None => Release::default(),
    }
}

/// Returns whether a rewind is incomplete, or a long operation such as a copy is working on the data directory.
fn is_data_being_replaced(node: &Node) -> bool {
    let driver_state = node.lock_state();
    driver_state.memory.rewind_incomplete || driver_state.work.has_job()
}

/// Lets a disconnected standby, whose WAL ends at `start`, catch up if the coordinator has asked for that. Returns its
/// end of WAL afterward, or `None` if it could not be disconnected again.
async fn catch_up_if_requested(
    node: &Arc<Node>,
    server: &ManagedServer,
    applied: &mut AppliedConf,
    epoch: Epoch,
    start: Position,
) -> Option<Position> {
    let was_connected = Box::pin(catch_up::stream(node, server, applied, epoch, start)).await;
    if !was_connected {
        return Some(start);
    }
    let position = disconnect(node, server, applied).await;
    catch_up::outlast_observation(node, epoch).await;
    position
}

/// Returns the end of WAL from the fence receipt, if this node was the primary before `epoch`, was shut down cleanly,
/// and still has the same data directory.
async fn release_after_clean_shutdown(node: &Node, server: &ManagedServer, epoch: Epoch) -> Option<Release> {
    let is_restored = node.lock_state().memory.restored.is_some();
    let receipt = node.lock_state().primary.receipt()?;
    let ended_cleanly = receipt.epoch.next() == epoch && receipt.clean_end.is_some();
    // After a restore, the receipt describes the data directory that was set aside.
    if !ended_cleanly || is_restored || receipt.data.is_none() {
        return None;
    }
    let is_same_data = server.instance.observer().data_id().await == receipt.data;
    is_same_data.then(|| Release {
        data: receipt.data,
        ..Release::at(receipt.clean_end)
    })
}

/// Removes the standby's upstream, waits until its WAL receiver has exited, and returns its end of WAL.
async fn disconnect(node: &Node, server: &ManagedServer, applied: &mut AppliedConf) -> Option<Position> {
    let conf = node.conf_without_upstream();
    // Mark the server's configuration as unknown until the change has succeeded.
    applied.conf = None;
    let result = server
        .instance
        .standby()
        .disconnect_upstream(&server_conf(&conf))
        .await;
    let position = result
        .inspect_err(|error| tracing::warn!(%error, "could not disconnect the standby from its upstream"))
        .ok()?;
    applied.conf = Some(conf);
    Some(position)
}
