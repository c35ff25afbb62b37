//! Lints SQL scripts. Each statement is analyzed against the `Catalog` (the schema) and then applied to it. A `Session`
//! adds findings that depend on earlier statements. Strings such as `H46` are rule IDs (see `docs/ddl-rules.md`).

mod savepoints;
mod suppression;

use crate::analysis::{Analysis, AnalysisContext, Finding, LockMode, Severity, analyze_statement};
use crate::catalog::Catalog;
use crate::model::{Name, Statement, StatementKind, TableAction};
use crate::parse::{Script, first_lookalike, script, without_trailing_comment};
pub use crate::remark::Remark;
use crate::rules;
use crate::suppression::{Suppression, check_directive, of_file, of_statement};
use crate::text::{MigrationTool, TransactionMode, detect_tool, line_ending};
use savepoints::Savepoints;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};

/// Lint options from `.pgctl-ddl.toml` and the command line.
#[derive(Debug, Clone, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields, default)]
pub struct Options {
    /// The server's major version, 13 to 18.
    pub pg: u16,
    /// Whether fixes must run on every supported version, because the target version is unknown.
    #[serde(skip)]
    pub portable: bool,
    /// Whether each file runs in a transaction of its own, as with most migration tools.
    pub transaction: bool,
    /// Disabled rules, by ID or name.
    pub ignore: Vec<String>,
    /// Severity overrides, by rule ID or name.
    pub severity: BTreeMap<String, Severity>,
    /// Whether the files are a history that a migration tool applies one by one. Otherwise pgctl runs them together.
    #[serde(skip)]
    pub history: bool,
    /// The number of leading files that are already deployed. They update the schema but produce no findings.
    #[serde(skip)]
    pub deployed: usize,
    /// Files that their migration tool runs without a transaction, according to an accompanying metadata file.
    #[serde(skip)]
    pub alone: BTreeSet<String>,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            pg: NEWEST,
            portable: false,
            transaction: false,
            ignore: Vec::new(),
            severity: BTreeMap::new(),
            history: false,
            deployed: 0,
            alone: BTreeSet::new(),
        }
    }
}

/// The newest supported major version of PostgreSQL.
pub const NEWEST: u16 = 18;
/// The oldest supported major version of PostgreSQL.
pub const OLDEST: u16 = 13;

/// The reason why lint options are invalid.
#[derive(Debug, thiserror::Error)]
pub enum OptionsError {
    #[error(transparent)]
    Toml(#[from] toml::de::Error),
    #[error("unsupported version pg = {0}: supported versions are {OLDEST} to {NEWEST}")]
    UnsupportedVersion(u16),
    #[error("unknown rule \"{0}\"; see docs/ddl-rules.md")]
    UnknownRule(String),
}

impl Options {
    /// Parses a configuration file.
    ///
    /// # Errors
    /// Fails on invalid TOML, an unknown key, an unsupported version or an unknown rule.
    pub fn parse(text: &str) -> Result<Options, OptionsError> {
        let options: Options = toml::from_str(text)?;
        options.check()?;
        Ok(options)
    }

    /// Whether a configuration file sets the server version.
    #[must_use]
    pub fn sets_version(text: &str) -> bool {
        toml::from_str::<toml::Table>(text).is_ok_and(|table| table.contains_key("pg"))
    }

    /// Validates the options.
    ///
    /// # Errors
    /// Fails if the version is out of range or a rule does not exist.
    pub fn check(&self) -> Result<(), OptionsError> {
        if !(OLDEST..=NEWEST).contains(&self.pg) {
            return Err(OptionsError::UnsupportedVersion(self.pg));
        }
        for rule in self.ignore.iter().chain(self.severity.keys()) {
            if rules::find(rule).is_none() {
                return Err(OptionsError::UnknownRule(rule.clone()));
            }
        }
        Ok(())
    }
}

/// A statement with its analysis.
#[derive(Debug, Clone)]
pub struct AnalyzedStatement {
    pub statement: Statement,
    /// The statement's locks, findings and automatic fix.
    pub verdict: Analysis,
}

/// A file and its statements, in order.
#[derive(Debug, Clone)]
pub struct AnalyzedFile {
    pub path: String,
    pub statements: Vec<AnalyzedStatement>,
    /// Notes about the file that belong to no lint rule, such as a skipped section.
    pub remarks: Vec<Remark>,
}

/// The remark for a down migration, whether it is a whole file or a section.
pub const SKIPPED_DOWN_MIGRATION: &str =
    "skipped: down migrations are read only from a separate file that is specified on its own";

/// Reads a dump of a schema (`pg_dump --schema-only`).
#[must_use]
pub fn schema(dump: &str) -> Catalog {
    read_schema(dump).0
}

/// Reads the user's schema dump. Also returns a remark if it seems incomplete, so that objects it lacks may exist.
///
/// # Errors
/// Fails if the file contains no schema.
pub fn load_schema_file(dump: &str) -> Result<(Catalog, Option<Remark>), Remark> {
    let (mut catalog, incomplete) = read_schema(dump);
    let empty = catalog.tables.is_empty() && catalog.functions.is_empty() && catalog.domains.is_empty();
    // The dump of an empty database is valid.
    if empty && !dump.contains("PostgreSQL database dump") {
        return Err(incomplete.unwrap_or(Remark {
            line: 1,
            message: "the file creates no tables".to_owned(),
        }));
    }
    catalog.complete = incomplete.is_none();
    Ok((catalog, incomplete))
}

/// Returns the schema and the first sign, if any, that the dump is incomplete.
fn read_schema(dump: &str) -> (Catalog, Option<Remark>) {
    let mut catalog = Catalog::default();
    catalog.complete = true;
    let mut incomplete = None;
    for statement in script(dump).statements {
        let problem = match &statement.kind {
            StatementKind::Unparsed { line, reason } => Some((*line, reason.clone())),
            StatementKind::AlterTable { table, .. } | StatementKind::CreateIndex { table, .. } => {
                let table = catalog.resolve(table);
                let known = catalog.tables.contains_key(&table) || catalog.sequences.contains_key(&table);
                (!known).then(|| {
                    (
                        statement.line,
                        format!("the file alters table {table} but does not create it"),
                    )
                })
            }
            _ => None,
        };
        if let (None, Some((line, message))) = (&incomplete, problem) {
            incomplete = Some(Remark { line, message });
        }
        catalog.apply(&statement.kind);
    }
    catalog.search_path = None;
    (catalog, incomplete)
}

/// Analyzes files together, in the given order. Each file is a pair of path and text.
#[must_use]
pub fn lint(files: &[(String, String)], mut catalog: Catalog, options: &Options) -> Vec<AnalyzedFile> {
    files
        .iter()
        .enumerate()
        .map(|(index, (path, text))| {
            let parsed = script(text);
            if index < options.deployed {
                for statement in &parsed.statements {
                    catalog.apply(&statement.kind);
                }
                catalog.search_path = None;
                return AnalyzedFile {
                    path: path.clone(),
                    statements: Vec::new(),
                    remarks: Vec::new(),
                };
            }
            // Objects count as new only under the file number that created them. Files that run together share one.
            let file_number = if options.history { index + 1 } else { 1 };
            catalog.file = u32::try_from(file_number).unwrap_or(u32::MAX);
            catalog.search_path = None;
            let down_section_remarks = parsed.down_sections.iter().map(|line| Remark {
                line: *line,
                message: format!("the following section is {SKIPPED_DOWN_MIGRATION}"),
            });
            let comments = parsed.comments.iter().flatten();
            let directive_remarks = comments.filter_map(|(line, text)| check_directive(*line, text));
            AnalyzedFile {
                path: path.clone(),
                remarks: down_section_remarks
                    .chain(directive_remarks)
                    .chain(parsed.statements.iter().filter_map(lookalike_remark))
                    .collect(),
                statements: Session::new(options, transaction_wrapping_tool(path, text, &parsed, options))
                    .run(parsed, &mut catalog),
            }
        })
        .collect()
}

/// Reports a lookalike character, such as a curly quote, in a valid statement that probably names the wrong object.
fn lookalike_remark(statement: &Statement) -> Option<Remark> {
    if matches!(
        statement.kind,
        StatementKind::Unparsed { .. } | StatementKind::PsqlCommand(_)
    ) {
        return None;
    }
    let (offset, message) = first_lookalike(&statement.sql)?;
    let line = statement.line + offset;
    Some(Remark { line, message })
}

/// Returns the migration tool that wraps this file in a transaction, if one is recognized.
fn transaction_wrapping_tool(
    path: &str,
    text: &str,
    script: &Script,
    options: &Options,
) -> Option<MigrationTool> {
    let wrapping_tool =
        detect_tool(path, text).filter(|_| options.history && !options.alone.contains(path))?;
    let mut statements = script
        .statements
        .iter()
        .filter(|statement| !matches!(statement.kind, StatementKind::Set { .. }));
    let uses_transaction = match wrapping_tool.transaction_mode {
        TransactionMode::Always => true,
        TransactionMode::IfMultipleStatements => script.statements.len() > 1,
        TransactionMode::UnlessAllConcurrent => !statements.all(|statement| is_concurrent(&statement.kind)),
    };
    uses_transaction.then_some(wrapping_tool)
}

impl AnalyzedFile {
    /// Returns the result for a file that could not be decoded as text.
    #[must_use]
    pub fn unreadable(path: &str, line: usize, reason: &str) -> AnalyzedFile {
        let statement = Statement {
            line,
            start: 0,
            end: 0,
            sql: String::new(),
            kind: StatementKind::Unparsed {
                line,
                reason: reason.to_owned(),
            },
        };
        AnalyzedFile {
            path: path.to_owned(),
            statements: vec![AnalyzedStatement {
                statement,
                verdict: Analysis::default(),
            }],
            remarks: Vec::new(),
        }
    }

    /// Returns the result for a file that was skipped because it is a down migration.
    #[must_use]
    pub fn skipped(path: &str) -> AnalyzedFile {
        AnalyzedFile {
            path: path.to_owned(),
            statements: Vec::new(),
            remarks: vec![Remark {
                line: 1,
                message: SKIPPED_DOWN_MIGRATION.to_owned(),
            }],
        }
    }
}

/// The session state that persists from one statement to the next.
struct Session<'o> {
    options: &'o Options,
    /// The migration tool that wraps the file in a transaction.
    wrapping_tool: Option<MigrationTool>,
    explicit_transaction: bool,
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
    fn new(options: &'o Options, wrapping_tool: Option<MigrationTool>) -> Session<'o> {
        Session {
            options,
            wrapping_tool,
            explicit_transaction: false,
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
    fn run(mut self, script: Script, catalog: &mut Catalog) -> Vec<AnalyzedStatement> {
        let file_wide: Vec<Suppression> = script
            .comments
            .iter()
            .flatten()
            .filter_map(|(_, text)| of_file(text))
            .collect();
        let mut analyzed = Vec::new();
        let mut savepoints = Savepoints::new(&script.statements, self.in_transaction(), catalog);
        for (statement, comments) in script.statements.into_iter().zip(script.comments) {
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
            self.check_across_statements(&statement, &mut analysis, catalog);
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
            catalog.apply(&statement.kind);
            savepoints.apply(&statement.kind, catalog);
            self.track_settings(&statement);
            let statement_level: Vec<Suppression> = comments
                .iter()
                .filter_map(|(_, text)| of_statement(text))
                .collect();
            self.suppress(&mut analysis, &file_wide, &statement_level);
            analyzed.push(AnalyzedStatement {
                statement,
                verdict: analysis,
            });
        }
        analyzed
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
        let locks_on_existing_relations: Vec<(Name, LockMode)> = analysis
            .locks
            .iter()
            .filter(|(name, _)| !catalog.is_new(name))
            .map(|(name, mode)| (name.clone(), *mode))
            .collect();
        let write_locked: Vec<Name> = locks_on_existing_relations
            .iter()
            .filter(|(name, mode)| {
                *mode >= LockMode::ShareRowExclusive && !catalog.indexes.contains_key(name)
            })
            .map(|(name, _)| name.clone())
            .collect();
        let mut report = |rule, severity, message: String, safe_sql: &str| {
            analysis.findings.push(Finding {
                rule,
                severity,
                message,
                safe_sql: safe_sql.to_owned(),
            });
        };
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
            analysis.findings.push(Finding {
                rule: "H78",
                severity: Severity::Advice,
                message,
                safe_sql: String::new(),
            });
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

fn is_concurrent(kind: &StatementKind) -> bool {
    match kind {
        StatementKind::CreateIndex { concurrently, .. }
        | StatementKind::Reindex { concurrently, .. }
        | StatementKind::Drop { concurrently, .. } => *concurrently,
        StatementKind::AlterTable { parts, .. } => parts.iter().any(|part| {
            matches!(
                part.action,
                TableAction::DetachPartition {
                    concurrently: true,
                    ..
                }
            )
        }),
        _ => false,
    }
}

/// Returns the script with all automatic fixes applied, and the number of statements replaced.
#[must_use]
pub fn apply_fixes(text: &str, file: &AnalyzedFile) -> (String, usize) {
    let mut out = String::new();
    let (mut copied_up_to, mut count) = (0, 0);
    let newline = line_ending(text);
    for analyzed in &file.statements {
        let (Some(steps), false) = (&analyzed.verdict.fix, analyzed.verdict.findings.is_empty()) else {
            continue;
        };
        out.push_str(
            text.get(copied_up_to..analyzed.statement.start)
                .unwrap_or_default(),
        );
        out.push_str(&steps.join(newline));
        copied_up_to = analyzed.statement.end;
        count += 1;
    }
    out.push_str(text.get(copied_up_to..).unwrap_or_default());
    (out, count)
}
