//! Divides a script's transaction into the steps of a rollout (a schema change that runs one step at a time).
//!
//! A statement's *online form* is an equivalent that blocks less, such as `CREATE INDEX CONCURRENTLY`. It commits
//! separately, so it is used only where that cannot change the result. By the rules in `separable`, a transaction has
//! three parts, each of which may be empty:
//!
//! 1. The *leading* statements may commit before the rest.
//! 2. The *undivided* statements run as written, in one transaction.
//! 3. The *trailing* statements may commit after the rest.
//!
//! The option `as_written` forbids rewriting statements and running updates in batches.

use super::online::{self, OnlineForm};
use super::transactions::{Rejection, Scope, Source, Transaction};
use super::{effects, separable};
use crate::analysis::LockMode;
use crate::batches::split_update;
use crate::catalog::{Catalog, Kind};
use crate::lint::{AnalyzedStatement, Session};
use crate::model::{Name, Statement, StatementKind, quote};
use std::collections::BTreeMap;
use std::ops::Range;

/// How one statement runs.
#[derive(Default)]
pub struct Placement {
    /// `None` if the statement runs as written, in a transaction with its neighbors.
    pub online: Option<OnlineForm>,
    /// Locks of earlier steps that the original transaction would still hold at this statement.
    pub relock: BTreeMap<Name, LockMode>,
    /// Why the statement's online form is not used.
    pub note: Option<String>,
}

/// Returns a placement for each statement. `session` and `catalog` describe the state before the transaction.
pub fn divide(
    transaction: &Transaction,
    mut session: Session<'_>,
    mut catalog: Catalog,
    as_written: bool,
) -> Result<Vec<Placement>, Rejection> {
    let sources = &transaction.sources;
    let mut placements: Vec<Placement> = sources.iter().map(|_| Placement::default()).collect();
    if transaction.scope == Scope::Explicit {
        return Ok(placements);
    }
    let may_batch = !as_written && transaction.scope == Scope::Implicit;
    // The leading statements are those before `undivided_start`, and the trailing ones start at `undivided_end`.
    let (mut undivided_start, mut undivided_end) = (0, 0);
    let mut leading_locks = BTreeMap::new();
    session.start_step(false);
    for (at, source) in sources.iter().enumerate() {
        let (statement, earlier, later) = (&source.statement, &sources[..at], &sources[at + 1..]);
        let analyzed = session.analyze(statement.clone(), &source.comments, &catalog);
        let rewritten_form = rewritten(&analyzed, &catalog).filter(|_| !as_written);
        let mut candidate = Candidate::new(statement, rewritten_form, later, &catalog);
        let earlier_are_leading = at == undivided_start;
        if earlier_are_leading && may_batch && is_batch_candidate(&statement.kind) {
            candidate.try_batches(statement, earlier, later, &catalog)?;
        }
        if !earlier_are_leading && !as_written {
            candidate.note = overwritten_default_note(&sources[undivided_start].statement, statement);
        }
        if earlier_are_leading && candidate.may_commit_early {
            undivided_start += 1;
            hold_locks(&mut leading_locks, &analyzed, &catalog);
        } else if !separable::may_commit_late(statement, earlier, &catalog) {
            undivided_end = at + 1;
        }
        placements[at].online = candidate.form;
        placements[at].note = candidate.note;
        super::steps::advance(&mut catalog, &statement.kind);
    }
    if undivided_start < undivided_end {
        keep_together(
            &mut placements,
            sources,
            undivided_start..undivided_end,
            leading_locks,
        );
    }
    Ok(placements)
}

/// How a statement runs unless it must stay in a transaction with others.
struct Candidate {
    form: Option<OnlineForm>,
    may_commit_early: bool,
    note: Option<String>,
}

impl Candidate {
    fn new(
        statement: &Statement,
        rewritten_form: Option<OnlineForm>,
        later: &[Source],
        catalog: &Catalog,
    ) -> Candidate {
        let form = rewritten_form.or_else(|| online::standalone(statement, later, catalog));
        let is_last_change = later
            .iter()
            .all(|later| effects::is_version_update(&later.statement.kind));
        let may_commit_early =
            separable::may_commit_early(statement, later, catalog) || (form.is_some() && is_last_change);
        Candidate {
            form,
            may_commit_early,
            note: None,
        }
    }

    /// Switches to the batched form of `update`, or notes why it has none.
    fn try_batches(
        &mut self,
        update: &Statement,
        earlier: &[Source],
        later: &[Source],
        catalog: &Catalog,
    ) -> Result<(), Rejection> {
        let line = update.line;
        if !separable::may_batch_between(earlier, later) {
            self.note = Some(format!(
                "line {line} is not batched: later statements may rely on it"
            ));
            return Ok(());
        }
        self.form = online::batched(update, catalog).map_err(|reason| (line, reason))?;
        self.may_commit_early = self.form.is_some();
        self.note = unbatched_note(update, catalog);
        Ok(())
    }
}

/// Makes the `undivided` statements run as written. If an earlier step commits, they take `leading_locks` again.
fn keep_together(
    placements: &mut [Placement],
    sources: &[Source],
    undivided: Range<usize>,
    leading_locks: BTreeMap<Name, LockMode>,
) {
    let first = undivided.start;
    for at in undivided {
        if placements[at].online.take().is_some() {
            placements[at].note = Some(format!(
                "line {} runs as written: line {} is not known to be safe to commit separately",
                sources[at].statement.line, sources[first].statement.line
            ));
        }
    }
    if placements[..first]
        .iter()
        .any(|placement| placement.online.is_some())
    {
        placements[first].relock = leading_locks;
    }
}

/// Explains that `update` is not batched because it could overwrite a default that `earlier` sets.
fn overwritten_default_note(earlier: &Statement, update: &Statement) -> Option<String> {
    let column = separable::overwritten_default(earlier, update)?;
    Some(format!(
        "line {} is not batched: after the new default in line {}, only an update with WHERE {} IS NULL can be",
        update.line,
        earlier.line,
        quote(column)
    ))
}

fn is_batch_candidate(kind: &StatementKind) -> bool {
    matches!(kind, StatementKind::Update { .. }) && !effects::is_version_update(kind)
}

fn unbatched_note(statement: &Statement, catalog: &Catalog) -> Option<String> {
    let StatementKind::Update { table, .. } = &statement.kind else {
        return None;
    };
    let reason = split_update(&statement.sql, &catalog.resolve(table), catalog).err()?;
    Some(format!("line {} is not batched: {reason}", statement.line))
}

/// Returns an online form that consists of other statements than the original.
fn rewritten(analyzed: &AnalyzedStatement, catalog: &Catalog) -> Option<OnlineForm> {
    online::fixed(analyzed)
        .or_else(|| online::partitioned_index(analyzed, catalog))
        .or_else(|| online::volatile_default(analyzed, catalog))
}

/// Adds the statement's table locks that block writes. A lock on a parent covers its children.
fn hold_locks(held: &mut BTreeMap<Name, LockMode>, analyzed: &AnalyzedStatement, catalog: &Catalog) {
    let locks = &analyzed.verdict.locks;
    for (name, mode) in locks.iter().filter(|(_, mode)| **mode >= LockMode::Share) {
        let Some(table) = catalog.table(name) else {
            continue;
        };
        if table.kind == Kind::Table && !table.parents.iter().any(|parent| locks.get(parent) >= Some(mode)) {
            let strongest = held.entry(name.clone()).or_insert(*mode);
            *strongest = (*mode).max(*strongest);
        }
    }
}
