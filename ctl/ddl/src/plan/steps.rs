//! Builds the steps of a rollout from the transactions of scripts.

use super::division::{self, Placement};
use super::effects::{self, Words};
use super::online::{OnlineForm, Purpose};
use super::rearrange;
use super::transactions::{self, Rejection, Scope, Source, Transaction};
use super::undo::{self, NOTHING_TO_UNDO};
use super::unsupported::Unsupported;
use super::{Class, Step, classify};
use crate::analysis::LockMode;
use crate::catalog::Catalog;
use crate::expand::SUPPRESS_TRIGGERS;
use crate::lint::{Options, Session};
use crate::model::{Name, Statement, StatementKind};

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
/// Returns the statements that cannot be part of a rollout.
pub fn plan(
    files: &[(String, String)],
    catalog: &Catalog,
    options: &PlanOptions,
) -> Result<Vec<Step>, Vec<PlanError>> {
    let (mut steps, mut errors) = (Vec::new(), Vec::new());
    let mut planner = Planner::new(catalog.clone());
    for (path, text) in files {
        match planner.plan(path, text, options) {
            Ok(planned) => steps.extend(planned),
            Err(rejected) => errors.extend(rejected),
        }
    }
    if errors.is_empty() { Ok(steps) } else { Err(errors) }
}

/// Plans one script after another, each against the schema that the earlier ones are expected to leave.
pub struct Planner(Catalog);

impl Planner {
    #[must_use]
    pub fn new(mut catalog: Catalog) -> Planner {
        // File number 0 stands for the existing schema, so this marks the objects created from here on as new.
        catalog.file = 1;
        Planner(catalog)
    }

    /// # Errors
    /// Returns the statements that cannot be part of a rollout.
    pub fn plan(
        &mut self,
        path: &str,
        text: &str,
        options: &PlanOptions,
    ) -> Result<Vec<Step>, Vec<PlanError>> {
        self.0.search_path.reset();
        let error = |(line, reason): Rejection| PlanError {
            path: path.to_owned(),
            line,
            reason: reason.to_string(),
        };
        plan_file(path, text, &mut self.0, options)
            .map_err(|rejections| rejections.into_iter().map(error).collect())
    }
}

fn plan_file(
    path: &str,
    text: &str,
    catalog: &mut Catalog,
    options: &PlanOptions,
) -> Result<Vec<Step>, Vec<Rejection>> {
    let script = options.lint.script(path, text);
    transactions::check_length(&script).map_err(|rejection| vec![rejection])?;
    let transactions = transactions::read((path, text), &script, catalog, &options.lint)?;
    let mut builder = StepBuilder {
        path,
        session: Session::new(&options.lint, None, &script),
        catalog,
        steps: Vec::new(),
        settings: Vec::new(),
        open: None,
        settings_changed: false,
    };
    let rejections: Vec<Rejection> = transactions
        .iter()
        .filter_map(|transaction| builder.add_transaction(transaction, options.as_written).err())
        .collect();
    if rejections.is_empty() {
        Ok(builder.steps)
    } else {
        Err(rejections)
    }
}

/// Applies a statement to the catalog.
pub(super) fn advance(catalog: &mut Catalog, kind: &StatementKind) {
    catalog.apply(kind);
    catalog.outdated |= effects::is_opaque(kind);
}

/// Builds the steps of one script.
struct StepBuilder<'a> {
    path: &'a str,
    session: Session<'a>,
    catalog: &'a mut Catalog,
    steps: Vec<Step>,
    /// The `SET` statements so far, which each later step repeats.
    settings: Vec<String>,
    /// The step that collects the statements that run as written.
    open: Option<Step>,
    /// Whether the open step has changed a setting. Undo statements run without it, and could find another object.
    settings_changed: bool,
}

impl StepBuilder<'_> {
    fn add_transaction(&mut self, transaction: &Transaction, as_written: bool) -> Result<(), Rejection> {
        const NOT_ONE: &str = "the file is not written as one transaction";
        let divide = |builder: &Self, transaction: &Transaction| {
            division::divide(
                transaction,
                builder.session.clone(),
                builder.catalog.clone(),
                as_written,
            )
        };
        if !as_written && transaction.scope != Scope::Explicit {
            if let Some(divided) = rearrange::fill_before_not_null(transaction, self.catalog) {
                let reason = "the default is dropped after the column has been filled in batches";
                return divided
                    .iter()
                    .try_for_each(|it| self.add_placed(it, divide(self, it)?, reason));
            }
            if let Some((rearranged, last_added)) = rearrange::replace_constraints(transaction, self.catalog)
            {
                let placements = divide(self, &rearranged)?;
                if placements[last_added].online.is_some() {
                    return self.add_placed(&rearranged, placements, NOT_ONE);
                }
            }
        }
        self.add_placed(transaction, divide(self, transaction)?, NOT_ONE)
    }

    /// `reason` says why the transaction is separate from an earlier one.
    fn add_placed(
        &mut self,
        transaction: &Transaction,
        placements: Vec<Placement>,
        reason: &str,
    ) -> Result<(), Rejection> {
        let first = self.steps.len();
        for (source, mut placement) in transaction.sources.iter().zip(placements) {
            let added = match placement.online.take() {
                Some(form) => self.add_online(source, form),
                None => self.add_as_written(source, placement),
            };
            added.map_err(|reason| (source.statement.line, reason))?;
        }
        self.close();
        self.catalog.apply(&StatementKind::Commit);
        if let Some(step) = self
            .steps
            .get_mut(first)
            .filter(|step| first > 0 && step.atomicity.is_empty())
        {
            step.atomicity.push(format!("commits separately: {reason}"));
        }
        Ok(())
    }

    fn new_step(&mut self, line: usize, in_transaction: bool) -> Step {
        self.session.start_step(in_transaction);
        self.settings_changed = false;
        Step {
            settings: self.settings.clone(),
            ..Step::empty(self.path, line)
        }
    }

    fn close(&mut self) {
        self.steps.extend(self.open.take());
    }

    fn add_as_written(&mut self, source: &Source, placement: Placement) -> Result<(), Unsupported> {
        let statement = &source.statement;
        let is_setting = matches!(&statement.kind, StatementKind::Set { name, local: false, .. } if !name.starts_with("transaction_"));
        if is_setting && self.open.is_none() && placement.relock.is_empty() {
            self.session
                .analyze(statement.clone(), &source.comments, self.catalog);
            self.catalog.apply(&statement.kind);
        } else {
            let mut step = self
                .open
                .take()
                .unwrap_or_else(|| self.new_step(statement.line, true));
            for (table, mode) in &placement.relock {
                step.sql.push(lock_sql(table, *mode));
                step.locks.push((table.to_string(), mode.to_string()));
                step.may_wait_for_locks = false;
                if !self.catalog.is_new(table) {
                    self.session.hold_lock(table.clone());
                }
            }
            step.atomicity.extend(placement.note);
            self.append(&mut step, statement, source)?;
            self.open = Some(step);
        }
        if is_setting {
            self.settings.push(statement.sql.clone());
        }
        Ok(())
    }

    fn add_online(&mut self, source: &Source, form: OnlineForm) -> Result<(), Unsupported> {
        self.close();
        for (parts_before, part) in form.parts.into_iter().enumerate() {
            let mut step = self.new_step(source.statement.line, false);
            step.rewritten = form.rewritten;
            step.parts_before = parts_before;
            self.append(&mut step, &part.statement, source)?;
            if parts_before == 0 {
                step.atomicity
                    .push(format!("commits separately: {}", form.reason));
            }
            if let Some(class) = part.batches {
                step.class = class;
                step.may_wait_for_locks = true;
                step.findings.retain(|finding| finding.rule != "H73");
            }
            adapt_to_purpose(&mut step, part.purpose);
            self.steps.push(step);
        }
        Ok(())
    }

    /// Adds `statement`, which is `source` or a part of its online form, and its analysis to the step.
    fn append(&mut self, step: &mut Step, statement: &Statement, source: &Source) -> Result<(), Unsupported> {
        let analyzed = self
            .session
            .analyze(statement.clone(), &source.comments, self.catalog);
        let classification = classify::classify(&analyzed, self.catalog)?;
        step.class = classification.class;
        step.may_wait_for_locks &= classification.may_wait_for_locks;
        self.add_undo(step, statement);
        step.sql.push(classification.sql);
        let is_small_update = matches!(&statement.kind, StatementKind::Update { table, .. }
            if self.catalog.is_small(&self.catalog.resolve(table)));
        let verdict = analyzed.verdict;
        // H76 asks for a lock timeout, which the rollout sets, and H73 for batches.
        let findings = verdict.findings.into_iter();
        step.findings.extend(
            findings.filter(|finding| finding.rule != "H76" && !(is_small_update && finding.rule == "H73")),
        );
        for (name, mode) in &verdict.locks {
            let lock = (name.to_string(), mode.to_string());
            if !step.locks.contains(&lock) {
                step.locks.push(lock);
            }
        }
        step.rewrites
            .extend(verdict.rewrites.iter().map(Name::display_name));
        step.scans.extend(verdict.scans.iter().map(Name::display_name));
        advance(self.catalog, &statement.kind);
        Ok(())
    }

    /// Undo statements run in reverse order. One irreversible statement makes the whole step irreversible.
    fn add_undo(&mut self, step: &mut Step, statement: &Statement) {
        let is_undoable = step.sql.is_empty() || !step.undo.is_empty();
        let is_setting = matches!(statement.kind, StatementKind::Set { .. });
        self.settings_changed |= is_setting;
        let undo = if is_setting || Words::of(statement).begin_with(&["set constraints"]) {
            Some(NOTHING_TO_UNDO.to_owned())
        } else {
            undo::undo_in_step(&statement.kind, step, self.catalog).filter(|_| !self.settings_changed)
        };
        match undo {
            Some(undo) if is_undoable => step.undo.insert(0, undo),
            _ => step.undo.clear(),
        }
    }
}

fn adapt_to_purpose(step: &mut Step, purpose: Purpose) {
    match (purpose, &mut step.class) {
        (Purpose::FillColumn { suppress_triggers }, _) => {
            step.settings
                .extend(suppress_triggers.then(|| SUPPRESS_TRIGGERS.to_owned()));
            // A policy must cause an error instead of hiding rows.
            step.settings.push("SET row_security = off".to_owned());
            step.undo = vec![NOTHING_TO_UNDO.to_owned()];
        }
        (Purpose::PartitionIndex, Class::CreateIndex { if_exists, .. }) => *if_exists = true,
        (Purpose::AttachIndexes, _) => {
            step.findings.retain(|finding| finding.rule != "H45");
            step.scans.clear();
        }
        _ => {}
    }
}

fn lock_sql(table: &Name, mode: LockMode) -> String {
    let mode = match mode {
        LockMode::Share => "SHARE",
        LockMode::ShareRowExclusive => "SHARE ROW EXCLUSIVE",
        _ => "ACCESS EXCLUSIVE",
    };
    format!("LOCK TABLE {table} IN {mode} MODE")
}
