//! The per-database steps of a cutover, which switches clients to the new cluster of a major upgrade, or of a rollback,
//! which switches them back. Clients leave the source cluster for the target, and replication then runs in reverse,
//! from the target to the source.
//!
//! * `prepare` does the slow work while the source still serves clients.
//! * `finish_replication` runs while neither cluster accepts clients. It replicates the remaining changes, copies the
//!   sequences, and positions the slot for reverse replication.
//! * `reverse_replication` runs after the clients have moved.
//!
//! Consumers are the operator's own logical replication clients, whose slots move with the clients.
//!
//! A *gap* means that a subscriber may have missed changes. A *marker* is a commit whose arrival proves that all
//! earlier ones have arrived. `step` and `detail` only label a future for the trace of the cutover's timing.

use crate::cutover::database_pair::{DatabasePair, SlotOrigin};
use crate::cutover::extension_rows::ExtensionRows;
use crate::cutover::logical_slots;
use crate::cutover::sequences::Sequences;
use crate::error::{Gap, UpgradeError};
use crate::primary::Primary;
use crate::replication::continuity;
use crate::replication::slot_copies;
use crate::replication::{ReplicationLink, SubscriptionStart, slots};
use agent_config::HostPort;
use agent_ports::trace::Traced;
use futures::future::try_join_all;
use pg_client::catalog::Database;
use std::time::Duration;

const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of the preparation that runs before clients are paused.
pub(crate) struct PreparedCutover {
    pub pairs: Vec<DatabasePair>,
    /// The target's standbys that have not synchronized the reverse replication slots.
    without_slot: Vec<HostPort>,
}

/// Does all the work that is possible before clients are paused: opens sessions, lets replication catch up, and creates
/// the slots. Clients move from the source, `from`, to the target, `to`.
pub(crate) async fn prepare(
    from: &Primary,
    to: &Primary,
    databases: &[Database],
    extension_rows: Vec<ExtensionRows>,
) -> Result<PreparedCutover, UpgradeError> {
    let databases = databases.iter().zip(extension_rows);
    let preparations =
        databases.map(|(database, extension_rows)| prepare_database(from, to, database, extension_rows));
    let mut pairs = try_join_all(preparations).await?;
    let without_slot = slot_copies::synchronize_to_standbys(to, &pairs).await?;
    // This comes last, because after a failure these slots would retain WAL on a cluster that has no consumers.
    for index in 0..pairs.len() {
        if let Err(why) = logical_slots::migrate_logical_slots(&mut pairs[index]).await {
            drop_new_consumer_slots(&pairs).await;
            return Err(why);
        }
    }
    Ok(PreparedCutover { pairs, without_slot })
}

/// Opens the sessions for one database, waits for replication to catch up, and creates the reverse replication slot.
async fn prepare_database(
    from: &Primary,
    to: &Primary,
    database: &Database,
    extension_rows: ExtensionRows,
) -> Result<DatabasePair, UpgradeError> {
    let name = &database.name;
    let mut pair = DatabasePair {
        from: from.open(name).await?,
        to: to.open(name).await?,
        database: database.clone(),
        sequences: Sequences::default(),
        extension_rows,
        consumers: Vec::new(),
    };
    // Check that the subscriber has not lost replicated commits in a failover of its own.
    let link = ReplicationLink { from, to, database };
    link.require_no_gap(&pair.from, &pair.to).await?;
    // The cluster that serves clients becomes the subscriber. It is complete by definition, so record that it has no
    // gap.
    continuity::record_baseline(&pair.from).await?;
    pair.catch_up().await?;

    // These steps are repeated while clients are paused. Running them now reveals failures before anything has to be
    // reverted.
    pair.require_no_prepared_transaction().await?;
    pair.sequences = Sequences::prepare(&pair.from, &pair.to).await?;

    // Replace any slot left by a reverted attempt. Creating a slot is slow, so it happens before the pause.
    slots::drop_slot(&pair.to, &pair.database).await?;
    slots::create_reverse_slot(&pair.to, &pair.database).await?;
    Ok(pair)
}

impl PreparedCutover {
    /// Appends notes for the operator to `remarks`, and joins them into the status message for a completed switch.
    pub fn remarks(&self, mut remarks: Vec<String>) -> String {
        let recreated = self.list_consumers(&[SlotOrigin::Created, SlotOrigin::Recreated]);
        let reused = self.list_consumers(&[SlotOrigin::Reused]);
        let unsynchronized = self.without_slot.iter().map(HostPort::to_string);
        let unsynchronized = unsynchronized.collect::<Vec<_>>().join(", ");
        if !recreated.is_empty() {
            remarks.push(format!(
                "logical replication consumers continue with the same slot names and receive the last few seconds of changes twice: {recreated}"
            ));
        }
        if !reused.is_empty() {
            remarks.push(format!(
                "disconnected logical replication consumers resume at their previous positions on this cluster: {reused}"
            ));
        }
        if !unsynchronized.is_empty() {
            remarks.push(format!(
                "the reverse replication slot is not yet synchronized to {unsynchronized}: a failover there would make rollback impossible"
            ));
        }
        remarks.join("; ")
    }

    /// Lists the consumers whose slot has one of `origins`, each with its database and start position.
    fn list_consumers(&self, origins: &[SlotOrigin]) -> String {
        let mut entries = Vec::new();
        for pair in &self.pairs {
            let database = &pair.database.name;
            for consumer in pair.consumers.iter().filter(|it| origins.contains(&it.origin)) {
                entries.push(format!(
                    "{} of {database} at {}",
                    consumer.slot, consumer.start_lsn
                ));
            }
        }
        entries.join(", ")
    }
}

/// Drops the consumer slots that a failed attempt created. Slots that existed before are kept, because their consumers
/// may still need them.
pub(crate) async fn drop_new_consumer_slots(pairs: &[DatabasePair]) {
    for pair in pairs {
        for consumer in pair
            .consumers
            .iter()
            .filter(|consumer| consumer.origin == SlotOrigin::Created)
        {
            if let Err(why) = logical_slots::drop_slot(&pair.to, &consumer.slot).await {
                tracing::warn!(
                    slot = consumer.slot,
                    why = why.to_string(),
                    "could not drop a leftover logical replication slot"
                );
            }
        }
    }
}

/// Waits until the target has every commit, runs `copy_rest`, and positions the reverse slots. The source must have no
/// clients.
pub(crate) async fn finish_replication(
    pairs: &[DatabasePair],
    copy_rest: impl Future<Output = Result<(), UpgradeError>>,
) -> Result<(), UpgradeError> {
    let drain = try_join_all(pairs.iter().map(|pair| async move {
        let marker = pair.wait_for_marker(DRAIN_TIMEOUT).detail("wait for the marker");
        tokio::try_join!(pair.require_no_prepared_transaction(), marker)?;
        pair.extension_rows.synchronize(&pair.from, &pair.to).await?;
        pair.sequences.copy_changes(&pair.from, &pair.to).await
    }));
    tokio::try_join!(
        drain.step("replicate the last changes"),
        copy_rest.step("compare the clusters")
    )?;
    // Only now has the target received everything, so reverse replication sends none of it back.
    let position_reverse_slots = pairs
        .iter()
        .map(|pair| slots::start_reverse_slot_here(&pair.to, &pair.database));
    try_join_all(position_reverse_slots)
        .step("position the reverse slots")
        .await
        .map(drop)
}

/// Makes replication run from `from` to `to`, in case a pause, a reverted cutover or an interrupted rollback has left
/// it otherwise. Returns the gap that prevents this, if there is one.
pub(crate) async fn ensure_replication(
    from: &Primary,
    to: &Primary,
    databases: &[Database],
) -> Result<Option<Gap>, UpgradeError> {
    for database in databases {
        if let Some(gap) = (ReplicationLink { from, to, database }).maintain().await? {
            return Ok(Some(gap));
        }
    }
    reverse_replication(from, to, databases).await.map(|()| None)
}

/// Reverses the direction of replication after the clients have moved. Here, `from` and `to` describe the new
/// direction: `from` now serves the clients and publishes, and `to` has lost them and subscribes.
pub(crate) async fn reverse_replication(
    from: &Primary,
    to: &Primary,
    databases: &[Database],
) -> Result<(), UpgradeError> {
    for database in databases {
        // Stop the old direction first, so that rows are not replicated back.
        let old_direction = ReplicationLink {
            from: to,
            to: from,
            database,
        };
        old_direction.unsubscribe().await?;
        slots::drop_slot(&to.open(&database.name).await?, database).await?;
        ReplicationLink { from, to, database }
            .subscribe(SubscriptionStart::AtCutover)
            .await?;
    }
    Ok(())
}
