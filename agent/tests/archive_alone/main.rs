//! Tests the archive without a server or a cluster. Requests are sent as `pgctl-wal` sends them, and the repositories
//! are directories.

mod kills;
mod requests;
mod rejected;
mod server;
