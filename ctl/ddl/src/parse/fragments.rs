//! Splits statements into text fragments, from which the planner and the fixes build new statements.
//!
//! The functions use a `Cursor` over the statement's tokens. `at` tests for keywords at the current token, and `eat`
//! also consumes them. `until` consumes the tokens before a keyword, and `parens` consumes a parenthesized group.
//! `rest` returns the remaining tokens, and `text` returns the SQL of some tokens.

mod current_time;

pub use current_time::pin_current_time;

use super::cursor::Cursor;
use super::syntax;
use crate::model::{Expr, quote, quote_list};

/// The parts of a `CREATE INDEX` statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IndexParts {
    pub unique: bool,
    /// The table reference as written, such as `ONLY t`.
    pub table: String,
    /// The text after the table name, such as `USING btree (a) WHERE b`.
    pub definition: String,
}

/// Splits a CREATE INDEX statement into its parts.
#[must_use]
pub fn index_parts(sql: &str) -> Option<IndexParts> {
    let tokens = syntax::tokens(sql).ok()?;
    let mut cursor = Cursor::new(sql, &tokens);
    if !cursor.eat("create") {
        return None;
    }
    let unique = cursor.eat("unique");
    if !cursor.eat("index") {
        return None;
    }
    cursor.until(&["on"]);
    cursor.eat("on");
    let table = cursor.until(&["using", "("]);
    Some(IndexParts {
        unique,
        table: cursor.text(table),
        definition: cursor.text(cursor.rest()),
    })
}

/// A UNIQUE or PRIMARY KEY constraint, split into an index to build first and the constraint that then adopts it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyParts {
    /// The key columns and the INCLUDE columns.
    pub columns: Vec<String>,
    /// The text after the table name in CREATE INDEX.
    pub definition: String,
    /// The constraint attributes that follow USING INDEX, such as `DEFERRABLE`.
    pub attributes: String,
}

/// Splits a key definition into its parts. Returns `None` if it has a clause that is unknown or that an index cannot
/// express.
#[must_use]
pub fn key_parts(body: &str) -> Option<KeyParts> {
    let sql = format!("ALTER TABLE t ADD {body}");
    let tokens = syntax::tokens(&sql).ok()?;
    let mut cursor = Cursor::new(&sql, &tokens);
    if !cursor.eat("alter table t add") || !cursor.eat_any(&["unique", "primary key"]) {
        return None;
    }
    let nulls_not_distinct = cursor.eat("nulls not distinct");
    cursor.eat("nulls distinct");
    let mut columns = plain_columns(&mut cursor)?;
    let mut definition = format!("({})", quote_list(&columns));
    if cursor.eat("include") {
        let included = plain_columns(&mut cursor)?;
        definition.push_str(&format!(" INCLUDE ({})", quote_list(&included)));
        columns.extend(included);
    }
    if nulls_not_distinct {
        definition.push_str(" NULLS NOT DISTINCT");
    }
    if cursor.eat("with") {
        let options = cursor.parens();
        definition.push_str(&format!(" WITH ({})", cursor.text(options)));
    }
    if cursor.eat("using index tablespace") {
        definition.push_str(&format!(" TABLESPACE {}", quote(&cursor.ident()?)));
    }
    // The remaining tokens are the attributes. Consume the known ones, and fail if anything is left.
    let attributes = cursor.rest();
    while cursor.eat_any(&[
        "not deferrable",
        "deferrable",
        "initially deferred",
        "initially immediate",
    ]) {}
    cursor.done().then(|| KeyParts {
        columns,
        definition,
        attributes: cursor.text(attributes),
    })
}

/// Parses a list such as `(a, "B")`. Returns `None` if it contains anything but column names.
fn plain_columns(cursor: &mut Cursor<'_, '_>) -> Option<Vec<String>> {
    let inner = cursor.parens();
    let columns: Option<Vec<String>> = cursor
        .subcursor(inner)
        .list()
        .into_iter()
        .map(|mut part| part.ident().filter(|_| part.done()))
        .collect();
    columns.filter(|columns| !columns.is_empty())
}

/// Inserts CONCURRENTLY after the first occurrence of the keyword `keyword`.
#[must_use]
pub fn insert_concurrently(sql: &str, keyword: &str) -> Option<String> {
    let tokens = syntax::tokens(sql).ok()?;
    let at = tokens.iter().position(|word| word.is(keyword))?;
    let cursor = Cursor::new(sql, &tokens);
    let (head, tail) = tokens.split_at(at + 1);
    Some(format!(
        "{} CONCURRENTLY {}",
        cursor.text(head),
        cursor.text(tail)
    ))
}

/// Removes IF NOT EXISTS from a statement.
#[must_use]
pub fn without_if_not_exists(sql: &str) -> Option<String> {
    let tokens = syntax::tokens(sql).ok()?;
    let at = tokens
        .windows(3)
        .position(|three| three[0].is("if") && three[1].is("not") && three[2].is("exists"))?;
    let cursor = Cursor::new(sql, &tokens);
    Some(format!(
        "{} {}",
        cursor.text(&tokens[..at]),
        cursor.text(&tokens[at + 3..])
    ))
}

/// The parts of `UPDATE t SET ... WHERE ...`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpdateParts {
    /// The table reference as written, such as `ONLY t`.
    pub table: String,
    /// The assigned columns.
    pub columns: Vec<String>,
    /// The text after SET.
    pub set: String,
    /// The text after WHERE, or empty if all rows are updated.
    pub filter: String,
    /// The SET and WHERE clauses as one expression.
    pub combined_expr: Expr,
    /// The elements of the SET clause, such as `a = 1`.
    pub assignments: Vec<Expr>,
    pub has_subquery: bool,
}

/// Splits a simple single-table UPDATE into its parts. Returns `None` if it has an alias, FROM, RETURNING or WITH.
#[must_use]
pub fn update_parts(sql: &str) -> Option<UpdateParts> {
    let tokens = syntax::tokens(sql).ok()?;
    let mut cursor = Cursor::new(sql, &tokens);
    if !cursor.eat("update") {
        return None;
    }
    let table_start = cursor.rest();
    cursor.eat("only");
    cursor.name()?;
    let table_sql = cursor.text(cursor.consumed_since(table_start));
    if !cursor.eat("set") {
        return None;
    }
    let has_where_current_of = tokens
        .windows(2)
        .any(|pair| pair[0].is("current") && pair[1].is("of"));
    if has_where_current_of || tokens.iter().any(|word| word.is("returning")) {
        return None;
    }
    let clauses = cursor.rest();
    let set = cursor.until(&["where", "from"]);
    if cursor.at("from") {
        return None;
    }
    let columns = set_columns(cursor.subcursor(set));
    let assignments = cursor
        .subcursor(set)
        .list()
        .iter()
        .map(|part| cursor.expr(part.rest()))
        .collect();
    let set = cursor.text(set);
    let filter = if cursor.eat("where") {
        cursor.text(cursor.rest())
    } else {
        String::new()
    };
    Some(UpdateParts {
        table: table_sql,
        columns,
        set,
        filter,
        combined_expr: cursor.expr(clauses),
        assignments,
        has_subquery: clauses
            .iter()
            .any(|word| word.is("select") || word.is("table") || word.is("values")),
    })
}

/// Returns the columns on the left of each `=`, which may be written as `a`, `a[1]`, `a.part` or `(a, b)`.
fn set_columns(set: Cursor) -> Vec<String> {
    let mut columns = Vec::new();
    for mut part in set.list() {
        let names = if part.at("(") {
            let several = part.parens();
            part.subcursor(several).list()
        } else {
            vec![part]
        };
        columns.extend(names.iter().filter_map(|name| Some(name.peek()?.folded.clone())));
    }
    columns
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_create_index_after_table_name() {
        let parts = index_parts("CREATE UNIQUE INDEX CONCURRENTLY i ON ONLY s.\"T\" USING btree (lower(a) DESC, b) INCLUDE (c) WHERE b > 0")
            .expect("the CREATE INDEX statement should be split");
        assert!(parts.unique);
        assert_eq!(parts.table, "ONLY s.\"T\"");
        assert_eq!(
            parts.definition,
            "USING btree (lower(a) DESC, b) INCLUDE (c) WHERE b > 0"
        );
        let plain = index_parts("create index on t(a)").expect("an index");
        assert_eq!((plain.table.as_str(), plain.definition.as_str()), ("t", "(a)"));
        assert_eq!(index_parts("CREATE TABLE t (a int)"), None);
    }

    #[test]
    fn splits_key_only_if_all_clauses_are_known() {
        let parts = key_parts(
            "UNIQUE NULLS NOT DISTINCT (a, \"B c\") INCLUDE (\"order\") WITH (fillfactor = 70) DEFERRABLE INITIALLY DEFERRED",
        )
        .expect("the key definition should be split");
        assert_eq!(parts.columns, ["a", "B c", "order"]);
        assert_eq!(
            parts.definition,
            "(a, \"B c\") INCLUDE (\"order\") NULLS NOT DISTINCT WITH (fillfactor = 70)"
        );
        assert_eq!(parts.attributes, "DEFERRABLE INITIALLY DEFERRED");
        for other in [
            "UNIQUE (id, s WITHOUT OVERLAPS)",
            "UNIQUE USING INDEX i",
            "CHECK (a > 0)",
        ] {
            assert_eq!(key_parts(other), None, "{other}");
        }
    }

    #[test]
    fn inserts_and_removes_keywords_outside_comments() {
        let sql = "CREATE /* index of a */ INDEX IF NOT EXISTS i ON t (a)";
        assert_eq!(
            insert_concurrently(sql, "index").as_deref(),
            Some("CREATE /* index of a */ INDEX CONCURRENTLY IF NOT EXISTS i ON t (a)")
        );
        assert_eq!(
            without_if_not_exists(sql).as_deref(),
            Some("CREATE /* index of a */ INDEX i ON t (a)")
        );
    }

    #[test]
    fn splits_only_simple_single_table_updates() {
        let parts = update_parts(
            "UPDATE s.t SET a = b + 1, c = (SELECT max(x) FROM u WHERE u.id = 1) WHERE a IS NULL OR b = 2",
        )
        .expect("the UPDATE should be split");
        assert_eq!(parts.table, "s.t");
        assert_eq!(parts.set, "a = b + 1, c = (SELECT max(x) FROM u WHERE u.id = 1)");
        assert_eq!(parts.filter, "a IS NULL OR b = 2");
        assert_eq!(parts.columns, ["a", "c"]);
        let parts = update_parts("UPDATE ONLY t SET (\"A\", b) = (1, 2), c[1] = f(3, 4)").expect("an update");
        assert_eq!(parts.table, "ONLY t", "ONLY must be preserved");
        assert_eq!(parts.columns, ["A", "b", "c"]);
        assert_eq!(
            update_parts("UPDATE t SET a = 1")
                .expect("the UPDATE should be split")
                .filter,
            ""
        );
        for other in [
            "UPDATE t x SET a = 1",
            "UPDATE t SET a = 1 FROM u WHERE u.id = t.id",
            "UPDATE t SET a = 1 RETURNING a",
            "WITH w AS (SELECT 1) UPDATE t SET a = 1",
            "DELETE FROM t",
        ] {
            assert_eq!(update_parts(other), None, "{other}");
        }
    }
}
