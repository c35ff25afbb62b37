//! Parses queries, session commands, and statements on sequences, types, domains and publications.
//!
//! Each method reads tokens from a `Cursor`, and returns `None` if it does not recognize the statement. The `alter_`
//! and `create_` methods start after the statement's leading keywords. `at` tests for keywords at the current token,
//! and `eat` also consumes them. `until` skips to one of the given keywords, `parens` consumes a parenthesized group if
//! there is one, and `rest` returns the remaining tokens.

use super::calls::calls;
use super::cursor::Cursor;
use super::tokens::SqlToken;
use crate::model::{DomainAction, Name, SequenceAction, StatementKind, TypeAction, quote_list};

impl Cursor<'_, '_> {
    pub fn alter_sequence(&mut self) -> Option<StatementKind> {
        self.eat("if exists");
        let sequence = self.name()?;
        let what = if self.eat("rename to") {
            SequenceAction::Rename(self.ident()?)
        } else if self.at("owned by") {
            SequenceAction::OwnedBy(self.owned_by())
        } else if self.at("owner")
            || self.at("set schema")
            || self.at("set logged")
            || self.at("set unlogged")
        {
            SequenceAction::Other
        } else {
            SequenceAction::Options
        };
        Some(StatementKind::AlterSequence { sequence, what })
    }

    pub fn create_domain(&mut self) -> Option<StatementKind> {
        let domain = self.name()?;
        self.eat("as");
        let ty = self.type_name()?;
        // The domain is constrained if `CHECK` or `NOT NULL` follows its type.
        let constrained = self
            .rest()
            .windows(2)
            .any(|pair| pair[0].is("check") || pair[0].is("not") && pair[1].is("null"));
        Some(StatementKind::CreateDomain {
            domain,
            ty,
            constrained,
        })
    }

    pub fn alter_domain(&mut self) -> Option<StatementKind> {
        let domain = self.name()?;
        let what = if self.eat("add") {
            let constraint = self.table_constraint();
            match constraint {
                Some(constraint) => DomainAction::AddConstraint {
                    not_valid: constraint.not_valid,
                    name: constraint.name,
                    body: constraint.body,
                },
                // The constraint could not be parsed. Keep its text, and take the word `VALID` as a sign of `NOT
                // VALID`.
                None => DomainAction::AddConstraint {
                    not_valid: self.rest().iter().any(|word| word.is("valid")),
                    name: None,
                    body: self.text(self.rest()),
                },
            }
        } else if self.eat("validate constraint") {
            DomainAction::ValidateConstraint(self.ident()?)
        } else if self.eat("set not null") {
            DomainAction::SetNotNull
        } else if self.eat("drop constraint") {
            DomainAction::DropConstraint
        } else if self.eat("rename to") {
            DomainAction::Rename(self.ident()?)
        } else if self.eat("set schema") {
            DomainAction::SetSchema(self.ident()?)
        } else {
            DomainAction::Other
        };
        Some(StatementKind::AlterDomain { domain, what })
    }

    pub fn alter_type(&mut self) -> Option<StatementKind> {
        let name = self.name()?;
        let what = if self.eat("add value") {
            self.eat("if not exists");
            TypeAction::AddValue(self.literal()?)
        } else if self.eat("rename value") {
            TypeAction::RenameValue
        } else if self.eat("rename to") {
            TypeAction::Rename(self.ident()?)
        } else if self.eat("set schema") {
            TypeAction::SetSchema(self.ident()?)
        } else if self.at("add attribute")
            || self.at("drop attribute")
            || self.at("alter attribute")
            || self.at("rename attribute")
        {
            TypeAction::Attribute
        } else {
            TypeAction::Other
        };
        Some(StatementKind::AlterType { name, what })
    }

    /// Parses the text after `CREATE PUBLICATION` or `ALTER PUBLICATION`.
    pub fn publication(&mut self, alter: bool) -> Option<StatementKind> {
        let name = self.ident()?;
        let mut tables = Vec::new();
        // Publishing all tables of a schema is treated like publishing all tables of the database.
        let mut all_tables = false;
        if self.eat_any(&[
            "for all tables",
            "set all tables",
            "for all sequences , all tables",
            "set all sequences , all tables",
            "for tables in schema",
            "set tables in schema",
            "add tables in schema",
        ]) {
            all_tables = true;
        } else if self.eat_any(&["for table", "set table", "add table", "drop table"]) {
            // Each table may have a column list and a row filter. Both are skipped.
            while let Some((table, _)) = self.table() {
                tables.push(table);
                self.parens();
                if self.eat("where") {
                    self.parens();
                }
                if !self.eat(",") {
                    break;
                }
                self.eat("table");
            }
        }
        Some(StatementKind::Publication {
            name,
            tables,
            all_tables,
            alter,
        })
    }

    /// Parses transaction control, SET, COMMENT, GRANT, and commands with unknown effects such as DO.
    pub fn session(&mut self) -> Option<StatementKind> {
        // Transaction control.
        if self.eat_any(&["begin", "start transaction"]) {
            return Some(StatementKind::Begin);
        }
        if self.eat_any(&["commit", "end"]) {
            return Some(if self.at("prepared") {
                StatementKind::Other("COMMIT PREPARED".to_owned())
            } else {
                StatementKind::Commit
            });
        }
        if self.eat_any(&["rollback", "abort"]) {
            self.eat_any(&["work", "transaction"]);
            if !self.eat("to") {
                return Some(StatementKind::Rollback);
            }
            self.eat("savepoint");
            return Some(StatementKind::RollbackTo(self.ident()?));
        }
        if self.eat("savepoint") {
            return Some(StatementKind::Savepoint(self.ident()?));
        }
        // Settings. These forms of SET do not have the shape `name = value` that is parsed below.
        if self.at("set transaction") || self.at("set constraints") || self.at("set session characteristics")
        {
            return Some(StatementKind::Other("SET".to_owned()));
        }
        if self.eat("set") {
            let local = self.eat("local");
            self.eat("session");
            let name = if self.eat("time zone") {
                "timezone".to_owned()
            } else if self.eat("schema") {
                "search_path".to_owned()
            } else {
                let name = self.name()?.to_string();
                self.eat_any(&["to", "="]);
                name
            };
            let mut names = self
                .rest()
                .iter()
                .filter(|token| !token.is(","))
                .map(name_or_string);
            let value = match name.as_str() {
                "search_path" if !self.at("default") => quote_list(&names.collect::<Vec<_>>()),
                "role" => names.next()?,
                _ => self.text(self.rest()).trim_matches('\'').to_owned(),
            };
            return Some(StatementKind::Set { name, value, local });
        }
        if let Some(setting) = self.set_config() {
            return Some(setting);
        }
        if self.eat("reset") {
            return Some(StatementKind::Set {
                name: self.text(self.rest()).to_lowercase(),
                value: "default".to_owned(),
                local: false,
            });
        }
        // The effects of these commands cannot be told from their text.
        for (word, what) in [
            ("do", "DO"),
            ("call", "CALL"),
            ("execute", "EXECUTE"),
            ("reassign owned", "REASSIGN OWNED"),
        ] {
            if self.eat(word) {
                return Some(StatementKind::Opaque { what });
            }
        }
        // For COMMENT, find the relation that the commented object is or belongs to.
        if self.eat("comment on") {
            let relation_kinds = ["table", "view", "materialized view", "index", "sequence"];
            let table = if relation_kinds.iter().any(|word| self.eat(word)) {
                self.name()
            } else if self.eat("column") {
                // `table.column` parses like a schema-qualified name, so the table ends up in `schema`.
                let full = self.name()?;
                full.schema.clone().map(Name::plain)
            } else if self.eat("constraint") {
                self.ident();
                self.eat("on");
                self.name()
            } else {
                None
            };
            return Some(StatementKind::Comment { table });
        }
        // For GRANT and REVOKE, collect the named tables. Role memberships and `ON ALL ...` name none.
        if self.eat_any(&["grant", "revoke"]) {
            self.until(&["on"]);
            if !self.eat("on") || self.at("all") {
                return Some(StatementKind::Grant { tables: Vec::new() });
            }
            let non_table_kinds = [
                "schema",
                "database",
                "function",
                "sequence",
                "type",
                "domain",
                "language",
                "procedure",
            ];
            if non_table_kinds.iter().any(|word| self.at(word)) {
                return Some(StatementKind::Grant { tables: Vec::new() });
            }
            self.eat("table");
            return Some(StatementKind::Grant { tables: self.names() });
        }
        None
    }

    /// Recognizes a query that only calls `set_config` with constants, which is equivalent to SET.
    fn set_config(&self) -> Option<StatementKind> {
        let mut call = *self;
        if !call.eat_any(&["select set_config", "select pg_catalog . set_config"]) {
            return None;
        }
        let [name, _, value, _, local] = call.parens() else {
            return None;
        };
        let is_constant = name.text.starts_with('\'')
            && value.text.starts_with('\'')
            && (local.is("true") || local.is("false"));
        (is_constant && call.done()).then(|| StatementKind::Set {
            name: name_or_string(name).to_lowercase(),
            value: name_or_string(value),
            local: local.is("true"),
        })
    }

    /// Parses SELECT, INSERT, UPDATE, DELETE, MERGE or COPY, with an optional WITH clause.
    pub fn query(&mut self) -> Option<StatementKind> {
        let changes = self.changes_in_with();
        let query = self.plain_query()?;
        Some(if changes.is_empty() {
            query
        } else {
            StatementKind::With {
                changes,
                query: Box::new(query),
            }
        })
    }

    /// Returns the data-modifying CTEs, as in `WITH gone AS (DELETE FROM t RETURNING a) SELECT ...`.
    fn changes_in_with(&self) -> Vec<StatementKind> {
        let mut lookahead = *self;
        let mut changes = Vec::new();
        if !lookahead.eat("with") {
            return changes;
        }
        loop {
            // Each CTE is `name AS [NOT] [MATERIALIZED] (query)`. Any other of these keywords starts the main
            // statement.
            lookahead.until(&["as", "select", "insert", "update", "delete", "merge", "values"]);
            if !lookahead.eat("as") {
                return changes;
            }
            lookahead.eat("not");
            lookahead.eat("materialized");
            // Keep the CTE if it changes rows. If it has data-modifying CTEs of its own, flatten them into the list.
            match self.subcursor(lookahead.parens()).query() {
                Some(StatementKind::With {
                    changes: inner,
                    query,
                }) => {
                    changes.extend(inner);
                    changes.extend(Some(*query).filter(changes_rows));
                }
                kind => changes.extend(kind.filter(changes_rows)),
            }
        }
    }

    /// Parses the main statement of a query. A leading WITH clause is skipped, except for the tables that it reads.
    fn plain_query(&mut self) -> Option<StatementKind> {
        // Collect the tables read, the string literals and the function calls of the whole statement.
        let reads = self.reads();
        let strings = self.strings();
        let calls = calls(self.rest());
        if self.eat("with") {
            self.until(&["select", "insert", "update", "delete", "merge", "values"]);
        }
        if self.eat("insert into") {
            let table = self.name()?;
            let from_query = self
                .rest()
                .iter()
                .any(|word| word.is("select") || word.is("table"));
            return Some(StatementKind::Insert {
                table,
                reads,
                from_query,
                strings,
            });
        }
        if self.eat("update") {
            let (table, _) = self.table()?;
            self.until(&["where"]);
            return Some(StatementKind::Update {
                table,
                filtered: self.at("where"),
                strings,
            });
        }
        if self.eat("delete from") {
            let (table, _) = self.table()?;
            self.until(&["where"]);
            return Some(StatementKind::Delete {
                table,
                filtered: self.at("where"),
            });
        }
        // MERGE counts as an UPDATE with a filter.
        if self.eat("merge into") {
            let (table, _) = self.table()?;
            return Some(StatementKind::Update {
                table,
                filtered: true,
                strings,
            });
        }
        if self.eat("copy") {
            let table = self.name();
            self.parens();
            return Some(StatementKind::Copy {
                table,
                into: self.at("from"),
            });
        }
        if self.at("select") || self.at("values") || self.at("(") || self.at("table") {
            let mut reads = reads;
            if self.eat("table") {
                reads.extend(self.name());
            }
            // Look for a locking clause, such as `FOR UPDATE`.
            let locking = self.rest().windows(2).any(|pair| {
                pair[0].is("for") && ["update", "share", "no", "key"].iter().any(|it| pair[1].is(it))
            });
            return Some(StatementKind::Query {
                reads,
                locking,
                strings,
                calls,
            });
        }
        None
    }
}

fn changes_rows(kind: &StatementKind) -> bool {
    matches!(
        kind,
        StatementKind::Insert { .. } | StatementKind::Update { .. } | StatementKind::Delete { .. }
    )
}

fn name_or_string(token: &SqlToken<'_>) -> String {
    let string = token
        .text
        .strip_prefix('\'')
        .and_then(|text| text.strip_suffix('\''));
    string.map_or_else(|| token.folded.clone(), |string| string.replace("''", "'"))
}
