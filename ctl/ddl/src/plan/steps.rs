//! Builds the steps of a rollout from the transactions of migration scripts.
//!
//! Consecutive statements of a transaction that run as written share one step. A statement with an online form, which
//! is an equivalent that blocks less, gets one step for each part of that form.
//!
//! A rollout is a schema change that runs one step at a time, each in a new database session. The `catalog` models the
//! schema, and the linter's `session` analyzes each statement (its `verdict`). Both follow the statements as they are
//! added. A `Source` is a statement with its comments, and a `Placement` says how it runs. A step's `atomicity` has the
//! notes that explain to the user why it commits separately or stays together.

use super::division::{self, Placement};
use super::effects::{self, Words};
use super::online::{OnlineForm, Purpose};
use super::rearrange;
use super::transactions::{self, Rejection, Scope, Source, Transaction};
use super::undo::{self, NOTHING_TO_UNDO};
use super::unsupported::Unsupported;
use super::{Class, Step, classify};
use crate::analysis::{Analysis, LockMode};
use crate::catalog::Catalog;
use crate::expand::SUPPRESS_TRIGGERS;
use crate::lint::{Options, Session};
use crate::model::{Name, Statement, StatementKind};

// The lint rules whose findings a rollout can resolve.
const RULE_BLOCKING_INDEX_BUILD: &str = "H45";
const RULE_UNBATCHED_UPDATE: &str = "H73";
const RULE_MISSING_LOCK_TIMEOUT: &str = "H76";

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
pub struct Planner {
    catalog: Catalog,
}

impl Planner {
    #[must_use]
    pub fn new(mut catalog: Catalog) -> Planner {
        // File number 0 stands for the existing schema, so this marks the objects created from here on as new.
        catalog.file = 1;
        Planner { catalog }
    }

    /// # Errors
    /// Returns the statements that cannot be part of a rollout.
    pub fn plan(
        &mut self,
        path: &str,
        text: &str,
        options: &PlanOptions,
    ) -> Result<Vec<Step>, Vec<PlanError>> {
        self.catalog.search_path.reset();
        let error = |(line, reason): Rejection| PlanError {
            path: path.to_owned(),
            line,
            reason: reason.to_string(),
        };
        plan_file(path, text, &mut self.catalog, options)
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
    let transactions = transactions::read(path, text, &script, catalog, &options.lint)?;
    let mut builder = StepBuilder {
        path,
        session: Session::new(&options.lint, None, &script),
        catalog,
        steps: Vec::new(),
        settings: Vec::new(),
        open_step: None,
        as_written: options.as_written,
        settings_changed: false,
    };
    let rejections: Vec<Rejection> = transactions
        .iter()
        .filter_map(|transaction| builder.add_transaction(transaction).err())
        .collect();
    if rejections.is_empty() {
        Ok(builder.steps)
    } else {
        Err(rejections)
    }
}

/// Applies a statement to the catalog, which is outdated from then on if the effects are unknown, as with `DO`.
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
    open_step: Option<Step>,
    /// See [`PlanOptions::as_written`].
    as_written: bool,
    /// Whether the open step has changed a setting. Undo statements run without it, and could find another object.
    settings_changed: bool,
}

impl StepBuilder<'_> {
    /// Adds the steps of a transaction. One without an explicit `BEGIN` may first be rearranged to block less.
    fn add_transaction(&mut self, transaction: &Transaction) -> Result<(), Rejection> {
        const NOT_ONE_TRANSACTION: &str = "the file is not written as one transaction";
        const FILLED_IN_BATCHES: &str = "the default is dropped after the column has been filled in batches";
        let may_rearrange = !self.as_written && transaction.scope != Scope::Explicit;
        if may_rearrange {
            if let Some(parts) = rearrange::fill_before_not_null(transaction, self.catalog) {
                for part in &parts {
                    let placements = self.place_statements(part)?;
                    self.add_placed(part, placements, FILLED_IN_BATCHES)?;
                }
                return Ok(());
            }
            if let Some((rearranged, last_added)) = rearrange::replace_constraints(transaction, self.catalog)
            {
                // The new order is used only if the last new constraint can be added online.
                let placements = self.place_statements(&rearranged)?;
                if placements[last_added].online.is_some() {
                    return self.add_placed(&rearranged, placements, NOT_ONE_TRANSACTION);
                }
            }
        }
        let placements = self.place_statements(transaction)?;
        self.add_placed(transaction, placements, NOT_ONE_TRANSACTION)
    }

    /// Decides for each statement whether it runs as written or in its online form.
    fn place_statements(&self, transaction: &Transaction) -> Result<Vec<Placement>, Rejection> {
        division::divide(
            transaction,
            self.session.clone(),
            self.catalog.clone(),
            self.as_written,
        )
    }

    /// Adds the statements of a transaction according to their placements. `why_separate` explains why its first step
    /// does not commit with the previous one.
    fn add_placed(
        &mut self,
        transaction: &Transaction,
        placements: Vec<Placement>,
        why_separate: &str,
    ) -> Result<(), Rejection> {
        let first_step = self.steps.len();
        for (source, mut placement) in transaction.sources.iter().zip(placements) {
            let added = match placement.online.take() {
                Some(form) => self.add_online(source, form),
                None => self.add_as_written(source, placement),
            };
            added.map_err(|reason| (source.statement.line, reason))?;
        }
        self.close_step();
        // The commit ends any `SET LOCAL` of the search path.
        self.catalog.apply(&StatementKind::Commit);
        // The script's first step has no earlier transaction to be separate from.
        if first_step > 0
            && let Some(step) = self.steps.get_mut(first_step)
            && step.atomicity.is_empty()
        {
            step.atomicity.push(format!("commits separately: {why_separate}"));
        }
        Ok(())
    }

    /// Returns an empty step, and resets the state that belongs to the previous one. `in_transaction` is whether the
    /// linter treats the statements as part of a transaction block.
    fn start_step(&mut self, line: usize, in_transaction: bool) -> Step {
        self.session.start_step(in_transaction);
        self.settings_changed = false;
        Step {
            settings: self.settings.clone(),
            ..Step::empty(self.path, line)
        }
    }

    fn close_step(&mut self) {
        self.steps.extend(self.open_step.take());
    }

    fn add_as_written(&mut self, source: &Source, placement: Placement) -> Result<(), Unsupported> {
        let statement = &source.statement;
        let is_setting = is_session_setting(&statement.kind);
        if is_setting && self.open_step.is_none() && placement.relock.is_empty() {
            // The setting needs no step of its own, because each later step repeats it. The analysis is not needed, but
            // the linter's session must learn of the setting.
            self.session
                .analyze(statement.clone(), &source.comments, self.catalog);
            self.catalog.apply(&statement.kind);
        } else {
            self.add_to_open_step(source, placement)?;
        }
        if is_setting {
            self.settings.push(statement.sql.clone());
        }
        Ok(())
    }

    /// Adds a statement to the open step, or to a new one if none is open.
    fn add_to_open_step(&mut self, source: &Source, placement: Placement) -> Result<(), Unsupported> {
        let statement = &source.statement;
        let in_transaction = true;
        let mut step = self
            .open_step
            .take()
            .unwrap_or_else(|| self.start_step(statement.line, in_transaction));
        for (table, mode) in &placement.relock {
            self.relock(&mut step, table, *mode);
        }
        step.atomicity.extend(placement.note);
        self.append(&mut step, statement, source)?;
        self.open_step = Some(step);
        Ok(())
    }

    /// Takes again a lock of an earlier step, which the original transaction would still hold.
    fn relock(&mut self, step: &mut Step, table: &Name, mode: LockMode) {
        step.sql.push(lock_sql(table, mode));
        step.locks.push((table.to_string(), mode.to_string()));
        step.may_wait_for_locks = false;
        if !self.catalog.is_new(table) {
            self.session.hold_lock(table.clone());
        }
    }

    /// Adds one step for each part of `form`.
    fn add_online(&mut self, source: &Source, form: OnlineForm) -> Result<(), Unsupported> {
        self.close_step();
        for (parts_before, part) in form.parts.into_iter().enumerate() {
            let in_transaction = false;
            let mut step = self.start_step(source.statement.line, in_transaction);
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
                step.findings
                    .retain(|finding| finding.rule != RULE_UNBATCHED_UPDATE);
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
        self.settings_changed |= matches!(statement.kind, StatementKind::Set { .. });
        // This needs the step and the catalog as they are before the statement.
        self.add_undo(step, statement);
        step.sql.push(classification.sql);
        self.add_analysis(step, statement, analyzed.verdict);
        advance(self.catalog, &statement.kind);
        Ok(())
    }

    /// Adds the locks, rewrites and scans of `statement` to the step, and the findings that still apply in a rollout.
    fn add_analysis(&self, step: &mut Step, statement: &Statement, analysis: Analysis) {
        let is_small_update = matches!(&statement.kind, StatementKind::Update { table, .. }
            if self.catalog.is_small(&self.catalog.resolve(table)));
        // The rollout sets a lock timeout itself, and a small table needs no batches.
        let still_applies = |rule: &str| match rule {
            RULE_MISSING_LOCK_TIMEOUT => false,
            RULE_UNBATCHED_UPDATE => !is_small_update,
            _ => true,
        };
        let findings = analysis.findings.into_iter();
        step.findings
            .extend(findings.filter(|finding| still_applies(finding.rule)));
        for (name, mode) in &analysis.locks {
            let lock = (name.to_string(), mode.to_string());
            if !step.locks.contains(&lock) {
                step.locks.push(lock);
            }
        }
        step.rewrites
            .extend(analysis.rewrites.iter().map(Name::display_name));
        step.scans.extend(analysis.scans.iter().map(Name::display_name));
    }

    /// Undo statements run in reverse order. One irreversible statement makes the whole step irreversible, which an
    /// empty `step.undo` expresses.
    fn add_undo(&self, step: &mut Step, statement: &Statement) {
        let is_reversible_so_far = step.sql.is_empty() || !step.undo.is_empty();
        match self.undo_sql(step, statement) {
            Some(undo) if is_reversible_so_far => step.undo.insert(0, undo),
            _ => step.undo.clear(),
        }
    }

    /// Returns the SQL that reverts `statement`, or `None` if it is irreversible.
    fn undo_sql(&self, step: &Step, statement: &Statement) -> Option<String> {
        let is_setting = matches!(statement.kind, StatementKind::Set { .. });
        if is_setting || Words::of(statement).begin_with(&["set constraints"]) {
            Some(NOTHING_TO_UNDO.to_owned())
        } else if self.settings_changed {
            None
        } else {
            undo::undo_in_step(&statement.kind, step, self.catalog)
        }
    }
}

/// Returns whether the statement is a `SET` that outlasts its transaction.
fn is_session_setting(kind: &StatementKind) -> bool {
    matches!(kind, StatementKind::Set { name, local: false, .. } if !name.starts_with("transaction_"))
}

/// Adjusts the step for one part of an online form to the purpose of that part.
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
        // The partitions already have their indexes, so this statement builds nothing.
        (Purpose::AttachIndexes, _) => {
            step.findings
                .retain(|finding| finding.rule != RULE_BLOCKING_INDEX_BUILD);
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
