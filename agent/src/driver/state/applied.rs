//! How much of the cluster state has taken effect on the local server.

use agent_core::view::Progress;
use agent_postgres::Credentials;

/// The parts of the cluster state that the server has been given.
#[derive(Default)]
pub struct AppliedState {
    /// How much of the Raft log has taken effect on the server.
    pub progress: Progress,
    credentials: Option<Credentials>,
}

impl AppliedState {
    /// Records that the log up to `index` has taken effect. Returns whether the index changed.
    pub fn advance_to(&mut self, index: u64) -> bool {
        std::mem::replace(&mut self.progress.effective, index) != index
    }

    /// Records the passwords that were applied to the server.
    pub fn record_credentials(&mut self, credentials: Credentials) {
        self.credentials = Some(credentials);
    }

    /// Returns whether the server is known to have passwords other than `wanted`.
    pub fn has_other_credentials_than(&self, wanted: &Credentials) -> bool {
        self.credentials.as_ref().is_some_and(|applied| applied != wanted)
    }
}
