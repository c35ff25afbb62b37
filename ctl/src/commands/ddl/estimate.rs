//! Estimates the duration and WAL volume of one step of a schema change, from table sizes and conservative disk
//! throughput.

use ddl::model::display_name;
use ddl::plan::{Class, Step};
use proto::rollout::{SchemaReply, Traced};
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
    let mut estimate = estimate_rewrites_and_scans(step, traced, schema);
    if !step.may_wait_for_locks {
        estimate.stops_others_seconds = estimate.seconds;
    }
    // Index builds and backfills take no blocking lock, so their table is not among the rewrites and scans.
    match &step.class {
        Class::CreateIndex { table, .. } | Class::Reindex { relation: table } => {
            estimate.set_index_build(Size::of_table(table, schema));
        }
        Class::Backfill { table, .. } => {
            let table = table.strip_prefix("ONLY ").unwrap_or(table);
            estimate.set_backfill(Size::of_table(table, schema));
        }
        _ => {}
    }
    let is_throttled = matches!(step.class, Class::Backfill { .. });
    if !is_throttled {
        estimate.replica_lag_seconds = estimate.wal_bytes / REPLAY_RATE;
    }
    estimate.standbys = standby_impact(step, &schema.standby_delay);
    estimate.irreversible =
        step.undo.is_empty() && !matches!(step.class, Class::CreateIndex { .. } | Class::NonTransactional);
    estimate
}

fn estimate_rewrites_and_scans(step: &Step, traced: Option<&Traced>, schema: &SchemaReply) -> StepEstimate {
    // `not_traced` holds the reason why the trial run skipped the step, and is empty if the step ran.
    let (rewrites, scans) = match traced.filter(|trace| trace.not_traced.is_empty()) {
        Some(trace) => (&trace.rewrites, &trace.scans),
        None => (&step.rewrites, &step.scans),
    };
    let mut only_scans = scans.clone();
    only_scans.retain(|name| !rewrites.contains(name));
    let rewritten = Size::of_tables(rewrites, schema);
    let scanned = Size::of_tables(&only_scans, schema);
    let written_bytes = rewritten.bytes + rewritten.index_bytes;
    StepEstimate {
        bytes: written_bytes + scanned.bytes,
        rows: rewritten.rows + scanned.rows,
        seconds: written_bytes / REWRITE_RATE + scanned.bytes / SCAN_RATE,
        wal_bytes: written_bytes,
        ..StepEstimate::default()
    }
}

impl StepEstimate {
    fn set_index_build(&mut self, table: Size) {
        // The table is scanned twice, and the index is assumed to be a third of its size.
        let index_bytes = table.bytes / 3;
        self.bytes = table.bytes;
        self.rows = table.rows;
        self.seconds = 2 * table.bytes / SCAN_RATE + index_bytes / INDEX_RATE;
        self.wal_bytes = index_bytes;
    }

    fn set_backfill(&mut self, table: Size) {
        self.bytes = table.bytes;
        self.rows = table.rows;
        self.seconds = table.rows / BACKFILL_RATE;
        self.wal_bytes = table.rows * BACKFILL_WAL;
    }
}

/// The size of one or more tables. An unknown table counts as empty.
#[derive(Clone, Copy, Default)]
struct Size {
    bytes: u64,
    index_bytes: u64,
    rows: u64,
}

impl Size {
    fn of_table(name: &str, schema: &SchemaReply) -> Size {
        let facts = schema
            .tables
            .iter()
            .find(|facts| facts.table == display_name(name));
        facts.map_or_else(Size::default, |facts| Size {
            bytes: facts.bytes,
            index_bytes: facts.index_bytes,
            rows: facts.rows,
        })
    }

    fn of_tables(names: &[String], schema: &SchemaReply) -> Size {
        let mut total = Size::default();
        for name in names {
            let table = Size::of_table(name, schema);
            total.bytes += table.bytes;
            total.index_bytes += table.index_bytes;
            total.rows += table.rows;
        }
        total
    }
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
