//! Parses the lines of `postgresql.conf`.

/// Parses one line, such as `name = value`, `name value` or `name = 'it''s' # comment`. Returns `None` for blank lines
/// and comments.
#[must_use]
pub fn parse_setting(line: &str) -> Option<(String, String)> {
    let line = line.trim_start();
    let end = line.find(|c: char| !(c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '$' | '-')))?;
    let (name, rest) = line.split_at(end);
    if name.is_empty() {
        return None;
    }
    let rest = rest.trim_start();
    let rest = rest.strip_prefix('=').unwrap_or(rest).trim_start();
    let value = match rest.strip_prefix('\'') {
        Some(quoted) => unquote(quoted),
        None => rest
            .split(|c: char| c.is_whitespace() || c == '#')
            .next()?
            .to_owned(),
    };
    Some((name.to_ascii_lowercase(), value))
}

/// Reads a quoted value up to its closing quote, resolving doubled quotes and backslash escapes.
fn unquote(text: &str) -> String {
    let mut value = String::new();
    let mut rest = text.chars();
    while let Some(c) = rest.next() {
        match c {
            '\'' if rest.as_str().starts_with('\'') => value.extend(rest.next()),
            '\'' => break,
            '\\' => value.extend(read_escape(&mut rest)),
            other => value.push(other),
        }
    }
    value
}

/// Consumes the escape sequence after a backslash, and returns the character that it represents.
fn read_escape(rest: &mut std::str::Chars<'_>) -> Option<char> {
    let digits = rest
        .as_str()
        .bytes()
        .take(3)
        .take_while(|byte| matches!(byte, b'0'..=b'7'))
        .count();
    if digits > 0 {
        let (octal, after) = rest.as_str().split_at(digits);
        *rest = after.chars();
        // As in the server, which keeps the lower eight bits.
        return u16::from_str_radix(octal, 8)
            .ok()
            .map(|code| char::from((code & 0xff) as u8));
    }
    Some(match rest.next()? {
        'b' => '\u{8}',
        'f' => '\u{c}',
        'n' => '\n',
        'r' => '\r',
        't' => '\t',
        other => other,
    })
}
