//! The ways in which a command can fail, and their exit codes. The codes are stable, because scripts depend on them.

use crate::escape::escape_control;
use std::process::ExitCode;
use tonic::Status;

/// The reason why a command failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// The request was rejected or failed, and its outcome is certain. Exit code 1.
    Refused {
        id: String,
        message: String,
        hint: String,
    },
    /// The command line is invalid. Exit code 2, the same as clap's.
    Usage { message: String },
    /// The request was sent, but it is unknown whether it was executed. Exit code 3.
    Unknown { message: String, hint: String },
    /// No agent could be reached. Exit code 4.
    Unreachable { tried: Vec<FailedAttempt> },
    /// The operator declined the confirmation. Exit code 5.
    Declined,
    /// The requested WAL file definitely does not exist. Exit code 1, without a message, because recovery routinely
    /// requests missing files.
    WalNotFound,
    /// Recovery must abort rather than complete. Exit code 200, which PostgreSQL treats as fatal.
    StopRecovery { message: String },
    /// The reader of standard output has closed it. Exit code 0, so that `pgctl events | head` succeeds.
    OutputClosed,
    /// A dry run has reached the point where the command would make changes. Exit code 0.
    DryRunEnded,
}

/// An attempt to get a response from one agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedAttempt {
    /// The agent and the error.
    pub message: String,
    pub is_authentication_error: bool,
}

impl FailedAttempt {
    /// Joins the messages of `attempts` into one line.
    pub fn join(attempts: &[FailedAttempt]) -> String {
        let messages: Vec<&str> = attempts.iter().map(|attempt| attempt.message.as_str()).collect();
        messages.join("; ")
    }
}

/// The description of the exit codes in `--help`.
pub const EXIT_CODES: &str = "\
Exit codes:
  0    success
  1    the request was rejected or failed
  2    invalid command line
  3    the outcome is unknown: check the cluster before retrying
  4    no agent could be reached
  5    confirmation was declined
  200  wal get: fatal error; PostgreSQL must abort recovery instead of completing it";

impl Failure {
    /// Creates a `Refused` failure without a hint.
    pub fn refused(id: &str, message: impl Into<String>) -> Failure {
        Failure::Refused {
            id: id.to_owned(),
            message: message.into(),
            hint: String::new(),
        }
    }

    /// Creates a failure for an error on this machine.
    pub fn local(message: impl Into<String>) -> Failure {
        Failure::refused("local", message)
    }

    /// Creates a failure for an invalid command line.
    pub fn usage(message: impl Into<String>) -> Failure {
        Failure::Usage {
            message: message.into(),
        }
    }

    /// Converts an error returned by an agent, which sends the error ID in the metadata `pgctl-id` and the hint in
    /// `pgctl-next-bin`. Returns `None` if the status did not come from an agent, as after a broken connection or a
    /// timeout.
    pub fn from_agent_status(status: &Status) -> Option<Failure> {
        let id = status.metadata().get("pgctl-id")?.to_str().ok()?.to_owned();
        let hint = status
            .metadata()
            .get_bin("pgctl-next-bin")
            .and_then(|value| value.to_bytes().ok());
        let hint = hint
            .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
            .unwrap_or_default();
        // Reduce the message to one line, because it can quote a user-supplied name or reason.
        let message = limits::one_line(status.message());
        Some(if id == "outcome-unknown" {
            Failure::Unknown { message, hint }
        } else {
            Failure::Refused { id, message, hint }
        })
    }

    /// Returns the error message, without the hint.
    pub fn message(&self) -> String {
        match self {
            Failure::Refused { message, .. }
            | Failure::Usage { message }
            | Failure::Unknown { message, .. }
            | Failure::StopRecovery { message } => message.clone(),
            Failure::Unreachable { tried } => FailedAttempt::join(tried),
            Failure::Declined | Failure::OutputClosed | Failure::DryRunEnded | Failure::WalNotFound => {
                String::new()
            }
        }
    }

    pub fn code(&self) -> u8 {
        match self {
            Failure::OutputClosed | Failure::DryRunEnded => 0,
            Failure::Refused { .. } | Failure::WalNotFound => 1,
            Failure::Usage { .. } => 2,
            Failure::Unknown { .. } => 3,
            Failure::Unreachable { .. } => 4,
            Failure::Declined => 5,
            Failure::StopRecovery { .. } => 200,
        }
    }

    /// Prints the failure on standard error, and returns the exit code.
    pub fn report(&self) -> ExitCode {
        let advice = match self {
            Failure::Refused {
                message,
                hint: advice,
                ..
            } => {
                eprintln!("pgctl: {}", escape_control(message));
                advice.as_str()
            }
            Failure::Usage { message } => {
                eprintln!("pgctl: {}", escape_control(message));
                ""
            }
            Failure::Unknown {
                message,
                hint: advice,
            } => {
                eprintln!("pgctl: the outcome is unknown: {}", escape_control(message));
                advice
            }
            Failure::Unreachable { tried } => {
                let (summary, hint) = connection_failure(tried);
                eprintln!("pgctl: {summary}:");
                for attempt in tried {
                    eprintln!("  {}", escape_control(&attempt.message));
                }
                hint
            }
            Failure::Declined => {
                eprintln!("pgctl: canceled; nothing was changed");
                ""
            }
            Failure::StopRecovery { message } => {
                eprintln!("pgctl: {message}");
                "Recovery cannot continue. Fix the cause, then start the server again."
            }
            Failure::DryRunEnded => {
                eprintln!("pgctl: dry run; nothing was changed");
                ""
            }
            Failure::OutputClosed | Failure::WalNotFound => "",
        };
        if !advice.is_empty() {
            eprintln!("  next: {}", escape_control(advice));
        }
        ExitCode::from(self.code())
    }
}

/// The summary and hint for a list of failed attempts. The cause affects only the wording, never the exit code.
fn connection_failure(tried: &[FailedAttempt]) -> (&'static str, &'static str) {
    if tried.iter().any(|attempt| attempt.is_authentication_error) {
        (
            "could not authenticate to any agent",
            "Use sudo on a node, or specify a valid secret or credential with --secret-file or PGCTL_SECRET_FILE.",
        )
    } else if tried
        .iter()
        .any(|attempt| attempt.message.contains("certificate expired"))
    {
        (
            "could not connect to any agent",
            "Renew the agents' certificates, or correct this machine's clock.",
        )
    } else if !std::path::Path::new(node_toml::defaults::STATE_DIR).exists()
        && tried.iter().all(|it| it.message.starts_with("127.0.0.1:7432"))
    {
        (
            "could not connect to any agent",
            "Specify an agent with --endpoint HOST:PORT or PGCTL_ENDPOINT. To set this machine up, run \"sudo pgctl init\".",
        )
    } else {
        (
            "could not connect to any agent",
            "Specify an agent with --endpoint HOST:PORT or PGCTL_ENDPOINT, or check \"systemctl status pgctl-agent\" on a node.",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request_error::RequestError;

    #[test]
    fn an_error_from_an_agent_is_one_line() {
        let mut status = Status::failed_precondition("paused: a\nb");
        status
            .metadata_mut()
            .insert("pgctl-id", tonic::metadata::MetadataValue::from_static("paused"));
        assert_eq!(
            Failure::from_agent_status(&status),
            Some(Failure::refused("paused", "paused: a\\nb"))
        );
    }

    #[test]
    fn a_rejected_credential_gets_its_own_hint() {
        let expired = trust::authentication_error(&std::io::Error::other("CertificateExpired"))
            .expect("an expired certificate should be an authentication error");
        let tried = [
            RequestError::ConnectTimeout.at("n1"),
            RequestError::Authentication(expired).at("n2"),
        ];
        assert!(connection_failure(&tried).1.contains("--secret-file"));
        assert!(connection_failure(&tried[..1]).1.contains("--endpoint"));
        let mut expired_agent = RequestError::ConnectTimeout.at("n1");
        expired_agent.message = "n1: invalid peer certificate: certificate expired".to_owned();
        assert!(connection_failure(&[expired_agent]).1.contains("Renew"));
    }
}
