//! Finds the function calls in a sequence of SQL tokens, so that the DDL linter can check their volatility and side
//! effects. A name before a parenthesis may instead be a keyword, a type or an alias.

use super::tokens::{SqlToken, SqlTokenKind};
use crate::catalog::functions::{FunctionKind, function_kind};

/// Unreserved keywords that can precede a parenthesis or a function call.
const UNRESERVED_KEYWORDS: [&str; 16] = [
    "by",
    "columns",
    "cube",
    "escape",
    "filter",
    "groups",
    "materialized",
    "operator",
    "over",
    "range",
    "recursive",
    "rollup",
    "rows",
    "sets",
    "value",
    "zone",
];

/// Returns the functions called in `tokens`, with a schema if the call has one other than `pg_catalog`.
pub fn calls(tokens: &[SqlToken<'_>]) -> Vec<String> {
    let mut found = Vec::new();
    for (at, pair) in tokens.windows(2).enumerate() {
        if !pair[0].is_name() || !pair[1].is("(") {
            continue;
        }
        let name = &pair[0].folded;
        let schema = match &tokens[..at] {
            [.., schema, dot] if dot.is(".") => Some(schema),
            _ => None,
        };
        let before = &tokens[..at - if schema.is_some() { 2 } else { 0 }];
        if schema.is_none() && is_keyword(&pair[0])
            || is_type_or_alias(before)
            || is_cte_column_list(before, &tokens[at + 1..])
        {
            continue;
        }
        found.push(match schema {
            Some(schema) if schema.folded != "pg_catalog" => format!("{}.{name}", schema.folded),
            _ => name.clone(),
        });
    }
    found
}

fn is_keyword(word: &SqlToken<'_>) -> bool {
    word.kind == SqlTokenKind::Plain
        && (function_kind(&word.folded) == Some(FunctionKind::Keyword)
            || UNRESERVED_KEYWORDS.contains(&word.folded.as_str()))
}

/// Returns whether the name after `before` is a type or an alias, as in `x::kind(3)`, `CAST(x AS kind(3))`, `FROM f()
/// AS g(a)`, `FROM t g(a)` or `FROM f() g(a)`.
fn is_type_or_alias(before: &[SqlToken<'_>]) -> bool {
    match before {
        [.., word] if word.is("as") || word.is("::") || word.is(")") => true,
        [.., first, second] if first.is(":") && second.is(":") => true,
        [.., word] => word.is_name() && !is_keyword(word),
        [] => false,
    }
}

/// Returns whether `parens` is the column list of a CTE, as in `WITH d (a) AS (SELECT ...)`. In contrast, `FROM f() AS
/// (a int)` is a call.
fn is_cte_column_list(before: &[SqlToken<'_>], parens: &[SqlToken<'_>]) -> bool {
    if before
        .last()
        .is_some_and(|word| word.is("with") || word.is("recursive"))
    {
        return true;
    }
    let mut depth = 0_usize;
    let end = parens.iter().position(|word| {
        depth += usize::from(word.is("("));
        depth -= usize::from(word.is(")"));
        depth == 0
    });
    let after = end.and_then(|end| parens.get(end + 1..)).unwrap_or_default();
    match after {
        [word, paren, first, ..] if word.is("as") && paren.is("(") => [
            "select", "values", "with", "table", "insert", "update", "delete", "merge", "(",
        ]
        .iter()
        .any(|begin| first.is(begin)),
        [word, materialized, ..] => {
            word.is("as") && (materialized.is("materialized") || materialized.is("not"))
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::super::syntax;
    use super::*;

    #[test]
    fn distinguishes_calls_from_keywords_types_and_aliases() {
        for (sql, expected) in [
            ("SELECT my.f(x) FROM t", vec!["my.f"]),
            ("SELECT pg_catalog.now(), f(1)", vec!["now", "f"]),
            ("VALUES (1)", vec![]),
            ("SELECT 1 WHERE (1 = 1) AND 2 IN (2)", vec![]),
            (
                "SELECT x::numeric(3), x::kind(3), CAST(x AS my.kind(3)) FROM t",
                vec![],
            ),
            ("SELECT a FROM t AS g(a), t h(a), f(1) i(a)", vec!["f"]),
            ("SELECT * FROM f() AS (a int)", vec!["f"]),
            (
                "WITH d(a) AS (SELECT 1), e(a) AS MATERIALIZED (SELECT 2) SELECT a FROM d",
                vec![],
            ),
            (
                "SELECT sum(a) FILTER (WHERE a > 0) OVER (PARTITION BY (b)) FROM t ORDER BY f(a)",
                vec!["sum", "f"],
            ),
            ("SELECT \"select\"(1)", vec!["select"]),
        ] {
            let tokens = syntax::tokens(sql).unwrap_or_else(|error| panic!("{sql}: {}", error.reason));
            assert_eq!(calls(&tokens), expected, "{sql}");
        }
    }
}
