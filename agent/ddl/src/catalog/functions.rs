//! The volatility of built-in functions, read from `functions.txt`, which was generated from real servers.

use std::collections::HashMap;
use std::sync::LazyLock;

/// Classifies a name that is followed by a parenthesis.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Known {
    /// An SQL keyword, as in `in (` or `varchar (`.
    Grammar,
    /// A function that returns the same value for all rows of a statement.
    Steady,
    /// A function with at least one volatile overload.
    Volatile,
}

static SERVERS_OWN: LazyLock<HashMap<&str, Known>> = LazyLock::new(|| {
    let mut known = HashMap::new();
    let mut kind = Known::Grammar;
    let table = include_str!("functions.txt");
    for line in table.lines().filter(|line| !line.starts_with('#')) {
        match line {
            "grammar:" => kind = Known::Grammar,
            "steady:" => kind = Known::Steady,
            "volatile:" => kind = Known::Volatile,
            // Names such as `left` and `like` stay classified as keywords. No function with such a name is volatile.
            names => names.split(' ').for_each(|name| {
                known.entry(name).or_insert(kind);
            }),
        }
    }
    known
});

/// Volatile functions of common extensions that have no side effects.
const EXTENSIONS: [&str; 5] = [
    "gen_random_bytes",
    "gen_salt",
    "uuid_generate_v1",
    "uuid_generate_v1mc",
    "uuid_generate_v4",
];

/// Classifies a built-in function or one from a common extension. The name includes a schema if the call did.
#[must_use]
pub fn known(function: &str) -> Option<Known> {
    let name = function.rsplit('.').next().unwrap_or_default();
    if EXTENSIONS.contains(&name) {
        return Some(Known::Volatile);
    }
    SERVERS_OWN.get(function).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn functions_are_known_by_the_worst_of_their_name() {
        for (name, expected) in [
            ("array_to_string", Some(Known::Steady)),
            ("inet_client_addr", Some(Known::Steady)),
            ("now", Some(Known::Steady)),
            ("power", Some(Known::Steady)),
            ("repeat", Some(Known::Steady)),
            ("clock_timestamp", Some(Known::Volatile)),
            ("gen_random_uuid", Some(Known::Volatile)),
            ("nextval", Some(Known::Volatile)),
            ("uuidv7", Some(Known::Volatile)),
            ("extensions.uuid_generate_v4", Some(Known::Volatile)),
            ("coalesce", Some(Known::Grammar)),
            ("varchar", Some(Known::Grammar)),
            ("app.power", None),
            ("change_it", None),
        ] {
            assert_eq!(known(name), expected, "{name}");
        }
    }
}
