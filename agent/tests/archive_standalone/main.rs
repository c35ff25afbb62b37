//! Tests the archive without a server or a cluster. Requests are sent as `pgctl-wal` sends them, and the repositories
//! are directories.

mod kills;
mod rejected;
mod requests;
mod server;
