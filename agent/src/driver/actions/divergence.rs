//! The actions for a data directory that has *diverged*: it has WAL that the current primary's timeline history lacks.
//!
//! An *epoch* is the numbered period of one primary. The `mark_*` methods of `Node` store on disk whether the data
//! directory is usable, and which epoch's history it follows. Each `Outcome` is left for later decisions.
//!
//! The *operation lock* allows one operation on the server at a time, and holds the configuration known to be in
//! effect. In a standby cluster, the upstream server can be `outside`, in the source cluster (`site`).

use super::proposals::record_event;
use super::stop::{STOP_STALL_TIMEOUT, stop, stop_locked};
use crate::driver::error::PerformError;
use crate::driver::node::{ManagedServer, Node, server_conf, server_of};
use crate::driver::wal_backlog::archive_before_rewind;
use agent_core::cluster::EventKind;
use agent_core::ids::Epoch;
use agent_core::site_handover::RemoteState;
use agent_core::view::Upstream;
use agent_decide::node::Outcome;
use std::sync::Arc;

/// Marks a data directory that has run as a primary without the cluster's permission, and reports that once.
pub(super) async fn mark_diverged(
    node: &Arc<Node>,
    server: &ManagedServer,
    why: &str,
) -> Result<(), PerformError> {
    // While the disk is slow, observations repeat what the directory had before the mark.
    let is_newly_marked = server.instance.observer().mark_diverged(why).await?;
    if is_newly_marked {
        tracing::error!(
            why,
            "the data directory has diverged and cannot be used until it is rewound"
        );
        let mut text = format!("PostgreSQL was promoted or started as a primary outside pgctl: {why}");
        let observed = node.observed.borrow().clone();
        let slots = Vec::from_iter(
            observed
                .iter()
                .flat_map(|(_, pg)| pg.consumer_slots.keys().cloned()),
        );
        if !slots.is_empty() {
            text.push_str("; a consumer that has read one of its logical slots since must be set up again: ");
            text.push_str(&slots.join(", "));
        }
        record_event(node, EventKind::PromotedOutsidePgctl, text);
    }
    Ok(())
}

/// Stops a diverged standby. One that serves reads continues until the rewind source responds.
pub(super) async fn stop_diverged(
    node: &Arc<Node>,
    server: &ManagedServer,
    epoch: Epoch,
    source: &Upstream,
) -> Result<(), PerformError> {
    if !node.may_have_discarded_commits() {
        let source = require_source_primary(node, server, source.clone()).await?;
        server.instance.remote_servers().check_source(&source).await?;
    }
    node.record(Outcome::FoundDiverged(epoch));
    node.mark_history_unknown().await?;
    stop(server).await
}

/// Stops a standby, and sets aside the files of the timelines after its end of WAL.
pub(super) async fn forget_later_timelines(
    node: &Arc<Node>,
    server: &ManagedServer,
) -> Result<(), PerformError> {
    let mut applied = server.operation_lock.lock().await;
    applied.conf = None;
    // Only a disconnected standby's end of WAL is final. It may have entered the timeline since the decision.
    let conf = server_conf(&node.conf_without_upstream());
    let end = server.instance.standby().disconnect_upstream(&conf).await?;
    if server
        .instance
        .wal_files()
        .later_timelines(end.timeline)
        .await?
        .is_empty()
    {
        return Ok(());
    }
    stop_locked(server, &mut applied, STOP_STALL_TIMEOUT).await?;
    server
        .instance
        .wal_files()
        .set_later_timelines_aside(end.timeline)
        .await?;
    let text =
        format!("restarting the standby without the history of the timelines after its end of WAL at {end}");
    record_event(node, EventKind::TimelinesForgotten, text);
    node.record(Outcome::TimelinesForgotten);
    Ok(())
}

/// In a standby cluster, replaces `from` by the primary of the source cluster, and fails if none responds. Only a
/// primary decides which history survives: a standby may itself be waiting to be rewound against this cluster.
async fn require_source_primary(
    node: &Node,
    server: &ManagedServer,
    from: Upstream,
) -> Result<Upstream, PerformError> {
    let state = node.consensus.state();
    let Some(site) = state
        .following
        .as_ref()
        .filter(|_| from.outside)
        .map(|it| &it.site)
    else {
        return Ok(from);
    };
    let probed = Box::pin(server.instance.remote_servers().probe_site(site)).await;
    // The agent cannot log in with a key that only OpenSSL reads. `pg_rewind` can, and itself rejects a standby.
    let is_role_unknown = probed
        .iter()
        .any(|it| matches!(it.state, RemoteState::Unknown { .. }));
    let mut servers = site.servers.iter().cloned().zip(probed);
    match servers.find(|(_, it)| matches!(it.state, RemoteState::Primary { .. })) {
        Some(((host, port), _)) => Ok(Upstream { host, port, ..from }),
        None if is_role_unknown => Ok(from),
        None => Err(PerformError::NoSourcePrimary),
    }
}

/// Rewinds the data directory to the timeline history of `from`, the upstream server in `epoch`.
pub(super) async fn rewind(node: Arc<Node>, from: Upstream, epoch: Epoch) -> Result<(), PerformError> {
    let server = server_of(&node)?;
    let mut applied_conf = server.operation_lock.lock().await;
    archive_before_rewind(&node, server).await;
    let from = require_source_primary(&node, server, from).await?;
    applied_conf.conf = None;
    // If the agent dies during the rewind, its next start must not use the partial result.
    node.record(Outcome::RewindBegan);
    node.mark_broken().await?;
    match server.instance.rewinder().rewind(&from).await {
        Ok(report) => {
            let kept = report.diverged_wal.as_deref().and_then(std::path::Path::to_str);
            tracing::info!(fork = %report.fork, rewound = report.rewound, kept, "rewind completed");
            if let Some(kept) = &report.diverged_wal {
                record_event(
                    &node,
                    EventKind::DivergedWalKept,
                    format!(
                        "diverged WAL after {} was saved in {}",
                        report.fork,
                        kept.display()
                    ),
                );
            }
            // Data that was really rewound also needs more WAL to become consistent, which `mark_rewound` records.
            if report.rewound {
                node.mark_rewound(epoch).await?;
            } else {
                node.mark_following(epoch).await?;
            }
            node.record(Outcome::Rewound);
            Ok(())
        }
        Err(error) => {
            // If nothing was changed, the next agent must not take the data for broken either. It may be the last copy.
            if server.instance.rewinder().half_rewound() {
                node.mark_broken().await?;
            } else {
                node.mark_history_unknown().await?;
            }
            // After too many recorded failures, the node is reinitialized from a base backup. Count only those that
            // this would cure: a problem with the data, or missing privileges on an upstream in another cluster
            // (`outside`), where the role can always take a base backup.
            if error.is_caused_by_data() || (from.outside && error.is_denied()) {
                node.record(Outcome::RewindFailed(epoch));
            }
            Err(error.into())
        }
    }
}
