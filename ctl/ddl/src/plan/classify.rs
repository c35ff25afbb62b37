//! Decides how a statement of a rollout (a schema change run in steps) is resumed after an interruption, and whether it
//! may wait for its locks.
//!
//! The statement's `Class` tells the rollout how to run and resume it. Most statements are a `Transaction`. An UPDATE
//! that can run in separately committed batches is a `Backfill`. Commands that cannot run in a transaction, such as
//! `CREATE INDEX CONCURRENTLY`, have classes of their own.

use super::Class;
use super::unsupported::Unsupported;
use crate::analysis::LockMode;
use crate::batches::{self, Unbatchable};
use crate::catalog::{Catalog, Kind};
use crate::lint::AnalyzedStatement;
use crate::model::{
    ConstraintKind, DroppedKind, Name, ReindexTarget, Statement, StatementKind, TableAction, TablePart, quote,
};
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

fn check_command(statement: &Statement) -> Result<(), Unsupported> {
    let command = Vec::from_iter(statement.sql.split_whitespace().take(2)).join(" ");
    match UNSUPPORTED_COMMANDS.contains(&command.to_ascii_lowercase().as_str()) {
        true => Err(Unsupported::NotSchemaChange(command)),
        false => Ok(()),
    }
}

pub fn runs_in_any_transaction(statement: &Statement) -> bool {
    let class = classify_non_transactional(&statement.kind, &statement.sql, &Catalog::default());
    check_command(statement).is_ok() && matches!(class, Ok(None))
}

/// Classifies one statement, or returns the reason why a rollout cannot run it.
pub fn classify(analyzed: &AnalyzedStatement, catalog: &Catalog) -> Result<Classification, Unsupported> {
    let statement = &analyzed.statement;
    check_command(statement)?;
    let non_transactional = classify_non_transactional(&statement.kind, &statement.sql, catalog)?;
    if let Some((class, sql)) = non_transactional {
        return Ok(Classification {
            class,
            sql,
            // Even a concurrent REPACK needs an exclusive lock, and waiting for it blocks all other sessions.
            may_wait_for_locks: !matches!(statement.kind, StatementKind::Repack { .. }),
        });
    }
    Ok(Classification {
        class: Class::Transaction,
        sql: statement.sql.clone(),
        may_wait_for_locks: takes_only_weak_locks(analyzed),
    })
}

/// Returns the class of an update that can run in batches without changing its result.
pub fn batches(statement: &Statement, catalog: &Catalog) -> Result<Option<Class>, Unsupported> {
    let StatementKind::Update { table, .. } = &statement.kind else {
        return Ok(None);
    };
    let table = catalog.resolve(table);
    let parts = match batches::split_update(&statement.sql, &table, catalog) {
        Ok(parts) => parts,
        Err(Unbatchable::Conversion(column)) => {
            // The update runs as one statement, but a large table with an unsuitable key is still an error.
            can_batch(&table, &[column], catalog)?;
            return Ok(None);
        }
        Err(_) => return Ok(None),
    };
    Ok(
        can_batch(&table, &parts.columns, catalog)?.then_some(Class::Backfill {
            table: parts.table,
            set: parts.set,
            filter: parts.filter,
        }),
    )
}

/// Returns whether an update is batched by primary key. Fails for a large table whose key does not allow that.
fn can_batch(table: &Name, updated_columns: &[String], catalog: &Catalog) -> Result<bool, Unsupported> {
    // The triggers of an unknown table are unknown too, and no other session uses a new one.
    if catalog.table(table).is_none_or(|entry| entry.kind != Kind::Table) || catalog.is_new(table) {
        return Ok(false);
    }
    let reason = match primary_key(table, catalog) {
        None => Unsupported::NoPrimaryKey(table.clone()),
        Some(key) => match key.iter().find(|column| updated_columns.contains(column)) {
            // A row whose key moves ahead of the current batch would be updated again by a later batch.
            Some(column) => Unsupported::UpdatesPrimaryKey(column.clone()),
            None => return Ok(true),
        },
    };
    if catalog.is_small(table) {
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
) -> Result<Option<(Class, String)>, Unsupported> {
    let class = match statement_kind {
        StatementKind::CreateIndex {
            concurrently: true, ..
        } => {
            return create_index(statement_kind, sql, catalog).map(Some);
        }
        StatementKind::Drop {
            kind: DroppedKind::Index,
            names,
            concurrently: true,
            if_exists,
            ..
        } => {
            let [index] = names.as_slice() else {
                return Err(Unsupported::DropsSeveralIndexes);
            };
            Some(Class::DropIndex {
                index: index.to_string(),
                if_exists: *if_exists,
            })
        }
        StatementKind::Reindex {
            target,
            name,
            concurrently,
        } => {
            let concurrent_target = name.as_ref().filter(|_| *concurrently);
            reindex_class(*target, concurrent_target)?
        }
        StatementKind::AlterTable { table, parts, .. } => concurrent_detach_class(table, parts),
        StatementKind::Vacuum { .. } => Some(Class::NonTransactional),
        // `Repack` covers CLUSTER, VACUUM FULL and REPACK. An empty list means all tables.
        StatementKind::Repack {
            command,
            tables,
            concurrently,
        } => match tables.as_slice() {
            [] => return Err(Unsupported::RewritesAllTables),
            [_] if *concurrently || *command == "VACUUM FULL" => Some(Class::NonTransactional),
            // CLUSTER or a plain REPACK of one table can run in a transaction.
            [_] => None,
            _ => return Err(Unsupported::RewritesSeveralTables),
        },
        _ => None,
    };
    Ok(class.map(|class| (class, sql.to_owned())))
}

/// Classifies `REINDEX`. `concurrent_target` is the object that it names, if it has `CONCURRENTLY`.
fn reindex_class(
    target: ReindexTarget,
    concurrent_target: Option<&Name>,
) -> Result<Option<Class>, Unsupported> {
    match target {
        ReindexTarget::Index | ReindexTarget::Table => Ok(concurrent_target.map(|name| Class::Reindex {
            relation: name.to_string(),
        })),
        ReindexTarget::Schema | ReindexTarget::Database => Err(match concurrent_target {
            Some(_) => Unsupported::ReindexesSeveralTablesConcurrently,
            None => Unsupported::ReindexesSeveralTables,
        }),
    }
}

fn concurrent_detach_class(table: &Name, parts: &[TablePart]) -> Option<Class> {
    parts.iter().find_map(|part| match &part.action {
        TableAction::DetachPartition {
            child,
            concurrently: true,
            ..
        } => Some(Class::Detach {
            parent: table.to_string(),
            child: child.to_string(),
        }),
        _ => None,
    })
}

/// Rewrites CREATE INDEX CONCURRENTLY so that it can be resumed. It names the index so that it can be found again, and
/// removes IF NOT EXISTS, which would accept an invalid index.
fn create_index(
    statement_kind: &StatementKind,
    sql: &str,
    catalog: &Catalog,
) -> Result<(Class, String), Unsupported> {
    let StatementKind::CreateIndex {
        index, table, unique, ..
    } = statement_kind
    else {
        return Err(Unsupported::NotCreateIndex);
    };
    let parts = index_parts(sql).ok_or(Unsupported::IndexDefinition)?;
    let index = match index {
        Some(index) => index.clone(),
        None => catalog.index_name(&catalog.resolve(table), &parts.definition),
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

/// Returns whether the statement is known to take only locks that block neither reads nor writes.
fn takes_only_weak_locks(analyzed: &AnalyzedStatement) -> bool {
    let analyzable = !matches!(
        analyzed.statement.kind,
        StatementKind::Other(_) | StatementKind::CreateFunction { .. }
    );
    // `verdict` is the linter's analysis of the statement. If it lists no locks at all, nothing is known about them.
    let weak = analyzed
        .verdict
        .locks
        .values()
        .all(|mode| *mode <= LockMode::ShareUpdateExclusive);
    analyzable
        && !super::effects::is_opaque(&analyzed.statement.kind)
        && weak
        && !analyzed.verdict.locks.is_empty()
}
