//! Runs real clusters on one machine, for the demo, the tests and the benchmarks.
//!
//! ```no_run
//! # async fn example() -> anyhow::Result<()> {
//! use std::time::Duration;
//! use lab::{Cluster, Lab, Target, Writer, WriterOptions, verify};
//!
//! let lab = Lab::with_hosts()?; // separate networks; Lab::new() shares loopback
//! let mut cluster = Cluster::builder(&lab, "demo").data_nodes(3).timing("lan-fast").build()?;
//! cluster.start().await?;
//! let first = cluster.wait_all_in_sync(Duration::from_secs(60)).await?;
//!
//! Writer::prepare(cluster.node(&first).pg_address()?).await?;
//! let writer = Writer::start(Target::Hosts(cluster.pg_addresses()), WriterOptions::default());
//! writer.wait_for_acks(100, Duration::from_secs(30)).await?;
//!
//! let cut = cluster.node_mut(&first).power_off()?; // kills the agent and the server
//! let back = writer.wait_for_ack_after(cut, Duration::from_secs(30)).await?;
//! cluster.node_mut(&first).start().await?; // restarts from the same disk
//! let second = cluster.wait_all_in_sync(Duration::from_secs(60)).await?;
//! cluster.isolate(&second)?; // see also: cut, cut_one_way, mute, deafen, isolate_from_peers
//! cluster.heal()?;
//!
//! let history = writer.stop().await;
//! println!("{:?} without a write, resumed on {}", history.longest_gap(cut).length(), back.server);
//! let primary = cluster.wait_for_primary(Duration::from_secs(60)).await?;
//! let verdict = verify(cluster.node(&primary).pg_address()?, &history).await?;
//! assert!(verdict.is_clean() && history.two_writers().is_none(), "{verdict:?}");
//! # Ok(()) }
//! ```
//!
//! Overview:
//!
//! * [`Lab`] owns a temporary directory and either loopback ports or a virtual switch. It cleans up when its last clone
//!   is dropped, and its processes die with this process.
//! * [`Cluster`] and [`Node`] start and power off nodes, send signals, query health endpoints and run `pgctl`. Network
//!   faults need [`Lab::with_hosts`] and root.
//! * [`Host`] is a simulated machine that can run any program, lose power and be frozen.
//! * [`Writer`], [`History`] and [`verify()`] write rows and check that the acknowledged ones survive.
//! * [`Haproxy`] runs the shipped HAProxy configuration, and [`Pgbouncer`] runs a pooler. [`ProxyChain`] combines both for a
//!   major upgrade.
//! * [`wait_until`] polls a condition until a deadline, and reports the last failure.
//!
//! The pgctl binaries come from `PGCTL_BIN_DIR` or the running program's target directory. The PostgreSQL binaries come
//! from `PGCTL_TEST_PG_BINDIRS` or `/usr/lib/postgresql`. All files are created under `PGCTL_LAB_DIR` or the system's
//! temporary directory.

pub mod binaries;
pub mod children;
mod clock;
mod cluster;
mod condition;
mod failovers;
mod haproxy;
mod host;
pub mod http;
mod interrupt;
mod lab;
mod leaks;
pub mod libpq;
mod network;
mod node;
pub mod node_config;
mod os_user;
mod pgbouncer;
mod ports;
mod pressure;
pub mod processes;
mod program;
mod proxies;
pub mod sql;
mod trace;
mod workload;

use std::time::Duration;

pub use clock::Mono;
pub use cluster::Cluster;
pub use cluster::builder::{ClusterBuilder, new_secret, security};
pub use condition::{wait_for_rows, wait_until};
pub use haproxy::{Backend, Haproxy};
pub use host::Host;
pub use interrupt::interrupted;
pub use lab::{CONTROL_GROUPS, Lab};
pub use network::{Network, NetworkEndpoint, Shape, SwitchPort};
pub use node::Node;
pub use os_user::OsUser;
pub use pgbouncer::Pgbouncer;
pub use ports::free_port;
pub use pressure::CpuPressure;
pub use program::Program;
pub use proxies::ProxyChain;
pub use test_support::{forbid_retry, require, skip};
pub use trace::Trace;
pub use workload::{Ack, Gap, History, Target, Verdict, Writer, WriterOptions, verify};

/// The default timeout for operations that are quick on an idle machine. It is generous to tolerate busy machines.
pub const DEADLINE: Duration = Duration::from_secs(60);
