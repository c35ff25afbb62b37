//! Decides how a statement of a rollout (a schema change run in steps) is resumed after an interruption, and whether it
//! may wait for its locks.
//!
//! The statement's `Class` tells the rollout how to run and resume it. Most statements are a `Transaction`. An UPDATE
//! that can run in separately committed batches is a `Backfill`. Commands that cannot run in a transaction, such as
//! `CREATE INDEX CONCURRENTLY`, have classes of their own.

use super::unsupported::Unsupported;
use super::{Class, Step};
use crate::analysis::LockMode;
use crate::batches;
use crate::catalog::{Catalog, PendingNames, key_names};
use crate::lint::AnalyzedStatement;
use crate::model::{ConstraintKind, DroppedKind, Name, ReindexTarget, StatementKind, TableAction, quote};
use crate::parse::index_parts;

/// Describes how a rollout runs a statement.
pub struct Classification {
    pub class: Class,
    /// The statement to run. `CREATE INDEX CONCURRENTLY` is rewritten so that it can be resumed.
    pub sql: String,
    /// Whether the statement runs without a lock timeout, because waiting for its locks blocks no other session.
    pub may_wait_for_locks: bool,
}

/// The first words of non-transactional commands that are not schema changes.
const UNSUPPORTED_COMMANDS: [&str; 6] = [
    "create database",
    "drop database",
    "create tablespace",
    "drop tablespace",
    "alter system",
    "create subscription",
];

/// Classifies one statement, or returns the reason why a rollout cannot run it. `as_written` disables the batching of
/// updates, and `earlier` holds the steps planned so far.
pub fn classify(
    analyzed: &AnalyzedStatement,
    catalog: &Catalog,
    in_transaction: bool,
    as_written: bool,
    earlier: &[Step],
) -> Result<Classification, Unsupported> {
    let statement = &analyzed.statement;
    let command = statement
        .sql
        .split_whitespace()
        .take(2)
        .collect::<Vec<_>>()
        .join(" ");
    if UNSUPPORTED_COMMANDS.contains(&command.to_ascii_lowercase().as_str()) {
        return Err(Unsupported::NotSchemaChange(command));
    }
    let non_transactional = classify_non_transactional(&statement.kind, &statement.sql, catalog, earlier)?;
    if let Some((class, sql)) = non_transactional {
        if in_transaction {
            return Err(Unsupported::InTransaction);
        }
        return Ok(Classification {
            class,
            sql,
            // VACUUM FULL needs an exclusive lock, and waiting for it blocks all other sessions.
            may_wait_for_locks: !matches!(
                statement.kind,
                StatementKind::Repack {
                    concurrently: false,
                    ..
                }
            ),
        });
    }
    // Run an UPDATE in batches if it is outside a transaction, need not run as written, and batching cannot change its
    // result.
    if let (StatementKind::Update { table, .. }, false, false) = (&statement.kind, in_transaction, as_written)
        && let table = catalog.resolve(table)
        && let Ok(parts) = batches::split_update(&statement.sql, &table, catalog)
        && can_batch(&table, &parts.columns, catalog)?
    {
        let class = Class::Backfill {
            table: parts.table,
            set: parts.set,
            filter: parts.filter,
        };
        return Ok(Classification {
            class,
            sql: statement.sql.clone(),
            may_wait_for_locks: true,
        });
    }
    Ok(Classification {
        class: Class::Transaction,
        sql: statement.sql.clone(),
        may_wait_for_locks: takes_only_weak_locks(analyzed),
    })
}

/// Returns whether an update can be batched by primary key. If it cannot, returns `false` for a table that the current
/// file created, which no other session can be using yet, and fails for any other table.
fn can_batch(table: &Name, updated_columns: &[String], catalog: &Catalog) -> Result<bool, Unsupported> {
    if catalog.table(table).is_none() {
        // The table is not in the catalog, so leave the check to the server.
        return Ok(true);
    }
    let reason = match primary_key(table, catalog) {
        None => Unsupported::NoPrimaryKey(table.clone()),
        Some(key) => match key.iter().find(|column| updated_columns.contains(column)) {
            // A row whose key moves ahead of the current batch would be updated again by a later batch.
            Some(column) => Unsupported::UpdatesPrimaryKey(column.clone()),
            None => return Ok(true),
        },
    };
    if catalog.is_new(table) {
        return Ok(false);
    }
    Err(reason)
}

/// Returns the primary key columns. A partition without its own key uses its parent's.
fn primary_key<'c>(table: &Name, catalog: &'c Catalog) -> Option<&'c [String]> {
    let entry = catalog.table(table)?;
    let declared = entry
        .constraints
        .iter()
        .find_map(|constraint| match &constraint.kind {
            ConstraintKind::PrimaryKey { columns, .. } => Some(columns.as_slice()),
            _ => None,
        });
    // Only a partition has a `bound`. A table that merely inherits from another does not share its key.
    let inherited = || {
        let inherited = entry.parents.first().filter(|_| entry.bound.is_some());
        primary_key(inherited?, catalog)
    };
    declared.or_else(inherited)
}

/// Returns the class and the SQL to run for a statement that must run outside a transaction, and `None` for other
/// statements. Fails for forms that a rollout does not support, such as those that cover several tables.
fn classify_non_transactional(
    statement_kind: &StatementKind,
    sql: &str,
    catalog: &Catalog,
    earlier: &[Step],
) -> Result<Option<(Class, String)>, Unsupported> {
    Ok(match statement_kind {
        StatementKind::CreateIndex {
            concurrently: true, ..
        } => Some(create_index(statement_kind, sql, catalog, earlier)?),
        StatementKind::Drop {
            kind: DroppedKind::Index,
            names,
            concurrently: true,
            if_exists,
            ..
        } => match names.as_slice() {
            [index] => Some((
                Class::DropIndex {
                    index: index.to_string(),
                    if_exists: *if_exists,
                },
                sql.to_owned(),
            )),
            _ => {
                return Err(Unsupported::DropsSeveralIndexes);
            }
        },
        StatementKind::Reindex {
            target,
            name: Some(name),
            concurrently: true,
        } => match target {
            ReindexTarget::Index | ReindexTarget::Table => Some((
                Class::Reindex {
                    relation: name.to_string(),
                },
                sql.to_owned(),
            )),
            ReindexTarget::Schema | ReindexTarget::Database => {
                return Err(Unsupported::ReindexesSeveralTablesConcurrently);
            }
        },
        StatementKind::Reindex {
            target: ReindexTarget::Schema | ReindexTarget::Database,
            ..
        } => {
            return Err(Unsupported::ReindexesSeveralTables);
        }
        StatementKind::AlterTable { table, parts, .. } => parts.iter().find_map(|part| match &part.action {
            TableAction::DetachPartition {
                child,
                concurrently: true,
                ..
            } => Some((
                Class::Detach {
                    parent: table.to_string(),
                    child: child.to_string(),
                },
                sql.to_owned(),
            )),
            _ => None,
        }),
        StatementKind::Vacuum { .. } => Some((Class::NonTransactional, sql.to_owned())),
        // `Repack` covers CLUSTER, VACUUM FULL and REPACK. An empty list means all tables.
        StatementKind::Repack {
            command,
            tables,
            concurrently,
        } => match tables.as_slice() {
            [] => {
                return Err(Unsupported::RewritesAllTables);
            }
            [_] if *concurrently || *command == "VACUUM FULL" => {
                Some((Class::NonTransactional, sql.to_owned()))
            }
            // CLUSTER or a plain REPACK of one table can run in a transaction.
            [_] => None,
            _ => {
                return Err(Unsupported::RewritesSeveralTables);
            }
        },
        _ => None,
    })
}

/// Rewrites CREATE INDEX CONCURRENTLY so that it can be resumed. It names the index so that it can be found again, and
/// removes IF NOT EXISTS, which would accept an invalid index.
fn create_index(
    statement_kind: &StatementKind,
    sql: &str,
    catalog: &Catalog,
    earlier: &[Step],
) -> Result<(Class, String), Unsupported> {
    let StatementKind::CreateIndex {
        index,
        table,
        keys,
        unique,
        ..
    } = statement_kind
    else {
        return Err(Unsupported::NotCreateIndex);
    };
    let parts = index_parts(sql).ok_or(Unsupported::IndexDefinition)?;
    let index = match index {
        Some(index) => index.clone(),
        None => choose_index_name(table, keys, catalog, earlier),
    };
    let quoted = quote(&index);
    let kind = if *unique { "UNIQUE INDEX" } else { "INDEX" };
    let rewritten = format!(
        "CREATE {kind} CONCURRENTLY {quoted} ON {} {}",
        parts.table, parts.definition
    );
    let class = Class::CreateIndex {
        table: table.to_string(),
        index: quoted,
        unique: *unique,
        definition: parts.definition,
        if_exists: false,
    };
    Ok((class, rewritten))
}

/// Returns the index name that the server would choose, avoiding names in the catalog and in earlier steps.
fn choose_index_name(table: &Name, keys: &[Option<String>], catalog: &Catalog, earlier: &[Step]) -> String {
    let mut names = PendingNames::default();
    loop {
        let name = catalog.choose_name(table, &key_names(keys), "idx", &names);
        let quoted = quote(&name);
        let taken = |step: &Step| matches!(&step.class, Class::CreateIndex { index, .. } if *index == quoted);
        if !earlier.iter().any(taken) {
            return name;
        }
        names.assigned.push(name);
    }
}

/// Returns whether the statement is known to take only locks that block neither reads nor writes.
fn takes_only_weak_locks(analyzed: &AnalyzedStatement) -> bool {
    let analyzable = !matches!(
        analyzed.statement.kind,
        StatementKind::Opaque { .. } | StatementKind::Other(_) | StatementKind::CreateFunction { .. }
    );
    // `verdict` is the linter's analysis of the statement. If it lists no locks at all, nothing is known about them.
    let weak = analyzed
        .verdict
        .locks
        .values()
        .all(|mode| *mode <= LockMode::ShareUpdateExclusive);
    analyzable && weak && !analyzed.verdict.locks.is_empty()
}
