//! Parses ALTER TABLE and the related commands for views and foreign tables.
//!
//! The parser is a `Cursor` over the statement's tokens. `at` tests for keywords at the current token, and `eat` also
//! consumes them. `rest` returns the remaining tokens, `list` splits them at commas, and `parens` consumes a
//! parenthesized group and returns its contents.

use super::cursor::Cursor;
use super::names::unquoted;
use crate::model::{AlteredKind, StatementKind, TableAction, TablePart};

impl Cursor<'_, '_> {
    /// Parses the text after `ALTER TABLE`, `ALTER VIEW` and similar commands.
    pub fn alter_table(&mut self, kind: AlteredKind) -> Option<StatementKind> {
        let if_exists = self.eat("if exists");
        let (table, only) = self.table()?;
        let parts = self
            .list()
            .into_iter()
            .map(|mut part| TablePart {
                sql: part.text(part.rest()),
                action: part.table_action().unwrap_or(TableAction::Other),
            })
            .collect();
        Some(StatementKind::AlterTable {
            kind,
            table,
            only,
            if_exists,
            parts,
        })
    }

    /// Parses one subcommand. Longer keyword sequences are tried before their prefixes.
    fn table_action(&mut self) -> Option<TableAction> {
        if self.eat("add") {
            self.add()
        } else if self.eat("alter constraint") {
            self.alter_constraint_action()
        } else if self.eat("alter") {
            self.eat("column");
            let column = self.ident()?;
            self.column_action(column)
        } else if self.eat("drop") {
            self.drop_action()
        } else if self.eat("validate constraint") {
            self.ident().map(TableAction::ValidateConstraint)
        } else if self.eat("rename") {
            self.rename_action()
        } else if self.eat("set without cluster") {
            Some(TableAction::ClusterOn)
        } else if self.eat("set") {
            self.set_action()
        } else if self.eat_any(&["enable", "disable"]) {
            Some(self.enable_action())
        } else {
            self.other_table_action()
        }
    }

    /// Parses the text after `ALTER CONSTRAINT`.
    fn alter_constraint_action(&mut self) -> Option<TableAction> {
        let name = self.ident()?;
        let mut enforced = None;
        while !self.done() {
            if self.eat("not enforced") {
                enforced = Some(false);
            } else if self.eat("enforced") {
                enforced = Some(true);
            } else {
                self.next();
            }
        }
        Some(TableAction::AlterConstraint { name, enforced })
    }

    /// Parses the text after `DROP`, which names a constraint or a column.
    fn drop_action(&mut self) -> Option<TableAction> {
        if self.eat("constraint") {
            self.eat("if exists");
            return Some(TableAction::DropConstraint {
                name: self.ident()?,
                cascade: self.eat("cascade"),
            });
        }
        self.eat("column");
        self.eat("if exists");
        Some(TableAction::DropColumn {
            column: self.ident()?,
            cascade: self.eat("cascade"),
        })
    }

    /// Parses the text after `RENAME`, which renames a constraint, the table or a column.
    fn rename_action(&mut self) -> Option<TableAction> {
        if self.eat("constraint") {
            let from = self.ident()?;
            self.eat("to");
            return Some(TableAction::RenameConstraint {
                from,
                to: self.ident()?,
            });
        }
        if self.eat("to") {
            return self.ident().map(TableAction::Rename);
        }
        self.eat("column");
        let from = self.ident()?;
        self.eat("to");
        Some(TableAction::RenameColumn {
            from,
            to: self.ident()?,
        })
    }

    /// Parses the text after `ENABLE` or `DISABLE`.
    fn enable_action(&mut self) -> TableAction {
        self.eat_any(&["replica", "always"]);
        if self.eat("trigger") {
            TableAction::Trigger
        } else if self.eat("rule") {
            TableAction::Rule
        } else {
            TableAction::RowSecurity
        }
    }

    /// Parses the subcommands for partitions, inheritance and the remaining properties of the table.
    fn other_table_action(&mut self) -> Option<TableAction> {
        Some(if self.eat("attach partition") {
            let child = self.name()?;
            TableAction::AttachPartition {
                child,
                bound: self.text(self.rest()),
            }
        } else if self.eat("detach partition") {
            TableAction::DetachPartition {
                child: self.name()?,
                concurrently: self.eat("concurrently"),
                finalize: self.eat("finalize"),
            }
        } else if self.eat("replica identity") {
            TableAction::ReplicaIdentity(self.text(self.rest()))
        } else if self.eat("cluster on") {
            TableAction::ClusterOn
        } else if self.eat("owner to") {
            TableAction::Owner
        } else if self.eat("inherit") {
            TableAction::Inherit {
                parent: self.name()?,
                add: true,
            }
        } else if self.eat("no inherit") {
            TableAction::Inherit {
                parent: self.name()?,
                add: false,
            }
        } else if self.eat("reset") {
            let inner = self.parens();
            TableAction::SetOptions(self.subcursor(inner).option_names())
        } else if self.eat_any(&["force", "no force"]) {
            TableAction::RowSecurity
        } else {
            TableAction::Other
        })
    }

    /// Parses the text after `ADD`, which is a constraint or a column.
    fn add(&mut self) -> Option<TableAction> {
        const CONSTRAINTS: &[&str] = &[
            "constraint",
            "check (",
            "unique",
            "primary key",
            "foreign key",
            "exclude (",
            "exclude using",
        ];
        let constraint = CONSTRAINTS.iter().any(|word| self.at(word)) || self.at("not null");
        if constraint {
            return self.table_constraint().map(TableAction::AddConstraint);
        }
        self.eat("column");
        let if_not_exists = self.eat("if not exists");
        Some(TableAction::AddColumn {
            column: self.column()?,
            if_not_exists,
        })
    }

    fn set_action(&mut self) -> Option<TableAction> {
        Some(if self.eat("schema") {
            TableAction::SetSchema(self.ident()?)
        } else if self.eat("logged") {
            TableAction::SetLogged(true)
        } else if self.eat("unlogged") {
            TableAction::SetLogged(false)
        } else if self.eat("access method") {
            TableAction::SetAccessMethod(self.ident()?)
        } else if self.eat("tablespace") {
            TableAction::SetTablespace(self.ident()?)
        } else if self.at("(") {
            let inner = self.parens();
            TableAction::SetOptions(self.subcursor(inner).option_names())
        } else {
            TableAction::Other
        })
    }

    /// Returns the option names of a list such as `fillfactor = 70, autovacuum_enabled`.
    pub fn option_names(&self) -> Vec<String> {
        self.list()
            .into_iter()
            .filter_map(|mut part| part.name())
            .map(|name| name.name)
            .collect()
    }

    /// Parses the text after `ALTER COLUMN name`.
    fn column_action(&mut self, column: String) -> Option<TableAction> {
        Some(if self.eat_any(&["set data type", "type"]) {
            let ty = self.type_name()?;
            let collation = if self.eat("collate") {
                self.name().map(|name| name.to_string())
            } else {
                None
            };
            let using = self.eat("using").then(|| self.expr(self.rest()));
            TableAction::SetType {
                column,
                ty,
                collation,
                using,
            }
        } else if self.eat("set default") {
            TableAction::SetDefault(column)
        } else if self.eat("drop default") {
            TableAction::DropDefault(column)
        } else if self.eat("set not null") {
            TableAction::SetNotNull(column)
        } else if self.eat("drop not null") {
            TableAction::DropNotNull(column)
        } else if self.eat("set expression") {
            self.eat("as");
            let value = self.parens();
            TableAction::SetExpression {
                column,
                value: self.expr(value),
            }
        } else if self.eat("drop expression") {
            TableAction::DropExpression(column)
        } else if self.eat("add generated") {
            TableAction::AddIdentity(column)
        } else if self.eat("drop identity") {
            TableAction::DropIdentity(column)
        } else if self.eat("set statistics") {
            TableAction::SetStatistics(column)
        } else if self.eat("set storage") {
            TableAction::SetStorage(column)
        } else if self.eat("set compression") {
            TableAction::SetCompression(column)
        } else if self.at("set (") || self.at("reset (") {
            TableAction::SetColumnOptions(column)
        } else if self.at("set") || self.at("restart") {
            TableAction::SetIdentity {
                column,
                restart: self.rest().iter().any(|word| word.is("restart")),
            }
        } else {
            TableAction::Other
        })
    }

    /// Consumes a string literal and returns its unquoted value.
    pub fn literal(&mut self) -> Option<String> {
        self.next().map(|word| unquoted(word.text))
    }
}
