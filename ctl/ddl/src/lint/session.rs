//! Analyzes the statements of one script in order, and adds the findings that depend on earlier statements.

use super::savepoints::Savepoints;
use super::{AnalyzedStatement, OLDEST, Options, is_concurrent, step_severity};
use crate::analysis::{Analysis, AnalysisContext, Finding, LockMode, Severity, analyze_statement};
use crate::catalog::Catalog;
use crate::model::{Name, Statement, StatementKind};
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
        let context = AnalysisContext {
            version: self.options.pg,
            fix_version: if self.options.portable {
                OLDEST
            } else {
                self.options.pg
            },
            in_transaction: self.in_transaction(),
            utc: self.utc,
            tool_hint: self.wrapping_tool.map_or("", |wrapping_tool| wrapping_tool.hint),
            tool_version_dependent: self
                .wrapping_tool
                .is_some_and(|wrapping_tool| wrapping_tool.version_dependent)
                && !self.explicit_transaction
                && !self.options.transaction,
        };
        let mut analysis = analyze_statement(&statement, catalog, context);
        let earlier_locks = self.held_locks.len();
        self.check_across_statements(&statement, &mut analysis, catalog);
        if self.is_rollout {
            let locked = self.held_locks.get(..earlier_locks).unwrap_or_default();
            step_severity::adjust(&mut analysis, &statement, locked, catalog);
        }
        for finding in &mut analysis.findings {
            // Extend a one-sentence message with the rule's effect on users.
            let impact_text = rules::user_impact(finding.rule);
            if !impact_text.is_empty() && !finding.message.contains(". ") {
                finding.message.push(' ');
                finding.message.push_str(impact_text);
            }
        }
        if let Some(relation) = analysis.earlier.take() {
            // An earlier file creates the relation. Offer no fix: none is needed if that file is not deployed yet.
            analysis.fix = None;
            for finding in &mut analysis.findings {
                finding.message.push_str(&format!(
                        " (An earlier file creates {relation}: this finding applies if that file is already deployed.)"
                    ));
            }
        }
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

    /// Applies the rules that depend on earlier statements or settings, and warns about the WAL of a table rewrite.
    fn check_across_statements(&mut self, statement: &Statement, analysis: &mut Analysis, catalog: &Catalog) {
        let mut report = |rule, severity, message: String, safe_sql: &str| {
            analysis.findings.push(Finding {
                rule,
                severity,
                message,
                safe_sql: safe_sql.to_owned(),
            });
        };
        // A transaction boundary only resets the state. H64: a new enum value cannot be used before it is committed.
        match &statement.kind {
            StatementKind::Commit | StatementKind::Rollback | StatementKind::Begin => {
                self.held_locks.clear();
                self.uncommitted_enum_values.clear();
                return;
            }
            StatementKind::AlterType {
                what: crate::model::TypeAction::AddValue(value),
                ..
            } if self.in_transaction() => self.uncommitted_enum_values.push(value.clone()),
            kind => {
                let used = self.uncommitted_enum_values.iter().find(|value| {
                    string_literals(kind).contains(value) || statement.sql.contains(&format!("'{value}'"))
                });
                if let Some(value) = used {
                    let message = format!(
                        "Enum value '{value}' was added in this transaction and cannot be used until it commits (55P04). Add \
                         the value in a separate transaction."
                    );
                    report("H64", Severity::Danger, message, "");
                }
            }
        }
        // Find the tables that this statement locks against writes. New tables have no other users, so skip them.
        let write_locked: Vec<Name> = analysis
            .locks
            .iter()
            .filter(|(name, _)| !catalog.is_new(name) && !catalog.indexes.contains_key(name))
            .filter(|(_, mode)| **mode >= LockMode::ShareRowExclusive)
            .map(|(name, _)| name.clone())
            .collect();
        // H75: a transaction that has locked a table should not go on to lock another one or to write rows.
        if self.in_transaction() {
            let writes_rows = matches!(
                statement.kind,
                StatementKind::Update { .. }
                    | StatementKind::Delete { .. }
                    | StatementKind::Insert { from_query: true, .. }
                    | StatementKind::With { .. }
            );
            if let Some(already_locked) = self.held_locks.first() {
                let newly_locked = write_locked.iter().find(|name| !self.held_locks.contains(name));
                if let Some(newly_locked) = newly_locked {
                    let message = format!(
                        "The transaction holds a lock on {already_locked} while waiting for {newly_locked}, which blocks both tables and can \
                         deadlock with a transaction that locks them in the opposite order. Change one table per transaction."
                    );
                    report("H75", Severity::Warning, message, "COMMIT;\nBEGIN;");
                } else if writes_rows {
                    let message = format!(
                        "The lock that earlier DDL took on {already_locked} blocks other sessions until these rows are written. Commit \
                         the DDL first."
                    );
                    report("H75", Severity::Warning, message, "COMMIT;\nBEGIN;");
                }
            }
            for name in &write_locked {
                if !self.held_locks.contains(name) {
                    self.held_locks.push(name.clone());
                }
            }
        }
        // H76: DDL that blocks writes should run with a `lock_timeout`.
        let is_ddl = !matches!(
            statement.kind,
            StatementKind::Insert { .. } | StatementKind::Update { .. } | StatementKind::Delete { .. }
        );
        if is_ddl
            && !write_locked.is_empty()
            && self.lock_timeout.is_none()
            && !self.reported_missing_lock_timeout
        {
            self.reported_missing_lock_timeout = true;
            let message = format!(
                "Without a lock_timeout, waiting for the lock on {} blocks later queries until the longest transaction ends.",
                write_locked[0]
            );
            report("H76", Severity::Advice, message, "SET lock_timeout = '100ms';");
        }
        if let (Some(timeout), Some(fix)) = (&self.lock_timeout, &mut analysis.fix) {
            // Make the fix suspend the timeout around each CONCURRENTLY command. Canceling one leaves an invalid index.
            *fix = std::mem::take(fix)
                .into_iter()
                .flat_map(|step| {
                    if step.contains(" CONCURRENTLY") {
                        vec!["SET lock_timeout = 0;".to_owned(), step, format!("{timeout};")]
                    } else {
                        vec![step]
                    }
                })
                .collect();
        }
        // H46: a `CONCURRENTLY` command should run without a `lock_timeout`.
        if self.lock_timeout.is_some() && is_concurrent(&statement.kind) {
            let message = "A lock_timeout can cancel a CONCURRENTLY command while it waits for old transactions, leaving an \
                invalid index. Disable the timeout, because this wait does not block reads or writes."
                .to_owned();
            report("H46", Severity::Advice, message, "SET lock_timeout = 0;");
        }
        // H78: a table rewrite also affects the standbys.
        if let Some(table) = analysis.rewrites.iter().next() {
            let message = format!(
                "All of {table} is written to WAL, which causes replication lag, and standby queries are canceled when the \
                 lock is replayed."
            );
            report("H78", Severity::Advice, message, "");
        }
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

fn string_literals(kind: &StatementKind) -> &[String] {
    match kind {
        StatementKind::Insert { strings, .. }
        | StatementKind::Update { strings, .. }
        | StatementKind::Query { strings, .. } => strings,
        _ => &[],
    }
}
