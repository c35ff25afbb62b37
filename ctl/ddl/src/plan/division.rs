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
//! The option `as_written` forbids rewriting statements and running updates in batches. A `Source` is a statement of the
//! script with its comments. The `Session` is the linter's, and a statement's `verdict` is its analysis.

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
    // The author's own transaction is never divided.
    if transaction.scope == Scope::Explicit {
        return Ok(sources.iter().map(|_| Placement::default()).collect());
    }
    let mut division = Division {
        sources,
        as_written,
        // Updates are not batched inside a `BEGIN` that a migration tool generated.
        may_batch: !as_written && transaction.scope == Scope::Implicit,
        placements: Vec::new(),
        undivided: 0..0,
        leading_locks: BTreeMap::new(),
    };
    // Analyze the statements as if each ran alone, which is when the linter offers its fixes.
    let in_transaction = false;
    session.start_step(in_transaction);
    for source in sources {
        let analyzed = session.analyze(source.statement.clone(), &source.comments, &catalog);
        division.place_next(&analyzed, &catalog)?;
        super::steps::advance(&mut catalog, &source.statement.kind);
    }
    Ok(division.finish())
}

/// Finds the three parts of a transaction, one statement at a time.
struct Division<'a> {
    sources: &'a [Source],
    as_written: bool,
    may_batch: bool,
    /// For each statement so far, how it runs unless it turns out to be undivided.
    placements: Vec<Placement>,
    /// The positions of the undivided statements. The leading ones precede `start`, and the trailing ones follow.
    undivided: Range<usize>,
    /// The table locks of the leading statements.
    leading_locks: BTreeMap<Name, LockMode>,
}

impl Division<'_> {
    /// Places the next statement, whose analysis is `analyzed`. `catalog` is the schema before that statement.
    fn place_next(&mut self, analyzed: &AnalyzedStatement, catalog: &Catalog) -> Result<(), Rejection> {
        let (sources, at) = (self.sources, self.placements.len());
        let (statement, earlier, later) = (&sources[at].statement, &sources[..at], &sources[at + 1..]);
        let earlier_are_leading = at == self.undivided.start;

        let rewritten_form = rewritten(analyzed, catalog).filter(|_| !self.as_written);
        let mut candidate = Candidate::new(statement, rewritten_form, later, catalog);
        if earlier_are_leading {
            // Batches commit, so all earlier statements must be able to commit too.
            if self.may_batch && is_batch_candidate(&statement.kind) {
                candidate.try_batches(statement, earlier, later, catalog)?;
            }
        } else if !self.as_written {
            let first_not_leading = &sources[self.undivided.start].statement;
            candidate.note = overwritten_default_note(first_not_leading, statement);
        }

        if earlier_are_leading && candidate.may_commit_early {
            self.undivided.start += 1;
            hold_locks(&mut self.leading_locks, analyzed, catalog);
        } else if !separable::may_commit_late(statement, earlier, catalog) {
            // The statement cannot trail, so neither can those before it.
            self.undivided.end = at + 1;
        }
        self.placements.push(Placement {
            online: candidate.form,
            relock: BTreeMap::new(),
            note: candidate.note,
        });
        Ok(())
    }

    fn finish(mut self) -> Vec<Placement> {
        if !self.undivided.is_empty() {
            keep_together(
                &mut self.placements,
                self.sources,
                self.undivided,
                self.leading_locks,
            );
        }
        self.placements
    }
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
        // The final write to Alembic's version table does not count as a change.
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
        let is_covered_by_parent = table
            .parents
            .iter()
            .any(|parent| locks.get(parent).is_some_and(|parent_mode| parent_mode >= mode));
        if table.kind == Kind::Table && !is_covered_by_parent {
            let strongest = held.entry(name.clone()).or_insert(*mode);
            *strongest = (*mode).max(*strongest);
        }
    }
}
