//! Splits scripts into rollout steps.

use super::class::{self, Outcome};
use super::{Class, Step, undo};
use crate::catalog::Catalog;
use crate::lint::{Judged, JudgedFile, Options, lint};
use crate::model::{Act, Name, Statement, TableAction};
use crate::read::script;

/// Options for planning a rollout.
#[derive(Debug, Clone, Default)]
pub struct PlanOptions {
    pub lint: Options,
    /// Keep statements unchanged, even if a safer form is known.
    pub as_written: bool,
}

/// The reason why a statement cannot be part of a rollout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    pub path: String,
    pub line: usize,
    pub reason: String,
}

/// Returns the steps that run the scripts in the given order.
///
/// # Errors
/// Returns one error for each statement that cannot be part of a rollout.
pub fn plan(
    files: &[(String, String)],
    catalog: &Catalog,
    options: &PlanOptions,
) -> Result<Vec<Step>, Vec<Refusal>> {
    let judged = lint(files, catalog.clone(), &options.lint);
    let originals: Vec<Original> = files
        .iter()
        .zip(&judged)
        .map(|((_, text), file)| Original::of(text, file, options.as_written))
        .collect();
    let texts: Vec<(String, String)> = files
        .iter()
        .zip(&originals)
        .map(|((path, _), original)| (path.clone(), original.text.clone()))
        .collect();
    let mut steps = Vec::new();
    let mut refusals = Vec::new();
    // The schema as it will be when the current statement runs.
    let mut then = catalog.clone();
    then.file = 1;
    for (file, original) in lint(&texts, catalog.clone(), &options.lint)
        .iter()
        .zip(&originals)
    {
        Cutter::new(file, original, options).cut(&mut then, &mut steps, &mut refusals);
    }
    if refusals.is_empty() {
        Ok(steps)
    } else {
        Err(refusals)
    }
}

/// A script with safer forms substituted, and a mapping back to the original statements.
struct Original {
    text: String,
    /// For each original statement: its start and end in `text`, its original line, and whether it was replaced.
    places: Vec<(usize, usize, usize, bool)>,
}

impl Original {
    fn of(script: &str, file: &JudgedFile, as_written: bool) -> Original {
        let mut original = Original {
            text: String::new(),
            places: Vec::new(),
        };
        let mut at = 0;
        for Judged { statement, verdict } in &file.statements {
            original
                .text
                .push_str(script.get(at..statement.start).unwrap_or_default());
            let begin = original.text.len();
            let fix = verdict
                .fix
                .as_ref()
                .filter(|fix| !as_written && !verdict.findings.is_empty() && has_way_back(fix));
            match fix {
                Some(fix) => original.text.push_str(&fix.join("\n")),
                None => original
                    .text
                    .push_str(script.get(statement.start..statement.end).unwrap_or_default()),
            }
            original
                .places
                .push((begin, original.text.len(), statement.line, fix.is_some()));
            at = statement.end;
        }
        original.text.push_str(script.get(at..).unwrap_or_default());
        original
    }

    fn place(&self, statement: &Statement) -> Place {
        let at = self
            .places
            .partition_point(|(_, end, ..)| *end <= statement.start);
        let (line, replaced) = match self.places.get(at) {
            Some((begin, _, line, replaced)) if *begin <= statement.start => (*line, *replaced),
            _ => (statement.line, false),
        };
        Place { at, line, replaced }
    }
}

/// Identifies the original statement from which a statement of the fixed script comes.
#[derive(Debug, Clone, Copy)]
struct Place {
    at: usize,
    line: usize,
    replaced: bool,
}

/// Returns whether every part of a fix can be reverted, up to the last part that existing rows can make fail. The
/// original statement would have failed without changing anything.
fn has_way_back(fix: &[String]) -> bool {
    let parts = script(&fix.join("\n")).statements;
    let refusable = parts.iter().rposition(|part| match &part.act {
        Act::AlterTable { parts, .. } => parts
            .iter()
            .any(|part| matches!(part.action, TableAction::ValidateConstraint(_))),
        Act::CreateIndex { unique, .. } => *unique,
        _ => false,
    });
    parts[..refusable.unwrap_or(0)]
        .iter()
        .all(|part| matches!(part.act, Act::CreateIndex { .. }) || undo::of(&part.act).is_some())
}

/// Builds the steps of one script, tracking its session state across statements.
struct Cutter<'a> {
    file: &'a JudgedFile,
    original: &'a Original,
    options: &'a PlanOptions,
    settings: Vec<String>,
    /// The step of the open transaction.
    open: Option<Step>,
    /// Whether all statements of the open transaction can be reverted.
    open_undoable: bool,
    /// The index of the original statement behind the last step, and how many earlier steps came from it.
    parts: (usize, usize),
}

impl<'a> Cutter<'a> {
    fn new(file: &'a JudgedFile, original: &'a Original, options: &'a PlanOptions) -> Cutter<'a> {
        Cutter {
            file,
            original,
            options,
            settings: Vec::new(),
            open: None,
            open_undoable: true,
            parts: (usize::MAX, 0),
        }
    }

    fn cut(mut self, catalog: &mut Catalog, steps: &mut Vec<Step>, refusals: &mut Vec<Refusal>) {
        if self.options.lint.transaction {
            self.open = Some(self.empty(1));
        }
        for judged in &self.file.statements {
            let place = self.original.place(&judged.statement);
            if let Err(reason) = self.take(judged, catalog, place, steps) {
                refusals.push(self.refusal(place.line, reason));
            }
            catalog.apply(&judged.statement.act);
        }
        if self.options.lint.transaction {
            self.close(steps);
        } else if let Some(open) = &self.open {
            refusals.push(self.refusal(
                open.line,
                "the transaction that begins here has no COMMIT".to_owned(),
            ));
        }
    }

    fn refusal(&self, line: usize, reason: String) -> Refusal {
        Refusal {
            path: self.file.path.clone(),
            line,
            reason,
        }
    }

    fn empty(&self, line: usize) -> Step {
        Step {
            path: self.file.path.clone(),
            line,
            sql: Vec::new(),
            settings: self.settings.clone(),
            class: Class::Transaction,
            locks: Vec::new(),
            patient: true,
            undo: Vec::new(),
            rewrites: Vec::new(),
            scans: Vec::new(),
            findings: Vec::new(),
            rewritten: false,
            parts_before: 0,
        }
    }

    fn take(
        &mut self,
        judged: &Judged,
        catalog: &Catalog,
        place: Place,
        steps: &mut Vec<Step>,
    ) -> Result<(), String> {
        let statement = &judged.statement;
        match &statement.act {
            Act::Unread { line: at, reason } => {
                return Err(format!("could not parse the statement (line {at}): {reason}"));
            }
            Act::Meta(command) => {
                return Err(format!(
                    "psql meta-command {command} is not supported in a rollout"
                ));
            }
            Act::Copy { into: true, .. } => {
                return Err("COPY FROM is not supported in a rollout; load the rows manually".to_owned());
            }
            Act::Begin if self.open.is_some() => {
                return Err("there is already a transaction in progress".to_owned());
            }
            Act::Begin => {
                self.open = Some(self.empty(place.line));
                self.open_undoable = true;
                return Ok(());
            }
            Act::Commit => {
                if self.open.is_none() || self.options.lint.transaction {
                    return Err("COMMIT has no matching BEGIN in the script".to_owned());
                }
                self.close(steps);
                return Ok(());
            }
            Act::Rollback => return Err("ROLLBACK is not supported in a rollout; remove it".to_owned()),
            Act::Set { name, local, .. } => {
                self.set(&statement.sql, name, *local);
                return Ok(());
            }
            Act::Query { .. } if statement.sql.contains("set_config(") => {
                self.set(&statement.sql, "", false);
                return Ok(());
            }
            _ => {}
        }
        self.statement(judged, catalog, place, steps)
    }

    fn set(&mut self, sql: &str, name: &str, local: bool) {
        // The rollout controls lock and statement timeouts itself.
        if matches!(name, "lock_timeout" | "statement_timeout" | "transaction_timeout") {
            return;
        }
        if let Some(open) = &mut self.open {
            open.sql.push(sql.to_owned());
        }
        if !local {
            self.settings.push(sql.to_owned());
        }
    }

    fn statement(
        &mut self,
        judged: &Judged,
        catalog: &Catalog,
        place: Place,
        steps: &mut Vec<Step>,
    ) -> Result<(), String> {
        let statement = &judged.statement;
        let Outcome { class, sql, patient } = class::of(
            judged,
            catalog,
            self.open.is_some(),
            self.options.as_written,
            steps,
        )?;
        let taken_back = undo::of(&statement.act);
        let inside = self.open.is_some();
        let mut step = match self.open.take() {
            Some(open) => open,
            None => self.empty(place.line),
        };
        step.sql.push(sql);
        step.class = class;
        step.patient &= patient;
        step.rewritten |= place.replaced;
        // H73 does not apply, because a batched update is not one long transaction.
        let in_batches = matches!(step.class, Class::Backfill { .. });
        let findings = judged.verdict.findings.iter();
        step.findings.extend(
            findings
                .filter(|finding| !in_batches || finding.rule != "H73")
                .cloned(),
        );
        let verdict = &judged.verdict;
        for (name, mode) in &verdict.locks {
            step.locks.push((name.to_string(), mode.to_string()));
        }
        step.rewrites.extend(verdict.rewrites.iter().map(Name::shown));
        step.scans.extend(verdict.scans.iter().map(Name::shown));
        if inside {
            match taken_back {
                Some(undo) if self.open_undoable => step.undo.insert(0, undo),
                _ => {
                    self.open_undoable = false;
                    step.undo.clear();
                }
            }
            self.open = Some(step);
        } else {
            step.undo.extend(taken_back);
            self.parts = match self.parts {
                (at, count) if at == place.at => (at, count + 1),
                _ => (place.at, 0),
            };
            step.parts_before = self.parts.1;
            steps.push(step);
        }
        Ok(())
    }

    fn close(&mut self, steps: &mut Vec<Step>) {
        if let Some(step) = self.open.take()
            && !step.sql.is_empty()
        {
            steps.push(step);
        }
    }
}
