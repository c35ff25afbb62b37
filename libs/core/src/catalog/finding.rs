//! The findings of `pgctl doctor`. Their queries compute the hints. The primary's agent runs the checks of the entries
//! that have a summary too, so those are also problems of the cluster.

use super::Remedy::{Command, Manual};

entries! {
    /// Archiving has failed, and WAL has waited for 10 s. `status` shows it as `wal-is-archived` or `archiving-late`.
    ARCHIVER = "archiver", [Manual];
    /// `autovacuum` or `track_counts` is off.
    AUTOVACUUM_OFF = "autovacuum-off", [Command], "runs without autovacuum";
    /// A role or a database has a `synchronous_commit` that waits for no standby.
    COMMITS_NOT_REPLICATED = "commits-not-replicated", [Command];
    /// The condition of [`connections-nearly-used`](#connections-nearly-used).
    CONNECTIONS = "connections", [Manual];
    /// A table has over 100,000 dead rows, and they exceed a quarter of its live rows.
    DEAD_ROWS = "dead-rows", [Command];
    /// A file with saved firewall rules could not be read, so it is not checked.
    FIREWALL_UNREADABLE = "firewall-unreadable", [Manual];
    /// An index is invalid, and is not being built.
    INVALID_INDEX = "invalid-index", [Command];
    /// A transaction has been open for an hour, or idle for 10 minutes.
    OLD_TRANSACTION = "old-transaction", [Command], "has an old transaction";
    /// The new database of a [restore with `--clean`](restore.md#replace-a-database) has no session.
    PARTIAL_RESTORE = "partial-restore", [Command];
    /// A prepared transaction is over 10 minutes old.
    PREPARED = "prepared", [Command], "has an old prepared transaction";
    /// The data directory is a [restored copy](restore.md#what-a-copy-does-not-run), in which a subscription or scheduled jobs are turned off.
    RESTORED_COPY = "restored-copy", [Command], "has subscriptions or jobs turned off";
    /// The saved firewall rules contain pgctl's nftables tables.
    SAVED_FIREWALL = "saved-firewall", [Manual];
    /// A sequence has used 80% of its range.
    SEQUENCE_END = "sequence-end", [Command];
    /// The consumer of a logical slot can [receive commits that a failover discards](failover.md#exposed-slots).
    SLOT_EXPOSED = "slot-exposed", [Manual];
    /// The consumer of a physical slot is disconnected, and its slot is still on an earlier timeline.
    SLOT_LEFT_BEHIND = "slot-left-behind", [Command, Manual];
    /// A physical slot has no consumer.
    SLOT_UNUSED = "slot-unused", [Command];
    /// An inactive slot retains over 1 GiB of WAL.
    SLOT_WAL = "slot-wal", [Command], "has an inactive replication slot that retains much WAL";
    /// A slot holds back vacuum by over 10 million transactions.
    SLOT_XMIN = "slot-xmin", [Command], "has a replication slot that holds back vacuum";
    /// Replay has canceled queries on this standby since its statistics were reset.
    STANDBY_CONFLICTS = "standby-conflicts", [Manual];
    /// `pg_receivewal` or Barman [lacks a history file](external-backup-tools.md).
    STREAMED_ARCHIVE = "streamed-archive", [Manual];
    /// A table was last frozen over twice `autovacuum_freeze_max_age` ago.
    TABLE_WRAPAROUND = "table-wraparound", [Command];
    /// The WAL summarizer is failing.
    WAL_SUMMARIZER = "wal-summarizer", [Command], "has a failing WAL summarizer";
    /// The condition of [`wraparound-is-distant`](#wraparound-is-distant).
    WRAPAROUND = "wraparound", [Command];
}
