//! Password file (`.pgpass`) lookup, as described in the libpq manual.

use std::iter::Peekable;
use std::str::Chars;

/// Returns the password of the first matching line. `file` is the content of the password file.
#[must_use]
pub fn password(file: &str, host: &str, port: u16, dbname: &str, user: &str) -> Option<String> {
    if dbname.is_empty() || user.is_empty() {
        return None;
    }
    // As in libpq, an empty host and the default socket directories match `localhost`.
    let host = match host {
        "" | "/var/run/postgresql" | "/tmp" => "localhost",
        host => host,
    };
    let port = port.to_string();
    let lines = file.lines().filter(|line| !line.starts_with('#'));
    lines.filter(|line| !line.is_empty()).find_map(|line| {
        let mut rest = line.chars().peekable();
        let matches = [host, &port, dbname, user]
            .into_iter()
            .all(|wanted| field_matches(&mut rest, wanted));
        matches.then(|| field(&mut rest))
    })
}

/// Consumes the next field and its colon, and returns whether the field is `wanted` or the wildcard `*`.
fn field_matches(rest: &mut Peekable<Chars<'_>>, wanted: &str) -> bool {
    let mut ahead = rest.clone();
    let is_any = ahead.next() == Some('*') && ahead.next() == Some(':');
    if is_any {
        *rest = ahead;
        return true;
    }
    let found = field(rest);
    found == wanted && rest.next() == Some(':')
}

/// Reads up to the next colon. A backslash escapes the next character.
fn field(rest: &mut Peekable<Chars<'_>>) -> String {
    let mut field = String::new();
    while let Some(c) = rest.next_if(|c| *c != ':') {
        match c {
            '\\' => field.push(rest.next().unwrap_or('\\')),
            c => field.push(c),
        }
    }
    field
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "# mine\n\ndb1:5432:app:ann:one\n*:*:app:bob:t\\:wo\\\\\n[\\:\\:1]:*:*:*:no\n\\:\\:1:*:*:*:six\nlocalhost:*:*:ann:here\n";

    #[test]
    fn uses_first_matching_line() {
        let lookup = |host, dbname, user| password(FILE, host, 5432, dbname, user);
        assert_eq!(lookup("db1", "app", "ann").as_deref(), Some("one"));
        assert_eq!(lookup("db2", "app", "bob").as_deref(), Some("t:wo\\"));
        assert_eq!(lookup("::1", "x", "y").as_deref(), Some("six"));
        assert_eq!(lookup("/var/run/postgresql", "x", "ann").as_deref(), Some("here"));
        assert_eq!(lookup("db2", "app", "ann"), None);
        assert_eq!(lookup("db1", "", "ann"), None);
        assert_eq!(password(FILE, "db1", 5433, "app", "ann"), None);
    }
}
