//! The error of starting Raft, at the agent's start or after a change of its timing.

use super::identity::IdentityError;

/// The reason why consensus did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("invalid Raft timing: {0}; choose another timing profile")]
    Timing(#[from] openraft::ConfigError),
    #[error("could not start Raft: {0}; restart the agent, and if the error persists, {RECOVERY}", RECOVERY = super::store::RECOVERY)]
    Raft(Box<dyn std::error::Error + Send + Sync>),
}
