//! The messages of a comparison between the primary and a *replica*, which is a live standby or a backup that a restore
//! drill has restored. The replica sends a `Request`. The primary answers with a stream of `Reading`s, which the
//! replica repeats on its own data.
//!
//! *P* is the WAL position up to which the replica must have replayed. The *pin* is the primary's open transaction that
//! keeps the row versions of its snapshots from being removed.

use super::snapshot::Snapshot;
use super::tables::{Blocks, Digest, Relation, Table};
use agent_core::cluster::TablePosition;
use pg_formats::{Lsn, TimelineId};
use serde::{Deserialize, Serialize};
use std::time::Duration;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Purpose {
    /// Read several databases, and complete the WAL segment so that it is archived.
    Drill,
    /// Read one database, and keep its snapshot until the caller leaves.
    Standby,
    /// Read only the sequences of one database, without a snapshot.
    Sequences,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Request {
    pub purpose: Purpose,
    /// Where the previous comparison has stopped.
    pub from: TablePosition,
    /// How long tables may be read.
    pub budget: Duration,
}

/// The position P, and the transaction that is open there.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Position {
    pub timeline: TimelineId,
    pub lsn: Lsn,
    /// A position after the record at which a recovery to `lsn` stops.
    pub end: Lsn,
    /// The pin's transaction ID.
    pub pin: u32,
}

/// What the primary has read. Sequences and ranges belong to the preceding database.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Reading {
    /// Precedes the first database.
    Position(Position),
    Database {
        oid: u32,
        name: String,
        snapshot: Snapshot,
        pin: u32,
    },
    /// The logged value of a sequence before P and, for a drill, after it.
    Sequence {
        relation: Relation,
        before: i128,
        after: Option<i128>,
        /// The value last returned at the time of `before`. Absent from agents of 0.4.0.
        #[serde(default)]
        last_value: Option<i128>,
    },
    Range {
        table: Table,
        blocks: Blocks,
        digest: Digest,
        /// Whether DDL since the snapshot may have changed how the values are printed.
        names_changed: bool,
    },
    NotCompared {
        at: TablePosition,
        text: String,
    },
    /// The last message. `next` is `None` at the end of the last database.
    Finished {
        next: Option<TablePosition>,
    },
}
