//! The archive without a server and without a cluster: asked as `pgctl-wal` asks it, over directories.

mod kills;
mod questions;
mod rejected;
mod server;
