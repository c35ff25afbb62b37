//! Protects the consumers of logical slots from failovers, and reports those that a failover may have affected.

use super::actions::background::spawn_background;
use super::actions::proposals::{PROPOSAL_TIMEOUT, propose_until_committed, record_event};
use super::node::{ManagedServer, Node, server_of};
use super::node_loop::MAX_REPORT_AGE;
use super::state::BackgroundTask;
use agent_core::cluster::{Cause, ClusterState, EpochRecord, SyncMode};
use agent_core::ids::NodeId;
use agent_core::view::{
    ClusterView, PgObservation, Server, SlotObstacle, Upstream, is_internal_slot, is_table_sync_slot,
};
use agent_decide::node::NodeView;
use agent_postgres::{LogicalSlots, PgError};
use pg_formats::Lsn;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// On the primary, records its slots, and does what the standbys need for their copies.
pub(super) fn protect(node: &Arc<Node>, server: &ManagedServer, view: &NodeView<'_>, reports: &ClusterView) {
    let (state, pg) = (&*view.state, &view.pg);
    let is_listed = pg.slot_names.is_some() && pg.control.is_some() && pg.disk_age_ms.is_none();
    if !node.gate_open(state.epoch) || !matches!(pg.server, Server::Primary(_)) || !is_listed {
        return;
    }
    let record = state.record_slots_command(pg.consumer_slots.keys().cloned().collect(), BTreeSet::new());
    let may_change = state.pause.is_none() && state.data_members().nth(1).is_some();
    let lacking = pg
        .consumer_slots
        .iter()
        .filter(|(_, failover)| !**failover)
        .map(|(name, _)| name);
    // A table that has been copied cannot catch up without its slot. An upgrade copies its tables again.
    let has_consumers = !pg.consumer_slots.is_empty() && state.upgrade.is_none();
    let table_slots = pg
        .slot_names
        .iter()
        .flatten()
        .filter(|name| has_consumers && is_table_sync_slot(name));
    let unsynchronized: Vec<String> = lacking
        .chain(table_slots)
        .filter(|_| may_change)
        .cloned()
        .collect();
    let standbys = reports
        .reports
        .keys()
        .filter_map(|id| reports.fresh(*id, view.now, MAX_REPORT_AGE)?.pg.as_ref());
    let mut obstacles = standbys.flat_map(|standby| standby.missing_slots.obstacles.values());
    let awaits_snapshot =
        obstacles.any(|why| matches!(why, SlotObstacle::ConsumerIsBehind | SlotObstacle::Differs));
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
    // Until it is promoted, `holder` takes a slot that its predecessor lacks for one that a client has dropped.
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
    let may_cascade = state.streams_from(node.id()).is_some();
    let (recorded, task_node) = (state.logical_slots.keys().cloned().collect(), node.clone());
    spawn_background(node, BackgroundTask::LogicalSlots, async move {
        let server = server_of(&task_node)?;
        let slots = server.instance.logical_slots();
        let result = slots.synchronize(&primary, may_cascade, &recorded).await;
        if slots.need_other_settings().await? {
            // Actions also write the server's configuration.
            let _operation_guard = server.operation_lock.lock().await;
            server.instance.reloader().reapply().await?;
        }
        Ok(result?)
    });
}

/// What a promotion has to do about the slots.
pub(super) struct PromotedSlots {
    /// Whether a consumer may have received WAL that this server lacks.
    pub are_exposed: bool,
    /// The copies that consumers must not find.
    obsolete: BTreeSet<String>,
}

/// Drops the incomplete copies, and records the slots that the promotion loses or exposes.
pub(super) async fn before_promotion(
    node: &Arc<Node>,
    server: &ManagedServer,
    state: &ClusterState,
) -> Result<PromotedSlots, PgError> {
    let slots = server.instance.logical_slots();
    // If this fails, clients are rejected until the second attempt.
    let has_incomplete = slots.drop_incomplete_copies().await.is_err();
    let (usable, mut obsolete) = slots.usable_and_differing().await?;
    let reports = node.reports.view();
    let previous = previous_primary(node, state, &reports);
    let expected = state.expected_slots(previous.map(|(pg, _)| pg));
    let mut lost: BTreeSet<&String> = expected
        .iter()
        .copied()
        .filter(|name| !usable.contains_key(*name))
        .collect();
    if let Some((names, age)) = previous.and_then(|(pg, age)| Some((pg.slot_names.as_ref()?, age))) {
        obsolete.extend(slots.copies_except(names, age).await?);
        let observed = node.observed.borrow().clone();
        let local = observed.as_ref().and_then(|(_, pg)| pg.slot_names.as_ref());
        lost.extend(
            names
                .iter()
                .filter(|name| !is_internal_slot(name) && local.is_some_and(|it| !it.contains(name))),
        );
        let previous_epoch = state.history.iter().nth_back(1).map(|record| record.epoch);
        let had = state
            .logical_slots
            .iter()
            .filter(|(_, epoch)| Some(**epoch) == previous_epoch);
        let dropped: BTreeSet<String> = had
            .map(|(name, _)| name.clone())
            .filter(|it| !names.contains(it))
            .collect();
        let present = usable
            .keys()
            .filter(|name| !obsolete.contains(*name))
            .cloned()
            .collect();
        if let Some(command) = state.record_slots_command(present, dropped) {
            let node = node.clone();
            tokio::spawn(async move { propose_until_committed(&node, command).await });
        }
    } else {
        // A slot that an earlier primary lacked has been reported already.
        let last_served = state.history.iter().rfind(|record| record.opened_at.is_some());
        lost.retain(|name| state.logical_slots.get(*name) >= last_served.map(|record| &record.epoch));
    }
    report(
        node,
        "slots-lost",
        "promoted without these replication slots of the previous primary",
        lost,
    );
    let exposed: BTreeSet<&String> = usable
        .iter()
        .filter(|(name, failover)| !obsolete.contains(*name) && is_exposed(state, **failover))
        .map(|(name, _)| name)
        .collect();
    let are_exposed = has_incomplete || !exposed.is_empty();
    let consequence = "the consumers of these logical replication slots may have received discarded commits, and may \
        miss new ones";
    report(node, "slots-exposed", consequence, exposed);
    Ok(PromotedSlots {
        are_exposed,
        obsolete,
    })
}

/// Completes a promotion at `fork`. Clients may be admitted afterward.
pub(super) async fn after_promotion(
    server: &ManagedServer,
    promoted: &PromotedSlots,
    fork: Lsn,
) -> Result<(), PgError> {
    let slots = server.instance.logical_slots();
    if let Err(error) = slots.leave_wal_gap(fork).await {
        tracing::warn!(%error, "logical consumers may skip the first commits of this primary");
    }
    if let Err(error) = slots.drop_slots(&promoted.obsolete).await {
        tracing::warn!(%error, "could not drop the obsolete copies of logical replication slots");
    }
    slots.drop_incomplete_copies().await
}

/// Completes a promotion that ended while this node had no agent. Call it before clients are admitted.
pub(super) async fn resume_promotion(node: &Node, server: &ManagedServer) -> Result<(), PgError> {
    let (state, observed) = (node.consensus.state(), node.observed.borrow().clone());
    if let (None, Some(fork), Some((_, pg))) = (state.promotion, state.granted_at, observed)
        && let Server::Primary(primary) = &pg.server
    {
        // Beyond the gap, a consumer may have advanced, and its slot would seem to be ahead of the fork.
        let lacks_gap = primary.position.lsn.bytes_since(fork.lsn) < LogicalSlots::MIN_GAP_BYTES;
        if lacks_gap && pg.consumer_slots.values().any(|it| is_exposed(&state, *it)) {
            server.instance.logical_slots().leave_wal_gap(fork.lsn).await?;
        }
        server.instance.logical_slots().drop_incomplete_copies().await?;
    }
    Ok(())
}

fn report(node: &Arc<Node>, kind: &str, text: &str, slots: BTreeSet<&String>) {
    if !slots.is_empty() {
        let names: Vec<&str> = slots.into_iter().map(String::as_str).collect();
        record_event(node, kind, format!("{text}: {}", names.join(", ")));
    }
}

/// Returns the last observation of the previous primary, and how long ago its slots were listed.
fn previous_primary<'a>(
    node: &Node,
    state: &ClusterState,
    reports: &'a ClusterView,
) -> Option<(&'a PgObservation, Duration)> {
    // The last entry of the history is the current epoch, so take the one before it.
    let previous = state.history.iter().nth_back(1)?;
    let rule = state.sync.iter().find(|rule| rule.epoch == previous.epoch)?;
    let (at, report) = reports.reports.get(&previous.holder)?;
    let pg = report.pg.as_ref()?;
    // Only the data directory that served clients knows which slots they dropped. So the previous primary must have
    // accepted writes (`opened_at`), and the report must come from the data directory (`pg.data` is its ID) that the
    // synchronous rule of that epoch names.
    let served = previous.opened_at.is_some() && rule.data.get(&previous.holder) == Some(&pg.data?);
    let listed_ms_before = report
        .observation_age_ms
        .unwrap_or(0)
        .saturating_add(pg.disk_age_ms.unwrap_or(0));
    let age = node
        .clock
        .now()
        .since(*at)
        .saturating_add(Duration::from_millis(listed_ms_before));
    served.then_some((pg, age))
}

/// Returns whether the consumer of a slot may have received WAL that the new primary lacks.
fn is_exposed(state: &ClusterState, failover: bool) -> bool {
    let mut grants = state.history.iter().rev();
    let Some(grant) = grants.next() else { return false };
    let keeps_all_wal = match grant.cause {
        Cause::Creation | Cause::Adoption | Cause::Renewal | Cause::PledgeRepair => true,
        Cause::Failover | Cause::ManualFailover => grants
            .next()
            .is_some_and(|previous| previous.holder == grant.holder && previous.opened_at.is_some()),
        Cause::Switchover => grant.why.contains(EpochRecord::CLEAN_SHUTDOWN_MARKER),
        Cause::Restore | Cause::Recovery => return true,
    };
    let was_held_back = failover && state.settings.sync_mode != SyncMode::Async;
    grant.may_have_lost_bytes.is_some() || !(keeps_all_wal || was_held_back)
}
