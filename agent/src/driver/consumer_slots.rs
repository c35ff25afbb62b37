//! Protects the consumers of logical replication slots from failovers, and reports those that a failover may have
//! affected.
//!
//! * The primary records the names of its slots in the cluster state (`protect`).
//! * Each standby keeps copies of those slots (`copy_from`).
//! * A promotion decides what happens to each copy (`plan`), and reports the damage (`report`). A slot is *lost* if the
//!   new primary lacks it, and *exposed* if its consumer may have received commits that the failover has discarded.

use super::actions::background::spawn_background;
use super::actions::proposals::{PROPOSAL_TIMEOUT, propose_until_committed, record_event_and_wait};
use super::error::TaskError;
use super::node::{ManagedServer, Node, server_of};
use super::node_loop::MAX_REPORT_AGE;
use super::state::BackgroundTask;
use agent_core::cluster::{ClusterState, EventKind, SlotPlan, SyncMode};
use agent_core::ids::NodeId;
use agent_core::view::{ClusterView, PgObservation, Server, SlotObstacle, Upstream, is_table_sync_slot};
use agent_decide::node::NodeView;
use agent_postgres::{Cascading, PgError};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const LISTING_ATTEMPTS: usize = 5;

/// On a primary that accepts writes, starts a task that records its slots in the cluster state, and lets the standbys
/// copy them: it enables their `failover` option, and logs a snapshot if a standby is waiting for one.
pub(super) fn protect(node: &Arc<Node>, server: &ManagedServer, view: &NodeView<'_>, reports: &ClusterView) {
    let (state, pg) = (&*view.state, &view.pg);
    let Some(present) = slots_of_primary(pg).filter(|_| node.gate_open(state.epoch)) else {
        return;
    };
    let record = state.record_slots_command(present);
    let unsynchronized = slots_needing_failover(state, pg);
    let awaits_snapshot = any_standby_awaits_snapshot(view, reports);
    let (instance, task_node) = (server.instance.clone(), node.clone());
    spawn_background(node, BackgroundTask::LogicalSlots, async move {
        if let Some(command) = record {
            task_node.consensus.propose(command, PROPOSAL_TIMEOUT).await?;
        }
        let enabled = instance.logical_slots().enable_failover(&unsynchronized).await;
        if awaits_snapshot {
            instance.logical_slots().log_standby_snapshot().await?;
        }
        Ok(enabled?)
    });
}

/// Returns the slots on which to enable `failover`, so that the standbys can copy them.
fn slots_needing_failover(state: &ClusterState, pg: &PgObservation) -> Vec<String> {
    let has_standby = state.data_members().nth(1).is_some();
    if state.pause.is_some() || !has_standby {
        return Vec::new();
    }
    let without_failover = pg
        .consumer_slots
        .iter()
        .filter(|(_, has_failover)| !**has_failover);
    let mut names: Vec<String> = without_failover.map(|(name, _)| name.clone()).collect();
    // A subscription copies each table through a slot of its own, and the table cannot catch up without that slot. A
    // major upgrade does not need this, because it copies its tables again.
    if !pg.consumer_slots.is_empty() && state.upgrade.is_none() {
        let all_slots = pg.slot_names.iter().flatten();
        names.extend(all_slots.filter(|name| is_table_sync_slot(name)).cloned());
    }
    names
}

/// Returns whether a standby cannot complete its copy of a slot until the primary logs a snapshot of its transactions.
fn any_standby_awaits_snapshot(view: &NodeView<'_>, reports: &ClusterView) -> bool {
    let standbys = reports
        .reports
        .keys()
        .filter_map(|id| reports.fresh(*id, view.now, MAX_REPORT_AGE)?.pg.as_ref());
    let mut obstacles = standbys.flat_map(|standby| standby.missing_slots.obstacles.values());
    obstacles.any(|why| matches!(why, SlotObstacle::ConsumerIsBehind | SlotObstacle::Differs))
}

/// On a new primary, removes the slots that it lacks from the cluster state.
pub(super) async fn record_losses(
    node: &Arc<Node>,
    server: &ManagedServer,
    state: &ClusterState,
) -> Result<(), TaskError> {
    if state.logical_slots.is_empty() {
        return Ok(());
    }
    // A slow disk must not hold up the promotion for long. `protect` then records the slots later.
    for _ in 0..LISTING_ATTEMPTS {
        if let Some(present) = slots_of_primary(&server.instance.observer().observe().await) {
            if let Some(command) = state.record_lost_slots_command(present) {
                propose_until_committed(node, command).await?;
            }
            break;
        }
    }
    Ok(())
}

/// Returns the consumers' logical slots, if `pg` is a primary whose slots have just been listed.
fn slots_of_primary(pg: &PgObservation) -> Option<BTreeSet<String>> {
    // `disk_age_ms` is set if the disk did not respond, so that the observation repeats an earlier listing.
    let is_listed = pg.slot_names.is_some() && pg.control.is_some() && pg.disk_age_ms.is_none();
    (matches!(pg.server, Server::Primary(_)) && is_listed)
        .then(|| pg.consumer_slots.keys().cloned().collect())
}

/// On a standby, updates its copies of the slots of the primary `holder`.
pub(super) fn copy_from(
    node: &Arc<Node>,
    server: &ManagedServer,
    state: &ClusterState,
    reports: &ClusterView,
    holder: NodeId,
) {
    let Some((host, port)) = state.replication_address(holder) else {
        return;
    };
    // Wait until `holder` is promoted. A slot that it lacks before then could be mistaken for one that a client has
    // dropped.
    if state.promotion.is_none() || !server.instance.logical_slots().is_comparison_due() {
        return;
    }
    // The primary is not `outside` this cluster. It is `certified` if it presents its agent's TLS certificate.
    let pg = reports
        .reports
        .get(&holder)
        .and_then(|(_, report)| report.pg.as_ref());
    let primary = Upstream {
        host: host.to_owned(),
        port,
        outside: false,
        application_name: String::new(),
        certified: pg.is_some_and(|pg| pg.certified == Some(true)),
    };
    let cascading = cascading_of(state, node.id(), holder);
    let timeline = state.timeline;
    let (recorded, task_node) = (state.logical_slots.keys().cloned().collect(), node.clone());
    spawn_background(node, BackgroundTask::LogicalSlots, async move {
        let server = server_of(&task_node)?;
        let slots = server.instance.logical_slots();
        let result = slots.synchronize(&primary, timeline, cascading, &recorded).await;
        if slots.need_other_settings().await? {
            // Actions also write the server's configuration.
            let _operation_guard = server.operation_lock.lock().await;
            server.instance.reloader().reapply().await?;
        }
        if server.instance.reloader().is_consumer_block_lifted().await? {
            let _operation_guard = server.operation_lock.lock().await;
            server.instance.reloader().restore_consumer_block().await?;
        }
        Ok(result?)
    });
}

/// Returns how often `standby` streams from another standby instead of from `primary`.
fn cascading_of(state: &ClusterState, standby: NodeId, primary: NodeId) -> Cascading {
    let Some(configured_source) = state.streams_from(standby) else {
        return Cascading::Never;
    };
    if configured_source == primary || state.settings.sync_mode == SyncMode::Strict {
        Cascading::Sometimes
    } else {
        Cascading::Normally
    }
}

/// Stops copying slots, and decides what the promotion does with each.
pub(super) async fn plan(
    node: &Node,
    server: &ManagedServer,
    state: &ClusterState,
) -> Result<SlotPlan, PgError> {
    let (reports, observed) = (node.reports.view(), node.observed.borrow().clone());
    let (previous, listing_age) = previous_primary(node, state, &reports).unzip();
    let local = server
        .instance
        .logical_slots()
        .list_for_promotion(listing_age)
        .await?;
    let own_names = observed.as_ref().and_then(|(_, pg)| pg.slot_names.as_deref());
    let segment_size = server.instance.data_directory().segment_size().await?;
    let mut plan = state.plan_slots(&local, own_names, previous, segment_size);
    let standbys = Vec::from_iter(
        reports
            .reports
            .values()
            .filter_map(|(_, report)| report.pg.as_ref()),
    );
    state.plan_advances(&mut plan, &local, &standbys);
    Ok(plan)
}

/// Records the slots that a promotion has lost or exposed.
pub(super) async fn report(node: &Arc<Node>, plan: &SlotPlan) {
    let lost = "promoted without these replication slots of the previous primary";
    let exposed = "the consumers of these logical replication slots may have received discarded commits, and may \
        miss new ones";
    for (kind, text, slots) in [
        (EventKind::SlotsLost, lost, &plan.lost),
        (EventKind::SlotsExposed, exposed, &plan.exposed),
    ] {
        if !slots.is_empty() {
            let names = Vec::from_iter(slots.iter().map(String::as_str)).join(", ");
            record_event_and_wait(node, kind, format!("{text}: {names}")).await;
        }
    }
}

/// Returns the last observation of the previous primary, and how long ago its slots were listed.
fn previous_primary<'a>(
    node: &Node,
    state: &ClusterState,
    reports: &'a ClusterView,
) -> Option<(&'a PgObservation, Duration)> {
    let (at, report) = reports.reports.get(&state.last_writable_grant()?.holder)?;
    let pg = report.pg.as_ref().filter(|pg| state.served_last(pg))?;
    let listed_ms_before = report
        .observation_age_ms
        .unwrap_or(0)
        .saturating_add(pg.disk_age_ms.unwrap_or(0));
    let age = node
        .clock
        .now()
        .since(*at)
        .saturating_add(Duration::from_millis(listed_ms_before));
    Some((pg, age))
}
