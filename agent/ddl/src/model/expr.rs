use super::identifier;
use std::collections::BTreeSet;

/// What the text of a view or function mentions, for whoever asks what it may look at.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Body {
    /// Every word in it, in lower case, also those in its strings.
    pub words: BTreeSet<String>,
    /// Its text does not say all that it does: it puts SQL together, or is written in another language.
    pub hidden: bool,
}

impl Body {
    /// The words of `text`, which is in `language`.
    #[must_use]
    pub fn of(text: &str, language: &str) -> Body {
        let lower = text.to_lowercase();
        let words: BTreeSet<String> = lower
            .split(|c: char| !c.is_alphanumeric() && c != '_')
            .filter(|word| !word.is_empty())
            .map(|word| identifier::truncate(word).to_owned())
            .collect();
        Body {
            hidden: words.contains("execute") || !matches!(language, "sql" | "plpgsql"),
            words,
        }
    }

    /// Whether it has a query, so that a name in it may be a relation's.
    #[must_use]
    pub fn asks(&self) -> bool {
        const ASKS: [&str; 8] = [
            "select", "from", "table", "perform", "insert", "update", "delete", "merge",
        ];
        ASKS.iter().any(|word| self.words.contains(*word))
    }

    /// Whether it may write rows.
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
    /// Functions that it calls, with their schema where that is written and is not `pg_catalog`.
    pub calls: Vec<String>,
    /// Every name in it, folded as PostgreSQL folds names.
    pub names: Vec<String>,
}

impl Expr {
    /// Whether it may use `column`. A name that merely looks like it counts too.
    #[must_use]
    pub fn mentions(&self, column: &str) -> bool {
        self.names.iter().any(|name| name == column)
    }

    /// Whether it is NULL, with or without a cast.
    #[must_use]
    pub fn is_null(&self) -> bool {
        let lower = self.sql.trim().to_ascii_lowercase();
        lower == "null" || lower.starts_with("null::") || lower.starts_with("null ::")
    }

    /// Whether it is `column IS NOT NULL`.
    #[must_use]
    pub fn is_not_null_test_of(&self, column: &str) -> bool {
        let padding = |c: char| c.is_ascii_whitespace() || matches!(c, '(' | ')');
        let operand = ["null", "not", "is"]
            .iter()
            .try_fold(self.sql.as_str(), |sql, keyword| {
                let sql = sql.trim_end_matches(padding);
                let (rest, last) = sql.split_at_checked(sql.len().checked_sub(keyword.len())?)?;
                last.eq_ignore_ascii_case(keyword).then_some(rest)
            });
        matches!(self.names.as_slice(), [name, _, _, _] if name == column)
            && operand.is_some_and(|operand| identifier::names(operand.trim_matches(padding), column))
    }
}
