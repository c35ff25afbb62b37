//! Analyzes the statements of one script in order, and adds the findings that depend on earlier statements.
//!
//! This is part of the DDL linter. A *finding* is one of its messages, and strings such as `H75` are its rule IDs (see
//! `docs/ddl-rules.md`). A *suppression* is a comment that turns a rule off. The planner of a *rollout*, which runs a
//! script in separately committed steps, uses the session too.

use super::savepoints::Savepoints;
use super::{AnalyzedStatement, OLDEST, Options, is_concurrent, step_severity};
use crate::analysis::{Analysis, AnalysisContext, Finding, LockMode, Severity, analyze_statement};
use crate::catalog::Catalog;
use crate::model::{Name, Statement, StatementKind, TypeAction};
use crate::parse::{Script, without_trailing_comment};
use crate::rules;
use crate::suppression::{Suppression, of_file, of_statement};
use crate::text::MigrationTool;
use std::rc::Rc;

/// The session state that persists from one statement to the next.
#[derive(Clone)]
pub(crate) struct Session<'o> {
    pub(super) options: &'o Options,
    /// The suppressions that apply to the whole file.
    file_wide: Rc<[Suppression]>,
    /// The migration tool that wraps the file in a transaction.
    wrapping_tool: Option<MigrationTool>,
    explicit_transaction: bool,
    /// Whether the statements run as steps of a rollout.
    is_rollout: bool,
    utc: bool, // Whether the script has set the time zone to UTC.
    /// The statement that set `lock_timeout`, while that setting is in effect.
    lock_timeout: Option<String>,
    /// Whether the missing `lock_timeout` has been reported. It is reported once per file.
    reported_missing_lock_timeout: bool,
    /// Tables that the open transaction has locked against writes, in locking order.
    held_locks: Vec<Name>,
    uncommitted_enum_values: Vec<String>,
}

impl<'o> Session<'o> {
    pub fn new(options: &'o Options, wrapping_tool: Option<MigrationTool>, script: &Script) -> Session<'o> {
        Session {
            file_wide: script
                .comments
                .iter()
                .flatten()
                .filter_map(|(_, text)| of_file(text))
                .collect(),
            options,
            wrapping_tool,
            explicit_transaction: false,
            is_rollout: false,
            utc: false,
            lock_timeout: None,
            reported_missing_lock_timeout: false,
            held_locks: Vec::new(),
            uncommitted_enum_values: Vec::new(),
        }
    }

    fn in_transaction(&self) -> bool {
        self.explicit_transaction || self.options.transaction || self.wrapping_tool.is_some()
    }

    /// Analyzes the statements in order, and applies each to the catalog.
    pub(super) fn run(mut self, script: Script, catalog: &mut Catalog) -> Vec<AnalyzedStatement> {
        let mut statements = Vec::new();
        let mut savepoints = Savepoints::new(&script.statements, self.in_transaction(), catalog);
        for (statement, comments) in script.statements.into_iter().zip(script.comments) {
            let analyzed = self.analyze(statement, &comments, catalog);
            catalog.apply(&analyzed.statement.kind);
            savepoints.apply(&analyzed.statement.kind, catalog);
            statements.push(analyzed);
        }
        statements
    }

    /// Starts a step of a rollout. The previous step has committed.
    pub fn start_step(&mut self, in_transaction: bool) {
        self.is_rollout = true;
        self.explicit_transaction = in_transaction;
        self.held_locks.clear();
        self.uncommitted_enum_values.clear();
    }

    /// Records that the rollout has locked `table` against writes for the current step.
    pub fn hold_lock(&mut self, table: Name) {
        self.held_locks.push(table);
    }

    /// Analyzes the next statement. `catalog` is the schema before it.
    pub fn analyze(
        &mut self,
        statement: Statement,
        comments: &[(usize, String)],
        catalog: &Catalog,
    ) -> AnalyzedStatement {
        let mut analysis = analyze_statement(&statement, catalog, self.context());
        // The next call appends this statement's own locks.
        let earlier_locks = self.held_locks.len();
        self.check_across_statements(&statement, &mut analysis, catalog);
        if self.is_rollout {
            let locked = self.held_locks.get(..earlier_locks).unwrap_or_default();
            // A rollout waits for locks safely and knows the sizes of the tables, which changes some severities.
            step_severity::adjust(&mut analysis, &statement, locked, catalog);
        }
        append_user_impact(&mut analysis);
        qualify_for_earlier_file(&mut analysis);
        self.track_settings(&statement);
        let statement_level: Vec<Suppression> = comments
            .iter()
            .filter_map(|(_, text)| of_statement(text))
            .collect();
        self.suppress(&mut analysis, &self.file_wide, &statement_level);
        AnalyzedStatement {
            statement,
            verdict: analysis,
        }
    }

    fn context(&self) -> AnalysisContext {
        let has_own_transaction = self.explicit_transaction || self.options.transaction;
        AnalysisContext {
            version: self.options.pg,
            fix_version: if self.options.portable {
                OLDEST
            } else {
                self.options.pg
            },
            in_transaction: self.in_transaction(),
            utc: self.utc,
            tool_hint: self.wrapping_tool.map_or("", |tool| tool.hint),
            tool_version_dependent: !has_own_transaction
                && self.wrapping_tool.is_some_and(|tool| tool.version_dependent),
        }
    }

    /// Applies the rules that depend on earlier statements or settings, and warns about the WAL of a table rewrite.
    /// Also records the statement's locks for later statements, and adapts its automatic fix to the session's
    /// `lock_timeout`.
    fn check_across_statements(&mut self, statement: &Statement, analysis: &mut Analysis, catalog: &Catalog) {
        let kind = &statement.kind;
        if matches!(
            kind,
            StatementKind::Commit | StatementKind::Rollback | StatementKind::Begin
        ) {
            self.held_locks.clear();
            self.uncommitted_enum_values.clear();
            return;
        }
        let write_locked = write_locked_tables(analysis, catalog);
        let findings = [
            self.check_enum_values(statement),
            self.check_held_locks(kind, &write_locked),
            self.check_missing_lock_timeout(kind, &write_locked),
            self.check_concurrent_lock_timeout(kind),
            check_rewrite_wal(analysis),
        ];
        analysis.findings.extend(findings.into_iter().flatten());
        if self.in_transaction() {
            for name in write_locked {
                if !self.held_locks.contains(&name) {
                    self.held_locks.push(name);
                }
            }
        }
        if let (Some(timeout), Some(fix)) = (&self.lock_timeout, &mut analysis.fix) {
            *fix = suspend_lock_timeout(std::mem::take(fix), timeout);
        }
    }

    /// H64: a new enum value cannot be used before it is committed. Also remembers the value that the statement adds.
    fn check_enum_values(&mut self, statement: &Statement) -> Option<Finding> {
        if let StatementKind::AlterType {
            what: TypeAction::AddValue(value),
            ..
        } = &statement.kind
            && self.in_transaction()
        {
            self.uncommitted_enum_values.push(value.clone());
            return None;
        }
        let value = self.uncommitted_enum_values.iter().find(|value| {
            string_literals(&statement.kind).contains(value) || statement.sql.contains(&format!("'{value}'"))
        })?;
        let message = format!(
            "Enum value '{value}' was added in this transaction and cannot be used until it commits (55P04). Add \
             the value in a separate transaction."
        );
        Some(finding("H64", Severity::Danger, message, ""))
    }

    /// H75: a transaction that has locked a table should not go on to lock another one or to write rows.
    fn check_held_locks(&self, kind: &StatementKind, write_locked: &[Name]) -> Option<Finding> {
        if !self.in_transaction() {
            return None;
        }
        let already_locked = self.held_locks.first()?;
        let writes_rows = matches!(
            kind,
            StatementKind::Update { .. }
                | StatementKind::Delete { .. }
                | StatementKind::Insert { from_query: true, .. }
                | StatementKind::With { .. }
        );
        let message = match write_locked.iter().find(|name| !self.held_locks.contains(name)) {
            Some(newly_locked) => format!(
                "The transaction holds a lock on {already_locked} while waiting for {newly_locked}, which blocks both \
                 tables and can deadlock with a transaction that locks them in the opposite order. Change one table \
                 per transaction."
            ),
            None if writes_rows => format!(
                "The lock that earlier DDL took on {already_locked} blocks other sessions until these rows are \
                 written. Commit the DDL first."
            ),
            None => return None,
        };
        Some(finding("H75", Severity::Warning, message, "COMMIT;\nBEGIN;"))
    }

    /// H76: DDL that blocks writes should run with a `lock_timeout`.
    fn check_missing_lock_timeout(&mut self, kind: &StatementKind, write_locked: &[Name]) -> Option<Finding> {
        let table = write_locked.first()?;
        let changes_rows = matches!(
            kind,
            StatementKind::Insert { .. } | StatementKind::Update { .. } | StatementKind::Delete { .. }
        );
        if changes_rows || self.lock_timeout.is_some() || self.reported_missing_lock_timeout {
            return None;
        }
        self.reported_missing_lock_timeout = true;
        let message = format!(
            "Without a lock_timeout, waiting for the lock on {table} blocks later queries until the longest \
             transaction ends."
        );
        Some(finding(
            "H76",
            Severity::Advice,
            message,
            "SET lock_timeout = '100ms';",
        ))
    }

    /// H46: a `CONCURRENTLY` command should run without a `lock_timeout`.
    fn check_concurrent_lock_timeout(&self, kind: &StatementKind) -> Option<Finding> {
        if self.lock_timeout.is_none() || !is_concurrent(kind) {
            return None;
        }
        let message = "A lock_timeout can cancel a CONCURRENTLY command while it waits for old transactions, leaving \
            an invalid index. Disable the timeout, because this wait does not block reads or writes.";
        Some(finding(
            "H46",
            Severity::Advice,
            message.to_owned(),
            "SET lock_timeout = 0;",
        ))
    }

    fn track_settings(&mut self, statement: &Statement) {
        match &statement.kind {
            StatementKind::Begin => self.explicit_transaction = true,
            StatementKind::Commit | StatementKind::Rollback => self.explicit_transaction = false,
            StatementKind::Set { name, value, .. } => match name.to_ascii_lowercase().as_str() {
                "timezone" => {
                    self.utc = matches!(value.to_ascii_uppercase().as_str(), "UTC" | "GMT" | "ETC/UTC")
                }
                "lock_timeout" => {
                    let disabled = matches!(value.as_str(), "0" | "default" | "0ms" | "0s");
                    self.lock_timeout =
                        (!disabled).then(|| without_trailing_comment(&statement.sql).to_owned());
                }
                _ => {}
            },
            _ => {}
        }
    }
}

fn finding(rule: &'static str, severity: Severity, message: String, safe_sql: &str) -> Finding {
    Finding {
        rule,
        severity,
        message,
        safe_sql: safe_sql.to_owned(),
    }
}

/// Extends each one-sentence message with the rule's effect on users.
fn append_user_impact(analysis: &mut Analysis) {
    for finding in &mut analysis.findings {
        let impact_text = rules::user_impact(finding.rule);
        if !impact_text.is_empty() && !finding.message.contains(". ") {
            finding.message.push(' ');
            finding.message.push_str(impact_text);
        }
    }
}

/// If an earlier file creates the relation, no fix is offered: none is needed if that file is not deployed yet.
fn qualify_for_earlier_file(analysis: &mut Analysis) {
    let Some(relation) = analysis.earlier.take() else {
        return;
    };
    analysis.fix = None;
    for finding in &mut analysis.findings {
        finding.message.push_str(&format!(
            " (An earlier file creates {relation}: this finding applies if that file is already deployed.)"
        ));
    }
}

/// Returns the tables that a statement locks against writes. New tables have no other users, so they are omitted.
fn write_locked_tables(analysis: &Analysis, catalog: &Catalog) -> Vec<Name> {
    analysis
        .locks
        .iter()
        .filter(|(name, _)| !catalog.is_new(name) && !catalog.indexes.contains_key(name))
        .filter(|(_, mode)| **mode >= LockMode::ShareRowExclusive)
        .map(|(name, _)| name.clone())
        .collect()
}

/// H78: a table rewrite also affects the standbys.
fn check_rewrite_wal(analysis: &Analysis) -> Option<Finding> {
    let table = analysis.rewrites.iter().next()?;
    let message = format!(
        "All of {table} is written to WAL, which causes replication lag, and standby queries are canceled when the \
         lock is replayed."
    );
    Some(finding("H78", Severity::Advice, message, ""))
}

/// Disables the timeout around each CONCURRENTLY command of a fix, because canceling one leaves an invalid index.
/// `set_timeout` is the statement that restores it.
fn suspend_lock_timeout(fix: Vec<String>, set_timeout: &str) -> Vec<String> {
    fix.into_iter()
        .flat_map(|step| {
            if step.contains(" CONCURRENTLY") {
                vec![
                    "SET lock_timeout = 0;".to_owned(),
                    step,
                    format!("{set_timeout};"),
                ]
            } else {
                vec![step]
            }
        })
        .collect()
}

fn string_literals(kind: &StatementKind) -> &[String] {
    match kind {
        StatementKind::Insert { strings, .. }
        | StatementKind::Update { strings, .. }
        | StatementKind::Query { strings, .. } => strings,
        _ => &[],
    }
}
