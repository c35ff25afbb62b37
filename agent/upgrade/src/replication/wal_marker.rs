//! Proves that the subscribing cluster of a major upgrade has caught up, by comparing WAL positions.
//!
//! Normally a marker row is replicated for this, but a `FOR ALL TABLES` publication would also send that row to its own
//! subscribers. In such a database `pgctl_upgrade.mark` is a sequence instead of a table, and the marker is a WAL
//! position that the apply worker must pass. The proof is in "WAL marker" in `docs/safety.md`.

use crate::error::UpgradeError;
use crate::replication::publication::is_published;
use crate::replication::{
    UPGRADE_OBJECT_NAME, has_rows, query_rows, slot_name, subscription_column, subscription_query,
};
use agent_postgres::Session;
use pg_client::catalog::Database;
use pg_formats::Lsn;

/// The feature level (protocol version) from which every agent can continue an upgrade that uses WAL markers.
pub(crate) const MIN_FEATURE_LEVEL: u64 = 3;
const ACTION: &str = "wait for a replication marker";

/// Whether this database uses WAL markers instead of marker rows.
pub(crate) async fn is_used(session: &Session) -> Result<bool, UpgradeError> {
    let sql = "SELECT 1 FROM pg_class WHERE oid = 'pgctl_upgrade.mark'::regclass AND relkind = 'S'";
    has_rows(session, "check the replication marker", sql).await
}

/// The subscription's apply worker, and the highest position among the messages that it has started to process.
#[derive(Debug, Clone, Copy)]
struct Worker {
    pid: u32,
    received: Lsn,
}

impl Worker {
    /// Reads the worker's state. Returns `None` until a worker has received a message. Parallel apply workers have no
    /// position, and are ignored.
    async fn read(subscriber: &Session) -> Result<Option<Worker>, UpgradeError> {
        let sql = format!(
            "SELECT pid, received_lsn FROM pg_stat_subscription \
             WHERE subid = ({}) AND relid IS NULL AND received_lsn IS NOT NULL",
            subscription_query("oid")
        );
        let Some(row) = query_rows(subscriber, ACTION, &sql).await?.optional()? else {
            return Ok(None);
        };
        Ok(Some(Worker {
            pid: row.get("pid")?,
            received: row.get("received_lsn")?,
        }))
    }
}

#[derive(Debug, Clone, Copy)]
struct Marker {
    /// No commit that finished before the marker ends after this position.
    lsn: Lsn,
    /// The worker before the marker was written.
    before: Worker,
}

impl Marker {
    /// Returns whether `worker` has applied every commit before the marker. A worker reports a commit's end before
    /// applying the commit, so it must be strictly beyond the marker.
    fn is_passed_by(self, worker: Worker) -> bool {
        worker.pid == self.before.pid && self.before.received <= self.lsn && worker.received > self.lsn
    }
}

/// The state of one wait for a subscriber to catch up.
#[derive(Default)]
pub(crate) struct MarkerWait {
    marker: Option<Marker>,
}

impl MarkerWait {
    /// Whether `to` has applied everything that `from` had committed before the first call.
    pub async fn has_caught_up(
        &mut self,
        from: &Session,
        to: &Session,
        database: &Database,
    ) -> Result<bool, UpgradeError> {
        let slot = subscription_column::<String>(to, "subslotname").await?;
        let slot = slot.unwrap_or_else(|| slot_name(database));
        let Some(marker) = self.marker else {
            if let Some(before) = Worker::read(to).await? {
                let lsn = write(from, &slot).await?;
                self.marker = Some(Marker { lsn, before });
            }
            return Ok(false);
        };
        let sent_sql = format!(
            "SELECT 1 FROM pg_replication_slots s JOIN pg_stat_replication r ON r.pid = s.active_pid \
             WHERE s.slot_name = '{slot}' AND r.sent_lsn > '{}'",
            marker.lsn
        );
        if !has_rows(from, ACTION, &sent_sql).await? {
            return Ok(false);
        }
        let Some(worker) = Worker::read(to).await? else {
            return Ok(false);
        };
        // The worker has restarted, so the next call writes a new marker.
        if worker.pid != marker.before.pid {
            self.marker = None;
        }
        Ok(marker.is_passed_by(worker))
    }
}

/// Returns the end of the WAL, and commits after it so that the WAL sender has a later position to report.
async fn write(publisher: &Session, slot: &str) -> Result<Lsn, UpgradeError> {
    // Without the publication, PostgreSQL 18 sends no rows but still reports progress.
    if !is_published(publisher).await? {
        return Err(UpgradeError::PublicationMissing(UPGRADE_OBJECT_NAME));
    }
    let sql = format!(
        "SELECT pg_current_wal_insert_lsn() AS lsn, setval('pgctl_upgrade.mark', 1) FROM pg_replication_slots \
         WHERE slot_name = '{slot}' AND confirmed_flush_lsn <= pg_current_wal_insert_lsn()"
    );
    let row = query_rows(publisher, "write a replication marker", &sql)
        .await?
        .optional()?;
    let row = row.ok_or_else(|| UpgradeError::SlotMissingOrAhead {
        slot: slot.to_owned(),
    })?;
    Ok(row.get("lsn")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_worker_moving_beyond_the_marker_is_proof() {
        let worker = |pid, lsn| Worker {
            pid,
            received: Lsn(lsn),
        };
        let passed = |before, now| {
            Marker {
                lsn: Lsn(100),
                before,
            }
            .is_passed_by(now)
        };
        assert!(passed(worker(1, 90), worker(1, 101)));
        assert!(passed(worker(1, 100), worker(1, 101)));
        assert!(
            !passed(worker(1, 90), worker(1, 100)),
            "the worker may still be applying the last commit"
        );
        assert!(
            !passed(worker(1, 90), worker(2, 101)),
            "the position of a different worker proves nothing"
        );
        assert!(
            !passed(worker(1, 101), worker(1, 200)),
            "a worker that was already ahead of the publisher proves nothing"
        );
    }
}
