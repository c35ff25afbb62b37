//! Sends a request, such as a cutover, to a running major upgrade, and polls the upgrade's phase until it shows success
//! or failure.
//!
//! In an `UpgradeState`, `order` is the pending request, and `note` explains a wait or why the last request failed.
//! `replace` is set for `--replace`: at the finish, the agents then move to the new cluster, which has no upgrade.

use super::{Client, POLL_INTERVAL, call_upgrade};
use crate::failure::Failure;
use crate::output::escape_control;
use crate::session::{Intent, Session};
use agent_core::cluster::{UpgradePhase, UpgradeRequest};
use proto::upgrade::{DirectRequest, Status, StatusRequest, UpgradeState};
use std::time::{Duration, Instant};

/// How long a phase may last before a notice is printed.
const WAIT_NOTICE_INTERVAL: Duration = Duration::from_secs(20);
/// The number of polls to wait for the reason why a request was not executed.
const REASON_POLLS: u32 = 15;
/// How long the agents may be unavailable after they have accepted a request.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// The state in which a request has succeeded.
#[derive(Clone, Copy)]
pub(super) enum Goal {
    Phase {
        reached: UpgradePhase,
        /// The phases to which a failed request returns.
        reverted: &'static [UpgradePhase],
    },
    /// The upgrade no longer exists. Such a request cannot be reverted: an agent that shows a phase is only lagging.
    Removed,
}

impl Goal {
    fn is_reached(self, upgrade: &UpgradeState) -> bool {
        matches!(self, Goal::Phase { reached, .. } if UpgradePhase::from_name(&upgrade.phase) == Some(reached))
    }

    /// Returns whether the upgrade is in an earlier phase, although no action (`order`) is pending.
    fn has_failed(self, upgrade: &UpgradeState) -> bool {
        match self {
            Goal::Phase { reverted, .. } => {
                UpgradePhase::from_name(&upgrade.phase).is_some_and(|phase| reverted.contains(&phase))
                    && upgrade.order.is_empty()
            }
            Goal::Removed => false,
        }
    }
}

/// Sends `request`, and waits until the upgrade has reached `goal`.
pub(super) async fn execute(
    session: &Session,
    request: DirectRequest,
    goal: Goal,
) -> Result<UpgradeState, Failure> {
    let mut status = send(session, &request).await?;
    let mut notices = Notices::new();
    let mut last_state: Option<UpgradeState> = None;
    let mut reason_polls_left = REASON_POLLS;
    while let Some(upgrade) = status.upgrade {
        notices.mention_long_phase(&upgrade.phase);
        if goal.has_failed(&upgrade) {
            // The reason is recorded shortly after the request is cleared, so wait for it briefly.
            if !upgrade.note.is_empty() || reason_polls_left == 0 {
                return Err(not_executed(&upgrade));
            }
            reason_polls_left -= 1;
        } else {
            notices.print_new_note(&upgrade);
        }
        if goal.is_reached(&upgrade) {
            // Agents that are moving cannot all report the result.
            if !are_agents_moving(&upgrade) {
                session.wait_until_visible().await;
            }
            return Ok(upgrade);
        }
        last_state = Some(upgrade);
        tokio::time::sleep(POLL_INTERVAL).await;
        status = status_with_retries(session).await?;
    }
    result_without_upgrade(session, &request, goal, last_state).await
}

fn are_agents_moving(upgrade: &UpgradeState) -> bool {
    upgrade.replace && UpgradePhase::from_name(&upgrade.phase) == Some(UpgradePhase::Finished)
}

/// Returns the result of `request` once an agent reports no upgrade. `last_state` is the last one that was reported.
async fn result_without_upgrade(
    session: &Session,
    request: &DirectRequest,
    goal: Goal,
    last_state: Option<UpgradeState>,
) -> Result<UpgradeState, Failure> {
    // During a finish with `--replace`, only an agent that has already moved to the new cluster reports no upgrade.
    if let Some(finishing) =
        last_state.filter(|it| it.replace && request.order == UpgradeRequest::Finish.name())
    {
        return Ok(UpgradeState {
            phase: "finished".to_owned(),
            phase_enum: proto::upgrade::Phase::Finished.into(),
            ..finishing
        });
    }
    match goal {
        Goal::Phase { .. } => Err(unconfirmed_result("the agent reports no upgrade in progress")),
        Goal::Removed => {
            session.wait_until_visible().await;
            Ok(UpgradeState::default())
        }
    }
}

async fn send(session: &Session, request: &DirectRequest) -> Result<Status, Failure> {
    let rpc = async |mut client: Client| client.direct(request.clone()).await;
    match call_upgrade(session, Intent::Write, rpc).await {
        // The request ID makes a second attempt safe.
        Err(unknown @ Failure::Unknown { .. }) => {
            call_upgrade(session, Intent::Write, rpc).await.or(Err(unknown))
        }
        answer => answer,
    }
}

/// Keeps the user informed while a request is executed.
struct Notices {
    phase: String,
    /// When `phase` began or was last mentioned.
    mentioned_at: Instant,
    last_note: String,
}

impl Notices {
    fn new() -> Notices {
        Notices {
            phase: String::new(),
            mentioned_at: Instant::now(),
            last_note: String::new(),
        }
    }

    fn mention_long_phase(&mut self, phase: &str) {
        if self.phase != phase {
            self.phase = phase.to_owned();
            self.mentioned_at = Instant::now();
        } else if self.mentioned_at.elapsed() > WAIT_NOTICE_INTERVAL {
            self.mentioned_at = Instant::now();
            eprintln!(
                "still {}: see `pgctl explain` for the reason; the operation continues if you interrupt this command",
                escape_control(phase)
            );
        }
    }

    fn print_new_note(&mut self, upgrade: &UpgradeState) {
        if upgrade.note != self.last_note && !upgrade.note.is_empty() {
            eprintln!(
                "{}: {}",
                escape_control(&upgrade.phase),
                escape_control(&upgrade.note)
            );
            self.last_note.clone_from(&upgrade.note);
        }
    }
}

/// Returns the status after a request was accepted, retrying while the agents are unavailable. A failure to read it
/// does not mean that the request failed.
async fn status_with_retries(session: &Session) -> Result<Status, Failure> {
    let rpc = async |mut client: Client| client.get_status(StatusRequest {}).await;
    let begun = Instant::now();
    loop {
        match call_upgrade(session, Intent::Confirm, rpc).await {
            Err(_) if begun.elapsed() < RECONNECT_TIMEOUT => tokio::time::sleep(POLL_INTERVAL).await,
            answer => return answer.map_err(|failure| unconfirmed_result(&failure.message())),
        }
    }
}

/// Returns the failure for a request that was accepted, but whose result is unknown.
fn unconfirmed_result(cause: &str) -> Failure {
    Failure::Unknown {
        message: format!("could not confirm the result of the accepted request: {cause}"),
        hint: "Check \"pgctl upgrade status\" and \"pgctl events\".".to_owned(),
    }
}

fn not_executed(upgrade: &UpgradeState) -> Failure {
    let message = match upgrade.note.as_str() {
        "" => "clients were not switched: the agent performing the operation exited",
        why => why,
    };
    Failure::Refused {
        id: "not-carried-out".to_owned(),
        message: message.to_owned(),
        hint: failed_request_hint(upgrade).to_owned(),
    }
}

/// An error without a lag means that replication has stopped, so that repeating the request does not help.
fn failed_request_hint(upgrade: &UpgradeState) -> &'static str {
    match !upgrade.error.is_empty() && upgrade.lag_bytes.is_none() {
        true => "Replication between the clusters has stopped: see `pgctl upgrade status`. No data was lost.",
        false => "Fix the cause, then run the command again. No data was lost.",
    }
}
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_earlier_phase_means_failure_only_without_a_pending_request() {
        let state = |phase: &str, order: &str| UpgradeState {
            phase: phase.to_owned(),
            order: order.to_owned(),
            ..UpgradeState::default()
        };
        let cutover = Goal::Phase {
            reached: UpgradePhase::Switched,
            reverted: &[UpgradePhase::Following],
        };
        assert!(!cutover.has_failed(&state("following", "cutover")));
        assert!(cutover.has_failed(&state("following", "")));
        assert!(cutover.is_reached(&state("switched", "")));
        let lagging = state("switched", "");
        assert!(!Goal::Removed.is_reached(&lagging) && !Goal::Removed.has_failed(&lagging));
    }
}
