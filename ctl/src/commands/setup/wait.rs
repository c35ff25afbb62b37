//! Waits until a new node is ready, and says what its agent is waiting for.
//!
//! The gRPC messages keep their released names. A `Gate` is a check of `pgctl explain`: `open` means that it passed,
//! `found` is the detail and `next` is the hint. A member's `trouble` is its current error.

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

/// Combines the blocked `check`, which may be empty, with the member's current error.
fn describe_wait(check: &Gate, member: &Member) -> String {
    match (check.found.as_str(), member.trouble.as_str()) {
        ("", "") if !member.voter => "the node is not a voter yet".to_owned(),
        ("", "") => "PostgreSQL is starting".to_owned(),
        (found, trouble) if found.contains(trouble) => found.to_owned(),
        ("", trouble) => trouble.to_owned(),
        (found, trouble) => format!("{found}; last error: {trouble}"),
    }
}

/// Prints why the node is not ready, without repeating the same reason at every poll.
struct Notices {
    started: Instant,
    /// The reason that was printed last, and when.
    last: Option<(String, Instant)>,
}

impl Notices {
    fn print_if_due(&mut self, name: &str, check: &Gate, detail: &str) {
        // A check's detail has changing figures, so its ID identifies the reason.
        let reason = if check.id.is_empty() {
            detail
        } else {
            check.id.as_str()
        };
        let is_due = match &self.last {
            Some((last, printed_at)) => last != reason || printed_at.elapsed() > REPEAT_INTERVAL,
            None => true,
        };
        if is_due && self.started.elapsed() > QUIET_PERIOD {
            eprintln!("{name}: waiting: {}", limits::one_line(detail));
            self.last = Some((reason.to_owned(), Instant::now()));
        }
    }
}

/// The last time at which the node made progress.
struct LastProgress {
    at: Instant,
    replay_lsn: Option<String>,
}

impl LastProgress {
    /// Copying the database and catching up count as progress, unless there is an error. So does replaying WAL.
    fn observe(&mut self, member: &Member) {
        let is_working = member.trouble.is_empty()
            && matches!(member.state(), Some(MemberState::Busy | MemberState::CatchingUp));
        let replay_lsn = member.replay_lsn.clone().filter(|_| member.voter);
        let has_replayed = replay_lsn.is_some() && replay_lsn != self.replay_lsn;
        if is_working || has_replayed {
            self.at = Instant::now();
            self.replay_lsn = replay_lsn;
        }
    }
}

/// Waits until `is_ready` holds for the status from `session`. `local` reaches the node's own agent. Copying the
/// database has no time limit.
pub(super) async fn until_ready(
    session: &Session,
    local: &Session,
    name: &str,
    is_ready: impl Fn(&Cluster, &Member) -> bool,
) -> Result<(), Failure> {
    let started = Instant::now();
    let mut last_progress = LastProgress {
        at: started,
        replay_lsn: None,
    };
    let mut notices = Notices { started, last: None };
    loop {
        let cluster = session.cluster().await.unwrap_or_default();
        let member = cluster.members.iter().find(|member| member.name == name);
        if member.is_some_and(|member| is_ready(&cluster, member)) {
            return Ok(());
        }
        let member = member.cloned().unwrap_or_default();
        let check = obstacle(local, name).await.unwrap_or_default();
        let detail = describe_wait(&check, &member);
        notices.print_if_due(name, &check, &detail);
        last_progress.observe(&member);
        if last_progress.at.elapsed() > STALL_TIMEOUT {
            let next = &check.next;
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
