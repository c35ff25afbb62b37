//! Parses the errors that `postgres` prints for an invalid configuration, in the C locale.

use std::path::PathBuf;

/// One configuration error that the server reported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Complaint {
    /// The parameter concerned, as the server spells it.
    pub setting: Option<String>,
    /// The file and line, if the server reports them. It does not for an invalid value, which is on the last line that
    /// sets the parameter.
    pub place: Option<(PathBuf, usize)>,
    /// The message, with its detail and hint.
    pub why: String,
}

/// Parses the output of `postgres`, which must have no log line prefix. The final summary line is ignored.
pub fn complaints(output: &str) -> Vec<Complaint> {
    let mut found: Vec<Complaint> = Vec::new();
    for line in output.lines() {
        let Some((severity, text)) = line.split_once(": ") else {
            continue;
        };
        let text = text.trim();
        match severity.trim() {
            "LOG" | "ERROR" if !text.starts_with("skipping missing configuration file") => {
                found.push(of(text))
            }
            "DETAIL" | "HINT" => {
                if let Some(last) = found.last_mut() {
                    last.why.push_str("; ");
                    last.why.push_str(text);
                }
            }
            // `line 3 of configuration file "/data/pg_hba.conf"`
            "CONTEXT" => {
                if let Some(last) = found.last_mut().filter(|last| last.place.is_none()) {
                    last.place = text.strip_prefix("line ").and_then(|rest| {
                        let (number, rest) = rest.split_once(" of configuration file ")?;
                        Some((quoted(rest)?.into(), number.parse().ok()?))
                    });
                }
            }
            _ => {}
        }
    }
    found
}

fn of(text: &str) -> Complaint {
    let setting = text
        .find("parameter \"")
        .and_then(|at| quoted(&text[at..]))
        .map(str::to_owned);
    // `unrecognized configuration parameter "x" in file "/data/postgresql.conf" line 3`, and syntax errors likewise.
    let placed = text.split_once(" in file ").and_then(|(message, rest)| {
        let file = quoted(rest)?;
        let after = rest.split_once("\" line ")?.1;
        let digits = after.find(|c: char| !c.is_ascii_digit()).unwrap_or(after.len());
        let near = after[digits..].trim_start_matches(',').trim();
        let message = [message, near].join(" ").trim().to_owned();
        Some((message, (PathBuf::from(file), after[..digits].parse().ok()?)))
    });
    match placed {
        Some((why, place)) => Complaint {
            setting,
            place: Some(place),
            why,
        },
        None => Complaint {
            setting,
            place: None,
            why: text.to_owned(),
        },
    }
}

/// Returns the text between the first two double quotes.
fn quoted(text: &str) -> Option<&str> {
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
    fn each_complaint_has_its_place_its_setting_and_its_hint() {
        let found = complaints(OUTPUT);
        let places: Vec<Option<(&str, usize)>> = found
            .iter()
            .map(|one| {
                one.place
                    .as_ref()
                    .map(|(file, line)| (file.to_str().expect("text"), *line))
            })
            .collect();
        assert_eq!(
            places,
            [
                Some(("/d/postgresql.conf", 1)),
                Some(("/d/x.conf", 13)),
                None,
                Some(("/d/pg_hba.conf", 3)),
            ]
        );
        let settings: Vec<Option<&str>> = found.iter().map(|one| one.setting.as_deref()).collect();
        assert_eq!(settings, [Some("wrok_mem"), None, Some("work_mem"), None]);
        assert_eq!(found[1].why, "syntax error near token \"extra\"");
        assert!(found[2].why.ends_with("and \"TB\"."), "{}", found[2].why);
    }

    proptest! {
        #[test]
        fn any_output_is_read_without_a_panic(output in mangled::text(OUTPUT)) {
            for complaint in complaints(&output) {
                prop_assert!(output.contains(complaint.setting.as_deref().unwrap_or_default()));
            }
        }
    }
}
