//! The DDL linter's model of SQL expressions and of the bodies of views and functions. It keeps the text and the names
//! in it, but no syntax tree.

use super::identifier;
use std::collections::BTreeSet;

/// The words in the definition of a view or function, used to estimate which relations it may access.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Body {
    /// Every word in lowercase, including those inside string literals.
    pub words: BTreeSet<String>,
    /// The words that a parenthesis follows.
    pub calls: BTreeSet<String>,
    /// Whether the body cannot be analyzed, because it uses dynamic SQL or a language other than SQL and PL/pgSQL.
    pub opaque: bool,
}

impl Body {
    /// Collects the words of `text`, which is written in `language`.
    #[must_use]
    pub fn new(text: &str, language: &str) -> Body {
        let lower = text.to_lowercase();
        let words: BTreeSet<String> = lower
            .split(|c: char| !c.is_alphanumeric() && c != '_')
            .filter(|word| !word.is_empty())
            .map(|word| identifier::truncate(word).to_owned())
            .collect();
        let calls = lower.rsplit('(').skip(1).filter_map(|before| {
            let before = before.trim_end().trim_end_matches('"');
            before.rsplit(|c: char| !c.is_alphanumeric() && c != '_').next()
        });
        Body {
            calls: calls
                .filter(|word| !word.is_empty())
                .map(|word| identifier::truncate(word).to_owned())
                .collect(),
            opaque: words.contains("execute") || !matches!(language, "sql" | "plpgsql"),
            words,
        }
    }

    /// Returns whether the body contains a query, so that a word in it may name a relation.
    #[must_use]
    pub fn has_query(&self) -> bool {
        const QUERY_KEYWORDS: [&str; 8] = [
            "select", "from", "table", "perform", "insert", "update", "delete", "merge",
        ];
        QUERY_KEYWORDS.iter().any(|word| self.words.contains(*word))
    }

    /// Returns whether the body may write rows.
    #[must_use]
    pub fn writes(&self) -> bool {
        ["insert", "update", "delete", "merge"]
            .iter()
            .any(|word| self.words.contains(*word))
    }
}

/// An expression: its text, and the names that appear in it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Expr {
    pub sql: String,
    /// The called functions, with a schema if the call has one other than `pg_catalog`.
    pub calls: Vec<String>,
    /// Every name in the expression, case-folded as in PostgreSQL.
    pub names: Vec<String>,
    /// If the expression is only a column with casts, the types of those in order.
    pub column_casts: Option<Vec<super::TypeName>>,
}

impl Expr {
    /// Returns whether the expression may use `column`. Any identifier with that name counts.
    #[must_use]
    pub fn mentions(&self, column: &str) -> bool {
        self.names.iter().any(|name| name == column)
    }

    /// Returns whether the expression is NULL, with or without a cast.
    #[must_use]
    pub fn is_null(&self) -> bool {
        let lower = self.sql.trim().to_ascii_lowercase();
        lower == "null" || lower.starts_with("null::") || lower.starts_with("null ::")
    }

    /// Returns whether the expression is `column IS NOT NULL`.
    #[must_use]
    pub fn is_not_null_test_of(&self, column: &str) -> bool {
        let padding = |c: char| c.is_ascii_whitespace() || matches!(c, '(' | ')');
        // Strip the keywords from the end, one at a time. The remaining text is the operand.
        let operand = ["null", "not", "is"]
            .iter()
            .try_fold(self.sql.as_str(), |sql, keyword| {
                let sql = sql.trim_end_matches(padding);
                let (rest, last) = sql.split_at_checked(sql.len().checked_sub(keyword.len())?)?;
                last.eq_ignore_ascii_case(keyword).then_some(rest)
            });
        // The expression must have exactly four names: the column and the three keywords.
        matches!(self.names.as_slice(), [name, _, _, _] if name == column)
            && operand
                .is_some_and(|operand| identifier::is_identifier_for(operand.trim_matches(padding), column))
    }
}
