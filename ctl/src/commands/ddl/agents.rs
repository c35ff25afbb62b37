//! Helpers for calling the agents' rollout service, which executes schema changes in resumable steps.

use crate::failure::Failure;
use crate::globals::Globals;
use crate::session::{Intent, NO_TIMEOUT, Session};
use agent_core::cluster::RolloutPhase;
use proto::rollout::rollout_client::RolloutClient;
use proto::rollout::{Status, StatusRequest};
use std::time::Duration;
use tonic::Response;
use tonic::transport::Channel;

/// The maximum response size. The largest response is a database's schema dump.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// A client for one agent's rollout service.
pub type Client = RolloutClient<Channel>;

/// Tries each agent in turn until one responds.
pub async fn call_rollout<T>(
    session: &Session,
    intent: Intent,
    rpc: impl AsyncFn(Client) -> Result<Response<T>, tonic::Status>,
) -> Result<T, Failure> {
    let on_channel = async |channel: Channel| {
        rpc(Client::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)).await
    };
    session.call_with_channel(intent, on_channel).await
}

/// Returns a session for requests whose duration grows with the database: schema dumps, traces (trial runs on an empty
/// copy of the schema) and repairs.
pub fn session_without_timeout(globals: &Globals) -> Result<Session, Failure> {
    Ok(globals.session()?.with_min_timeout(NO_TIMEOUT))
}

/// Returns the rollout's status, preferably from the agent that executes it, because only that agent has the live
/// progress.
pub async fn status(session: &Session) -> Result<Status, Failure> {
    let status = call_rollout(session, Intent::Read, async |mut client| {
        client.get_status(StatusRequest {}).await
    })
    .await?;
    let in_progress = status.rollout.as_ref().is_some_and(|rollout| {
        matches!(
            RolloutPhase::from_name(&rollout.phase),
            Some(RolloutPhase::Running | RolloutPhase::Aborting { .. })
        )
    });
    if status.live.is_none() && in_progress && !status.executor.is_empty() {
        let executor = session.for_endpoint(status.executor.clone(), Duration::from_secs(1));
        let from_executor = call_rollout(&executor, Intent::Read, async |mut client| {
            client.get_status(StatusRequest {}).await
        });
        if let Ok(from_executor) = from_executor.await {
            return Ok(from_executor);
        }
    }
    Ok(status)
}
