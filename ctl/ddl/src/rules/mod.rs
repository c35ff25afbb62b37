//! The lint rules. Each has a short explanation and an example that tests verify against real servers.

mod columns;
mod constraints;
mod impact;
mod others;

pub use impact::user_impact;

use crate::analysis::Severity;
use std::sync::LazyLock;

/// A lint rule.
#[derive(Debug)]
pub struct Rule {
    /// The rule ID, such as `H45`.
    pub id: &'static str,
    pub name: &'static str,
    /// The default severity of findings. `None` marks a harmless statement, which produces no finding.
    pub severity: Option<Severity>,
    pub title: &'static str,
    pub explanation: &'static str,
    /// SQL that creates the schema on which `example` runs.
    pub setup: &'static str,
    /// A statement that triggers the rule. Empty if the rule involves several statements or the state of a running
    /// server.
    pub example: &'static str,
}

/// Finds a rule by ID or name, ignoring case.
#[must_use]
pub fn find(word: &str) -> Option<&'static Rule> {
    RULES
        .iter()
        .copied()
        .find(|rule| rule.id.eq_ignore_ascii_case(word) || rule.name.eq_ignore_ascii_case(word))
}

/// All rules, ordered by ID.
pub static RULES: LazyLock<Vec<&'static Rule>> = LazyLock::new(|| {
    columns::RULES
        .iter()
        .chain(constraints::RULES)
        .chain(others::RULES)
        .collect()
});

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_rule_is_found_by_its_id_and_by_its_name() {
        for rule in RULES.iter() {
            for word in [rule.id, rule.name] {
                assert_eq!(find(word).map(|found| found.id), Some(rule.id), "{word}");
            }
        }
    }
}
