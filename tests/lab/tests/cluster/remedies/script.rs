//! Reads the scenario files that `scenarios/README.md` describes.

use anyhow::{Context, Result};
use std::path::{Path, PathBuf};

pub struct Step {
    pub line: usize,
    pub verb: String,
    pub argument: String,
}

pub struct Scenario {
    /// Empty for the steps that prepare the cluster.
    pub title: String,
    pub steps: Vec<Step>,
}

pub fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/remedies/scenarios")
}

pub fn read(path: &Path) -> Result<Vec<Scenario>> {
    let text = std::fs::read_to_string(path).with_context(|| path.display().to_string())?;
    let begin = |title: &str| Scenario {
        title: title.to_owned(),
        steps: Vec::new(),
    };
    let (mut scenarios, mut current) = (Vec::new(), begin(""));
    for (index, line) in text.lines().enumerate() {
        match first_word(line) {
            _ if line.is_empty() || line.starts_with('#') => {}
            _ if line.starts_with(' ') => {
                let step = current.steps.last_mut().context("no step to continue")?;
                step.argument += &format!("\n{}", line.trim_start());
            }
            ("==", title) => scenarios.push(std::mem::replace(&mut current, begin(title))),
            (verb, argument) => current.steps.push(Step {
                line: index + 1,
                verb: verb.to_owned(),
                argument: argument.to_owned(),
            }),
        }
    }
    scenarios.push(current);
    Ok(scenarios)
}

/// Splits off the first word.
pub fn first_word(text: &str) -> (&str, &str) {
    text.split_once(' ').unwrap_or((text, ""))
}

/// Returns the command in `hint` that begins with `prefix`: either in double quotes, or to the end of its line.
pub fn printed_command<'a>(hint: &'a str, prefix: &str) -> Option<&'a str> {
    let Some(start) = hint.find(&format!("\"{prefix}")) else {
        let line = hint[hint.find(prefix)?..].lines().next();
        return line.map(str::trim_end);
    };
    // A quoted identifier opens after a space, a period or a parenthesis.
    let (rest, mut is_nested) = (&hint[start + 1..], false);
    let end = rest.match_indices('"').find(|(at, _)| {
        let was_nested = is_nested;
        is_nested = !is_nested && rest[..*at].ends_with([' ', '.', '(']);
        !was_nested && !is_nested
    });
    Some(&rest[..end?.0])
}

#[test]
fn commands_are_taken_as_printed() {
    let hint = "Run \"pgctl resume\" or \"DROP INDEX s.\"a b\"\".\n  psql -d x -c 'y'\n";
    let found = ["pgctl", "DROP", "psql", "VACUUM"].map(|prefix| printed_command(hint, prefix));
    assert_eq!(
        found,
        [
            Some("pgctl resume"),
            Some("DROP INDEX s.\"a b\""),
            Some("psql -d x -c 'y'"),
            None
        ]
    );
}
