//! Finds the tables that a query reads.

use crate::model::Name;
use crate::parse::cursor::Cursor;
use crate::parse::tokens::SqlToken;

/// Keywords that may follow a table in a FROM clause, and are therefore not an alias.
const KEYWORDS_AFTER_TABLE: &[&str] = &[
    "where",
    "group",
    "order",
    "having",
    "limit",
    "union",
    "join",
    "left",
    "right",
    "inner",
    "full",
    "cross",
    "natural",
    "on",
    "for",
    "fetch",
    "offset",
    "window",
    "except",
    "intersect",
    "with",
    "returning",
    "set",
    "using",
];

impl Cursor<'_, '_> {
    /// Returns the tables that the remaining tokens read: the names after FROM and JOIN, except functions and CTEs.
    pub fn reads(&self) -> Vec<Name> {
        let tokens = self.rest();
        let cte_names = cte_names(tokens);
        let mut tables = Vec::new();
        for (index, token) in tokens.iter().enumerate() {
            // `IS DISTINCT FROM` is not followed by a table.
            let follows_distinct = index > 0 && tokens[index - 1].is("distinct");
            if !(token.is("from") || token.is("join")) || follows_distinct {
                continue;
            }
            let mut items = self.subcursor(&tokens[index + 1..]);
            loop {
                items.eat("lateral");
                let Some((name, _)) = items.table() else { break };
                let is_function = items.at("(");
                let is_cte = name.schema.is_none() && cte_names.contains(&name.name);
                if !is_function && !is_cte && !tables.contains(&name) {
                    tables.push(name);
                }
                if token.is("join") {
                    break;
                }
                items.skip_arguments_and_alias();
                if !items.eat(",") {
                    break;
                }
            }
        }
        tables
    }

    fn skip_arguments_and_alias(&mut self) {
        self.parens();
        self.eat("as");
        if self.peek().is_some_and(SqlToken::is_name) && !self.at_any(KEYWORDS_AFTER_TABLE) {
            self.next();
            self.parens();
        }
    }
}

/// Returns the names in `name AS (`, `name AS MATERIALIZED` and `name AS NOT MATERIALIZED`.
fn cte_names(tokens: &[SqlToken<'_>]) -> Vec<String> {
    let mut names = Vec::new();
    for window in tokens.windows(3) {
        if let [name, keyword, next] = window
            && name.is_name()
            && keyword.is("as")
            && (next.is("(") || next.is("materialized") || next.is("not"))
        {
            names.push(name.folded.clone());
        }
    }
    names
}
