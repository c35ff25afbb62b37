//! Determines the kind of a statement from its leading keywords, and parses DROP and utility commands.
//!
//! The parser is a `Cursor` over the statement's tokens. `at` tests for keywords at the current token, and `eat` also
//! consumes them. `until` skips to a keyword, and `parens` consumes a parenthesized group, if there is one, and returns
//! its tokens. A call whose result is unused skips syntax that the analysis does not need. A method returns `None` for
//! a statement that it does not recognize.

use super::create::ViewKind;
use super::cursor::Cursor;
use super::tokens::SqlToken;
use crate::model::{AlteredKind, DroppedKind, IndexAction, ReindexTarget, StatementKind};

const DROPPED_KINDS: &[(&str, DroppedKind)] = &[
    ("table", DroppedKind::Table),
    ("foreign table", DroppedKind::ForeignTable),
    ("view", DroppedKind::View),
    ("materialized view", DroppedKind::MaterializedView),
    ("index", DroppedKind::Index),
    ("sequence", DroppedKind::Sequence),
    ("type", DroppedKind::Type),
    ("domain", DroppedKind::Domain),
    ("function", DroppedKind::Function),
    ("procedure", DroppedKind::Function),
    ("aggregate", DroppedKind::Function),
    ("routine", DroppedKind::Function),
    ("schema", DroppedKind::Schema),
    ("publication", DroppedKind::Publication),
    ("access method", DroppedKind::Other),
    ("cast", DroppedKind::Other),
    ("collation", DroppedKind::Other),
    ("conversion", DroppedKind::Other),
    ("extension", DroppedKind::Other),
    ("foreign data wrapper", DroppedKind::Other),
    ("language", DroppedKind::Other),
    ("procedural language", DroppedKind::Other),
    ("operator", DroppedKind::Other),
    ("server", DroppedKind::Other),
    ("text search", DroppedKind::Other),
    ("transform", DroppedKind::Other),
];

/// Builds the model of one statement. A statement that is not known to affect relations becomes
/// [`StatementKind::Other`].
pub fn read(sql: &str, tokens: &[SqlToken<'_>]) -> StatementKind {
    let mut cursor = Cursor::new(sql, tokens);
    let leading_words: Vec<&str> = tokens.iter().take(3).map(|token| token.text).collect();
    cursor
        .statement_kind()
        .unwrap_or_else(|| StatementKind::Other(leading_words.join(" ")))
}

impl Cursor<'_, '_> {
    fn statement_kind(&mut self) -> Option<StatementKind> {
        if self.eat("create") {
            return self.create();
        }
        if self.eat("alter") {
            return self.alter();
        }
        if self.eat("drop") {
            return self.drop();
        }
        // Only EXPLAIN ANALYZE executes its statement, so only then is that statement's kind returned.
        if self.eat("explain") {
            return if self.is_analyzed() {
                self.statement_kind()
            } else {
                None
            };
        }
        self.utility().or_else(|| self.query())
    }

    /// Consumes the options after EXPLAIN, and returns whether they include ANALYZE, which executes the statement.
    fn is_analyzed(&mut self) -> bool {
        let executes = self.has_option(&["analyze", "analyse"]) || self.eat_any(&["analyze", "analyse"]);
        self.eat("verbose");
        executes
    }

    /// Consumes a list of options in parentheses, if any, and returns whether it turns on the one with these spellings.
    fn has_option(&mut self, spellings: &[&str]) -> bool {
        let options = self.parens();
        let mut is_on = false;
        for mut option in self.subcursor(options).list() {
            if option.eat_any(spellings) {
                let value = option
                    .peek()
                    .map_or("on", |word| word.text.trim_matches(['\'', '"']));
                is_on = !["off", "false", "0"]
                    .iter()
                    .any(|off| value.eq_ignore_ascii_case(off));
            }
        }
        is_on
    }

    /// Parses the text after CREATE.
    fn create(&mut self) -> Option<StatementKind> {
        let or_replace = self.eat("or replace");
        let temporary = self.eat_any(&[
            "temporary",
            "temp",
            "local temporary",
            "local temp",
            "global temporary",
            "global temp",
        ]);
        self.eat("unlogged");
        if self.eat("table") {
            self.create_table(temporary)
        } else if self.eat("foreign table") {
            self.create_table(false)
        } else if self.at_any(&["unique index", "index"]) {
            self.create_index()
        } else if self.eat_any(&["recursive view", "view"]) {
            self.create_view(ViewKind::Plain { or_replace })
        } else if self.eat("materialized view") {
            self.create_view(ViewKind::Materialized)
        } else if self.eat("sequence") {
            self.create_sequence()
        } else if self.eat_any(&["constraint trigger", "trigger"]) {
            self.create_trigger()
        } else if self.eat_any(&["function", "procedure"]) {
            self.create_function()
        } else if self.eat_any(&["operator", "cast"]) {
            self.create_operator()
        } else if self.eat("policy") {
            self.on_table("CREATE POLICY")
        } else if self.eat("rule") {
            self.create_rule()
        } else if self.eat("domain") {
            self.create_domain()
        } else if self.eat("type") {
            self.create_type()
        } else if self.eat("publication") {
            // `false` selects the syntax of CREATE instead of ALTER.
            self.publication(false)
        } else if self.eat("statistics") {
            Some(self.create_statistics())
        } else {
            None
        }
    }

    fn create_rule(&mut self) -> Option<StatementKind> {
        let name = self.ident()?;
        self.until(&["to"]);
        self.eat("to");
        Some(StatementKind::TableProperty {
            what: "CREATE RULE",
            name,
            table: self.name()?,
        })
    }

    fn create_type(&mut self) -> Option<StatementKind> {
        let name = self.name()?;
        Some(StatementKind::CreateType {
            name,
            enumeration: self.at("as enum"),
        })
    }

    fn create_statistics(&mut self) -> StatementKind {
        self.until(&["from"]);
        self.eat("from");
        StatementKind::CreateStatistics { table: self.name() }
    }

    /// Parses the text after ALTER.
    fn alter(&mut self) -> Option<StatementKind> {
        for (words, what) in [
            ("table all in tablespace", "tables"),
            ("index all in tablespace", "indexes"),
            ("materialized view all in tablespace", "materialized views"),
        ] {
            if self.eat(words) {
                let tablespace = self.ident()?;
                return Some(StatementKind::MoveAllInTablespace { what, tablespace });
            }
        }
        if self.eat("schema") {
            self.alter_schema()
        } else if self.eat("table") {
            self.alter_table(AlteredKind::Table)
        } else if self.eat("foreign table") {
            self.alter_table(AlteredKind::ForeignTable)
        } else if self.eat("view") {
            self.alter_table(AlteredKind::View)
        } else if self.eat("materialized view") {
            self.alter_table(AlteredKind::MaterializedView)
        } else if self.eat("index") {
            self.alter_index()
        } else if self.eat("sequence") {
            self.alter_sequence()
        } else if self.eat("domain") {
            self.alter_domain()
        } else if self.eat("type") {
            self.alter_type()
        } else if self.eat("publication") {
            // `true` selects the syntax of ALTER instead of CREATE.
            self.publication(true)
        } else if self.eat("policy") {
            self.on_table("ALTER POLICY")
        } else if self.eat("trigger") {
            self.on_table("ALTER TRIGGER")
        } else if self.eat("rule") {
            self.on_table("ALTER RULE")
        } else {
            None
        }
    }

    /// Only a rename affects relations.
    fn alter_schema(&mut self) -> Option<StatementKind> {
        let from = self.ident()?;
        if !self.eat("rename to") {
            return None;
        }
        let to = self.ident()?;
        Some(StatementKind::RenameSchema { from, to })
    }

    /// Parses `name ON table`. `what` is the name of the command, such as `DROP POLICY`.
    fn on_table(&mut self, what: &'static str) -> Option<StatementKind> {
        self.eat("if exists");
        let name = self.ident()?;
        self.eat("on");
        Some(StatementKind::TableProperty {
            what,
            name,
            table: self.name()?,
        })
    }

    fn alter_index(&mut self) -> Option<StatementKind> {
        self.eat("if exists");
        let index = self.name()?;
        let what = if self.eat("rename to") {
            IndexAction::Rename(self.ident()?)
        } else if self.eat("attach partition") {
            IndexAction::Attach(self.name()?)
        } else if self.eat("set tablespace") {
            IndexAction::SetTablespace
        } else if self.at("set (") || self.at("reset (") {
            IndexAction::SetOptions
        } else if self.eat("alter") {
            IndexAction::SetStatistics
        } else {
            IndexAction::Other
        };
        Some(StatementKind::AlterIndex { index, what })
    }

    /// Parses the text after DROP.
    fn drop(&mut self) -> Option<StatementKind> {
        if self.eat("owned") {
            return Some(StatementKind::Opaque { what: "DROP OWNED" });
        }
        for (word, what) in [
            ("trigger", "DROP TRIGGER"),
            ("policy", "DROP POLICY"),
            ("rule", "DROP RULE"),
        ] {
            if self.eat(word) {
                return self.on_table(what);
            }
        }
        let (_, kind) = *DROPPED_KINDS.iter().find(|(keywords, _)| self.eat(keywords))?;
        let concurrently = self.eat("concurrently");
        let if_exists = self.eat("if exists");
        let names = self.names();
        Some(StatementKind::Drop {
            kind,
            names,
            cascade: self.rest().last().is_some_and(|word| word.is("cascade")),
            if_exists,
            concurrently,
        })
    }

    /// Parses commands other than queries, CREATE, ALTER and DROP.
    fn utility(&mut self) -> Option<StatementKind> {
        if self.eat("reindex") {
            return Some(self.reindex());
        }
        if self.eat("cluster") {
            self.parens();
            self.eat("verbose");
            return Some(self.repack("CLUSTER", false));
        }
        if self.eat("repack") {
            let concurrently = self.has_option(&["concurrently"]);
            return Some(self.repack("REPACK", concurrently));
        }
        if self.eat("vacuum") {
            return Some(self.vacuum());
        }
        if self.eat_any(&["analyze", "analyse"]) {
            self.parens();
            self.eat("verbose");
            return Some(StatementKind::Analyze { tables: self.names() });
        }
        if self.eat("truncate") {
            self.eat("table");
            let tables = self.names();
            let cascade = self.rest().iter().any(|word| word.is("cascade"));
            return Some(StatementKind::Truncate { tables, cascade });
        }
        if self.eat("refresh materialized view") {
            let concurrently = self.eat("concurrently");
            let view = self.name()?;
            return Some(StatementKind::RefreshView {
                view,
                concurrently,
                with_data: !self.at("with no data"),
            });
        }
        if self.eat("lock") {
            return Some(self.lock_table());
        }
        self.session()
    }

    /// Parses the text after REINDEX.
    fn reindex(&mut self) -> StatementKind {
        let has_concurrent_option = self.has_option(&["concurrently"]);
        let target = if self.eat("index") {
            ReindexTarget::Index
        } else if self.eat("table") {
            ReindexTarget::Table
        } else if self.eat("schema") {
            ReindexTarget::Schema
        } else {
            // Skip the keyword `DATABASE` or `SYSTEM`.
            self.next();
            ReindexTarget::Database
        };
        let concurrently = self.eat("concurrently") || has_concurrent_option;
        StatementKind::Reindex {
            target,
            name: self.name(),
            concurrently,
        }
    }

    /// Parses the text after VACUUM.
    fn vacuum(&mut self) -> StatementKind {
        let mut full = self.has_option(&["full"]);
        loop {
            if self.eat("full") {
                full = true;
            } else if !self.eat_any(&["freeze", "verbose", "analyze", "analyse"]) {
                break;
            }
        }
        if full {
            self.repack("VACUUM FULL", false)
        } else {
            StatementKind::Vacuum { tables: self.names() }
        }
    }

    /// Parses the text after LOCK.
    fn lock_table(&mut self) -> StatementKind {
        self.eat("table");
        let tables = self.names();
        let mode = if self.eat("in") {
            let words = self.until(&["mode"]);
            Vec::from_iter(words.iter().map(|word| word.folded.as_str())).join(" ")
        } else {
            "access exclusive".to_owned()
        };
        StatementKind::LockTable { tables, mode }
    }

    /// Parses the table list of a command that rewrites whole tables: CLUSTER, REPACK or VACUUM FULL. Only REPACK can
    /// run `concurrently`.
    fn repack(&mut self, command: &'static str, concurrently: bool) -> StatementKind {
        StatementKind::Repack {
            command,
            tables: if self.at("using index") {
                Vec::new()
            } else {
                self.names()
            },
            concurrently,
        }
    }
}
