//! Keeps secrets out of output.
//!
//! A password that pgctl manages is a [`Secret`]. Text that a user wrote can embed secrets, and has one function here
//! for each kind: [`setting`], [`sql`], [`arguments`], [`json`], [`record`], and [`text`] for anything else. If the end
//! of a secret is unclear, they hide the rest of the text.
#![forbid(unsafe_code)]

mod scan;
mod schema;
#[cfg(test)]
mod tests;

pub use scan::{PLACEHOLDER, is_secret_name, placeholder_len};
pub use schema::schema_dump;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::path::Path;

/// Replaces a secret in output.
pub const MASK: &str = "<redacted>";

/// The key of an extra setting that clients send along with redacted values, to ask that the stored secrets be kept.
/// Older agents would store the placeholders literally. They do not know this key, so they reject the request instead.
pub const KEEP_SECRETS: &str = "keep_redacted_secrets";

/// A password. It has no `Display`, and `Debug` hides it. Serialization keeps it, for the Raft log.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(String);

impl Secret {
    /// Returns the cleartext. Use it only for authentication.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl From<String> for Secret {
    fn from(cleartext: String) -> Secret {
        Secret(cleartext)
    }
}

impl From<&str> for Secret {
    fn from(cleartext: &str) -> Secret {
        Secret(cleartext.to_owned())
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(MASK)
    }
}

/// Redacts `password=...` and similar options, `PASSWORD '...'`, and passwords in URIs from arbitrary text.
#[must_use]
pub fn text(input: &str) -> String {
    scan::replace(input, scan::text(input), MASK)
}

/// Redacts the value of a cluster setting or a PostgreSQL parameter.
#[must_use]
pub fn setting(name: &str, value: &str) -> String {
    setting_with(name, value, MASK)
}

/// Like [`setting`], but replaces each secret with `placeholder`.
#[must_use]
pub fn setting_with(name: &str, value: &str, placeholder: &str) -> String {
    scan::replace(value, scan::setting(name, value), placeholder)
}

/// Redacts SQL for display. If it mentions a secret, everything from its first string constant is hidden.
#[must_use]
pub fn sql(input: &str) -> String {
    scan::replace(input, scan::sql(input), MASK)
}

/// Whether `input` contains a placeholder for a secret.
#[must_use]
pub fn has_placeholder(input: &str) -> bool {
    input
        .match_indices(scan::PLACEHOLDER)
        .any(|(at, _)| scan::placeholder_len(&input[at..]).is_some())
}

/// Returns the number of `words` before the first one that contains a secret. `name` is the setting that holds the
/// command, or is empty if there is none.
fn count_public_words(name: &str, words: &[String]) -> usize {
    // `public_len` is the length of the joined command before its first secret. Find the first word that ends beyond
    // it.
    let public_len = scan::command(name, &words.join(" "));
    let mut word_start = 0;
    let secret = words.iter().position(|word| {
        let end = word_start + word.len();
        word_start = end + 1;
        end > public_len
    });
    secret.unwrap_or(words.len())
}

/// Redacts the program and arguments in setting `name`, from the first secret onward.
#[must_use]
pub fn arguments(name: &str, words: &[String]) -> Vec<String> {
    let public_count = count_public_words(name, words);
    let mut redacted = words[..public_count].to_vec();
    redacted.resize(words.len(), MASK.to_owned());
    redacted
}

/// Redacts the output of a program, which may repeat its `arguments`. Arguments shorter than 6 bytes are kept, because
/// they also occur by chance.
#[must_use]
pub fn program_output(output: &str, program: &Path, arguments: &[String]) -> String {
    let mut words = vec![program.display().to_string()];
    words.extend_from_slice(arguments);
    // Every argument from the first secret onward may be secret. Of `--flag=value`, only the value is.
    let values = words[count_public_words("", &words)..]
        .iter()
        .map(|word| match word.split_once('=') {
            Some((flag, value)) if flag.starts_with('-') => value,
            _ => word.as_str(),
        });
    let values = values.filter(|value| value.len() >= 6);
    text(&values.fold(output.to_owned(), |output, value| output.replace(value, MASK)))
}

/// Redacts everything that an error message quotes.
#[must_use]
pub fn quoted(message: &str) -> String {
    // PostgreSQL does not quote the rest of a `pg_hba.conf` password that contains a space.
    if let Some((before, _)) = message.split_once("name=value format: ") {
        return format!("{before}name=value format: {MASK}");
    }
    match message.split_once('"') {
        Some((before, rest)) => {
            let after = rest.rsplit_once('"').map_or("", |(_, after)| after);
            format!("{before}\"{MASK}\"{after}")
        }
        None => message.to_owned(),
    }
}

/// Redacts a TOML error. Keeps the position, but removes the source line and any string of the wrong type.
#[must_use]
pub fn toml_error(message: &str) -> String {
    // The lines of a source excerpt start with an optional line number and `|`.
    let is_excerpt = |line: &str| {
        line.trim_start_matches(|c: char| c == ' ' || c.is_ascii_digit())
            .starts_with('|')
    };
    let lines: Vec<&str> = message
        .lines()
        .filter(|line| !line.is_empty() && !is_excerpt(line))
        .collect();
    let message = lines.join(": ");
    if message.contains("invalid type: string") {
        quoted(&message)
    } else {
        message
    }
}

/// Redacts PostgreSQL's `message` about a setting, which may quote any fragment of its value.
#[must_use]
pub fn setting_error(name: &str, value: &str, message: &str) -> String {
    // The quoted text is harmless if the value has no secret, or if the message quotes only the parameter's name.
    if scan::setting(name, value).is_empty() || message.starts_with("unrecognized configuration parameter") {
        return text(message);
    }
    quoted(message)
}

/// Redacts a line of `postgresql.conf` or `pg_hba.conf`, and PostgreSQL's message about it.
#[must_use]
pub fn rejected_line(line: &str, message: &str) -> (String, String) {
    let name = line.split([' ', '\t', '=']).next().unwrap_or_default();
    let value = line[name.len()..].trim_start_matches([' ', '\t', '=']);
    let redacted = format!("{}{}", &line[..line.len() - value.len()], setting(name, value));
    // The message about a continued line can quote the next one.
    match line.ends_with('\\') {
        true => (redacted, quoted(message)),
        false => (redacted, setting_error(name, value, message)),
    }
}

/// Redacts an excerpt of PostgreSQL's log, which repeats statements, shell commands and changed parameters.
#[must_use]
pub fn server_log(log: &str) -> String {
    let redact = |line: &str| {
        // Hide everything after a label that introduces a statement, a command or a new value.
        for label in [
            "STATEMENT:  ",
            "statement: ",
            "process was running: ",
            "command was: ",
            "\" changed to ",
        ] {
            if let Some((before, _)) = line.split_once(label) {
                return format!("{}{label}{MASK}", text(before));
            }
        }
        // A line such as `invalid value for parameter "NAME": VALUE` is redacted according to that parameter.
        let parameter = line
            .split_once("parameter \"")
            .and_then(|(_, rest)| rest.split_once("\": "));
        match parameter {
            Some((name, value)) => setting_error(name, value, line),
            None if line.contains("command \"") || line.contains("name=value format") => quoted(line),
            None => text(line),
        }
    };
    log.lines().map(redact).collect::<Vec<_>>().join("\n")
}

/// Redacts the status or error of a procedure (a long operation that the agents execute). It can include the error
/// output of `psql` or `pg_dump`.
#[must_use]
pub fn status_message(message: &str) -> String {
    let lines = message.split('\n').map(|line| match line.split_once(": ...") {
        // libpq shortens a long statement, and may cut off the keyword before a secret.
        Some((label, _)) if label.starts_with("LINE ") => format!("{label}: {MASK}"),
        _ => line.to_owned(),
    });
    text(&lines.collect::<Vec<_>>().join("\n"))
}

/// Redacts a stored event or audit record. Records that older versions stored list setting changes in cleartext, as
/// `KEY: OLD -> NEW; ...`. Each value is redacted according to its key, and the rest as arbitrary text.
#[must_use]
pub fn record(input: &str, is_key: impl Fn(&str) -> bool) -> String {
    let mut output = String::new();
    // The setting whose values are being read. `None` in the text before the first key.
    let mut current_key: Option<&str> = None;
    // The offset of the text that is not in `output` yet.
    let mut pending_start: usize = 0;
    let mut word_end: usize = 0;
    for word in input.split_inclusive(' ') {
        let word_start = word_end;
        word_end += word.len();
        let Some(new_key) = word.strip_suffix(": ").filter(|new_key| is_key(new_key)) else {
            continue;
        };
        let pending = &input[pending_start..word_start];
        let redacted = match (current_key, pending.strip_suffix("; ")) {
            (None, _) => text(pending),
            (Some(key), Some(values)) => redact_setting_change(key, values) + "; ",
            // Without `; ` before it, the word is part of a value, although it looks like a key.
            (Some(_), None) => continue,
        };
        output.push_str(&redacted);
        output.push_str(word);
        current_key = Some(new_key);
        pending_start = word_end;
    }
    let rest = &input[pending_start..];
    match current_key {
        None => output + &text(rest),
        Some(key) => output + &redact_setting_change(key, rest),
    }
}

/// Redacts the `OLD -> NEW` part of a recorded change to the setting `key`.
fn redact_setting_change(key: &str, values: &str) -> String {
    let redact_value = |value: &str| match value {
        "not set" | "empty" => value.to_owned(),
        _ => setting(key, value),
    };
    match values.split_once(" -> ") {
        Some((old, new)) if !new.contains(" -> ") => {
            format!("{} -> {}", redact_value(old), redact_value(new))
        }
        _ => redact_value(values),
    }
}

/// Redacts each string of a serialized request or command according to its field's name. An object with `key` and
/// `value` is a setting.
pub fn json(value: &mut Value) {
    json_field("", value);
}

/// Redacts `value`, which belongs to the field `name`. The name is empty at the top level.
fn json_field(name: &str, value: &mut Value) {
    match value {
        Value::String(string) => *string = setting(name, string),
        Value::Array(items) => items.iter_mut().for_each(|item| json_field(name, item)),
        Value::Object(fields) => {
            let key = fields.get("key").and_then(Value::as_str).map(str::to_owned);
            for (field, inner) in fields {
                // In a setting, `value` is redacted according to the setting's key, not its own field name.
                let key = key.as_deref().filter(|_| field == "value");
                json_field(key.unwrap_or(field.as_str()), inner);
            }
        }
        // Numbers, booleans and nulls are left as they are.
        _ => {}
    }
}
