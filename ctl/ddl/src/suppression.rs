//! Parses suppression comments, such as `-- pgctl:ignore H45 because the table is tiny`.

use crate::remark::Remark;
use crate::rules::{RULES, find};

/// The directive that suppresses findings of one statement.
const STATEMENT: &str = "ignore";
/// The directive that suppresses findings in the whole file.
const FILE: &str = "ignore-file";
/// The directive with which `pgctl ddl expand` converts a new column value back to the old type. The `expand` module
/// parses it.
const DOWN: &str = "down";

/// A parsed suppression comment.
pub struct Suppression {
    /// The IDs of the suppressed rules.
    pub rules: Vec<&'static str>,
    /// Whether a reason follows `because`. Without a reason, the suppression has no effect.
    pub has_reason: bool,
}

/// Parses a statement-level suppression.
pub fn of_statement(comment: &str) -> Option<Suppression> {
    suppression(comment, STATEMENT)
}

/// Parses a file-level suppression.
pub fn of_file(comment: &str) -> Option<Suppression> {
    suppression(comment, FILE)
}

fn suppression(comment: &str, expected_directive: &str) -> Option<Suppression> {
    let (directive, rest) = split_directive(comment)?;
    let (rules, reason) = split_rules_and_reason(rest);
    (directive == expected_directive).then(|| Suppression {
        rules: rules.filter_map(find).map(|rule| rule.id).collect(),
        has_reason: !reason.trim().is_empty(),
    })
}

/// Returns the directive after `pgctl:` and the remaining text.
fn split_directive(comment: &str) -> Option<(&str, &str)> {
    let rest = comment.strip_prefix("pgctl:")?;
    Some(rest.split_once(char::is_whitespace).unwrap_or((rest, "")))
}

/// Returns the rule names as written, and the reason.
fn split_rules_and_reason(rest: &str) -> (impl Iterator<Item = &str>, &str) {
    let (rules, reason) = rest.split_once("because").unwrap_or((rest, ""));
    let rules = rules.split(|c: char| c == ',' || c.is_whitespace());
    (rules.filter(|word| !word.is_empty()), reason)
}

/// Returns a remark if a comment has an unknown directive or names an unknown rule.
pub fn check_directive(line: usize, comment: &str) -> Option<Remark> {
    let (directive, rest) = split_directive(comment)?;
    let (mut rules, _) = split_rules_and_reason(rest);
    let message = match directive {
        DOWN => return None,
        STATEMENT | FILE => {
            let word = rules.find(|word| find(word).is_none())?;
            format!(
                "unknown rule \"{word}\" suppresses nothing{}; see docs/ddl-rules.md for rule IDs and names, and put the \
                 reason after `because`",
                suggestion(word)
            )
        }
        _ => format!(
            "unknown directive pgctl:{directive}; to suppress a rule, write `-- pgctl:ignore H45 because the table is empty`"
        ),
    };
    Some(Remark { line, message })
}

fn suggestion(word: &str) -> String {
    let word = word.to_ascii_lowercase();
    let near = RULES
        .iter()
        .find(|rule| rule.name.contains(&word) || word.contains(rule.name));
    near.map_or_else(String::new, |rule| {
        format!(" (did you mean {}, {}?)", rule.id, rule.name)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_ineffective_suppressions() {
        for (comment, hint) in [
            ("pgctl:ignore H45 because it is tiny", None),
            ("pgctl:ignore h45, create-index because it is tiny", None),
            ("pgctl:down a = b", None),
            ("we ignore H45", None),
            (
                "pgctl:ignore H450 because it is tiny",
                Some("unknown rule \"H450\""),
            ),
            (
                "pgctl:ignore-file index because it is tiny",
                Some("(did you mean "),
            ),
            ("pgctl:ignore H45 it is tiny", Some("after `because`")),
            (
                "pgctl:ignored H45 because it is tiny",
                Some("unknown directive pgctl:ignored"),
            ),
            ("pgctl: ignore H45 because it is tiny", Some("unknown directive")),
        ] {
            let message = check_directive(1, comment).map(|remark| remark.message);
            match hint {
                None => assert_eq!(message, None, "{comment}"),
                Some(hint) => assert!(
                    message.as_deref().unwrap_or_default().contains(hint),
                    "{comment}: {message:?}"
                ),
            }
        }
    }
}
