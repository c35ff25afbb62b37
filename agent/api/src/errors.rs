//! Maps request failures to gRPC statuses. All such conversions are in this module.
//!
//! The message describes the failure. The metadata contains `pgctl-id`, a stable kebab-case error ID for programs, and
//! `pgctl-next-bin`, a hint for the user.

use agent_core::cluster::{Rejected, TargetError};
use agent_ports::ProposeError;
use tonic::{Code, Status};
use units::HumanDuration;

pub(super) use agent_ports::grpc_error::refuse;
#[cfg(test)]
pub(super) use agent_ports::grpc_error::{ID, NEXT};

/// Builds the status for an invalid request.
pub(super) fn invalid(id: &str, message: impl Into<String>, hint: &str) -> Status {
    refuse(Code::InvalidArgument, id, message, hint)
}

/// Builds the status for a request that conflicts with the cluster's state.
pub(super) fn conflict(id: &str, message: impl Into<String>, hint: &str) -> Status {
    refuse(Code::FailedPrecondition, id, message, hint)
}

/// Builds the status for an accepted request whose outcome is unknown.
pub(super) fn unknown_outcome(message: impl Into<String>) -> Status {
    refuse(
        Code::Unknown,
        "outcome-unknown",
        message,
        "Check \"pgctl status\" and \"pgctl events\" first. Retrying with the same request ID is safe.",
    )
}

/// Converts the error of a failed proposal.
#[must_use]
pub fn from_propose_error(error: ProposeError) -> Status {
    match error {
        ProposeError::Rejected(rejected) => from_rejection(rejected),
        ProposeError::NoLeader { waited, detail } => refuse(
            Code::Unavailable,
            "no-raft-leader",
            format!(
                "could not reach a Raft leader within {} ({detail}); nothing was changed",
                HumanDuration(waited)
            ),
            "A majority of the agents must be running and connected. Run \"pgctl status\" on each node.",
        ),
        ProposeError::Unknown { detail } => unknown_outcome(format!(
            "the request was sent to the Raft leader, but no result was received: {detail}"
        )),
        ProposeError::Stopped { detail } => refuse(
            Code::Unavailable,
            "consensus-stopped",
            format!("Raft has stopped on this node: {detail}"),
            "Use another agent. Check the log of this agent and restart it.",
        ),
    }
}

/// Converts the state machine's rejection of a command. `Rejected::Gate` lists the checks that must pass before a
/// promotion. The hints (`next`) of those that failed (are not `open`) are combined.
pub(super) fn from_rejection(rejected: Rejected) -> Status {
    match rejected {
        Rejected::Conflict { id, message } if id == "settings-changed" => refuse(
            Code::Aborted,
            &id,
            message,
            "Review the current settings, then retry the change.",
        ),
        Rejected::Conflict { id, message } => conflict(&id, message, ""),
        Rejected::Gate { checks: gates } => {
            let hint: Vec<&str> = gates
                .iter()
                .filter(|gate| !gate.open)
                .map(|gate| gate.next.as_str())
                .collect();
            let hint = hint.join("; ");
            conflict(
                "promotion-gate-is-shut",
                Rejected::Gate { checks: gates }.to_string(),
                &hint,
            )
        }
    }
}

/// Converts the rejection of a switchover target.
pub(super) fn from_ineligible_target(rejection: &TargetError) -> Status {
    conflict(rejection.id, rejection.detail.clone(), &rejection.hint)
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_core::catalog::check;
    use std::time::Duration;

    fn id(status: &Status) -> &str {
        status
            .metadata()
            .get(ID)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
    }

    fn hint(status: &Status) -> String {
        let value = status
            .metadata()
            .get_bin(NEXT)
            .and_then(|value| value.to_bytes().ok());
        value
            .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
            .unwrap_or_default()
    }

    #[test]
    fn each_failure_has_its_own_code_and_id() {
        let rejected = |id: &str| {
            ProposeError::Rejected(Rejected::Conflict {
                id: id.to_owned(),
                message: "so it is".to_owned(),
            })
        };
        let detail = || "test".to_owned();
        for (error, code, expected) in [
            (rejected("name-taken"), Code::FailedPrecondition, "name-taken"),
            (rejected("settings-changed"), Code::Aborted, "settings-changed"),
            (
                ProposeError::NoLeader {
                    waited: Duration::from_secs(5),
                    detail: detail(),
                },
                Code::Unavailable,
                "no-raft-leader",
            ),
            (
                ProposeError::Unknown { detail: detail() },
                Code::Unknown,
                "outcome-unknown",
            ),
            (
                ProposeError::Stopped { detail: detail() },
                Code::Unavailable,
                "consensus-stopped",
            ),
        ] {
            let status = from_propose_error(error);
            assert_eq!((status.code(), id(&status)), (code, expected));
        }
    }

    #[test]
    fn blocked_promotion_gate_includes_hint() {
        let gates = vec![
            check::LEASE_OVER.passed("fine"),
            check::LEASE_VALID.blocked("two of three are gone", "start n2 – or n3"),
        ];
        let status = from_propose_error(ProposeError::Rejected(Rejected::Gate { checks: gates }));
        assert!(
            status.message().contains("lease-valid: two of three are gone"),
            "{}",
            status.message()
        );
        assert_eq!(hint(&status), "start n2 – or n3");
    }
}
