//! Estimates the duration and WAL volume of one step of a schema change, from table sizes and conservative disk
//! throughput.

use ddl::model::display_name;
use ddl::plan::{Class, Step};
use proto::rollout::{SchemaReply, TableFacts, Traced};
use serde::Serialize;

/// Throughput of a sequential scan, in bytes per second.
const SCAN_RATE: u64 = 200 << 20;
/// Throughput of a table rewrite, in bytes per second.
const REWRITE_RATE: u64 = 40 << 20;
/// Throughput of an index build, in bytes per second.
const INDEX_RATE: u64 = 50 << 20;
/// Rows per second that a backfill (a batched update of existing rows) updates.
const BACKFILL_RATE: u64 = 10_000;
/// Bytes of WAL per second that a standby replays.
const REPLAY_RATE: u64 = 50 << 20;
/// Bytes of WAL per updated row, including index entries and occasional full-page images.
const BACKFILL_WAL: u64 = 400;

/// The estimated cost of a step.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct StepEstimate {
    /// The size of the tables that the step scans or rewrites.
    pub bytes: u64,
    pub rows: u64,
    /// The approximate duration.
    pub seconds: u64,
    pub wal_bytes: u64,
    /// The replication lag that the step may cause.
    pub replica_lag_seconds: u64,
    /// How long other sessions are blocked. 0 if they are blocked only briefly.
    pub stops_others_seconds: u64,
    /// A description of other effects on standbys.
    pub standbys: String,
    /// Whether the step cannot be undone.
    pub irreversible: bool,
}

/// Estimates the cost of one step. `traced` is the result of a trial run on an empty copy of the schema, and takes
/// precedence over the static analysis.
pub fn estimate_step(step: &Step, traced: Option<&Traced>, schema: &SchemaReply) -> StepEstimate {
    let table_facts = |name: &str| {
        schema
            .tables
            .iter()
            .find(|table| table.table == display_name(name))
    };
    let sum = |names: &[String], field: fn(&TableFacts) -> u64| {
        names
            .iter()
            .filter_map(|name| table_facts(name))
            .map(field)
            .sum::<u64>()
    };
    // `not_traced` holds the reason why the trial run skipped the step, and is empty if the step ran.
    let (rewrites, scans) = match traced.filter(|trace| trace.not_traced.is_empty()) {
        Some(trace) => (&trace.rewrites, &trace.scans),
        None => (&step.rewrites, &step.scans),
    };
    let mut scans = scans.clone();
    scans.retain(|name| !rewrites.contains(name));
    let mut estimate = StepEstimate {
        irreversible: step.undo.is_empty()
            && !matches!(step.class, Class::CreateIndex { .. } | Class::NonTransactional),
        ..StepEstimate::default()
    };
    let rewritten = sum(rewrites, |table| table.bytes + table.index_bytes);
    let scanned = sum(&scans, |table| table.bytes);
    estimate.bytes = rewritten + scanned;
    estimate.rows = sum(rewrites, |table| table.rows) + sum(&scans, |table| table.rows);
    estimate.wal_bytes = rewritten;
    estimate.seconds = rewritten / REWRITE_RATE + scanned / SCAN_RATE;
    if !step.may_wait_for_locks {
        estimate.stops_others_seconds = estimate.seconds;
    }
    // Index builds and backfills take no blocking lock, so the lists above omit their table. Estimate them separately.
    match &step.class {
        Class::CreateIndex { table, .. } | Class::Reindex { relation: table } => {
            let bytes = table_facts(table).map_or(0, |table| table.bytes);
            estimate.bytes = bytes;
            estimate.rows = table_facts(table).map_or(0, |table| table.rows);
            // The table is scanned twice, and the index is assumed to be a third of its size.
            estimate.seconds = 2 * bytes / SCAN_RATE + bytes / 3 / INDEX_RATE;
            estimate.wal_bytes = bytes / 3;
        }
        Class::Backfill { table, .. } => {
            let table = table.strip_prefix("ONLY ").unwrap_or(table);
            estimate.rows = table_facts(table).map_or(0, |table| table.rows);
            estimate.bytes = table_facts(table).map_or(0, |table| table.bytes);
            estimate.seconds = estimate.rows / BACKFILL_RATE;
            estimate.wal_bytes = estimate.rows * BACKFILL_WAL;
        }
        _ => {}
    }
    let throttled = matches!(step.class, Class::Backfill { .. });
    estimate.replica_lag_seconds = if throttled {
        0
    } else {
        estimate.wal_bytes / REPLAY_RATE
    };
    estimate.standbys = standby_impact(step, &schema.standby_delay);
    estimate
}

fn standby_impact(step: &Step, delay: &str) -> String {
    let has_exclusive_lock = step.locks.iter().any(|(_, mode)| mode == "AccessExclusiveLock");
    if has_exclusive_lock {
        format!(
            "replay waits for queries on the same tables, and cancels them after {delay} (max_standby_streaming_delay)"
        )
    } else if matches!(step.class, Class::Backfill { .. }) {
        "the backfill pauses while a standby lags".to_owned()
    } else {
        String::new()
    }
}
