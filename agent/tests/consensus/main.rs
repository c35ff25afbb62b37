//! Tests Raft with several agents in one process, over loopback.

mod cluster;
mod disk;
mod membership;
mod peer_fuzz;
mod peer_port;
mod support;
mod versions;
