//! Waits until a new node is ready, and says what its agent is waiting for.

use super::setup_error;
use crate::failure::Failure;
use crate::member_fields::MemberFields;
use crate::session::{Client, Intent, Session};
use agent_core::view::MemberState;
use proto::control::{Cluster, ExplainRequest, Gate, Member};
use std::time::{Duration, Instant};

pub(super) const POLL: Duration = Duration::from_millis(250);
/// How long a node may make no progress before setup gives up waiting.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// How often an unchanged reason is printed again, with its current figures.
const REPEAT_INTERVAL: Duration = Duration::from_secs(15);
/// A new agent knows little of the other nodes at first, so its reasons would mislead.
const QUIET_PERIOD: Duration = Duration::from_secs(3);

/// Returns the first blocked check of the agent of node `name`, or why that agent does not answer yet.
async fn obstacle(local: &Session, name: &str) -> Option<Gate> {
    let rpc = async |mut client: Client| client.explain(ExplainRequest {}).await;
    match local.call(Intent::Read, rpc).await {
        Ok(explanation) => {
            let node = explanation.nodes.into_iter().find(|it| it.node == name)?;
            node.gates
                .into_iter()
                .chain(explanation.cluster)
                .find(|it| !it.open)
        }
        Err(failure) => Some(Gate {
            found: failure.message(),
            ..Gate::default()
        }),
    }
}

/// Waits until `is_ready` holds for the status from `session`. `local` reaches the node's own agent. Copying the
/// database has no time limit. A member's `trouble` field is its current error.
pub(super) async fn until_ready(
    session: &Session,
    local: &Session,
    name: &str,
    is_ready: impl Fn(&Cluster, &Member) -> bool,
) -> Result<(), Failure> {
    let (mut last_progress_at, mut last_replayed) = (Instant::now(), None);
    let started = Instant::now();
    let mut printed: Option<(String, Instant)> = None;
    loop {
        let cluster = session.cluster().await.unwrap_or_default();
        let member = cluster.members.iter().find(|member| member.name == name);
        if member.is_some_and(|member| is_ready(&cluster, member)) {
            return Ok(());
        }
        let member = member.cloned().unwrap_or_default();
        let Gate { id, found, next, .. } = obstacle(local, name).await.unwrap_or_default();
        let detail = match (found.as_str(), member.trouble.as_str()) {
            ("", "") if !member.voter => "the node is not a voter yet".to_owned(),
            ("", "") => "PostgreSQL is starting".to_owned(),
            (found, trouble) if found.contains(trouble) => found.to_owned(),
            ("", trouble) => trouble.to_owned(),
            (found, trouble) => format!("{found}; last error: {trouble}"),
        };
        let key = if id.is_empty() { detail.clone() } else { id };
        if started.elapsed() > QUIET_PERIOD
            && printed
                .as_ref()
                .is_none_or(|(last, at)| *last != key || at.elapsed() > REPEAT_INTERVAL)
        {
            eprintln!("{name}: waiting: {}", limits::one_line(&detail));
            printed = Some((key, Instant::now()));
        }
        // Copying the database and catching up count as progress, unless there is an error. So does replaying WAL.
        let is_working = member.trouble.is_empty()
            && matches!(member.state(), Some(MemberState::Busy | MemberState::CatchingUp));
        let replayed = member.replay_lsn.filter(|_| member.voter);
        if is_working || (replayed.is_some() && replayed != last_replayed) {
            (last_replayed, last_progress_at) = (replayed, Instant::now());
        }
        if last_progress_at.elapsed() > STALL_TIMEOUT {
            let hint =
                format!("{next} The agent keeps trying. See \"sudo pgctl logs\", then repeat the command.");
            return Err(setup_error(
                format!("node \"{name}\" is not ready: {detail}"),
                hint.trim_start(),
            ));
        }
        tokio::time::sleep(POLL).await;
    }
}
