//! Parses statements on sequences, types, domains and publications. The child modules parse queries and session
//! commands.
//!
//! Each method reads tokens from a `Cursor`, and returns `None` if it does not recognize the statement. The `alter_`
//! and `create_` methods start after the statement's leading keywords. `at` tests for keywords at the current token,
//! and `eat` also consumes them. `until` skips to one of the given keywords, `parens` consumes a parenthesized group if
//! there is one, and `rest` returns the remaining tokens.

mod query;
mod session;

use super::cursor::Cursor;
use crate::model::{DomainAction, SequenceAction, StatementKind, TypeAction};

impl Cursor<'_, '_> {
    pub fn alter_sequence(&mut self) -> Option<StatementKind> {
        self.eat("if exists");
        let sequence = self.name()?;
        let what = if self.eat("rename to") {
            SequenceAction::Rename(self.ident()?)
        } else if self.at("owned by") {
            SequenceAction::OwnedBy(self.owned_by())
        } else if self.at_any(&["owner", "set schema", "set logged", "set unlogged"]) {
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
        } else if self.at_any(&[
            "add attribute",
            "drop attribute",
            "alter attribute",
            "rename attribute",
        ]) {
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
        let all_tables = self.eat_any(&[
            "for all tables",
            "set all tables",
            "for all sequences , all tables",
            "set all sequences , all tables",
            "for tables in schema",
            "set tables in schema",
            "add tables in schema",
        ]);
        let drops_tables = !all_tables && self.eat_any(&["drop table"]);
        let publishes_tables =
            !all_tables && !drops_tables && self.eat_any(&["for table", "set table", "add table"]);
        if drops_tables || publishes_tables {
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
            drops_tables,
            all_tables,
            alter,
        })
    }
}
