//! Applies suppression comments (`-- pgctl:ignore RULE REASON`), disabled rules and severity overrides to the findings
//! of a statement.

use super::Session;
use crate::analysis::Analysis;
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
        let mut without_reason = Vec::new();
        for suppression in statement_level.iter().chain(file_wide) {
            if !suppression.has_reason {
                without_reason.extend(&suppression.rules);
            }
        }
        let matches_rule =
            |id_or_name: &String, id: &str| rules::find(id_or_name).is_some_and(|rule| rule.id == id);
        let mut any_suppressed = false;
        analysis.findings.retain(|finding| {
            let suppressed = statement_level
                .iter()
                .chain(file_wide)
                .any(|suppression| suppression.has_reason && suppression.rules.contains(&finding.rule));
            let kept = !suppressed
                && !self
                    .options
                    .ignore
                    .iter()
                    .any(|rule| matches_rule(rule, finding.rule));
            any_suppressed |= !kept;
            kept
        });
        if any_suppressed {
            // Do not rewrite a statement whose finding was deliberately suppressed.
            analysis.fix = None;
        }
        for finding in &mut analysis.findings {
            let severity = self
                .options
                .severity
                .iter()
                .find(|(rule, _)| matches_rule(rule, finding.rule));
            if let Some((_, severity)) = severity {
                finding.severity = *severity;
            }
            if without_reason.contains(&finding.rule) {
                finding.message.push_str(
                    " (Not suppressed: a suppression needs a reason, `-- pgctl:ignore H45 because ...`.)",
                );
            }
        }
    }
}
