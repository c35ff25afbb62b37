//! Proves that the subscribing cluster of a major upgrade has caught up, by comparing WAL positions.
//!
//! Normally a marker row is replicated for this, but a `FOR ALL TABLES` publication would also send that row to its own
//! subscribers. In such a database `pgctl_upgrade.mark` is a sequence instead of a table, and the marker is a WAL
//! position that the apply worker must pass. The proof is in "WAL marker" in `docs/safety.md`.

use crate::error::UpgradeError;
use crate::replication::database::Database;
use crate::replication::{UPGRADE_OBJECT_NAME, query_text, slot_name, subscription_column};
use agent_postgres::Session;
use pg_formats::Lsn;

/// The feature level (protocol version) from which every agent can continue an upgrade that uses WAL markers.
pub(crate) const MIN_FEATURE_LEVEL: u64 = 3;
const ACTION: &str = "wait for a replication marker";

/// Whether this database uses WAL markers instead of marker rows.
pub(crate) async fn is_used(session: &Session) -> Result<bool, UpgradeError> {
    let sql = "SELECT 1 FROM pg_class WHERE oid = 'pgctl_upgrade.mark'::regclass AND relkind = 'S'";
    Ok(query_text(session, "check the replication marker", sql)
        .await?
        .is_some())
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
        let sql = "(SELECT pid || ' ' || received_lsn FROM pg_stat_subscription \
                   WHERE subid = pg_subscription.oid AND relid IS NULL AND received_lsn IS NOT NULL)";
        Ok(subscription_column(subscriber, sql).await?.and_then(|found| {
            let (pid, received) = found.split_once(' ')?;
            Some(Worker {
                pid: pid.parse().ok()?,
                received: received.parse().ok()?,
            })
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
        let slot = subscription_column(to, "subslotname").await?;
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
        if query_text(from, ACTION, &sent_sql).await?.is_none() {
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
    let published = format!("SELECT 1 FROM pg_publication WHERE pubname = '{UPGRADE_OBJECT_NAME}'");
    if query_text(publisher, ACTION, &published).await?.is_none() {
        return Err(UpgradeError::PublicationMissing(UPGRADE_OBJECT_NAME));
    }
    let sql = format!(
        "SELECT pg_current_wal_insert_lsn(), setval('pgctl_upgrade.mark', 1) FROM pg_replication_slots \
         WHERE slot_name = '{slot}' AND confirmed_flush_lsn <= pg_current_wal_insert_lsn()"
    );
    let lsn = query_text(publisher, "write a replication marker", &sql).await?;
    lsn.and_then(|lsn| lsn.parse().ok())
        .ok_or_else(|| UpgradeError::SlotMissingOrAhead {
            slot: slot.to_owned(),
        })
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
