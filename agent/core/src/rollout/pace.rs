//! Throttling of backfills, so that they do not affect the application or replication.

use crate::cluster::RolloutLimits;
use crate::units::Size;

/// The measurements that decide whether a backfill must pause.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pressure {
    /// The largest replay lag of any standby, in bytes and milliseconds.
    pub lag_bytes: u64,
    pub lag_ms: u64,
    /// The largest lag of any logical slot, in bytes.
    pub slot_lag_bytes: u64,
    /// The number of WAL segments waiting to be archived.
    pub archive_queue: u64,
    /// The number of sessions waiting for a lock on the table.
    pub lock_waiters: u64,
    /// How long the last batch waited for its commit to be acknowledged, in milliseconds.
    pub commit_ms: u64,
    /// Whether autovacuum is running on the table. It and the backfill would slow each other down.
    pub vacuum: bool,
    /// The table's live rows and unvacuumed dead rows; 0 if autovacuum does not process the table.
    pub live_rows: u64,
    pub dead_rows: u64,
    /// The free space and size of the data volume or the WAL volume, whichever has less free space.
    pub free_bytes: Option<u64>,
    pub volume_bytes: u64,
}

/// The size of a backfill's first batch.
pub const BATCH_FIRST: u64 = 500;
pub const BATCH_SMALLEST: u64 = 10;
const BATCH_LARGEST: u64 = 100_000;
/// The archive is considered behind when more segments than this are queued.
const ARCHIVE_QUEUE_MOST: u64 = 64;
/// Fewer dead rows than this never pause a backfill, however small the table is.
const DEAD_ROWS_LEAST: u64 = 100_000;
/// Autovacuum starts at 20% of the live rows by default. At twice that, it is not keeping up.
const DEAD_PER_100_LIVE: u64 = 40;
/// A backfill pauses when less than this, or a tenth of the volume if that is smaller, is free.
const ROOM_LEAST: u64 = 10 << 30;

/// Returns why the next batch must wait, or `None` if it can run.
#[must_use]
pub fn too_much(pressure: &Pressure, limits: &RolloutLimits) -> Option<String> {
    if pressure.lock_waiters > 0 {
        return Some(format!(
            "{} sessions are waiting for locks on the table",
            pressure.lock_waiters
        ));
    }
    if pressure.lag_bytes > limits.lag_bytes {
        return Some(format!(
            "a standby has {} of WAL to replay (limit: {})",
            Size(pressure.lag_bytes),
            Size(limits.lag_bytes)
        ));
    }
    // Without a lag in bytes, a high replay age only means that nothing was written.
    if pressure.lag_bytes > 0 && pressure.lag_ms > limits.lag_ms {
        return Some(format!(
            "a standby is {} ms behind (limit: {} ms)",
            pressure.lag_ms, limits.lag_ms
        ));
    }
    if pressure.slot_lag_bytes > limits.lag_bytes.saturating_mul(4) {
        return Some(format!(
            "a logical slot is {} behind (limit: {})",
            Size(pressure.slot_lag_bytes),
            Size(limits.lag_bytes.saturating_mul(4))
        ));
    }
    if pressure.archive_queue > ARCHIVE_QUEUE_MOST {
        return Some(format!(
            "{} WAL files are waiting to be archived",
            pressure.archive_queue
        ));
    }
    let room = ROOM_LEAST.min(pressure.volume_bytes / 10);
    if let Some(free) = pressure.free_bytes.filter(|free| *free < room) {
        return Some(format!(
            "only {} MB of disk space is free on the server (required: {} MB); free up space",
            free >> 20,
            room >> 20
        ));
    }
    if pressure.dead_rows > DEAD_ROWS_LEAST.max(pressure.live_rows / 100 * DEAD_PER_100_LIVE) {
        return Some(format!(
            "the table has {} dead rows and {} live rows: autovacuum is not keeping up, or an old \
             transaction or replication slot blocks it",
            pressure.dead_rows, pressure.live_rows
        ));
    }
    if pressure.vacuum {
        return Some("autovacuum is running on the table".to_owned());
    }
    (pressure.commit_ms > limits.lag_ms).then(|| {
        format!(
            "the last commit waited {} ms for synchronous standbys (limit: {} ms)",
            pressure.commit_ms, limits.lag_ms
        )
    })
}

/// Returns the size of the next batch, given that the last one updated `rows` rows in `update_ms`. The size moves
/// toward the target duration, and at most doubles.
///
/// `trip_ms` is the duration of a single-row statement. On a busy machine this overhead dominates, and a smaller batch
/// would not reduce it, so it is discounted. The discount never grows a batch beyond the initial size, because a slow
/// disk also makes both durations long.
#[must_use]
pub fn next_batch(rows: u64, update_ms: u64, trip_ms: u64, limits: &RolloutLimits) -> u64 {
    let aimed = limits.batch_ms.max(1);
    let within = |took_ms: u64| rows.saturating_mul(aimed) / took_ms.max(1);
    let without_trip = within(update_ms.saturating_sub(trip_ms));
    within(update_ms)
        .max(without_trip.min(rows.max(BATCH_FIRST)))
        .min(rows.saturating_mul(2))
        .max(rows / 4)
        .clamp(BATCH_SMALLEST, BATCH_LARGEST)
}
