//! The volatility of built-in functions, read from `functions.txt`, which was generated from real servers.

use std::collections::HashMap;
use std::sync::LazyLock;

/// Classifies a name that is followed by a parenthesis.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FunctionKind {
    /// An SQL keyword, as in `in (` or `varchar (`.
    Keyword,
    /// A function that returns the same value for all rows of a statement.
    NonVolatile,
    /// A function with at least one volatile overload.
    Volatile,
}

/// The contents of `functions.txt`, which lists space-separated names under the headings `grammar:` (keywords),
/// `steady:` (functions that are not volatile) and `volatile:`.
static BUILTINS: LazyLock<HashMap<&str, FunctionKind>> = LazyLock::new(|| {
    let mut kinds = HashMap::new();
    let mut kind = FunctionKind::Keyword;
    let table = include_str!("functions.txt");
    for line in table.lines().filter(|line| !line.starts_with('#')) {
        match line {
            "grammar:" => kind = FunctionKind::Keyword,
            "steady:" => kind = FunctionKind::NonVolatile,
            "volatile:" => kind = FunctionKind::Volatile,
            // Names such as `left` and `like` stay classified as keywords. No function with such a name is volatile.
            names => names.split(' ').for_each(|name| {
                kinds.entry(name).or_insert(kind);
            }),
        }
    }
    kinds
});

/// Volatile functions of common extensions that have no side effects.
const VOLATILE_EXTENSION_FUNCTIONS: [&str; 5] = [
    "gen_random_bytes",
    "gen_salt",
    "uuid_generate_v1",
    "uuid_generate_v1mc",
    "uuid_generate_v4",
];

/// Classifies a built-in function or one from a common extension. The name includes a schema if the call did.
#[must_use]
pub fn function_kind(function: &str) -> Option<FunctionKind> {
    let name = function.rsplit('.').next().unwrap_or_default();
    if VOLATILE_EXTENSION_FUNCTIONS.contains(&name) {
        return Some(FunctionKind::Volatile);
    }
    BUILTINS.get(function).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classifies_functions_by_most_volatile_overload() {
        for (name, expected) in [
            ("array_to_string", Some(FunctionKind::NonVolatile)),
            ("inet_client_addr", Some(FunctionKind::NonVolatile)),
            ("now", Some(FunctionKind::NonVolatile)),
            ("power", Some(FunctionKind::NonVolatile)),
            ("repeat", Some(FunctionKind::NonVolatile)),
            ("clock_timestamp", Some(FunctionKind::Volatile)),
            ("gen_random_uuid", Some(FunctionKind::Volatile)),
            ("nextval", Some(FunctionKind::Volatile)),
            ("uuidv7", Some(FunctionKind::Volatile)),
            ("extensions.uuid_generate_v4", Some(FunctionKind::Volatile)),
            ("coalesce", Some(FunctionKind::Keyword)),
            ("varchar", Some(FunctionKind::Keyword)),
            ("app.power", None),
            ("change_it", None),
        ] {
            assert_eq!(function_kind(name), expected, "{name}");
        }
    }
}
