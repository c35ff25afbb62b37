//! Parses names, name lists and types.
//!
//! The parsers build on three methods of `Cursor`: `at` tests for keywords at the current token, `eat` also consumes
//! them, and `parens` consumes a parenthesized group, if there is one, and returns its contents.

use super::cursor::Cursor;
use super::tokens::SqlTokenKind;
use crate::model::{Name, TypeName};

impl Cursor<'_, '_> {
    /// Consumes one identifier and returns it case-folded.
    pub fn ident(&mut self) -> Option<String> {
        let word = self.peek()?;
        if !word.is_name() {
            return None;
        }
        self.next();
        Some(word.folded.clone())
    }

    /// Parses an optionally schema-qualified name. A database qualifier is discarded.
    pub fn name(&mut self) -> Option<Name> {
        let mut parts = vec![self.ident()?];
        while self.at(".") {
            self.next();
            match self.ident() {
                Some(part) => parts.push(part),
                None => break,
            }
        }
        let name = parts.pop()?;
        Some(Name::new(parts.pop(), name))
    }

    /// Parses a table reference such as `ONLY t`, `ONLY (t)` or `t *`. Also returns whether ONLY was present.
    pub fn table(&mut self) -> Option<(Name, bool)> {
        let only = self.eat("only");
        let parens = only && self.eat("(");
        let name = self.name()?;
        if parens {
            self.eat(")");
        }
        self.eat("*");
        Some((name, only))
    }

    /// Parses a comma-separated list of names, up to the first token that is not part of one.
    pub fn names(&mut self) -> Vec<Name> {
        let mut names = Vec::new();
        while let Some((name, _)) = self.table() {
            names.push(name);
            self.parens();
            if !self.eat(",") {
                break;
            }
        }
        names
    }

    /// Parses a list such as `(a, b)` and returns its plain column names.
    pub fn columns(&mut self) -> Vec<String> {
        let inner = self.parens();
        self.subcursor(inner)
            .list()
            .into_iter()
            .filter_map(|mut part| part.ident())
            .collect()
    }

    /// Parses a type, with its modifiers and array bounds.
    pub fn type_name(&mut self) -> Option<TypeName> {
        let tokens_at_start = self.rest();
        self.eat("setof");
        // Read the first word of the name, and its schema if it is qualified.
        let mut schema = None;
        let mut words = Vec::new();
        words.push(self.ident()?);
        while self.eat(".") {
            schema = words.pop();
            words.push(self.ident()?);
        }
        let quoted = tokens_at_start
            .first()
            .is_some_and(|word| word.kind == SqlTokenKind::Quoted);
        // Collect the remaining words of a built-in type name with several words, such as `double precision`.
        match words[0].as_str() {
            _ if schema.is_some() || quoted => {}
            "double" if self.at("precision") => words.extend(self.ident()),
            "national" => {
                words.clear();
                words.extend(self.ident());
                if self.at("varying") {
                    words.extend(self.ident());
                }
            }
            "nchar" => {
                words = vec!["character".to_owned()];
                if self.at("varying") {
                    words.extend(self.ident());
                }
            }
            "character" | "char" | "bit" if self.at("varying") => words.extend(self.ident()),
            _ => {}
        }
        // Read the modifiers, and then the three words of a time zone clause or the fields of an interval.
        let mut mods = self.modifiers();
        let may_have_time_zone = matches!(words[0].as_str(), "timestamp" | "time");
        if may_have_time_zone && (self.at("with time zone") || self.at("without time zone")) {
            for _ in 0..3 {
                words.extend(self.ident());
            }
        }
        if words[0] == "interval" {
            while self.peek().is_some_and(|word| {
                matches!(
                    word.folded.as_str(),
                    "year" | "month" | "day" | "hour" | "minute" | "second" | "to"
                )
            }) {
                self.next();
                mods.extend(self.modifiers());
            }
        }
        // Skip `ARRAY` and any array bounds. Only their presence matters.
        let mut array = false;
        loop {
            if self.eat("array") {
                array = true;
            } else if self.at("[") {
                array = true;
                self.until(&["]"]);
                self.eat("]");
            } else {
                break;
            }
        }
        // Normalize the name, so that different spellings of one type are equal.
        let written = words.join(" ");
        let user_schema = schema.filter(|schema| schema != "public" && schema != "pg_catalog");
        let mut base = match user_schema {
            Some(schema) => format!("{schema}.{written}"),
            None => TypeName::canonical(&written).to_owned(),
        };
        // `char` and `bit` without a length mean `char(1)` and `bit(1)`.
        if matches!(base.as_str(), "bpchar" | "bit") && mods.is_empty() && written != "bpchar" {
            mods.push(1);
        }
        // The precision in `float(p)` selects the type, and is not a modifier of it.
        if base == "float8" && written == "float" && mods.pop().is_some_and(|bits| bits <= 24) {
            "float4".clone_into(&mut base);
        }
        let consumed = tokens_at_start.len() - self.rest().len();
        Some(TypeName {
            base,
            mods,
            array,
            sql: self.text(&tokens_at_start[..consumed]),
        })
    }

    /// Parses type modifiers such as `(10,2)`, skipping tokens that are not numbers.
    fn modifiers(&mut self) -> Vec<i64> {
        let inner = self.parens();
        let mut mods = Vec::new();
        let mut negative = false;
        for word in inner {
            match word.kind {
                SqlTokenKind::Number => {
                    if let Ok(value) = word.text.parse::<i64>() {
                        mods.push(if negative { -value } else { value });
                    }
                    negative = false;
                }
                _ => negative = word.is("-"),
            }
        }
        mods
    }

    /// Returns the tables that the remaining tokens read: the names after FROM and JOIN, except functions and CTEs.
    pub fn reads(&self) -> Vec<Name> {
        let tokens = self.rest();
        // Collect the names of the CTEs: `name AS (`, `name AS MATERIALIZED` or `name AS NOT MATERIALIZED`.
        let mut cte_names = Vec::new();
        for (index, token) in tokens.iter().enumerate() {
            let begins_cte = token.is("as")
                && tokens
                    .get(index + 1)
                    .is_some_and(|next| next.is("(") || next.is("materialized") || next.is("not"));
            if begins_cte && index > 0 && tokens[index - 1].is_name() {
                cte_names.push(tokens[index - 1].folded.clone());
            }
        }
        // Collect the table after each JOIN, and the comma-separated tables after each FROM.
        let mut tables = Vec::new();
        for (index, token) in tokens.iter().enumerate() {
            // `IS DISTINCT FROM` is not followed by a table.
            if !(token.is("from") || token.is("join")) || index > 0 && tokens[index - 1].is("distinct") {
                continue;
            }
            let mut rest = self.subcursor(&tokens[index + 1..]);
            loop {
                rest.eat("lateral");
                let Some((name, _)) = rest.table() else { break };
                let is_cte = name.schema.is_none() && cte_names.contains(&name.name);
                // A name that is followed by a parenthesis is a function.
                if !rest.at("(") && !is_cte && !tables.contains(&name) {
                    tables.push(name);
                }
                if token.is("join") {
                    break;
                }
                // Skip an optional alias and its column list. Another table may follow.
                rest.parens();
                rest.eat("as");
                if !rest.at(",")
                    && rest.peek().is_some_and(super::tokens::SqlToken::is_name)
                    && !at_keyword_after_table(&rest)
                {
                    rest.next();
                    rest.parens();
                }
                if !rest.eat(",") {
                    break;
                }
            }
        }
        tables
    }

    /// Returns the unquoted string literals among the remaining tokens.
    pub fn strings(&self) -> Vec<String> {
        self.rest()
            .iter()
            .filter(|word| word.kind == SqlTokenKind::String)
            .map(|word| unquoted(word.text))
            .collect()
    }
}

/// Returns whether the next token is a keyword that follows a table in a FROM clause, and therefore not an alias.
fn at_keyword_after_table(cursor: &Cursor<'_, '_>) -> bool {
    [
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
    ]
    .iter()
    .any(|word| cursor.at(word))
}

/// The text of a plain string literal.
pub fn unquoted(literal: &str) -> String {
    literal
        .trim_start_matches(['e', 'E'])
        .trim_matches('\'')
        .replace("''", "'")
}
