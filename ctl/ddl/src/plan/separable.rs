//! Decides which statements may commit separately from the rest of their transaction. Only those can be replaced with a
//! form that blocks less, such as `CREATE INDEX CONCURRENTLY`. A statement that is not listed here is not separable.
//!
//! A transaction is divided into three parts, each of which may be empty:
//!
//! 1. Leading statements that only add to the schema (`may_commit_early`). A write between two of them has the result
//!    that it would have had before or after the transaction.
//! 2. Everything from the first statement that is not on the list. It runs as written in one transaction, which first
//!    takes the locks of the leading statements again.
//! 3. Trailing plain indexes, on which no result depends (`may_commit_late`).
//!
//! A `Source` is a statement of the script with its comments. A *version update* writes Alembic's version table.
//!
//! `Words` holds the words of a statement's text, for a conservative search. A table `is_new` if the same script
//! creates it, so that no other session uses it yet. A statement is *opaque* if its text does not show its effects.

use super::effects::{self, Words};
use super::transactions::Source;
use crate::catalog::Catalog;
use crate::model::{
    AlteredKind, DroppedKind, Name, Statement, StatementKind, TableAction, TablePart, TypeAction,
};
use crate::parse::update_parts;

/// Words that read the start time of the transaction.
const TIME_WORDS: [&str; 7] = [
    "now",
    "transaction_timestamp",
    "current_timestamp",
    "current_date",
    "current_time",
    "localtime",
    "localtimestamp",
];

/// Returns whether the statement may commit before the `later` statements of its transaction.
pub fn may_commit_early(statement: &Statement, later: &[Source], catalog: &Catalog) -> bool {
    let words = Words::of(statement);
    if effects::is_temporary(&words) {
        return false;
    }
    match &statement.kind {
        // Each later step repeats a setting. That does not work for those of one transaction, or for the random seed.
        StatementKind::Set { name, local, .. } => {
            !local && name != "seed" && !name.starts_with("transaction_")
        }
        StatementKind::CreateTable {
            from_query,
            partition_of,
            inherits,
            ..
        } => {
            // The new table must neither copy rows nor become part of a table that is in use.
            let is_new = |parent: &Name| catalog.is_new(&catalog.resolve(parent));
            !from_query && partition_of.iter().chain(inherits).all(is_new)
        }
        StatementKind::AlterTable {
            kind: AlteredKind::Table,
            parts,
            ..
        } => may_alter_early(parts, &words, later),
        // Only a unique index affects which writes succeed.
        StatementKind::Drop {
            kind: DroppedKind::Index,
            names,
            cascade: false,
            ..
        } => names.iter().all(|name| {
            catalog
                .indexes
                .get(&catalog.resolve(name))
                .is_none_or(|index| !index.unique)
        }),
        StatementKind::CreateIndex { .. }
        | StatementKind::Reindex { .. }
        | StatementKind::CreateSequence { .. }
        | StatementKind::CreateType { .. }
        | StatementKind::CreateDomain { .. }
        | StatementKind::CreateStatistics { .. }
        | StatementKind::CreateView {
            or_replace: false,
            materialized: false,
            ..
        }
        | StatementKind::AlterType {
            what: TypeAction::AddValue(_),
            ..
        }
        | StatementKind::Comment { .. }
        | StatementKind::Analyze { .. } => true,
        // Replacing a function would change what running applications do.
        StatementKind::CreateFunction { name, .. } => !catalog.functions.contains_key(&name.name),
        // A query of constants, such as `SELECT 1`, has no effect.
        StatementKind::Query { reads, calls, .. } => {
            reads.is_empty() && calls.is_empty() && !words.has("into")
        }
        // Django prints this after each new foreign key.
        StatementKind::Other(_) if words.begin_with(&["set constraints"]) => {
            later.iter().all(|later| changes_no_rows(&later.statement))
        }
        StatementKind::Other(_) => words.begin_with(&["create schema", "create extension"]),
        kind => effects::is_version_update(kind),
    }
}

/// Decides `may_commit_early` for the subcommands of `ALTER TABLE`. `words` are those of the whole statement.
fn may_alter_early(parts: &[TablePart], words: &Words, later: &[Source]) -> bool {
    // In separate transactions, a new column's default and a later statement would read different times.
    let shares_time = words.has_any(&TIME_WORDS)
        && later
            .iter()
            .any(|later| Words::of(&later.statement).has_any(&TIME_WORDS));
    parts.iter().all(|part| match &part.action {
        TableAction::AddColumn { .. } => !shares_time,
        TableAction::SetDefault(column) | TableAction::DropDefault(column) => {
            may_change_default(column, later)
        }
        TableAction::AddConstraint(_)
        | TableAction::ValidateConstraint(_)
        | TableAction::SetNotNull(_)
        | TableAction::SetStatistics(_)
        | TableAction::SetOptions(_) => true,
        _ => false,
    })
}

/// Returns whether the statement is known to write no rows of the application.
fn changes_no_rows(statement: &Statement) -> bool {
    match &statement.kind {
        StatementKind::AlterTable { parts, .. } => !parts
            .iter()
            .any(|part| matches!(part.action, TableAction::SetType { .. })),
        StatementKind::CreateIndex { .. }
        | StatementKind::CreateTable {
            from_query: false, ..
        }
        | StatementKind::Set { .. }
        | StatementKind::Drop { .. } => true,
        kind => is_inert(kind) || Words::of(statement).begin_with(&["set constraints"]),
    }
}

/// Returns whether a change of the default of `column` may commit before the `later` statements.
///
/// A row that gets the new default counts as inserted after the transaction. Later steps must therefore neither convert
/// it nor change another default. The statements that directly follow and share the default's step are exempt.
fn may_change_default(column: &str, later: &[Source]) -> bool {
    let mut other_steps = later
        .iter()
        .map(|source| &source.statement)
        .skip_while(|statement| shares_step_with_default(statement));
    other_steps.all(|statement| match &statement.kind {
        StatementKind::AlterTable { parts, .. } if parts.iter().any(changes_default) => false,
        _ => changes_no_rows(statement) || updates_only_nulls(statement, column),
    })
}

fn changes_default(part: &TablePart) -> bool {
    matches!(
        part.action,
        TableAction::SetDefault(_) | TableAction::DropDefault(_)
    )
}

/// Returns whether the statement only changes defaults, or adds columns whose defaults call no function.
fn shares_step_with_default(statement: &Statement) -> bool {
    let StatementKind::AlterTable { parts, .. } = &statement.kind else {
        return false;
    };
    parts.iter().all(|part| match &part.action {
        TableAction::AddColumn { column, .. } => column.default.iter().all(|value| value.calls.is_empty()),
        _ => changes_default(part),
    })
}

/// Returns the column whose new default keeps an earlier statement in one transaction with `update`, which could
/// overwrite that default.
pub fn overwritten_default<'a>(earlier: &'a Statement, update: &Statement) -> Option<&'a str> {
    let (StatementKind::AlterTable { table, parts, .. }, StatementKind::Update { table: updated, .. }) =
        (&earlier.kind, &update.kind)
    else {
        return None;
    };
    parts.iter().find_map(|part| match &part.action {
        TableAction::SetDefault(column) if table == updated && !updates_only_nulls(update, column) => {
            Some(column.as_str())
        }
        _ => None,
    })
}

/// Returns whether the statement is an `UPDATE` whose whole condition is `column IS NULL`.
pub fn updates_only_nulls(statement: &Statement, column: &str) -> bool {
    update_parts(&statement.sql).is_some_and(|update| {
        update
            .filter
            .replace('"', "")
            .eq_ignore_ascii_case(&format!("{column} is null"))
    })
}

/// Returns whether the statement neither depends on the application's rows nor affects its writes.
pub fn is_inert(kind: &StatementKind) -> bool {
    effects::is_version_update(kind)
        || matches!(
            kind,
            StatementKind::CreateIndex { unique: false, .. }
                | StatementKind::Comment { .. }
                | StatementKind::Analyze { .. }
        )
}

/// Returns whether an update may run in batches between these statements. Batches miss rows that are written meanwhile,
/// so no later statement may rely on the update, except for `SET NOT NULL` on a column that has just received a default.
pub fn may_batch_between(earlier: &[Source], later: &[Source]) -> bool {
    later.iter().all(|source| match &source.statement.kind {
        StatementKind::AlterTable { table, parts, .. } => parts.iter().all(|part| match &part.action {
            TableAction::SetNotNull(column) => earlier
                .iter()
                .any(|it| sets_default(&it.statement, table, column)),
            _ => false,
        }),
        kind => is_inert(kind),
    })
}

fn sets_default(statement: &Statement, table: &Name, column: &str) -> bool {
    let StatementKind::AlterTable {
        table: altered,
        parts,
        ..
    } = &statement.kind
    else {
        return false;
    };
    let action = TableAction::SetDefault(column.to_owned());
    altered == table && parts.iter().any(|part| part.action == action)
}

/// Returns whether the statement may run after the `earlier` statements of its transaction have committed.
pub fn may_commit_late(statement: &Statement, earlier: &[Source], catalog: &Catalog) -> bool {
    may_trail(&statement.kind, catalog)
        && earlier
            .iter()
            .all(|source| may_precede_commit(&source.statement, statement, catalog))
}

/// Returns whether the statement creates a plain index on existing columns, or writes the version table.
fn may_trail(kind: &StatementKind, catalog: &Catalog) -> bool {
    match kind {
        StatementKind::CreateIndex {
            index,
            table,
            keys,
            unique: false,
            predicate: None,
            ..
        } => {
            let table = catalog.resolve(table);
            let exists = |key: &Option<String>| {
                key.as_ref()
                    .is_some_and(|key| catalog.column(&table, key).is_some())
            };
            // The build must not be able to fail because of a missing column or a name that is in use.
            let is_name_taken = index
                .as_ref()
                .is_some_and(|index| catalog.is_relation(&table.in_same_schema(index.as_str())));
            keys.iter().all(exists) && !is_name_taken
        }
        kind => effects::is_version_update(kind),
    }
}

/// Returns whether a commit between `earlier` and `trailing` is known to make no difference to `trailing`.
fn may_precede_commit(earlier: &Statement, trailing: &Statement, catalog: &Catalog) -> bool {
    !effects::is_opaque(&earlier.kind)
        && !matches!(earlier.kind, StatementKind::Query { .. })
        && !effects::needs_transaction(earlier)
        && !effects::shares_session_state(earlier, trailing, catalog)
}
