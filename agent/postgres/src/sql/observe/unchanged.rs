//! Repeats the last observation of a server in which only WAL positions have moved.
//!
//! A small query and the metadata of a few files show whether anything else has changed. Any difference, error or delay
//! leads to a complete observation in the same round, so a failure is noticed as early as with complete ones.

use super::DiskObservation;
use crate::Observer;
use crate::processes::proc_table::Process;
use crate::readiness::fingerprint;
use crate::sql::session::NO_TIMEOUT;
use crate::sql::status_query::StatusRow;
use agent_core::view::Server;
use futures::FutureExt;
use pg_formats::Lsn;
use pg_formats::lock_file::LOCK_FILE;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio_postgres::Row;
use tokio_postgres::types::PgLsn;

/// With a round every 240 ms, every fourth observation is complete.
const MAX_AGE: Duration = Duration::from_millis(900);
/// A server that needs longer gets only complete observations, which then need not wait behind the small query.
pub(super) const TIMEOUT: Duration = Duration::from_millis(50);
/// The files whose change needs a complete observation. A directory changes when a file in it is added or replaced.
const WATCHED: [&str; 5] = [
    ".",
    LOCK_FILE,
    "global/pg_control",
    "pg_replslot",
    "postgresql.auto.conf",
];

/// In both queries, `fixed_state` is what must not have changed. The other columns have positions.
const STANDBY_SQL: &str = "SELECT concat_ws(' ', pg_conf_load_time(), pid, status, received_tli, \
      CASE WHEN pg_is_in_recovery() THEN pg_is_wal_replay_paused() END) AS fixed_state, \
    greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn()) AS wal_end, pg_last_wal_replay_lsn() AS replay_lsn, \
    latest_end_lsn, \
    CASE WHEN pg_last_xact_replay_timestamp() IS NOT NULL \
      THEN greatest(0, 1000 * extract(epoch FROM clock_timestamp() - pg_last_xact_replay_timestamp()))::bigint \
      END AS replay_age_ms \
    FROM pg_stat_get_wal_receiver()";
/// Returns a row for each WAL sender, or one row if there is none.
const PRIMARY_SQL: &str = "SELECT concat_ws(' ', pg_conf_load_time(), pid, state, sync_state) AS fixed_state, \
    pg_current_wal_flush_lsn() AS wal_end, flush_lsn, replay_lsn \
    FROM (SELECT) AS one LEFT JOIN pg_stat_get_wal_senders() ON true";

/// What a complete observation of a responsive server has found.
#[derive(Clone)]
pub(super) struct Baseline {
    pub(super) begun: Instant,
    pub(super) postmaster: Option<i32>,
    pub(super) disk: DiskObservation,
    pub(super) status: StatusRow,
    pub(super) server: Server,
}

/// Hashes the metadata of the files that an observation depends on most. Blocks.
pub(super) fn file_stamps(data_dir: &Path) -> u64 {
    fingerprint(&(), &WATCHED.map(|name| data_dir.join(name)))
}

/// Reads a column of the type `pg_lsn` that can be NULL.
fn lsn(row: &Row, column: &str) -> Result<Option<Lsn>, tokio_postgres::Error> {
    let value: Option<PgLsn> = row.try_get(column)?;
    Ok(value.map(|value| Lsn(u64::from(value))))
}

impl Observer<'_> {
    /// Returns the last complete observation with the current positions, if it is known to hold otherwise.
    pub(super) async fn confirm_baseline(self) -> Option<Baseline> {
        let postmaster = self.instance.process().pid();
        let baseline = self.memory.baseline.lock().clone();
        let mut baseline =
            baseline.filter(|it| it.begun.elapsed() < MAX_AGE && it.postmaster == postmaster)?;
        if self.memory.pending.is_due() || Process::read(postmaster?)?.is_stopped() {
            return None;
        }
        let data_dir = self.config.data_dir.clone();
        let (stamps, rows) = tokio::join!(
            tokio::time::timeout(TIMEOUT, self.with_disk_timeout(move || file_stamps(&data_dir))),
            self.query_positions(baseline.status.standby)
        );
        self.update_positions(&mut baseline, &rows?)?;
        let is_same =
            Some(stamps.ok()??) == baseline.disk.stamps && self.instance.process().pid() == postmaster;
        is_same.then_some(baseline)
    }

    async fn query_positions(self, is_standby: bool) -> Option<Vec<Row>> {
        let (action, sql) = (
            "query the WAL positions",
            if is_standby { STANDBY_SQL } else { PRIMARY_SQL },
        );
        let queries = self.instance.control_queries();
        let rows = queries.with_control(action, TIMEOUT, move |control| {
            async move {
                let statement = control.prepared(action, sql).await?;
                control.session.query(action, &statement, &[], NO_TIMEOUT).await
            }
            .boxed()
        });
        rows.await.ok()
    }

    /// Returns `None` if `rows` show another state than that of `baseline`, or lack a position.
    fn update_positions(self, baseline: &mut Baseline, rows: &[Row]) -> Option<()> {
        let find = |state: String| {
            rows.iter().find(|row| {
                row.try_get::<_, &str>("fixed_state")
                    .is_ok_and(|found| found == state)
            })
        };
        let (status, loaded) = (&baseline.status, &baseline.status.loaded);
        match &mut baseline.server {
            // The position of a standby that is to be promoted depends on its WAL files.
            Server::Standby(standby) if !standby.replay_paused && self.memory.granted.lock().is_none() => {
                // Only on the receiver's own timeline does a position need no history file.
                let (pid, timeline) = (status.receiver.as_ref()?.pid, standby.position.timeline);
                let row = find(format!("{loaded} {pid} streaming {} f", timeline.0))?;
                let receiver = standby.receiver.as_mut().filter(|it| it.streaming)?;
                receiver.latest_end = lsn(row, "latest_end_lsn").ok()??;
                standby.position.lsn = lsn(row, "wal_end").ok()??;
                standby.replay = lsn(row, "replay_lsn").ok()??;
                let age_ms: Option<i64> = row.try_get("replay_age_ms").ok()?;
                standby.replay_age_ms = age_ms.map(u64::try_from).transpose().ok()?;
            }
            Server::Primary(primary) if rows.len() == primary.standbys.len().max(1) => {
                let senders = status.standbys.as_deref().unwrap_or_default();
                if senders.is_empty() {
                    find(loaded.clone())?;
                }
                for (sender, standby) in senders.iter().zip(&mut primary.standbys) {
                    let row = find(format!(
                        "{loaded} {} {} {}",
                        sender.pid,
                        sender.state.as_ref()?,
                        standby.sync_state
                    ))?;
                    // As in a complete observation, a standby that has reported nothing yet is at position 0.
                    standby.flush = lsn(row, "flush_lsn").ok()?.unwrap_or_default();
                    standby.replay = lsn(row, "replay_lsn").ok()?.unwrap_or_default();
                }
                let wal_ends = rows.iter().map(|row| lsn(row, "wal_end").ok().flatten());
                primary.position.lsn = wal_ends.max()??;
            }
            _ => return None,
        }
        Some(())
    }
}
