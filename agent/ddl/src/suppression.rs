//! What comments accept: `-- pgctl:ignore H45 because the table is tiny`.

use crate::lint::Remark;
use crate::rules::{RULES, find};

/// Accepts findings of the statement that it stands at.
const STATEMENT: &str = "ignore";
/// Accepts findings of the whole file.
const FILE: &str = "ignore-file";
/// The way back of an expansion, which is read elsewhere.
const DOWN: &str = "down";

pub struct Suppression {
    /// By id.
    pub rules: Vec<&'static str>,
    pub reasoned: bool,
}

/// What a comment accepts for its statement.
pub fn of_statement(comment: &str) -> Option<Suppression> {
    suppression(comment, STATEMENT)
}

/// What a comment accepts for its file.
pub fn of_file(comment: &str) -> Option<Suppression> {
    suppression(comment, FILE)
}

fn suppression(comment: &str, wanted: &str) -> Option<Suppression> {
    let (mark, rest) = marked(comment)?;
    let (rules, reason) = parts(rest);
    (mark == wanted).then(|| Suppression {
        rules: rules.filter_map(find).map(|rule| rule.id).collect(),
        reasoned: !reason.trim().is_empty(),
    })
}

/// The mark behind `pgctl:`, and what follows it.
fn marked(comment: &str) -> Option<(&str, &str)> {
    let rest = comment.strip_prefix("pgctl:")?;
    Some(rest.split_once(char::is_whitespace).unwrap_or((rest, "")))
}

/// The rules, as written, and the reason.
fn parts(rest: &str) -> (impl Iterator<Item = &str>, &str) {
    let (rules, reason) = rest.split_once("because").unwrap_or((rest, ""));
    let rules = rules.split(|c: char| c == ',' || c.is_whitespace());
    (rules.filter(|word| !word.is_empty()), reason)
}

/// Why a comment has no effect, or not all that it names.
pub fn mistake(line: usize, comment: &str) -> Option<Remark> {
    let (mark, rest) = marked(comment)?;
    let (mut rules, _) = parts(rest);
    let message = match mark {
        DOWN => return None,
        STATEMENT | FILE => {
            let word = rules.find(|word| find(word).is_none())?;
            format!(
                "unknown rule \"{word}\" suppresses nothing{}; see docs/ddl-rules.md for rule IDs and names, and put the \
                 reason after `because`",
                alike(word)
            )
        }
        _ => format!(
            "unknown directive pgctl:{mark}; to suppress a rule, write `-- pgctl:ignore H45 because the table is empty`"
        ),
    };
    Some(Remark { line, message })
}

fn alike(word: &str) -> String {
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
    fn a_suppression_that_has_no_effect_is_told() {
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
            let said = mistake(1, comment).map(|remark| remark.message);
            match hint {
                None => assert_eq!(said, None, "{comment}"),
                Some(hint) => assert!(
                    said.as_deref().unwrap_or_default().contains(hint),
                    "{comment}: {said:?}"
                ),
            }
        }
    }
}
