//! Identifiers as PostgreSQL's lexer reads them in a UTF-8 database.

/// The maximum length of an identifier in bytes (`NAMEDATALEN - 1`).
pub const MAX_BYTES: usize = 63;

/// Whether `c` can start an unquoted identifier. Every non-ASCII character can.
pub fn is_start(c: char) -> bool {
    c.is_ascii_alphabetic() || c == '_' || !c.is_ascii()
}

/// Whether `c` can continue an unquoted identifier.
pub fn is_part(c: char) -> bool {
    is_start(c) || c.is_ascii_digit() || c == '$'
}

/// The longest prefix of at most `bytes` that ends at a character boundary.
pub fn clip(text: &str, bytes: usize) -> &str {
    let end = (0..=bytes.min(text.len())).rfind(|at| text.is_char_boundary(*at));
    &text[..end.unwrap_or_default()]
}

/// The part of `name` that the server stores.
pub fn truncate(name: &str) -> &str {
    clip(name, MAX_BYTES)
}

/// Appends `suffix`, shortening `name` so that the server does not truncate the suffix.
pub fn with_suffix(name: &str, suffix: &str) -> String {
    format!("{}{suffix}", clip(name, MAX_BYTES.saturating_sub(suffix.len())))
}

/// The stored name for an identifier written as `name`, `"name"` or `U&"name"`.
pub fn fold(written: &str) -> String {
    fold_with_escape(written, '\\')
}

/// Whether `sql` is only an identifier for `name`, and not a longer expression that starts with one.
pub fn is_identifier_for(sql: &str, name: &str) -> bool {
    let single = match sql.strip_suffix('"').and_then(|rest| rest.split_once('"')) {
        Some(("" | "u&" | "U&", inner)) => !inner.replace("\"\"", "").contains('"'),
        _ => sql.chars().all(is_part),
    };
    single && fold(sql) == name
}

/// Like [`fold`], with the escape character of a `UESCAPE` clause.
pub fn fold_with_escape(written: &str, escape: char) -> String {
    let mut name = match written.strip_suffix('"').and_then(|rest| rest.split_once('"')) {
        Some(("", inner)) => inner.replace("\"\"", "\""),
        Some(("u&" | "U&", inner)) => {
            let inner = inner.replace("\"\"", "\"");
            unescape(&inner, escape).unwrap_or(inner)
        }
        _ => written.to_ascii_lowercase(),
    };
    name.truncate(truncate(&name).len());
    name
}

/// Decodes `\XXXX` and `\+XXXXXX`. Goes through UTF-16 because two escapes can form a surrogate pair.
fn unescape(mut text: &str, escape: char) -> Option<String> {
    let mut units = Vec::new();
    while let Some((literal, rest)) = text.split_once(escape) {
        units.extend(literal.encode_utf16());
        let (code, rest) = if let Some(rest) = rest.strip_prefix(escape) {
            (u32::from(escape), rest)
        } else {
            let (digits, rest) = match rest.strip_prefix('+') {
                Some(rest) => rest.split_at_checked(6)?,
                None => rest.split_at_checked(4)?,
            };
            (u32::from_str_radix(digits, 16).ok()?, rest)
        };
        match u16::try_from(code) {
            Ok(unit) => units.push(unit),
            Err(_) => units.extend_from_slice(char::from_u32(code)?.encode_utf16(&mut [0; 2])),
        }
        text = rest;
    }
    units.extend(text.encode_utf16());
    String::from_utf16(&units).ok()
}
