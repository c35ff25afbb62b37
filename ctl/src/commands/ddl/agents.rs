//! Helpers for calling the agents' rollout service.

use crate::cli::Globals;
use crate::failure::Failure;
use crate::session::{Intent, NO_TIMEOUT, Session};
use proto::rollout::rollout_client::RolloutClient;
use proto::rollout::{Status, StatusRequest};
use std::time::Duration;
use tonic::Response;
use tonic::transport::Channel;

/// The maximum response size. The largest response is a database's schema dump.
const ANSWER_MAX: usize = 64 << 20;

/// A client for one agent's rollout service.
pub type Client = RolloutClient<Channel>;

/// Tries each agent in turn until one responds.
pub async fn ask<T>(
    session: &Session,
    intent: Intent,
    ask: impl AsyncFn(Client) -> Result<Response<T>, tonic::Status>,
) -> Result<T, Failure> {
    let over = async |channel: Channel| ask(Client::new(channel).max_decoding_message_size(ANSWER_MAX)).await;
    session.call_over(intent, over).await
}

/// A session for requests whose duration grows with the database: schema dumps, traces and repairs.
pub fn patient(globals: &Globals) -> Result<Session, Failure> {
    Ok(globals.session()?.at_least(NO_TIMEOUT))
}

/// Returns the rollout's status. It prefers the executing agent, which alone has the live progress.
pub async fn status(session: &Session) -> Result<Status, Failure> {
    let status = ask(session, Intent::Read, async |mut client| {
        client.get_status(StatusRequest {}).await
    })
    .await?;
    let at_work = status
        .rollout
        .as_ref()
        .is_some_and(|rollout| matches!(rollout.phase.as_str(), "running" | "aborting"));
    if status.live.is_none() && at_work && !status.executor.is_empty() {
        let executor = session.only_with(status.executor.clone(), Duration::from_secs(1));
        let closer = ask(&executor, Intent::Read, async |mut client| {
            client.get_status(StatusRequest {}).await
        });
        if let Ok(closer) = closer.await {
            return Ok(closer);
        }
    }
    Ok(status)
}
