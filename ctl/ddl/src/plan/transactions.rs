//! Reads a script as the sequence of transactions that its migration tool, or psql, would run.
//!
//! The transactions become the steps of a rollout (a schema change that runs one step at a time). Each step has its own
//! session, so a script whose transactions share anything but settings is rejected.
//!
//! The `CommitMode` says how statements outside the script's own `BEGIN` and `COMMIT` commit. With `Autocommit`, each
//! commits separately. In the other modes they share one transaction, and `Forced` means that `--transaction` asked for
//! that.

use super::commit_mode::CommitMode;
use super::effects::{self, Words};
use super::unsupported::Unsupported;
use crate::catalog::Catalog;
use crate::lint::Options;
use crate::model::{Statement, StatementKind};
use crate::parse::Script;
use crate::text::lines;

/// Limits the time for comparing statements in pairs. A longer script would hardly fit into a stored plan.
const MAX_STATEMENTS: usize = 3_000;

/// A statement with its comments, which may suppress findings.
#[derive(Clone)]
pub struct Source {
    pub statement: Statement,
    pub comments: Vec<(usize, String)>,
}

/// What groups the statements of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// The file, or a single statement.
    Implicit,
    /// A `BEGIN` that Django or Alembic printed.
    Generated,
    /// The author's `BEGIN`, or `--transaction`. Such a transaction is never divided.
    Explicit,
}

pub struct Transaction {
    pub scope: Scope,
    pub sources: Vec<Source>,
}

/// What ends a transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Commit {
    /// The script's own `BEGIN` or `COMMIT`.
    Written,
    /// The end of a statement in autocommit mode.
    Automatic,
}

/// The line of a statement that cannot run, and the reason.
pub type Rejection = (usize, Unsupported);

/// Returns the transactions of a script, without their `BEGIN` and `COMMIT`.
pub fn read(
    path: &str,
    text: &str,
    script: &Script,
    catalog: &Catalog,
    options: &Options,
) -> Result<Vec<Transaction>, Vec<Rejection>> {
    let mut rejections: Vec<Rejection> = Vec::new();
    for statement in &script.statements {
        if let Err(reason) = check_statement(statement, options) {
            rejections.push((statement.line, reason));
        }
    }
    if !rejections.is_empty() {
        return Err(rejections);
    }
    let mode = CommitMode::of(path, text, script, options);
    let block_scope = if is_generated(text, script) {
        Scope::Generated
    } else {
        Scope::Explicit
    };
    cut(script, mode, block_scope, catalog).map_err(|rejection| vec![rejection])
}

/// Cuts the script at every commit. `block_scope` is the scope of the statements between `BEGIN` and `COMMIT`.
fn cut(
    script: &Script,
    mode: CommitMode,
    block_scope: Scope,
    catalog: &Catalog,
) -> Result<Vec<Transaction>, Rejection> {
    let mut transactions = blocks(script, mode, block_scope)?;
    // In these cases, the functions below compare the statements in pairs.
    if mode == CommitMode::Autocommit || transactions.len() > 1 {
        check_length(script)?;
    }
    if mode == CommitMode::Autocommit {
        transactions = commit_each_statement(transactions, catalog)?;
    }
    check_boundaries(&transactions, catalog, mode)?;
    Ok(transactions)
}

pub fn check_length(script: &Script) -> Result<(), Rejection> {
    match script.statements.get(MAX_STATEMENTS) {
        Some(first_excess) => Err((first_excess.line, Unsupported::TooManyStatements(MAX_STATEMENTS))),
        None => Ok(()),
    }
}

/// Recognizes Alembic by its version table, and Django by the comment that frames each operation.
fn is_generated(text: &str, script: &Script) -> bool {
    let lines: Vec<&str> = lines(text).map(str::trim).collect();
    let is_django = |four: &[&str]| matches!(four, ["BEGIN;", "--", title, "--"] if title.starts_with("-- "));
    lines.windows(4).any(is_django)
        || script
            .statements
            .iter()
            .any(|each| effects::is_version_update(&each.kind))
}

/// Rejects a statement that no rollout can run.
fn check_statement(statement: &Statement, options: &Options) -> Result<(), Unsupported> {
    let words = Words::of(statement);
    Err(match &statement.kind {
        StatementKind::Unparsed { line, reason } => Unsupported::Syntax {
            line: *line,
            reason: reason.clone(),
        },
        StatementKind::PsqlCommand(command) => Unsupported::PsqlCommand(command.clone()),
        StatementKind::Copy { into: true, .. } => Unsupported::CopyFrom,
        StatementKind::Rollback => Unsupported::Rollback,
        StatementKind::Repack {
            command: "REPACK", ..
        } if options.pg < 19 => Unsupported::Repack(options.pg),
        StatementKind::Commit if words.has("and chain") => Unsupported::Command("COMMIT AND CHAIN"),
        StatementKind::Opaque { what: "DO" } if effects::ends_transaction(&statement.sql) => {
            Unsupported::CommitInBlock
        }
        _ if words.begin_with(&["prepare transaction", "commit prepared"]) => {
            Unsupported::Command("two-phase commit")
        }
        _ if words.begin_with(&["discard all"]) => Unsupported::Command("DISCARD ALL"),
        _ if words.begin_with(&["set"]) && words.has("session authorization") => {
            Unsupported::Command("SET SESSION AUTHORIZATION")
        }
        _ if words.begin_with(&["begin", "start", "set"]) && words.has("read only") => {
            Unsupported::Command("READ ONLY")
        }
        _ => return Ok(()),
    })
}

/// Cuts the script at `BEGIN` and `COMMIT`. If it starts in a transaction, the statements before a `BEGIN` belong to
/// that transaction.
fn blocks(script: &Script, mode: CommitMode, block_scope: Scope) -> Result<Vec<Transaction>, Rejection> {
    let mut blocks = Vec::new();
    let mut sources = Vec::new();
    // The line of the `BEGIN` that is not committed yet.
    let mut open_begin = None;

    for (statement, comments) in script.statements.iter().zip(&script.comments) {
        let source = |statement| Source {
            statement,
            comments: comments.clone(),
        };
        let line = statement.line;
        let in_transaction = mode.starts_in_transaction() || open_begin.is_some();
        match &statement.kind {
            StatementKind::Begin if mode == CommitMode::Forced || open_begin.is_some() => {
                return Err((line, Unsupported::NestedBegin));
            }
            StatementKind::Begin => {
                if !mode.starts_in_transaction() {
                    blocks.extend(take_block(Scope::Implicit, &mut sources));
                }
                open_begin = Some(line);
                sources.extend(isolation_level(statement).map(source));
            }
            StatementKind::Commit => {
                if open_begin.is_none() {
                    return Err((line, Unsupported::MissingBegin));
                }
                open_begin = None;
                blocks.extend(take_block(block_scope, &mut sources));
            }
            kind if effects::is_non_transactional(kind) && in_transaction => {
                return Err((line, Unsupported::InTransaction));
            }
            // The rollout controls the timeouts itself.
            StatementKind::Set { name, .. } if is_timeout_setting(name) => {}
            _ => sources.push(source(statement.clone())),
        }
    }
    if let Some(line) = open_begin {
        return Err((line, Unsupported::MissingCommit));
    }
    let last_scope = match mode {
        CommitMode::Forced => Scope::Explicit,
        _ => Scope::Implicit,
    };
    blocks.extend(take_block(last_scope, &mut sources));
    Ok(blocks)
}

/// Moves the collected `sources` into a transaction, unless there are none.
fn take_block(scope: Scope, sources: &mut Vec<Source>) -> Option<Transaction> {
    let sources = std::mem::take(sources);
    (!sources.is_empty()).then_some(Transaction { scope, sources })
}

fn is_timeout_setting(name: &str) -> bool {
    matches!(name, "lock_timeout" | "statement_timeout" | "transaction_timeout")
}

/// Returns the statement that sets the isolation level of a `BEGIN`.
fn isolation_level(begin: &Statement) -> Option<Statement> {
    let words = Words::of(begin);
    let level = ["serializable", "repeatable read"]
        .into_iter()
        .find(|level| words.has(level))?;
    Some(Statement {
        sql: format!("SET TRANSACTION ISOLATION LEVEL {}", level.to_uppercase()),
        kind: StatementKind::Other("SET".to_owned()),
        ..begin.clone()
    })
}

/// Makes a transaction of each statement outside `BEGIN`. Adjacent statements stay together if some need each other.
fn commit_each_statement(blocks: Vec<Transaction>, catalog: &Catalog) -> Result<Vec<Transaction>, Rejection> {
    let mut transactions = Vec::new();
    for block in blocks {
        if block.scope != Scope::Implicit {
            transactions.push(block);
            continue;
        }
        if let Some(source) = block
            .sources
            .iter()
            .find(|source| effects::needs_transaction(&source.statement))
        {
            return Err((source.statement.line, Unsupported::OutsideTransaction));
        }
        // A run is a sequence of statements that could share a transaction, or one statement that cannot be in any.
        let transactional = |source: &Source| !effects::is_non_transactional(&source.statement.kind);
        for run in block
            .sources
            .chunk_by(|left, right| transactional(left) && transactional(right))
        {
            if has_dependency(run, catalog) {
                transactions.push(implicit_transaction(run));
            } else {
                transactions.extend(run.chunks(1).map(implicit_transaction));
            }
        }
    }
    Ok(transactions)
}

fn implicit_transaction(sources: &[Source]) -> Transaction {
    Transaction {
        scope: Scope::Implicit,
        sources: sources.to_vec(),
    }
}

/// Returns whether an automatic commit would separate one of `sources` from a later one that needs it.
fn has_dependency(sources: &[Source], catalog: &Catalog) -> bool {
    sources.iter().enumerate().any(|(at, source)| {
        sources[at + 1..]
            .iter()
            .any(|later| dependency(source, later, catalog, Commit::Automatic).is_some())
    })
}

/// Returns why `later` must share a step with `source`: it uses session state that `source` creates, such as a
/// temporary table, or it removes data that `source` copies. Copied rows count only if the author has not placed a
/// commit.
fn dependency(source: &Source, later: &Source, catalog: &Catalog, commit: Commit) -> Option<Unsupported> {
    let (source, later) = (&source.statement, &later.statement);
    if effects::shares_session_state(source, later, catalog) {
        return Some(Unsupported::SessionState(later.line));
    }
    (commit == Commit::Automatic && effects::removes_source(source, &later.kind))
        .then_some(Unsupported::SourceRemoved(later.line))
}

/// Rejects a statement that a later transaction depends on.
fn check_boundaries(
    transactions: &[Transaction],
    catalog: &Catalog,
    mode: CommitMode,
) -> Result<(), Rejection> {
    for (at, transaction) in transactions.iter().enumerate() {
        let commit = match (mode, transaction.scope) {
            (CommitMode::Autocommit, Scope::Implicit) => Commit::Automatic,
            _ => Commit::Written,
        };
        check_commit(transaction, commit, &transactions[at + 1..], catalog)?;
    }
    Ok(())
}

/// Rejects the first statement of `transaction` whose effect would not reach the `later_transactions` as it should.
fn check_commit(
    transaction: &Transaction,
    commit: Commit,
    later_transactions: &[Transaction],
    catalog: &Catalog,
) -> Result<(), Rejection> {
    let mut has_setting = false;
    for source in &transaction.sources {
        let (line, kind) = (source.statement.line, &source.statement.kind);
        has_setting |= matches!(kind, StatementKind::Set { local: false, .. });
        // Later steps would repeat a setting that was rolled back.
        let may_roll_back_setting = has_setting && matches!(kind, StatementKind::RollbackTo(_));
        for later in later_transactions.iter().flat_map(|later| &later.sources) {
            if may_roll_back_setting {
                return Err((line, Unsupported::SessionState(later.statement.line)));
            }
            if let Some(reason) = dependency(source, later, catalog, commit) {
                return Err((line, reason));
            }
        }
    }
    Ok(())
}
