//! Determines what a statement needs from its transaction, and what it leaves in its session, such as a temporary
//! table. The planner runs each step in a new session, so it uses this to decide where a script may be cut into steps.
//!
//! Much of this is a conservative search for words in the statement's text. A statement is *opaque* if its text does
//! not show its effects, as with `DO`.

use crate::catalog::Catalog;
use crate::catalog::functions::function_kind;
pub(super) use crate::lint::is_non_transactional;
use crate::model::{DroppedKind, Name, Statement, StatementKind, TableAction};
use crate::parse::update_parts;

/// The words of a statement in lowercase, including those in strings and function bodies. Each word is surrounded by
/// single spaces, so a search for a substring finds only whole words.
pub struct Words(String);

impl Words {
    pub fn of(statement: &Statement) -> Words {
        Words::new(&statement.sql)
    }

    fn new(text: &str) -> Words {
        let words = text.split(|c: char| !c.is_alphanumeric() && c != '_');
        let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
        Words(format!(" {} ", words.join(" ").to_lowercase()))
    }

    pub fn has(&self, phrase: &str) -> bool {
        self.0.contains(&Words::new(phrase).0)
    }

    pub fn has_any(&self, phrases: &[&str]) -> bool {
        phrases.iter().any(|phrase| self.has(phrase))
    }

    pub fn begin_with(&self, phrases: &[&str]) -> bool {
        phrases
            .iter()
            .any(|phrase| self.0.starts_with(&Words::new(phrase).0))
    }
}

/// Returns whether the statement fails or has no effect outside a transaction block.
pub fn needs_transaction(statement: &Statement) -> bool {
    matches!(
        statement.kind,
        StatementKind::Set { local: true, .. }
            | StatementKind::LockTable { .. }
            | StatementKind::Savepoint(_)
            | StatementKind::RollbackTo(_)
    ) || Words::of(statement).begin_with(&["set transaction"])
}

/// Returns whether a PL/pgSQL block has a `COMMIT` or `ROLLBACK` statement.
pub fn ends_transaction(sql: &str) -> bool {
    sql.split(';').any(|part| {
        let last = part.split_whitespace().next_back().unwrap_or_default();
        let in_comment = part.lines().next_back().is_some_and(|line| line.contains("--"));
        !in_comment && (last.eq_ignore_ascii_case("commit") || last.eq_ignore_ascii_case("rollback"))
    })
}

/// Returns whether the statement writes Alembic's version table.
pub fn is_version_update(kind: &StatementKind) -> bool {
    matches!(
        kind,
        StatementKind::Insert { table, .. } | StatementKind::Update { table, .. } | StatementKind::Delete { table, .. }
            if table.name == "alembic_version"
    )
}

/// Returns whether the statement may change the schema in a way that the catalog, the planner's model of the schema,
/// does not follow.
pub fn is_opaque(kind: &StatementKind) -> bool {
    match kind {
        StatementKind::Opaque { .. } | StatementKind::RollbackTo(_) => true,
        // Only built-in functions have a `function_kind`.
        StatementKind::Query { calls, .. } => calls.iter().any(|call| function_kind(call).is_none()),
        _ => false,
    }
}

/// Words by which code creates state that outlives its transaction.
const SESSION_WORDS: [&str; 12] = [
    "create temp",
    "create temporary",
    "into temp",
    "into temporary",
    "pg_temp",
    "set_config",
    "search_path",
    "setseed",
    "pg_advisory_lock",
    "pg_advisory_lock_shared",
    "pg_try_advisory_lock",
    "pg_try_advisory_lock_shared",
];

/// Returns whether `later` may depend on session state that `statement` creates, other than a plain `SET`.
pub fn shares_session_state(statement: &Statement, later: &Statement, catalog: &Catalog) -> bool {
    let (words, later_words) = (Words::of(statement), Words::of(later));
    // Any statement but `SET` may have advanced the sequence. Defining a function does not run its body.
    let reads_sequence_state = later_words.has_any(&["currval", "lastval"])
        && !matches!(later.kind, StatementKind::CreateFunction { .. });
    if reads_sequence_state {
        return !matches!(statement.kind, StatementKind::Set { .. });
    }
    match &statement.kind {
        // Later steps repeat each setting, but repeating the seed would restart the sequence of random numbers.
        StatementKind::Set { name, .. } => name == "seed",
        StatementKind::CreateTable {
            table,
            temporary: true,
            ..
        } => {
            let outlives_transaction = !words.has("on commit drop");
            let may_be_used_later = later_words.has(&table.name) || is_opaque(&later.kind);
            outlives_transaction && may_be_used_later
        }
        // The catalog does not have the functions that this script creates.
        StatementKind::CreateFunction { name, .. } => {
            let may_be_called_later = is_opaque(&later.kind) && later_words.has(&name.name);
            may_be_called_later && words.has_any(&SESSION_WORDS)
        }
        StatementKind::Opaque { .. }
        | StatementKind::Query { .. }
        | StatementKind::With { .. }
        | StatementKind::Insert { .. }
        | StatementKind::Update { .. }
        | StatementKind::Delete { .. } => {
            words.has_any(&SESSION_WORDS)
                || (is_opaque(&statement.kind) && has_set_command(&words))
                || calls_function_with_session_state(&words, catalog)
        }
        _ => {
            is_temporary(&words)
                || words.begin_with(&["prepare", "declare", "load", "discard", "set session"])
        }
    }
}

/// Returns whether one of `words` names a known function whose body has all words of a phrase in `SESSION_WORDS`.
fn calls_function_with_session_state(words: &Words, catalog: &Catalog) -> bool {
    let mut called = words.0.split(' ').filter_map(|word| catalog.functions.get(word));
    called.any(|function| {
        SESSION_WORDS
            .iter()
            .any(|phrase| phrase.split(' ').all(|word| function.body.words.contains(word)))
    })
}

/// Guesses whether a code block contains a `SET` command: the word occurs more often than `UPDATE ... SET` and clauses
/// such as `SET DEFAULT` account for.
fn has_set_command(words: &Words) -> bool {
    let count = |phrase: &str| words.0.matches(phrase).count();
    let other_uses = [
        " update ",
        " set default ",
        " set not null ",
        " set null ",
        " set data ",
    ];
    count(" set ") > other_uses.into_iter().map(count).sum::<usize>()
}

/// Returns whether a statement creates or names a temporary object.
pub fn is_temporary(words: &Words) -> bool {
    let mut modifiers = words.0.split_whitespace();
    let first = modifiers.find(|word| !["create", "or", "replace", "global", "local"].contains(word));
    matches!(first, Some("temp" | "temporary")) || words.has("pg_temp")
}

/// Returns whether `later` removes a column or rows that `copy` may have copied.
pub fn removes_source(copy: &Statement, later: &StatementKind) -> bool {
    // The table that receives the rows, if it is known. Removing its rows loses no source.
    let target = match &copy.kind {
        StatementKind::Update { table, .. }
        | StatementKind::Insert {
            table,
            from_query: true,
            ..
        }
        | StatementKind::CreateTable {
            table,
            from_query: true,
            ..
        } => Some(table),
        StatementKind::With { .. } | StatementKind::Opaque { .. } => None,
        // Other statements copy no rows.
        _ => return false,
    };
    let words = Words::of(copy);
    let is_read = |table: &Name| Some(table) != target && words.has(&table.name);
    let drops_read_column = |action: &TableAction| match action {
        TableAction::DropColumn { column, .. } => reads_column(copy, &words, column),
        _ => false,
    };
    match later {
        StatementKind::AlterTable { table, parts, .. } => {
            words.has(&table.name) && parts.iter().any(|part| drops_read_column(&part.action))
        }
        StatementKind::Drop {
            kind: DroppedKind::Table,
            names: tables,
            ..
        }
        | StatementKind::Truncate { tables, .. } => tables.iter().any(is_read),
        StatementKind::Delete { table, .. } => is_read(table),
        _ => false,
    }
}

/// A column that occurs only as the target of an update is not read.
fn reads_column(statement: &Statement, words: &Words, column: &str) -> bool {
    match update_parts(&statement.sql) {
        Some(update) if update.columns.iter().any(|target| target == column) => {
            // These are the names in the SET and WHERE clauses, where the assignment accounts for one occurrence.
            let names = &update.combined_expr.names;
            names.iter().filter(|name| *name == column).count() > 1
        }
        _ => words.has(column),
    }
}
