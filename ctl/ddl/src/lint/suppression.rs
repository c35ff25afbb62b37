//! Applies suppression comments (`-- pgctl:ignore RULE REASON`), disabled rules and severity overrides to the findings
//! of a statement.

use super::Session;
use crate::analysis::{Analysis, Severity};
use crate::rules;
use crate::suppression::Suppression;

impl Session<'_> {
    /// Removes the suppressed findings and adjusts the severity of the rest. A suppression comment without a reason has
    /// no effect, and the finding's message says so.
    pub(super) fn suppress(
        &self,
        analysis: &mut Analysis,
        file_wide: &[Suppression],
        statement_level: &[Suppression],
    ) {
        let mut suppressed_rules: Vec<&str> = Vec::new();
        let mut rules_without_reason: Vec<&str> = Vec::new();
        for suppression in statement_level.iter().chain(file_wide) {
            if suppression.has_reason {
                suppressed_rules.extend(suppression.rules.iter().copied());
            } else {
                rules_without_reason.extend(suppression.rules.iter().copied());
            }
        }

        let count_before = analysis.findings.len();
        analysis
            .findings
            .retain(|finding| !suppressed_rules.contains(&finding.rule) && !self.is_disabled(finding.rule));
        if analysis.findings.len() < count_before {
            // Do not rewrite a statement whose finding was deliberately suppressed.
            analysis.fix = None;
        }

        for finding in &mut analysis.findings {
            if let Some(severity) = self.configured_severity(finding.rule) {
                finding.severity = severity;
            }
            if rules_without_reason.contains(&finding.rule) {
                finding.message.push_str(
                    " (Not suppressed: a suppression needs a reason, `-- pgctl:ignore H45 because ...`.)",
                );
            }
        }
    }

    fn is_disabled(&self, rule_id: &str) -> bool {
        self.options.ignore.iter().any(|rule| names_rule(rule, rule_id))
    }

    fn configured_severity(&self, rule_id: &str) -> Option<Severity> {
        let (_, severity) = self
            .options
            .severity
            .iter()
            .find(|(rule, _)| names_rule(rule, rule_id))?;
        Some(*severity)
    }
}

/// Returns whether `id_or_name`, as written in the options, refers to the rule `rule_id`.
fn names_rule(id_or_name: &str, rule_id: &str) -> bool {
    rules::find(id_or_name).is_some_and(|rule| rule.id == rule_id)
}
