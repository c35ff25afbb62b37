//! The contract of the `postgres` room, against real servers of every version found.
//!
//! Set `PGCTL_TEST_PG_BINDIRS` to a colon-separated list of folders with server programs; without it every
//! `/usr/lib/postgresql/*/bin` is used. Each test runs once for each version.
#![allow(clippy::unwrap_used, clippy::print_stdout)]

mod archiving;
mod behind_the_back;
mod bench;
mod configuration;
mod data_directories;
mod ladder;
mod processes;
mod pulses;
mod receipts;
mod rejoin;
mod replication;
mod restarts;
mod resumed_copy;
mod rollouts;
mod stock_behavior;
mod tablespaces;
mod wal_backlog;
