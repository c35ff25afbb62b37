//! Turns the findings of a check into its entry in the output of `pgctl upgrade plan`. The entry's released field names
//! are `found` for the findings and `next` for the hint.

use agent_core::api_states::CheckVerdict;
use agent_core::catalog::Entry;
use proto::upgrade::Check;

/// The maximum number of findings reported for one check.
const MAX_FINDINGS: usize = 20;

/// The consequence of a check's findings.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Severity {
    /// Findings are reported, but the upgrade can start.
    Warn,
    /// Findings prevent the upgrade.
    Block,
}

/// Builds the result of a check, which passes if `found` is empty.
pub(crate) fn check_result(entry: &Entry, severity: Severity, mut found: Vec<String>) -> Check {
    let verdict = match severity {
        _ if found.is_empty() => CheckVerdict::Pass,
        Severity::Warn => CheckVerdict::Warn,
        Severity::Block => CheckVerdict::Block,
    };
    if found.len() > MAX_FINDINGS {
        let more = found.len() - MAX_FINDINGS;
        found.truncate(MAX_FINDINGS);
        found.push(format!("and {more} more"));
    }
    Check {
        id: entry.id.to_owned(),
        verdict: verdict.name().to_owned(),
        title: entry.summary.to_owned(),
        next: if found.is_empty() {
            String::new()
        } else {
            entry.hint("")
        },
        found,
        ..Default::default()
    }
}
