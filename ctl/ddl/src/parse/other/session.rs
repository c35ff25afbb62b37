//! Parses transaction control, SET, COMMENT, GRANT, and commands with unknown effects such as DO.

use crate::model::{Name, StatementKind, quote_list};
use crate::parse::cursor::Cursor;
use crate::parse::tokens::SqlToken;

/// The keywords and names of the commands whose effects cannot be determined from their text.
const OPAQUE_COMMANDS: [(&str, &str); 4] = [
    ("do", "DO"),
    ("call", "CALL"),
    ("execute", "EXECUTE"),
    ("reassign owned", "REASSIGN OWNED"),
];

/// The words after `GRANT ... ON` that do not introduce a list of tables.
const NON_TABLE_GRANT_TARGETS: &[&str] = &[
    "all",
    "schema",
    "database",
    "function",
    "sequence",
    "type",
    "domain",
    "language",
    "procedure",
];

impl Cursor<'_, '_> {
    pub fn session(&mut self) -> Option<StatementKind> {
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
            return self.rollback();
        }
        if self.eat("savepoint") {
            return Some(StatementKind::Savepoint(self.ident()?));
        }
        // These forms of SET do not have the shape `name = value`.
        if self.at_any(&[
            "set transaction",
            "set constraints",
            "set session characteristics",
        ]) {
            return Some(StatementKind::Other("SET".to_owned()));
        }
        if self.eat("set") {
            return self.set_parameter();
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
        for (keywords, what) in OPAQUE_COMMANDS {
            if self.eat(keywords) {
                return Some(StatementKind::Opaque { what });
            }
        }
        if self.eat("comment on") {
            return self.comment_on();
        }
        if self.eat_any(&["grant", "revoke"]) {
            return Some(StatementKind::Grant {
                tables: self.granted_tables(),
            });
        }
        None
    }

    /// Parses the text after ROLLBACK.
    fn rollback(&mut self) -> Option<StatementKind> {
        self.eat_any(&["work", "transaction"]);
        if !self.eat("to") {
            return Some(StatementKind::Rollback);
        }
        self.eat("savepoint");
        Some(StatementKind::RollbackTo(self.ident()?))
    }

    /// Parses the text after SET.
    fn set_parameter(&mut self) -> Option<StatementKind> {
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
        Some(StatementKind::Set { name, value, local })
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

    /// Parses the text after `COMMENT ON`, to find the relation that the object is or belongs to.
    fn comment_on(&mut self) -> Option<StatementKind> {
        let table = if self.eat_any(&["table", "view", "materialized view", "index", "sequence"]) {
            self.name()
        } else if self.eat("column") {
            // Leave out the dot and the column at the end of the name.
            let name = self.until(&["is"]);
            self.subcursor(&name[..name.len().saturating_sub(2)]).name()
        } else if self.eat("constraint") {
            self.ident();
            self.eat("on");
            self.name()
        } else {
            None
        };
        Some(StatementKind::Comment { table })
    }

    /// Parses the text after GRANT or REVOKE. A role membership has no `ON`, and names no tables.
    fn granted_tables(&mut self) -> Vec<Name> {
        self.until(&["on"]);
        if !self.eat("on") || self.at_any(NON_TABLE_GRANT_TARGETS) {
            return Vec::new();
        }
        self.eat("table");
        self.names()
    }
}

fn name_or_string(token: &SqlToken<'_>) -> String {
    let string = token
        .text
        .strip_prefix('\'')
        .and_then(|text| text.strip_suffix('\''));
    string.map_or_else(|| token.folded.clone(), |string| string.replace("''", "'"))
}
