//! Makes the periodic observation of the local server cheaper. If only WAL positions have moved, the last complete
//! observation, the *baseline*, is repeated with the new positions.
//!
//! A small query and the metadata of a few files show whether anything else has changed. Any difference, error or delay
//! leads to a complete observation in the same round, so a failure is noticed as early as with complete ones.

use super::DiskObservation;
use crate::Observer;
use crate::processes::proc_table::Process;
use crate::readiness::fingerprint;
use crate::sql::session::NO_TIMEOUT;
use crate::sql::status_query::StatusRow;
use agent_core::view::{PrimaryView, Server, StandbyView};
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

/// Reads a column of the type `pg_lsn`. Returns `None` if it is NULL or unreadable.
fn lsn(row: &Row, column: &str) -> Option<Lsn> {
    let value: PgLsn = row.try_get(column).ok()?;
    Some(Lsn(u64::from(value)))
}

/// Reads a position that a standby has reported. As in a complete observation, one that has reported nothing yet is at
/// position 0. Returns `None` if the column is unreadable.
fn reported_lsn(row: &Row, column: &str) -> Option<Lsn> {
    let value: Option<PgLsn> = row.try_get(column).ok()?;
    Some(Lsn(value.map_or(0, u64::from)))
}

/// Returns the row whose `fixed_state` is `expected`.
fn row_in_state<'a>(rows: &'a [Row], expected: &str) -> Option<&'a Row> {
    rows.iter().find(|row| {
        row.try_get::<_, &str>("fixed_state")
            .is_ok_and(|found| found == expected)
    })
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
        let Ok(Some(stamps)) = stamps else {
            return None;
        };
        let is_same = baseline.disk.stamps == Some(stamps) && self.instance.process().pid() == postmaster;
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
        match &mut baseline.server {
            // The position of a standby that is to be promoted depends on its WAL files.
            Server::Standby(standby) if !standby.replay_paused && self.memory.granted.lock().is_none() => {
                update_standby(standby, &baseline.status, rows)
            }
            Server::Primary(primary) => update_primary(primary, &baseline.status, rows),
            _ => None,
        }
    }
}

/// Takes the positions from the result of [`STANDBY_SQL`], if the same WAL receiver is still streaming.
fn update_standby(standby: &mut StandbyView, status: &StatusRow, rows: &[Row]) -> Option<()> {
    let pid = status.receiver.as_ref()?.pid;
    // Only on the receiver's own timeline does a position need no history file. The final `f` means "not paused".
    let expected = format!(
        "{} {pid} streaming {} f",
        status.loaded, standby.position.timeline.0
    );
    let row = row_in_state(rows, &expected)?;
    let receiver = standby.receiver.as_mut().filter(|receiver| receiver.streaming)?;
    receiver.latest_end = lsn(row, "latest_end_lsn")?;
    standby.position.lsn = lsn(row, "wal_end")?;
    standby.replay = lsn(row, "replay_lsn")?;
    let age_ms: Option<i64> = row.try_get("replay_age_ms").ok()?;
    standby.replay_age_ms = age_ms.map(u64::try_from).transpose().ok()?;
    Some(())
}

/// Takes the positions from the result of [`PRIMARY_SQL`], if it has the same WAL senders in the same states.
fn update_primary(primary: &mut PrimaryView, status: &StatusRow, rows: &[Row]) -> Option<()> {
    let expected_rows = primary.standbys.len().max(1);
    if rows.len() != expected_rows {
        return None;
    }
    let senders = status.standbys.as_deref().unwrap_or_default();
    if senders.is_empty() {
        row_in_state(rows, &status.loaded)?;
    }
    for (sender, standby) in senders.iter().zip(&mut primary.standbys) {
        let state = sender.state.as_ref()?;
        let expected = format!("{} {} {state} {}", status.loaded, sender.pid, standby.sync_state);
        let row = row_in_state(rows, &expected)?;
        standby.flush = reported_lsn(row, "flush_lsn")?;
        standby.replay = reported_lsn(row, "replay_lsn")?;
    }
    primary.position.lsn = rows.iter().filter_map(|row| lsn(row, "wal_end")).max()?;
    Some(())
}
