//! Gets a change committed from any node, by forwarding it to the Raft leader and retrying.
//!
//! What follows a failed attempt depends on whether it may have taken effect:
//!
//! | `ProposalFailure`     | Effect  | Retried                           |
//! |-----------------------|---------|-----------------------------------|
//! | `NotLeader`           | none    | yes                               |
//! | `Unknown`             | unknown | only if the change is idempotent  |
//! | `Rejected`, `Stopped` | none    | no                                |

use super::change::Change;
use super::channels::CallError;
use super::node::{Node, ProposalFailure};
use super::rpc::{address_of, apply_as_leader};
use super::wire;
use agent_core::cluster::{Applied, Command};
use agent_core::ids::NodeId;
use agent_ports::ProposeError;
use proto::peer;
use proto::peer::forward_reply::Outcome;
use std::time::Duration;
use tokio::time::Instant;

/// How long to wait for one node before trying the next.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// With less time left, no retry is made. It could only time out, which would turn a definite failure into an unknown
/// outcome.
const MIN_ATTEMPT_TIME: Duration = Duration::from_millis(100);
/// How long a reply is delayed for the local state to include the change.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
const CATCH_UP_POLL: Duration = Duration::from_millis(2);
/// The delay between attempts to reach the Raft leader.
const RETRY_DELAY: Duration = Duration::from_millis(20);

impl Node {
    /// Applies `change` on the Raft leader, retrying for `timeout`. After an attempt with an unknown outcome, only
    /// an idempotent change is sent again.
    pub(super) async fn submit_to_leader(
        &self,
        change: Change,
        timeout: Duration,
    ) -> Result<Applied, ProposeError> {
        let until = Instant::now() + timeout;
        let mut failures = Failures::default();
        let mut has_attempted = false;
        let mut guesses = self.leader_guesses(&change).into_iter().cycle();
        loop {
            let remaining = until.saturating_duration_since(Instant::now());
            if remaining.is_zero() || (has_attempted && remaining < MIN_ATTEMPT_TIME) {
                return Err(failures.into_error(timeout));
            }
            // The first attempt goes to the known leader, and retries to the guesses, if there are any.
            let guess = guesses.next().filter(|_| has_attempted);
            has_attempted = true;
            let target = guess.or(self.raft_leader());
            // Without another node to ask, try to apply the change locally, which fails unless this node leads.
            let outcome = match target {
                Some(leader) if leader != self.id() => {
                    self.forward(leader, &change, forward_timeout(&change, remaining))
                        .await
                }
                _ => apply_as_leader(self, change.clone(), remaining).await,
            };
            match outcome {
                Ok(applied) => return Ok(applied),
                Err(failure) => failures.record_if_retried(failure, &change)?,
            }
            tokio::time::sleep(RETRY_DELAY.min(remaining)).await;
        }
    }

    /// Returns the nodes to which retries of `change` go in turn, in place of the known leader.
    ///
    /// A node announces a new address with `AnnounceMember`. Until then the leader cannot reach it, so the node may not
    /// know the leader. Any other change has no guesses.
    fn leader_guesses(&self, change: &Change) -> Vec<NodeId> {
        match change {
            Change::Propose(command) if matches!(**command, Command::AnnounceMember { .. }) => {
                self.view.state().members.keys().copied().collect()
            }
            _ => Vec::new(),
        }
    }

    /// Waits briefly until this node has applied its log up to `index`, so that the caller can see its change locally.
    /// The change is committed either way.
    async fn wait_until_applied(&self, index: u64) {
        let until = Instant::now() + CATCH_UP_TIMEOUT;
        // A node that lags for longer serves its older state, and reports its applied index.
        while self.view.applied_index() < index && Instant::now() < until {
            tokio::time::sleep(CATCH_UP_POLL).await;
        }
    }

    /// Sends `change` to `leader` once. A failure that certainly changed nothing becomes `NotLeader`, so that it is
    /// retried.
    async fn forward(
        &self,
        leader: NodeId,
        change: &Change,
        timeout: Duration,
    ) -> Result<Applied, ProposalFailure> {
        let Some(address) = address_of(self, leader) else {
            return Err(not_leader(format!(
                "the address of the Raft leader, node {leader}, is not known"
            )));
        };
        let identity = &self.identity;
        let request = peer::ForwardRequest {
            route: Some(wire::route(&identity.cluster_id, identity.node_id.0, leader.0)),
            deadline_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
            change: Some(change.to_message()),
        };
        let reply = self
            .channels
            .call(&address, timeout, |mut peer| async move {
                peer.forward(request).await
            })
            .await;
        match reply {
            Ok(reply) => self.read_forward_reply(leader, reply).await,
            Err(error @ (CallError::Unreachable { .. } | CallError::Refused { .. })) => {
                Err(not_leader(error.to_string()))
            }
            Err(error @ (CallError::Timeout { .. } | CallError::Broken { .. })) => {
                Err(unknown_outcome(error))
            }
        }
    }

    /// Decodes the reply of `leader`. After a success, first waits briefly for the local state to include the change.
    async fn read_forward_reply(
        &self,
        leader: NodeId,
        reply: peer::ForwardReply,
    ) -> Result<Applied, ProposalFailure> {
        match reply.outcome {
            Some(Outcome::Applied(json)) => {
                self.wait_until_applied(reply.applied_index).await;
                wire::from_json(&json, "answer").map_err(unknown_outcome)
            }
            Some(Outcome::Rejected(json)) => {
                let rejected = wire::from_json(&json, "refusal").map_err(unknown_outcome)?;
                Err(ProposalFailure::Rejected(rejected))
            }
            Some(Outcome::NotLeader(redirect)) => Err(not_leader(redirect.detail)),
            Some(Outcome::Stopped(detail)) => Err(not_leader(detail)),
            Some(Outcome::Unknown(detail)) => Err(ProposalFailure::Unknown { detail }),
            None => Err(unknown_outcome(format!(
                "unrecognized response from node {leader}"
            ))),
        }
    }
}

/// The details of the latest retried failure of each kind.
#[derive(Default)]
struct Failures {
    not_leader: Option<String>,
    unknown: Option<String>,
}

impl Failures {
    /// Records a failure after which `change` is sent again. Returns any other as the final error.
    fn record_if_retried(&mut self, failure: ProposalFailure, change: &Change) -> Result<(), ProposeError> {
        match failure {
            ProposalFailure::NotLeader { detail, .. } => self.not_leader = Some(detail),
            ProposalFailure::Unknown { detail } if change.is_idempotent() => self.unknown = Some(detail),
            ProposalFailure::Unknown { detail } => return Err(ProposeError::Unknown { detail }),
            ProposalFailure::Rejected(rejected) => return Err(ProposeError::Rejected(rejected)),
            ProposalFailure::Stopped { detail } => return Err(ProposeError::Stopped { detail }),
        }
        Ok(())
    }

    /// Returns the error once the time has run out. If any attempt may have taken effect, the outcome is unknown.
    fn into_error(self, waited: Duration) -> ProposeError {
        match self.unknown {
            Some(detail) => ProposeError::Unknown { detail },
            None => ProposeError::NoLeader {
                waited,
                detail: self
                    .not_leader
                    .unwrap_or_else(|| "no Raft leader is known".to_owned()),
            },
        }
    }
}

/// Returns how much of the `remaining` time one forwarded attempt may take.
fn forward_timeout(change: &Change, remaining: Duration) -> Duration {
    match change {
        // Do not cut a removal short, because the leader would have to start it over.
        Change::RemoveMember { .. } => remaining,
        Change::Propose(_) | Change::AddMember { .. } => remaining.min(ATTEMPT_TIMEOUT),
    }
}

fn not_leader(detail: String) -> ProposalFailure {
    ProposalFailure::NotLeader { leader: None, detail }
}

fn unknown_outcome(cause: impl ToString) -> ProposalFailure {
    ProposalFailure::Unknown {
        detail: cause.to_string(),
    }
}
