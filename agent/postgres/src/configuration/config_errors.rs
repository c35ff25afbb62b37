//! Parses the errors that `postgres` prints for an invalid configuration, in the C locale.

use std::path::PathBuf;

/// One configuration error that the server reported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigProblem {
    /// The parameter concerned, as the server spells it.
    pub setting: Option<String>,
    /// The file and line, if the server reports them. It does not for an invalid value, which is on the last line that
    /// sets the parameter.
    pub location: Option<(PathBuf, usize)>,
    /// The message, with its detail and hint.
    pub message: String,
}

/// Parses the output of `postgres`, which must have no log line prefix. The final summary line is ignored.
pub fn parse_problems(output: &str) -> Vec<ConfigProblem> {
    let mut problems: Vec<ConfigProblem> = Vec::new();
    for line in output.lines() {
        let Some((severity, text)) = line.split_once(": ") else {
            continue;
        };
        let text = text.trim();
        match severity.trim() {
            "LOG" | "ERROR" if !text.starts_with("skipping missing configuration file") => {
                problems.push(parse_message(text))
            }
            "DETAIL" | "HINT" => {
                if let Some(last) = problems.last_mut() {
                    last.message.push_str("; ");
                    last.message.push_str(text);
                }
            }
            // `line 3 of configuration file "/data/pg_hba.conf"`
            "CONTEXT" => {
                if let Some(last) = problems.last_mut().filter(|last| last.location.is_none()) {
                    last.location = text.strip_prefix("line ").and_then(|rest| {
                        let (number, rest) = rest.split_once(" of configuration file ")?;
                        Some((first_quoted(rest)?.into(), number.parse().ok()?))
                    });
                }
            }
            _ => {}
        }
    }
    problems
}

fn parse_message(text: &str) -> ConfigProblem {
    let setting = text
        .find("parameter \"")
        .and_then(|at| first_quoted(&text[at..]))
        .map(str::to_owned);
    // `unrecognized configuration parameter "x" in file "/data/postgresql.conf" line 3`, and syntax errors likewise.
    let located = text.split_once(" in file ").and_then(|(message, rest)| {
        let file = first_quoted(rest)?;
        let after = rest.split_once("\" line ")?.1;
        let digits = after.find(|c: char| !c.is_ascii_digit()).unwrap_or(after.len());
        let near = after[digits..].trim_start_matches(',').trim();
        let message = [message, near].join(" ").trim().to_owned();
        Some((message, (PathBuf::from(file), after[..digits].parse().ok()?)))
    });
    match located {
        Some((message_text, location)) => ConfigProblem {
            setting,
            location: Some(location),
            message: message_text,
        },
        None => ConfigProblem {
            setting,
            location: None,
            message: text.to_owned(),
        },
    }
}

/// Returns the text between the first two double quotes.
fn first_quoted(text: &str) -> Option<&str> {
    text.split('"').nth(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const OUTPUT: &str = "\
LOG:  skipping missing configuration file \"/d/postgresql.auto.conf\"
LOG:  unrecognized configuration parameter \"wrok_mem\" in file \"/d/postgresql.conf\" line 1
LOG:  syntax error in file \"/d/x.conf\" line 13, near token \"extra\"
LOG:  invalid value for parameter \"work_mem\": \"4XB\"
HINT:  Valid units for this parameter are \"B\", \"kB\", \"MB\", \"GB\", and \"TB\".
LOG:  invalid connection type \"hots\"
CONTEXT:  line 3 of configuration file \"/d/pg_hba.conf\"
FATAL:  configuration file \"/d/postgresql.conf\" contains errors
";

    #[test]
    fn parses_location_setting_and_hint() {
        let found = parse_problems(OUTPUT);
        let locations: Vec<Option<(&str, usize)>> = found
            .iter()
            .map(|problem| {
                problem
                    .location
                    .as_ref()
                    .map(|(file, line)| (file.to_str().expect("text"), *line))
            })
            .collect();
        assert_eq!(
            locations,
            [
                Some(("/d/postgresql.conf", 1)),
                Some(("/d/x.conf", 13)),
                None,
                Some(("/d/pg_hba.conf", 3)),
            ]
        );
        let settings: Vec<Option<&str>> = found.iter().map(|problem| problem.setting.as_deref()).collect();
        assert_eq!(settings, [Some("wrok_mem"), None, Some("work_mem"), None]);
        assert_eq!(found[1].message, "syntax error near token \"extra\"");
        assert!(found[2].message.ends_with("and \"TB\"."), "{}", found[2].message);
    }

    proptest! {
        #[test]
        fn any_output_is_read_without_a_panic(output in mangled::text(OUTPUT)) {
            for problem in parse_problems(&output) {
                prop_assert!(output.contains(problem.setting.as_deref().unwrap_or_default()));
            }
        }
    }
}
