//! The in-memory state of a reinitialization, which replaces a standby's data directory with a new copy. It supplements
//! the request that is replicated through Raft.

use agent_core::ids::Epoch;
use agent_core::time::MonoTime;
use std::time::Duration;

/// How long a failed check is reused by automatic retries, because the check measures every file.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

/// An operator's request.
#[derive(Debug, Clone, Copy)]
pub struct ReinitRequest {
    /// The epoch (the numbered period of one primary) in which the request was made. `delete_old_data` applies only
    /// while it is the current one.
    pub epoch: Epoch,
    pub delete_old_data: bool,
}

/// A pending request and the last obstacle.
#[derive(Default)]
pub struct ReinitState {
    /// A request that is kept only in memory, because the protocol version that all agents understand was too old to
    /// replicate it.
    pub request: Option<ReinitRequest>,
    /// The time and error message of the last failed check that a new copy is possible.
    blocked: Option<(MonoTime, String)>,
}

impl ReinitState {
    /// Records a failed check.
    pub fn record_blocker(&mut self, now: MonoTime, message: String) {
        self.blocked = Some((now, message));
    }

    /// Returns the message of a recent failed check, unless an operator's request calls for a new check.
    pub fn recent_blocker(&self, now: MonoTime) -> Option<&str> {
        let (at, message) = self.blocked.as_ref()?;
        (self.request.is_none() && now.since(*at) < RECHECK_INTERVAL).then_some(message)
    }
}
