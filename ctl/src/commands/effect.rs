//! Confirms that a committed change has taken effect on each node.
//!
//! A command passes [`confirm`] a function that judges one member. The result is the same for every command:
//!
//! * A node that is down, or that cannot act until an operator does, gets a warning. The change is stored, and the node
//!   applies it later.
//! * A step that can legitimately take long, such as a server's start, is waited for briefly and then gets a warning.
//! * A running node that does not confirm the change in time makes the outcome unknown (exit code 3).

use crate::failure::Failure;
use crate::member_fields::MemberFields;
use crate::output::escape_control;
use crate::session::{Client, Intent, Session};
use crate::wall_time::format_duration;
use agent_core::cluster::MemberKind;
use agent_core::view::MemberState;
use proto::control::{Cluster, GetClusterRequest, Member};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(20);
/// How long an [`Effect::InProgress`] is waited for.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A node whose last report is older is not waited for.
const MAX_REPORT_AGE_MS: u64 = 2_000;

/// The state of a change on one node. Each text follows the node's name.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Observed,
    /// The node should confirm the change shortly.
    Pending(String),
    /// The node is working on the change, which may take long.
    InProgress(String),
    /// The change takes effect at a later event, which the text names.
    Deferred(String),
}

/// The input for judging one member.
#[derive(Clone, Copy)]
pub(super) struct Evidence<'a> {
    pub cluster: &'a Cluster,
    pub member: &'a Member,
    /// A log index that includes the change.
    index: u64,
}

impl Evidence<'_> {
    /// Judges a change that is in effect once the node's agent has it.
    pub(super) fn agent(self) -> Effect {
        match self.member.applied_index >= self.index {
            true => Effect::Observed,
            false => Effect::Pending("has not received it".to_owned()),
        }
    }

    /// Judges a change that the agent must apply to its server.
    pub(super) fn server(self) -> Effect {
        let member = self.member;
        let has_acted = member.effective_index.unwrap_or(member.applied_index) >= self.index;
        if member.kind() == Some(MemberKind::Witness) {
            self.agent()
        } else if !is_running(member) {
            Effect::Deferred(format!(
                "applies the change when PostgreSQL is running (state: {})",
                member.state
            ))
        } else if has_acted {
            Effect::Observed
        } else {
            Effect::Pending("has not applied it to PostgreSQL".to_owned())
        }
    }

    /// Like [`Evidence::server`], for a change that may affect the synchronous set.
    pub(super) fn replication(self) -> Effect {
        // The responding agent may not have received the change that the primary has begun.
        let is_changing = self.cluster.sync.as_ref().is_some_and(|sync| sync.changing)
            || self.cluster.applied_index < self.member.applied_index;
        match self.server() {
            Effect::Observed if self.member.holder && is_changing => {
                Effect::InProgress("is still changing the synchronous set; see \"pgctl status\"".to_owned())
            }
            effect => effect,
        }
    }
}

/// Returns whether the member's latest report is recent.
pub(super) fn is_reporting(member: &Member) -> bool {
    member.report_age_ms.is_some_and(|age| age <= MAX_REPORT_AGE_MS)
}

/// Returns whether the member's server answers queries.
pub(super) fn is_running(member: &Member) -> bool {
    matches!(
        member.state(),
        Some(MemberState::Running | MemberState::Streaming | MemberState::CatchingUp)
    )
}

/// Waits until `judge` finds no node pending, warns about the deferred ones, and returns the cluster's status.
pub(super) async fn confirm(
    session: &Session,
    judge: impl Fn(Evidence<'_>) -> Effect,
) -> Result<Cluster, Failure> {
    let rpc = async |mut client: Client| client.get_cluster(GetClusterRequest {}).await;
    let (started, mut index) = (Instant::now(), None);
    loop {
        let unconfirmed = match session.call(Intent::Confirm, rpc).await {
            Ok(cluster) => {
                let index = *index.get_or_insert(cluster.applied_index);
                let (pending, deferred) = review(&cluster, index, started.elapsed(), &judge);
                if pending.is_empty() {
                    deferred.iter().for_each(|text| warn(text));
                    return Ok(cluster);
                }
                pending.join("; ")
            }
            Err(Failure::Refused { id, .. }) if id == "access-revoked" => {
                warn("your credential is revoked, so the change could not be checked on the other nodes");
                return Ok(Cluster::default());
            }
            Err(failure) => format!("its effect could not be checked: {}", failure.message()),
        };
        if started.elapsed() >= TIMEOUT {
            return Err(Failure::Unknown {
                message: format!("the change is stored, but {unconfirmed}"),
                hint: "The agents keep trying. Check \"pgctl status\" and \"pgctl explain\".".to_owned(),
            });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub(super) fn warn(text: &str) {
    eprintln!("warning: {}", escape_control(text));
}

/// Describes the nodes on which the change is pending, and those on which it is deferred.
fn review(
    cluster: &Cluster,
    index: u64,
    waited: Duration,
    judge: &impl Fn(Evidence<'_>) -> Effect,
) -> (Vec<String>, Vec<String>) {
    let (mut pending, mut deferred) = (Vec::new(), Vec::new());
    for member in &cluster.members {
        let evidence = Evidence {
            cluster,
            member,
            index,
        };
        let describe = |text: &str| format!("node \"{}\" {text}", member.name);
        match judge(evidence) {
            Effect::Observed => {}
            _ if !is_reporting(member) => deferred.push(describe(&absence(member))),
            Effect::InProgress(text) if waited < PROGRESS_TIMEOUT => pending.push(describe(&text)),
            Effect::InProgress(text) | Effect::Deferred(text) => deferred.push(describe(&text)),
            Effect::Pending(text) if member.trouble.is_empty() => pending.push(describe(&text)),
            Effect::Pending(text) => pending.push(format!("{}: {}", describe(&text), member.trouble)),
        }
    }
    (pending, deferred)
}

fn absence(member: &Member) -> String {
    let duration = member
        .report_age_ms
        .map(|age| format!(" for {}", format_duration(age)));
    format!(
        "has not reported{}; the change takes effect there when it returns",
        duration.unwrap_or_default()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the numbers of pending and deferred nodes for a change at index 10.
    fn counts(state: &str, effective_index: u64, report_age_ms: Option<u64>) -> (usize, usize) {
        let member = Member {
            state: state.to_owned(),
            applied_index: 10,
            effective_index: Some(effective_index),
            report_age_ms,
            ..Member::default()
        };
        let cluster = Cluster {
            members: vec![member],
            ..Cluster::default()
        };
        let (pending, deferred) = review(&cluster, 10, Duration::ZERO, &|node| node.server());
        (pending.len(), deferred.len())
    }

    #[test]
    fn only_a_running_node_is_waited_for() {
        assert_eq!(counts("streaming", 10, Some(100)), (0, 0));
        assert_eq!(counts("streaming", 9, Some(100)), (1, 0));
        assert_eq!(counts("streaming", 9, Some(5_000)), (0, 1));
        assert_eq!(counts("unknown", 0, None), (0, 1));
        assert_eq!(counts("down", 10, Some(100)), (0, 1));
    }

    #[test]
    fn a_slow_step_is_waited_for_and_then_reported() {
        let member = Member {
            report_age_ms: Some(100),
            ..Member::default()
        };
        let cluster = Cluster {
            members: vec![member],
            ..Cluster::default()
        };
        let counts = |waited| {
            let (pending, deferred) = review(&cluster, 0, waited, &|_| Effect::InProgress(String::new()));
            (pending.len(), deferred.len())
        };
        assert_eq!(counts(Duration::ZERO), (1, 0));
        assert_eq!(counts(PROGRESS_TIMEOUT), (0, 1));
    }
}
