//! Finds the byte ranges of secrets in settings, SQL, shell commands and free text. The ranges are in order and do not
//! overlap.
//!
//! The caller replaces each range with a placeholder: `<redacted>`, or a form such as `<redacted:7.2>` that refers to a
//! stored value.

use std::ops::Range;

type Spans = Vec<Range<usize>>;

/// The start of every placeholder, with or without a reference to a settings version.
pub const PLACEHOLDER: &str = "<redacted";

/// Whether an option, parameter or field with this name holds a secret.
#[must_use]
pub fn is_secret_name(name: &str) -> bool {
    // These mark a secret wherever they occur in the name.
    const ANYWHERE: [&str; 7] = [
        "passw",
        "passphrase",
        "secret",
        "token",
        "credential",
        "apikey",
        "authorization",
    ];
    // These mark a secret only as a whole word of the name.
    const WORDS: [&str; 11] = [
        "pass", "pw", "pwd", "key", "keys", "salt", "pepper", "jwt", "sig", "cookie", "webhook",
    ];
    // Names with these endings describe a secret, such as its location, but do not hold it.
    const PUBLIC_ENDINGS: [&str; 6] = [
        "file",
        "_variable",
        "_path",
        "_dir",
        "_length",
        "password_encryption",
    ];
    let name = name.to_ascii_lowercase();
    // A bare `key` is not treated as a secret, and `sslkey` is the path of a file.
    if name == "key" || name == "sslkey" || PUBLIC_ENDINGS.iter().any(|ending| name.ends_with(ending)) {
        return false;
    }
    // The last condition covers the parameters of extensions, such as `extension.accesskey`.
    ANYWHERE.iter().any(|part| name.contains(part))
        || name.split(['_', '.', '-']).any(|word| WORDS.contains(&word))
        || (name.contains('.') && name.ends_with("key"))
}

fn is_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-')
}

/// The length of the placeholder at the start of `input`.
#[must_use]
pub fn placeholder_len(input: &str) -> Option<usize> {
    let rest = input.strip_prefix(PLACEHOLDER)?;
    let rest = rest.trim_start_matches(|c: char| c.is_ascii_digit() || c == ':' || c == '.');
    Some(input.len() - rest.strip_prefix('>')?.len())
}

/// Replaces each of `spans` with `mask`, unless it is already a placeholder.
pub(super) fn replace(input: &str, spans: Spans, mask: &str) -> String {
    let (mut output, mut at) = (String::new(), 0);
    for span in spans {
        if placeholder_len(&input[span.start..]) != Some(span.len()) {
            output.push_str(&input[at..span.start]);
            output.push_str(mask);
            at = span.end;
        }
    }
    output + &input[at..]
}

/// Returns the single range from `start` to the end of `input`, or no range if that is empty.
fn rest_from(start: usize, input: &str) -> Spans {
    (start < input.len())
        .then_some(start..input.len())
        .into_iter()
        .collect()
}

/// Finds the secrets in the `value` of the setting `name`.
pub(super) fn setting(name: &str, value: &str) -> Spans {
    let name = name.to_ascii_lowercase();
    if matches!(value, "on" | "off" | "true" | "false") {
        Spans::new()
    } else if name.ends_with("_command") {
        rest_from(command(&name, value), value)
    } else if is_secret_name(&name) {
        rest_from(0, value)
    // These names hold SQL statements.
    } else if matches!(name.as_str(), "sql" | "undo") || name.ends_with("_sql") {
        sql(value)
    } else {
        text(value)
    }
}

/// Returns the rest of an SQL text from its first string constant, if the text mentions a secret.
pub(super) fn sql(input: &str) -> Spans {
    let lower = input.to_ascii_lowercase();
    let mentions_secret = ["crypt", "user mapping"].iter().any(|part| lower.contains(part))
        || lower.split(|c| !is_name_char(c)).any(is_secret_name)
        || !text(input).is_empty();
    match input.find(['\'', '$']) {
        Some(start) if mentions_secret => rest_from(start, input),
        _ => Spans::new(),
    }
}

/// Programs, by the start of their names, and their short options that take a password.
const PASSWORD_OPTIONS: [(&str, &str); 8] = [
    ("sshpass", "-p"),
    ("fence_", "-p"),
    ("ipmi", "-p"),
    ("ipmi", "-P"),
    ("openssl", "-k"),
    ("openssl", "-K"),
    ("lftp", "-u"),
    ("snmp", "-c"),
];

/// Returns the byte offset of the first secret in the shell command `input`, or its length if it has none. `name` is
/// the setting that holds the command. No end is returned, because only a shell could determine it.
pub(super) fn command(name: &str, input: &str) -> usize {
    let first_text_secret = text(input).first().map_or(input.len(), |span| span.start);
    // `at` is the offset of the current word. The password options are those of the programs seen so far.
    let (mut at, mut previous) = (0, "");
    let mut password_options: Vec<&str> = Vec::new();
    for piece in input[..first_text_secret].split_inclusive(char::is_whitespace) {
        let word = piece.trim().trim_matches(['"', '\'']);
        if contains_secret(word, previous, &password_options) {
            return at;
        }
        at += piece.len();
        let program = word.rsplit('/').next().unwrap_or(word);
        // The arguments of these programs can be a secret that is printed for the server or piped to another program.
        let prints_secret =
            matches!(program, "echo" | "printf") && (is_secret_name(name) || input.contains(" | "));
        // In each of these cases, the next word is a secret.
        if is_secret_label(word) || password_options.contains(&word) || prints_secret {
            return at;
        }
        let program_options = PASSWORD_OPTIONS
            .iter()
            .filter(|(start, _)| program.starts_with(*start));
        password_options.extend(program_options.map(|(_, option)| *option));
        previous = word;
    }
    first_text_secret
}

/// Returns whether a word of a command is `user:password`, a webhook URL, or one of `password_options` with its value
/// attached. `previous` is the word before it.
fn contains_secret(word: &str, previous: &str, password_options: &[&str]) -> bool {
    // An option's value follows an equals sign, or is the word after the option.
    let (flag, value) = word.split_once('=').unwrap_or((previous, word));
    let is_login = matches!(flag, "-u" | "--user") && value.contains(':');
    let is_webhook = word.contains("://hooks.") || (word.contains("://") && word.contains("webhook"));
    let has_attached_password = password_options
        .iter()
        .any(|option| word != *option && word.starts_with(*option));
    is_login || is_webhook || has_attached_password
}

/// Returns whether `word` is an option or a header that is named like a secret and has no value yet, such as `--token`
/// or `Authorization:`.
fn is_secret_label(word: &str) -> bool {
    let is_option = word.starts_with('-') && !word.starts_with("--no-");
    let is_header = word.ends_with(':');
    (is_option || is_header) && !word.contains(['=', '/']) && is_secret_name(word)
}

/// Finds the values of secret options, and the passwords in URIs, in arbitrary text.
pub(super) fn text(input: &str) -> Spans {
    // Read one name at a time. `at` is the offset of the text after it.
    let (mut spans, mut at) = (Spans::new(), 0);
    while let Some(skipped) = input[at..].find(is_name_char) {
        let start = at + skipped;
        let after_name = input[start..].trim_start_matches(is_name_char);
        at = input.len() - after_name.len();
        let name = &input[start..at];
        let found = secret_after(&input[..start], name, after_name);
        if let Some(span) = found.filter(|span| !span.is_empty()) {
            spans.push(at + span.start..at + span.end);
            at += span.end;
        }
    }
    spans
}

/// Finds the secret that `name` introduces, as a range within `after`. `before` and `after` surround the name.
fn secret_after(before: &str, name: &str, after: &str) -> Option<Range<usize>> {
    if after.starts_with("://") {
        return web_credentials(name, after).or_else(|| uri_password(after));
    }
    let is_secret_query_parameter = before.ends_with(['?', '&']) && matches!(name, "key" | "auth");
    if !is_secret_name(name) && !is_secret_query_parameter {
        return None;
    }
    // `pg_hba.conf` also accepts quotes around a whole option, as in `"name=value"`. Everything after the equals sign
    // is then hidden.
    let is_whole_option_quoted =
        before.ends_with('"') && after.starts_with('=') && placeholder_len(&after[1..]).is_none();
    if is_whole_option_quoted {
        Some(1..after.len())
    } else {
        assigned_value(after)
    }
}

/// Finds all that precedes the host of an HTTP URL, because services such as Sentry put a token where the user name
/// belongs. `rest` starts with `://`.
fn web_credentials(scheme: &str, rest: &str) -> Option<Range<usize>> {
    let authority = rest[3..]
        .split(|c: char| c.is_whitespace() || "/?\"'".contains(c))
        .next()?;
    let at_sign = authority
        .rfind('@')
        .filter(|_| scheme.ends_with("http") || scheme.ends_with("https"))?;
    Some(3..3 + at_sign)
}

/// Finds the password in a URI; `rest` starts with `://`. Uses the last `@`, because users forget to percent-encode
/// passwords.
fn uri_password(rest: &str) -> Option<Range<usize>> {
    let uri = rest[3..].split("://").next()?.split(char::is_whitespace).next()?;
    let colon = uri.find(':')?;
    let at_sign = uri.rfind('@').filter(|at_sign| *at_sign > colon)?;
    // In `host:5432/db?password=a@b`, the secret continues after the `@`.
    let end = if uri[..at_sign].contains('?') {
        uri.len()
    } else {
        at_sign
    };
    // The password starts after the colon. Adding 3, the length of `://`, makes the offsets relative to `rest`.
    Some(3 + colon + 1..3 + end)
}

/// The value that follows a name: `= value`, SQL's `[TO] 'value'`, or JSON's `": "value"`.
fn assigned_value(rest: &str) -> Option<Range<usize>> {
    // Skip the closing quote of a quoted name, which may be escaped.
    let after = rest.trim_start_matches(['\\', '"']).trim_start();
    let value = if let Some(value) = after.strip_prefix('=') {
        value.trim_start()
    // After a colon, only a JSON string counts. Its opening quote may be escaped.
    } else if let Some(value) = after.strip_prefix(':') {
        Some(value.trim_start()).filter(|value| value.starts_with(['"', '\\']))?
    } else {
        let value = after
            .strip_prefix("TO ")
            .or(after.strip_prefix("to "))
            .unwrap_or(after);
        let is_constant = ["'", "$", "E'", "e'", "U&'"]
            .iter()
            .any(|open| value.starts_with(open));
        // In English text such as "the token's owner", the apostrophe does not start a string.
        (is_constant && !rest.starts_with("'s ")).then_some(value)?
    };
    let start = rest.len() - value.len();
    Some(start..start + placeholder_len(value).unwrap_or_else(|| value_len(value)))
}

/// Returns the length of the value at the start of `value`. It ends at unquoted whitespace that does not follow a
/// comma. With nested quoting its end is unknown, so the whole text counts.
fn value_len(value: &str) -> usize {
    if value.starts_with(['\\', '$']) || value.starts_with("''") {
        return value.len();
    }
    // `quote` is the quote that is currently open. The start of the value is treated as if it followed a comma.
    let (mut quote, mut previous) = (None, ',');
    let mut chars = value.char_indices();
    while let Some((at, c)) = chars.next() {
        match (quote, c) {
            (_, '\\') => {
                chars.next();
            }
            (Some(open), _) if open == c => quote = None,
            // A quote opens a string at the start of a list element, or reopens it if doubled. After any other quote,
            // the end is unknown.
            (None, '"' | '\'') if previous == ',' || previous == c => quote = Some(c),
            (None, '"' | '\'') => break,
            // Whitespace after a comma belongs to the list, so `previous` stays a comma.
            (None, _) if c.is_ascii_whitespace() && previous == ',' => continue,
            (None, _) if c.is_ascii_whitespace() => return at,
            _ => {}
        }
        previous = c;
    }
    value.len()
}
