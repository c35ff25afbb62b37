//! Parses CREATE statements for relations, functions, operators and triggers.
//!
//! The parser is a `Cursor` over the statement's tokens. `at` tests for keywords at the current token, and `eat` also
//! consumes them. `until` consumes the tokens before a keyword, and `parens` consumes a parenthesized group.
//! `subcursor` parses such a group separately, and `list` splits it at commas. `rest` returns the remaining tokens, and
//! `reads` the tables that they query. A call whose result is unused skips syntax that the analysis does not need.

use super::cursor::Cursor;
use super::tokens::SqlToken;
use crate::model::{Body, Column, Constraint, Name, StatementKind};

const TABLE_CONSTRAINT_KEYWORDS: &[&str] = &[
    "constraint",
    "check (",
    "unique",
    "primary key",
    "foreign key",
    "exclude (",
    "exclude using",
    "not null",
];

/// The parenthesized list of CREATE TABLE.
#[derive(Default)]
struct TableElements {
    columns: Vec<Column>,
    constraints: Vec<Constraint>,
    like: Vec<Name>,
}

/// The clauses of CREATE TABLE that follow the parenthesized list.
#[derive(Default)]
struct TableClauses {
    inherits: Vec<Name>,
    /// A partition's `FOR VALUES ...` or `DEFAULT` clause.
    bound: String,
    partition_by: Option<String>,
    /// For CREATE TABLE AS, the tables that the query reads.
    query_reads: Option<Vec<Name>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ViewKind {
    Plain { or_replace: bool },
    Materialized,
}

impl Cursor<'_, '_> {
    /// Parses the text after `CREATE [TEMP] TABLE`.
    pub fn create_table(&mut self, temporary: bool) -> Option<StatementKind> {
        let if_not_exists = self.eat("if not exists");
        let table = self.name()?;
        let partition_of = if self.eat("partition of") {
            self.name()
        } else {
            None
        };
        // Skip the type name of a typed table, `CREATE TABLE t OF type`.
        if self.eat("of") {
            self.name();
        }
        let elements = self.table_elements();
        let clauses = self.table_clauses(partition_of.as_ref());
        Some(StatementKind::CreateTable {
            table,
            if_not_exists,
            temporary,
            columns: elements.columns,
            constraints: elements.constraints,
            like: elements.like,
            inherits: clauses.inherits,
            partition_of,
            bound: clauses.bound,
            partition_by: clauses.partition_by,
            from_query: clauses.query_reads.is_some(),
            reads: clauses.query_reads.unwrap_or_default(),
        })
    }

    /// Reads the clauses after the list, and steps over those that the analysis does not need.
    fn table_clauses(&mut self, partition_of: Option<&Name>) -> TableClauses {
        let mut clauses = TableClauses::default();
        while !self.done() {
            if self.eat("inherits") {
                let inner = self.parens();
                clauses.inherits = self.subcursor(inner).names();
            } else if partition_of.is_some() && self.at_any(&["for values", "default"]) {
                let words = self.until(&["partition by", "using", "with (", "tablespace"]);
                clauses.bound = self.text(words);
            } else if self.eat("partition by") {
                let words = self.until(&["using", "with (", "tablespace", "without"]);
                clauses.partition_by = Some(self.text(words));
            } else if self.eat("as") {
                clauses.query_reads = Some(self.reads());
                // With no keyword to stop at, this skips the rest of the query.
                self.until(&[]);
            } else {
                self.step_over();
            }
        }
        clauses
    }

    fn table_elements(&mut self) -> TableElements {
        let mut elements = TableElements::default();
        let inner = self.parens();
        for mut element in self.subcursor(inner).list() {
            if element.eat("like") {
                elements.like.extend(element.name());
            } else if element.at_any(TABLE_CONSTRAINT_KEYWORDS) {
                elements.constraints.extend(element.table_constraint());
            } else {
                elements.columns.extend(element.column());
            }
        }
        elements
    }

    /// Parses the text after `CREATE`, from `[UNIQUE] INDEX` on.
    pub fn create_index(&mut self) -> Option<StatementKind> {
        let unique = self.eat("unique");
        self.eat("index");
        let concurrently = self.eat("concurrently");
        let if_not_exists = self.eat("if not exists");
        let index = if self.at("on") {
            None
        } else {
            self.name().map(|name| name.name)
        };
        self.eat("on");
        let (table, only) = self.table()?;
        let definition = self.text(self.rest());
        let method = if self.eat("using") {
            self.ident()?
        } else {
            "btree".to_owned()
        };
        let inner = self.parens();
        let mut keys = Vec::new();
        let mut expressions = Vec::new();
        for mut part in self.subcursor(inner).list() {
            let key_tokens = part.rest();
            if is_column_key(key_tokens) {
                keys.push(part.ident());
            } else {
                keys.push(None);
                expressions.push(part.expr(key_tokens));
            }
        }
        self.until(&["where"]);
        let predicate = self.eat("where").then(|| self.expr(self.rest()));
        Some(StatementKind::CreateIndex {
            index,
            table,
            only,
            unique,
            concurrently,
            if_not_exists,
            method,
            keys,
            expressions,
            predicate,
            definition,
        })
    }

    /// Parses the text after `CREATE ... VIEW`.
    pub fn create_view(&mut self, kind: ViewKind) -> Option<StatementKind> {
        let if_not_exists = self.eat("if not exists");
        let view = self.name()?;
        self.until(&["as"]);
        let body = Body::new(&self.text(self.rest()), "sql");
        Some(StatementKind::CreateView {
            view,
            or_replace: kind == ViewKind::Plain { or_replace: true },
            if_not_exists,
            materialized: kind == ViewKind::Materialized,
            reads: self.reads(),
            body,
        })
    }

    /// Parses the text after `CREATE SEQUENCE`.
    pub fn create_sequence(&mut self) -> Option<StatementKind> {
        let if_not_exists = self.eat("if not exists");
        let sequence = self.name()?;
        self.until(&["owned by"]);
        Some(StatementKind::CreateSequence {
            sequence,
            if_not_exists,
            owned_by: self.owned_by(),
        })
    }

    /// Parses `OWNED BY table.column` or `OWNED BY NONE`, and returns the table.
    pub fn owned_by(&mut self) -> Option<Name> {
        if !self.eat("owned by") || self.at("none") {
            return None;
        }
        let mut parts = vec![self.ident()?];
        while self.eat(".") {
            parts.extend(self.ident());
        }
        // Discard the column name.
        parts.pop();
        let table = parts.pop()?;
        Some(Name::new(parts.pop(), table))
    }

    /// Parses the text after `CREATE [OR REPLACE] FUNCTION`.
    pub fn create_function(&mut self) -> Option<StatementKind> {
        let name = self.name()?;
        // The default of an argument can call a function too.
        let body_text = self.text(self.rest());
        self.parens();
        // The attributes are outside the parentheses of `RETURNS TABLE`, and precede a body in SQL's own syntax.
        let mut attributes = self.subcursor(self.rest());
        attributes.until(&["immutable", "stable", "volatile", "begin", "return"]);
        let volatile = !attributes.at_any(&["immutable", "stable"]);
        // The language is the word after `LANGUAGE`, or SQL by default. `Body` collects the words of the definition,
        // from which the relations that it may access are estimated.
        let language = self.rest().windows(2).find(|pair| pair[0].is("language"));
        let language = language.map_or("sql", |pair| pair[1].folded.trim_matches('\''));
        let body = Body::new(&body_text, language);
        Some(StatementKind::CreateFunction { name, volatile, body })
    }

    /// Parses the text after `CREATE OPERATOR` or `CREATE CAST`. Operator classes and families are ignored, because
    /// they add no implicit calls.
    pub fn create_operator(&mut self) -> Option<StatementKind> {
        if self.at("class") || self.at("family") {
            return None;
        }
        let words = self.rest();
        let at = words
            .iter()
            .position(|word| word.is("function") || word.is("procedure"))?;
        let mut after = self.subcursor(&words[at + 1..]);
        after.eat("=");
        Some(StatementKind::CreateOperator {
            function: after.name()?.name,
        })
    }

    /// Parses the text after `CREATE TRIGGER`.
    pub fn create_trigger(&mut self) -> Option<StatementKind> {
        let name = self.ident()?;
        let events = self.until(&["on"]);
        self.eat("on");
        let table = self.name()?;
        let rest = self.rest();
        let each_row = rest
            .windows(2)
            .any(|pair| pair[1].is("row") && (pair[0].is("each") || pair[0].is("for")));
        self.until(&["execute"]);
        self.eat_any(&["execute function", "execute procedure"]);
        Some(StatementKind::CreateTrigger {
            name,
            table,
            on_update: events.iter().any(|word| word.is("update")),
            each_row,
            function: self.name().map(|name| name.name).unwrap_or_default(),
        })
    }
}

/// Returns whether an index key is a column, as opposed to a function call or a parenthesized expression.
fn is_column_key(key: &[SqlToken<'_>]) -> bool {
    key.first().is_some_and(SqlToken::is_name) && !key.get(1).is_some_and(|next| next.is("(") || next.is("."))
}

#[cfg(test)]
mod tests {
    use crate::model::StatementKind;

    fn parse(sql: &str) -> StatementKind {
        crate::parse::script(sql).statements.remove(0).kind
    }

    #[test]
    fn only_an_attribute_makes_a_function_stable() {
        for (definition, expected) in [
            ("RETURNS int STABLE LANGUAGE sql AS 'SELECT 1'", false),
            ("RETURNS int AS 'SELECT 1' LANGUAGE sql IMMUTABLE", false),
            ("RETURNS TABLE (stable bool) LANGUAGE sql AS 'SELECT true'", true),
            ("RETURNS bool RETURN (SELECT stable FROM t)", true),
        ] {
            let kind = parse(&format!("CREATE FUNCTION f() {definition};"));
            let is_right =
                matches!(kind, StatementKind::CreateFunction { volatile, .. } if volatile == expected);
            assert!(is_right, "{definition}");
        }
    }

    #[test]
    fn a_qualified_function_in_an_index_is_no_column() {
        let StatementKind::CreateIndex { keys, .. } = parse("CREATE INDEX ON t (public.f(a), b);") else {
            panic!("not an index");
        };
        assert_eq!(keys, [None, Some("b".to_owned())]);
    }
}
