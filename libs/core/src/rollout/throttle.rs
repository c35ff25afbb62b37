//! Throttles backfills (updates of existing rows in batches), so that they do not affect the application or
//! replication.

use crate::cluster::RolloutLimits;
use units::Size;

/// The measurements that decide whether a backfill must pause.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServerLoad {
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
    /// The table's live rows and unvacuumed dead rows; 0 if autovacuum does not process the table.
    pub live_rows: u64,
    pub dead_rows: u64,
    /// The free space and size of the data volume or the WAL volume, whichever has less free space.
    pub free_bytes: Option<u64>,
    pub volume_bytes: u64,
}

/// The size of a backfill's first batch.
pub const INITIAL_BATCH_ROWS: u64 = 500;
const MIN_BATCH_ROWS: u64 = 10;
const MAX_BATCH_ROWS: u64 = 100_000;
const MAX_LOCK_WAIT_MS: u64 = 2_000;
/// The largest timeout that PostgreSQL accepts.
const MAX_TIMEOUT_MS: u64 = i32::MAX as u64;
/// The archive is considered behind when more segments than this are queued.
const MAX_ARCHIVE_QUEUE: u64 = 64;
/// Fewer dead rows than this never pause a backfill, however small the table is.
const MIN_DEAD_ROWS: u64 = 100_000;
/// Autovacuum starts at 20% of the live rows by default. At twice that, the backfill vacuums the table itself.
const MAX_DEAD_ROWS_PERCENT: u64 = 40;
/// A backfill pauses when less than this, or a tenth of the volume if that is smaller, is free.
const MIN_FREE_BYTES: u64 = 10 << 30;

/// Returns why the next batch must wait, or `None` if it can run.
#[must_use]
pub fn throttle_reason(load: &ServerLoad, limits: &RolloutLimits) -> Option<String> {
    if load.lock_waiters > 0 {
        return Some(format!(
            "{} sessions are waiting for locks on the table",
            load.lock_waiters
        ));
    }
    if load.lag_bytes > limits.lag_bytes {
        return Some(format!(
            "a standby has {} of WAL to replay (limit: {})",
            Size(load.lag_bytes),
            Size(limits.lag_bytes)
        ));
    }
    // Without a lag in bytes, a high replay age only means that nothing was written.
    if load.lag_bytes > 0 && load.lag_ms > limits.lag_ms {
        return Some(format!(
            "a standby is {} ms behind (limit: {} ms)",
            load.lag_ms, limits.lag_ms
        ));
    }
    // A logical slot may lag four times as far as a standby.
    if load.slot_lag_bytes > limits.lag_bytes.saturating_mul(4) {
        return Some(format!(
            "a logical slot is {} behind (limit: {})",
            Size(load.slot_lag_bytes),
            Size(limits.lag_bytes.saturating_mul(4))
        ));
    }
    if load.archive_queue > MAX_ARCHIVE_QUEUE {
        return Some(format!(
            "{} WAL files are waiting to be archived",
            load.archive_queue
        ));
    }
    let required_bytes = MIN_FREE_BYTES.min(load.volume_bytes / 10);
    if let Some(free) = load.free_bytes.filter(|free| *free < required_bytes) {
        return Some(format!(
            "only {} MB of disk space is free on the server (required: {} MB); free up space",
            free >> 20,
            required_bytes >> 20
        ));
    }
    (load.commit_ms > limits.lag_ms).then(|| {
        format!(
            "the last commit waited {} ms for synchronous standbys (limit: {} ms)",
            load.commit_ms, limits.lag_ms
        )
    })
}

/// Returns whether the table must be vacuumed before the next batch, so that it can reuse the space of earlier ones.
#[must_use]
pub fn needs_vacuum(load: &ServerLoad) -> bool {
    load.dead_rows > MIN_DEAD_ROWS.max(load.live_rows / 100 * MAX_DEAD_ROWS_PERCENT)
}

/// The timeouts that bound how long a batch holds its row locks, in milliseconds. A batch that exceeds one is rolled
/// back and retried with fewer rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchTimeouts {
    pub lock_ms: u64,
    pub statement_ms: Option<u64>,
}

impl BatchTimeouts {
    /// Returns the timeouts for a batch of `rows` rows. They are relaxed for small batches, so that a backfill always
    /// makes progress.
    #[must_use]
    pub fn for_batch(rows: u64, limits: &RolloutLimits) -> BatchTimeouts {
        let target_ms = limits.batch_ms.clamp(1, MAX_TIMEOUT_MS / 3);
        BatchTimeouts {
            // A batch of one row holds no other row's lock while it waits.
            lock_ms: if rows <= 1 {
                MAX_LOCK_WAIT_MS
            } else {
                target_ms.min(MAX_LOCK_WAIT_MS)
            },
            // The previous batch does not predict this one if, for example, the filter rejected all of its rows.
            statement_ms: (rows > INITIAL_BATCH_ROWS).then_some(target_ms * 3),
        }
    }
}

/// Returns the size of the next batch, given that the last one updated `rows` rows in `update_ms`. The size moves
/// toward the target duration, and at most doubles.
///
/// `overhead_ms` is the duration of a single-row statement. On a busy machine this overhead dominates, and a smaller
/// batch would not reduce it, so it is discounted. The discount never grows a batch beyond the initial size, because a
/// slow disk also makes both durations long.
#[must_use]
pub fn next_batch_size(rows: u64, update_ms: u64, overhead_ms: u64, limits: &RolloutLimits) -> u64 {
    let target_ms = limits.batch_ms.max(1);
    let rows_for_target = |took_ms: u64| rows.saturating_mul(target_ms) / took_ms.max(1);
    let rows_without_overhead = rows_for_target(update_ms.saturating_sub(overhead_ms));
    rows_for_target(update_ms)
        // Discounting the overhead may keep the current size, or restore the initial one, but not exceed both.
        .max(rows_without_overhead.min(rows.max(INITIAL_BATCH_ROWS)))
        // From one batch to the next, at most double the size, and keep at least a quarter of it.
        .min(rows.saturating_mul(2))
        .max(rows / 4)
        .clamp(MIN_BATCH_ROWS, MAX_BATCH_ROWS)
}
