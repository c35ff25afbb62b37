//! Archives WAL, and fetches it from the repositories and other nodes.

pub(super) mod command;
pub(super) mod counters;
pub(super) mod discarded_wal;
pub(super) mod fetch;
pub(super) mod fetch_policy;
pub(super) mod local_wal;
pub(super) mod peers;
pub(super) mod push;
pub(super) mod ready_queue;
pub(super) mod rejected_wal;
pub(super) mod socket;
pub(super) mod stalls;
pub(super) mod timeline_check;
