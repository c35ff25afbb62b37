//! The progress of a server restart that an operator requested.

use agent_core::ids::RequestId;
use agent_core::view::{PgObservation, Server};

/// The latest stop and start of the server.
#[derive(Default)]
pub struct RestartState {
    /// The PID of the postmaster that this agent started last.
    started_pid: Option<i32>,
    /// Set between the stop and the start of a restart.
    in_progress: bool,
    /// The rolling restart during which the server had to be killed.
    pub killed_for: Option<RequestId>,
}

impl RestartState {
    /// Records that the server is being stopped for a restart.
    pub fn begin(&mut self) {
        self.in_progress = true;
    }

    /// Records a start of the server. Returns whether it completes a restart.
    pub fn record_start(&mut self, postmaster_pid: Option<i32>) -> bool {
        self.started_pid = postmaster_pid;
        std::mem::take(&mut self.in_progress)
    }

    /// Returns whether `pg` shows the server that this agent started last, and that server responds.
    pub fn is_new_server_up(&self, pg: &PgObservation) -> bool {
        let is_up = matches!(pg.server, Server::Standby(_) | Server::Primary(_));
        is_up && pg.postmaster_pid.is_some() && pg.postmaster_pid == self.started_pid
    }
}
