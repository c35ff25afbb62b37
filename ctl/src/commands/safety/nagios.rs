//! `pgctl status --nagios`: reports the assessment as a Nagios plugin does.

use super::{availability, critical_problem, problems, verdict, with_cause};
use crate::failure::Failure;
use crate::output;
use proto::control::{Availability, Cluster, Verdict};
use std::process::ExitCode;

/// The result of a Nagios plugin, with its exit code.
#[derive(Clone, Copy)]
pub(super) enum Status {
    Ok = 0,
    Warning = 1,
    Critical = 2,
    Unknown = 3,
}

impl Status {
    fn label(self) -> &'static str {
        match self {
            Status::Ok => "OK",
            Status::Warning => "WARNING",
            Status::Critical => "CRITICAL",
            Status::Unknown => "UNKNOWN",
        }
    }
}

/// Prints one line and returns the exit code.
pub fn check(cluster: Result<Cluster, Failure>) -> Result<ExitCode, Failure> {
    let (status, text) = assess(&cluster);
    // Nagios takes whatever follows a vertical bar as performance data.
    output::one_line(format!("{}: {}", status.label(), text.replace('|', "/")))?;
    Ok(ExitCode::from(status as u8))
}

/// Returns the status and the text to print.
pub(super) fn assess(cluster: &Result<Cluster, Failure>) -> (Status, String) {
    let cluster = match cluster {
        Ok(cluster) => cluster,
        Err(failure @ Failure::Unreachable { .. }) => {
            return (
                Status::Critical,
                format!("no agent responds: {}", failure.message()),
            );
        }
        Err(failure) => return (Status::Unknown, failure.message()),
    };
    let (status, headline) = status_and_headline(cluster);
    let mut texts = Vec::from_iter(headline);
    let problems = cluster.safety.iter().flat_map(problems);
    texts.extend(problems.map(|problem| with_cause(&problem)));
    if cluster.members.iter().any(|it| it.open_port == Some(true)) {
        texts.push("note: authentication is disabled".to_owned());
    }
    (status, texts.join("; "))
}

/// There is no headline if the problems explain the status.
fn status_and_headline(cluster: &Cluster) -> (Status, Option<String>) {
    let subject = format!("cluster \"{}\"", cluster.name);
    match verdict(cluster) {
        Verdict::Safe => (
            Status::Ok,
            Some(format!("{subject} survives the loss of any node")),
        ),
        Verdict::Degraded if critical_problem(cluster).is_some() => (Status::Critical, None),
        Verdict::Degraded => (Status::Warning, None),
        Verdict::Unavailable => (Status::Critical, Some(format!("{subject} is unavailable"))),
        // As when no agent responds, the cluster may well be down, so this must page.
        Verdict::Unknown if availability(cluster) != Availability::Available => (
            Status::Critical,
            Some(format!("{subject} is not known to be available")),
        ),
        Verdict::Unknown if !has_warnings(cluster) => (Status::Ok, Some(format!("{subject} is available"))),
        Verdict::Unknown => (Status::Unknown, None),
        Verdict::Unspecified => (
            Status::Unknown,
            Some(format!("the agent of {subject} is too old for this check")),
        ),
    }
}

fn has_warnings(cluster: &Cluster) -> bool {
    cluster.safety.iter().any(|safety| !safety.warnings.is_empty())
}
