//! Splits scripts into the steps of a rollout, which is a schema change that can be resumed after an interruption.
//!
//! By default, `FixedScript` first replaces each dangerous statement with the safer form that the linter suggests (its
//! fix), which may consist of several statements. `StepBuilder` then makes one step of each explicit transaction, and
//! one of each statement outside a transaction.

use super::classify::{self, Classification};
use super::unsupported::Unsupported;
use super::{Class, Step, undo};
use crate::catalog::Catalog;
use crate::lint::{AnalyzedFile, AnalyzedStatement, Options, lint};
use crate::model::{Name, Statement, StatementKind, TableAction};
use crate::parse::script;

/// Options for planning a rollout.
#[derive(Debug, Clone, Default)]
pub struct PlanOptions {
    pub lint: Options,
    /// Keep statements unchanged, even if a safer form is known.
    pub as_written: bool,
}

/// The reason why a statement cannot be part of a rollout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlanError {
    pub path: String,
    pub line: usize,
    pub reason: String,
}

/// Returns the steps that run the scripts in the given order. `files` holds the path and text of each script, and
/// `catalog` describes the existing schema.
///
/// # Errors
///
/// Returns one error for each statement that cannot be part of a rollout.
pub fn plan(
    files: &[(String, String)],
    catalog: &Catalog,
    options: &PlanOptions,
) -> Result<Vec<Step>, Vec<PlanError>> {
    // Lint twice: first to obtain the automatic fixes, then to analyze the scripts with those fixes applied.
    let analyzed = lint(files, catalog.clone(), &options.lint);
    let fixed_scripts: Vec<FixedScript> = files
        .iter()
        .zip(&analyzed)
        .map(|((_, text), file)| FixedScript::new(text, file, options.as_written))
        .collect();
    let fixed_files: Vec<(String, String)> = files
        .iter()
        .zip(&fixed_scripts)
        .map(|((path, _), fixed_script)| (path.clone(), fixed_script.text.clone()))
        .collect();
    let mut steps = Vec::new();
    let mut errors = Vec::new();
    // The schema as it will be when the current statement runs.
    let mut evolving_catalog = catalog.clone();
    // File number 0 stands for the existing schema, so this marks the objects created from here on as new.
    evolving_catalog.file = 1;
    for (file, fixed_script) in lint(&fixed_files, catalog.clone(), &options.lint)
        .iter()
        .zip(&fixed_scripts)
    {
        StepBuilder::new(file, fixed_script, options).build(&mut evolving_catalog, &mut steps, &mut errors);
    }
    if errors.is_empty() { Ok(steps) } else { Err(errors) }
}

/// A script with safer forms substituted, and a mapping back to the original statements.
struct FixedScript {
    text: String,
    /// For each original statement: its start and end in `text`, its original line, and whether it was replaced.
    spans: Vec<(usize, usize, usize, bool)>,
}

impl FixedScript {
    fn new(script: &str, file: &AnalyzedFile, as_written: bool) -> FixedScript {
        let mut fixed_script = FixedScript {
            text: String::new(),
            spans: Vec::new(),
        };
        // Copy the text between statements unchanged, and each statement either unchanged or as its fix.
        let mut copied_up_to = 0;
        for AnalyzedStatement { statement, verdict } in &file.statements {
            fixed_script
                .text
                .push_str(script.get(copied_up_to..statement.start).unwrap_or_default());
            let begin = fixed_script.text.len();
            // `verdict` is the linter's analysis. Use its fix only if a finding remains and the fix can be rolled back.
            let fix = verdict
                .fix
                .as_ref()
                .filter(|fix| !as_written && !verdict.findings.is_empty() && is_revertible(fix));
            match fix {
                Some(fix) => fixed_script.text.push_str(&fix.join("\n")),
                None => fixed_script
                    .text
                    .push_str(script.get(statement.start..statement.end).unwrap_or_default()),
            }
            fixed_script
                .spans
                .push((begin, fixed_script.text.len(), statement.line, fix.is_some()));
            copied_up_to = statement.end;
        }
        fixed_script
            .text
            .push_str(script.get(copied_up_to..).unwrap_or_default());
        fixed_script
    }

    /// Finds the original statement whose span in `text` contains `statement`.
    fn position(&self, statement: &Statement) -> SourcePosition {
        // Take the first span that ends after the statement starts. A statement outside all spans keeps its own line.
        let span_index = self.spans.partition_point(|(_, end, ..)| *end <= statement.start);
        let (line, replaced) = match self.spans.get(span_index) {
            Some((begin, _, line, replaced)) if *begin <= statement.start => (*line, *replaced),
            _ => (statement.line, false),
        };
        SourcePosition {
            index: span_index,
            line,
            replaced,
        }
    }
}

/// Identifies the original statement from which a statement of the fixed script comes.
#[derive(Debug, Clone, Copy)]
struct SourcePosition {
    /// The index of the original statement in its script.
    index: usize,
    line: usize,
    replaced: bool,
}

/// Returns whether a fix can be rolled back if existing rows make it fail, because the original statement would have
/// failed without changing anything. Rows can fail a constraint validation or a unique index, so every part before the
/// last of those must be revertible.
fn is_revertible(fix: &[String]) -> bool {
    let parts = script(&fix.join("\n")).statements;
    let last_fallible = parts.iter().rposition(|part| match &part.kind {
        StatementKind::AlterTable { parts, .. } => parts
            .iter()
            .any(|part| matches!(part.action, TableAction::ValidateConstraint(_))),
        StatementKind::CreateIndex { unique, .. } => *unique,
        _ => false,
    });
    // If no part can fail, there is nothing to check.
    parts[..last_fallible.unwrap_or(0)].iter().all(|part| {
        matches!(part.kind, StatementKind::CreateIndex { .. }) || undo::undo_statement(&part.kind).is_some()
    })
}

/// Builds the steps of one script, tracking its session state across statements.
struct StepBuilder<'a> {
    file: &'a AnalyzedFile,
    fixed_script: &'a FixedScript,
    options: &'a PlanOptions,
    /// The `SET` statements so far, which apply to the following steps.
    settings: Vec<String>,
    /// The step of the open transaction.
    open_transaction: Option<Step>,
    /// Whether all statements of the open transaction can be reverted.
    is_transaction_undoable: bool,
    /// The index of the original statement behind the last step, and how many earlier steps came from it. A fix can
    /// turn one statement into several steps, and each records that count in `Step::parts_before`.
    parts: (usize, usize),
}

impl<'a> StepBuilder<'a> {
    fn new(
        file: &'a AnalyzedFile,
        fixed_script: &'a FixedScript,
        options: &'a PlanOptions,
    ) -> StepBuilder<'a> {
        StepBuilder {
            file,
            fixed_script,
            options,
            settings: Vec::new(),
            open_transaction: None,
            is_transaction_undoable: true,
            // No statement has this index, so the first step starts a new count.
            parts: (usize::MAX, 0),
        }
    }

    /// Appends the script's steps to `steps` and its errors to `errors`, and applies its statements to `catalog`. With
    /// `lint.transaction`, the whole script is one transaction.
    fn build(mut self, catalog: &mut Catalog, steps: &mut Vec<Step>, errors: &mut Vec<PlanError>) {
        if self.options.lint.transaction {
            // The implicit transaction starts at line 1.
            self.open_transaction = Some(self.empty_step(1));
        }
        for analyzed in &self.file.statements {
            let position = self.fixed_script.position(&analyzed.statement);
            if let Err(reason) = self.process_statement(analyzed, catalog, position, steps) {
                errors.push(self.error(position.line, reason));
            }
            catalog.apply(&analyzed.statement.kind);
        }
        if self.options.lint.transaction {
            self.close_transaction(steps);
        } else if let Some(open_transaction) = &self.open_transaction {
            errors.push(self.error(open_transaction.line, Unsupported::MissingCommit));
        }
    }

    fn error(&self, line: usize, reason: Unsupported) -> PlanError {
        PlanError {
            path: self.file.path.clone(),
            line,
            reason: reason.to_string(),
        }
    }

    fn empty_step(&self, line: usize) -> Step {
        Step {
            path: self.file.path.clone(),
            line,
            sql: Vec::new(),
            settings: self.settings.clone(),
            class: Class::Transaction,
            locks: Vec::new(),
            may_wait_for_locks: true,
            undo: Vec::new(),
            rewrites: Vec::new(),
            scans: Vec::new(),
            findings: Vec::new(),
            rewritten: false,
            parts_before: 0,
        }
    }

    /// Rejects unsupported statements, tracks transactions and settings, and adds any other statement to a step.
    fn process_statement(
        &mut self,
        analyzed: &AnalyzedStatement,
        catalog: &Catalog,
        position: SourcePosition,
        steps: &mut Vec<Step>,
    ) -> Result<(), Unsupported> {
        let statement = &analyzed.statement;
        match &statement.kind {
            StatementKind::Unparsed { line: at, reason } => {
                return Err(Unsupported::Syntax {
                    line: *at,
                    reason: reason.clone(),
                });
            }
            StatementKind::PsqlCommand(command) => {
                return Err(Unsupported::PsqlCommand(command.clone()));
            }
            StatementKind::Copy { into: true, .. } => {
                return Err(Unsupported::CopyFrom);
            }
            StatementKind::Begin if self.open_transaction.is_some() => {
                return Err(Unsupported::NestedBegin);
            }
            StatementKind::Begin => {
                self.open_transaction = Some(self.empty_step(position.line));
                self.is_transaction_undoable = true;
                return Ok(());
            }
            StatementKind::Commit => {
                if self.open_transaction.is_none() || self.options.lint.transaction {
                    return Err(Unsupported::MissingBegin);
                }
                self.close_transaction(steps);
                return Ok(());
            }
            StatementKind::Rollback => {
                return Err(Unsupported::Rollback);
            }
            StatementKind::Set { name, local, .. } => {
                self.apply_setting(&statement.sql, name, *local);
                return Ok(());
            }
            StatementKind::Query { .. } if statement.sql.contains("set_config(") => {
                // Treat `set_config` as a session-wide `SET` of an unknown parameter.
                self.apply_setting(&statement.sql, "", false);
                return Ok(());
            }
            _ => {}
        }
        self.add_statement(analyzed, catalog, position, steps)
    }

    /// Adds a `SET` statement to the open transaction, if any, and to all later steps unless it is `local`.
    fn apply_setting(&mut self, sql: &str, name: &str, local: bool) {
        // The rollout controls lock and statement timeouts itself.
        if matches!(name, "lock_timeout" | "statement_timeout" | "transaction_timeout") {
            return;
        }
        if let Some(open_transaction) = &mut self.open_transaction {
            open_transaction.sql.push(sql.to_owned());
        }
        if !local {
            self.settings.push(sql.to_owned());
        }
    }

    /// Appends the statement to the step of the open transaction, or makes it a step of its own.
    fn add_statement(
        &mut self,
        analyzed: &AnalyzedStatement,
        catalog: &Catalog,
        position: SourcePosition,
        steps: &mut Vec<Step>,
    ) -> Result<(), Unsupported> {
        let statement = &analyzed.statement;
        let Classification {
            class,
            sql,
            may_wait_for_locks,
        } = classify::classify(
            analyzed,
            catalog,
            self.open_transaction.is_some(),
            self.options.as_written,
            steps,
        )?;
        let undo_sql = undo::undo_statement(&statement.kind);
        let in_transaction = self.open_transaction.is_some();
        // Add the statement and the linter's analysis of it (`verdict`) to the step. The step may wait for locks only
        // if all its statements may, and counts as `rewritten` if any of them comes from a fix.
        let mut step = match self.open_transaction.take() {
            Some(open_transaction) => open_transaction,
            None => self.empty_step(position.line),
        };
        step.sql.push(sql);
        step.class = class;
        step.may_wait_for_locks &= may_wait_for_locks;
        step.rewritten |= position.replaced;
        // Omit rule `H73`, which warns about changing all rows in one transaction, because a batched update commits
        // each batch.
        let in_batches = matches!(step.class, Class::Backfill { .. });
        let findings = analyzed.verdict.findings.iter();
        step.findings.extend(
            findings
                .filter(|finding| !in_batches || finding.rule != "H73")
                .cloned(),
        );
        let verdict = &analyzed.verdict;
        for (name, mode) in &verdict.locks {
            step.locks.push((name.to_string(), mode.to_string()));
        }
        step.rewrites
            .extend(verdict.rewrites.iter().map(Name::display_name));
        step.scans.extend(verdict.scans.iter().map(Name::display_name));
        if in_transaction {
            // Undo statements run in reverse order. One irreversible statement makes the whole transaction
            // irreversible.
            match undo_sql {
                Some(undo) if self.is_transaction_undoable => step.undo.insert(0, undo),
                _ => {
                    self.is_transaction_undoable = false;
                    step.undo.clear();
                }
            }
            self.open_transaction = Some(step);
        } else {
            step.undo.extend(undo_sql);
            // Count the preceding steps that come from the same original statement.
            self.parts = match self.parts {
                (statement_index, count) if statement_index == position.index => (statement_index, count + 1),
                _ => (position.index, 0),
            };
            step.parts_before = self.parts.1;
            steps.push(step);
        }
        Ok(())
    }

    fn close_transaction(&mut self, steps: &mut Vec<Step>) {
        if let Some(step) = self.open_transaction.take()
            && !step.sql.is_empty()
        {
            steps.push(step);
        }
    }
}
