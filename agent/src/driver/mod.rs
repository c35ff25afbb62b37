//! The *driver* connects the pure decision functions in `agent_decide` to the real world. Its loops observe, call
//! those functions and execute the result: [`node_loop`] for the local server and, on the Raft leader, [`coordinator`]
//! for the cluster. *Fencing* is killing a primary that may no longer accept writes.
//!
//! Invariants:
//! * The driver makes no decisions. Every operation on a server is an action from `agent_decide`.
//! * One operation runs on the server at a time. Each action holds the operation lock of [`node::Node`], as does
//!   disconnecting a standby from the old primary before a failover. Only fencing bypasses the lock.
//! * The node loop never waits for an action. It keeps observing, explaining and updating its heartbeat.

mod action_task;
mod actions;
mod announce;
mod bootstrap;
pub mod certificate;
mod consumer_slots;
pub mod coordinator;
mod copy;
mod data_state;
mod error;
mod first_commit;
pub mod health_monitor;
mod host_shutdown;
pub mod journal;
mod local_server;
pub mod node;
pub mod node_loop;
pub(crate) mod node_report;
pub mod observer;
mod overview;
pub mod passwords;
pub(crate) mod peers;
mod promote;
pub mod publisher;
pub mod recovery;
mod reinit;
mod reinit_check;
mod replay_conflicts;
mod report_codec;
pub mod reporter;
mod restore;
mod restore_marker;
mod retry_log;
mod rounds;
mod single_flight;
mod standalone_primary;
mod start;
mod state;
mod state_follower;
mod stonith;
mod stop_reason;
pub mod supervision;
mod switchover;
mod timeline_archive;
pub mod upgrade;
pub mod wal_backlog;

pub use announce::announce;
pub use host_shutdown::{prepare_host_shutdown, stop_instance};
pub use state_follower::follow_state;

pub use actions::proposals::record_event;
pub use local_server::DriverServer;
pub use overview::{DriverOverview, Reports};
pub(crate) use restore::resume_wal_supply;
pub use stonith::DriverDevices;

use agent_core::time::MonoTime;
use std::time::{Duration, Instant};

/// The file in the state directory that shows that this agent has run `initdb`.
pub(crate) const INITDB_MARKER: &str = "ran-initdb";

/// The agent's monotonic clock, used for everything except leases.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    /// The instant at which the clock reads zero.
    started: Instant,
    created: Instant,
}

impl Clock {
    #[must_use]
    pub fn start() -> Clock {
        // Start one hour above zero, so that times in the past can be represented immediately.
        Clock {
            started: Instant::now()
                .checked_sub(Duration::from_secs(3_600))
                .unwrap_or_else(Instant::now),
            created: Instant::now(),
        }
    }

    /// Returns the time since the agent started.
    #[must_use]
    pub fn uptime(&self) -> Duration {
        self.created.elapsed()
    }

    /// Returns the current time, with millisecond resolution.
    #[must_use]
    pub fn now(&self) -> MonoTime {
        MonoTime(u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX))
    }
}
