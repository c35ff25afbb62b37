//! Registers the join tokens that `pgctl init` issued on this node while the cluster was unavailable.

use agent_core::cluster::{Command, CredentialChange, UPGRADE_LEVEL};
use agent_core::ids::RequestId;
use agent_core::time::WallTime;
use agent_ports::Consensus;
use std::path::Path;
use std::time::Duration;
use trust::Role;
use trust::join_token::PendingTokens;

const INTERVAL: Duration = Duration::from_secs(5);

/// Runs until it is dropped.
pub(super) async fn register(secret_file: Option<&Path>, consensus: &dyn Consensus) -> ! {
    let Some(file) = secret_file.map(PendingTokens::next_to) else {
        std::future::pending::<!>().await;
    };
    // The error means that the agent is stopping.
    let _ = consensus
        .watch()
        .wait_for(|state| state.level >= UPGRADE_LEVEL)
        .await;
    loop {
        let file = file.clone();
        // The file usually does not exist.
        if let Ok(Ok(tokens)) = tokio::task::spawn_blocking(move || file.read()).await {
            for (name, until_ms) in tokens {
                register_one(consensus, name, WallTime(until_ms)).await;
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn register_one(consensus: &dyn Consensus, name: String, until: WallTime) {
    let state = consensus.state();
    let now = agent_ports::wall_time::stamp();
    if until <= now
        || state.credentials.granted.contains_key(&name)
        || super::revocation::is_revoked_token(&state.credentials, &name)
    {
        return;
    }
    let command = Command::ChangeCredential {
        request: RequestId(format!("register-{name}")),
        name,
        change: CredentialChange::Granted {
            role: Role::Joiner.to_string(),
            until,
        },
        // The issue time, so that a revocation which this agent has not applied yet covers the token.
        at: now.min(WallTime(until.0.saturating_sub(trust::join_token::VALID_FOR_MS))),
    };
    if let Err(error) = consensus.propose(command, INTERVAL).await {
        tracing::debug!(%error, "could not register a join token");
    }
}
