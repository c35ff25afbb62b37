//! Lints SQL scripts. Each statement is analyzed against the `Catalog` (the schema) and then applied to it. A `Session`
//! adds findings that depend on earlier statements. Strings such as `H46` are rule IDs (see `docs/ddl-rules.md`).

mod savepoints;
mod session;
mod step_severity;
mod suppression;

use crate::analysis::{Analysis, Severity};
use crate::catalog::Catalog;
use crate::model::{Statement, StatementKind, TableAction};
use crate::parse::{Script, first_lookalike, script};
pub use crate::remark::Remark;
use crate::rules;
use crate::suppression::check_directive;
use crate::text::{MigrationTool, TransactionMode, UpSection, detect_tool, line_ending};
use serde::Deserialize;
pub(crate) use session::Session;
use std::collections::{BTreeMap, BTreeSet};

/// Lint options from `.pgctl-ddl.toml` and the command line.
#[derive(Debug, Clone, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields, default)]
pub struct Options {
    /// The server's major version, 13 to 19.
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
    /// What runs of the files whose tool is known, by path. For the others, their names and comments decide.
    #[serde(skip)]
    pub up_sections: BTreeMap<String, UpSection>,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            pg: DEFAULT_VERSION,
            portable: false,
            transaction: false,
            ignore: Vec::new(),
            severity: BTreeMap::new(),
            history: false,
            deployed: 0,
            alone: BTreeSet::new(),
            up_sections: BTreeMap::new(),
        }
    }
}

/// The newest supported major version of PostgreSQL.
pub const NEWEST: u16 = 19;
/// The version to assume if none is configured. Raising it would change the findings for existing scripts.
const DEFAULT_VERSION: u16 = 18;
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

    /// Parses the statements that run of the file at `path`.
    pub(crate) fn script(&self, path: &str, text: &str) -> Script {
        match self.up_sections.get(path) {
            Some(up) => crate::parse::all_statements(&up.text, up.down_line.into_iter().collect()),
            None => script(text),
        }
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
        if incomplete.is_none() {
            incomplete = incomplete_dump_remark(&statement, &catalog);
        }
        catalog.apply(&statement.kind);
    }
    catalog.search_path.reset();
    (catalog, incomplete)
}

fn incomplete_dump_remark(statement: &Statement, catalog: &Catalog) -> Option<Remark> {
    match &statement.kind {
        StatementKind::Unparsed { line, reason } => Some(Remark {
            line: *line,
            message: reason.clone(),
        }),
        StatementKind::AlterTable { table, .. } | StatementKind::CreateIndex { table, .. } => {
            let table = catalog.resolve(table);
            let known = catalog.tables.contains_key(&table) || catalog.sequences.contains_key(&table);
            (!known).then(|| Remark {
                line: statement.line,
                message: format!("the file alters table {table} but does not create it"),
            })
        }
        _ => None,
    }
}

/// Analyzes files together, in the given order. Each file is a pair of path and text.
#[must_use]
pub fn lint(files: &[(String, String)], mut catalog: Catalog, options: &Options) -> Vec<AnalyzedFile> {
    let mut analyzed = Vec::new();
    for (index, (path, text)) in files.iter().enumerate() {
        let parsed = options.script(path, text);
        let mut file = AnalyzedFile {
            path: path.clone(),
            statements: Vec::new(),
            remarks: Vec::new(),
        };
        if index < options.deployed {
            apply_deployed(&parsed, &mut catalog);
        } else {
            // Objects count as new only under the file number that created them. Files that run together share one.
            let file_number = if options.history { index + 1 } else { 1 };
            catalog.file = u32::try_from(file_number).unwrap_or(u32::MAX);
            catalog.search_path.reset();
            file.remarks = script_remarks(&parsed);
            let wrapping_tool = transaction_wrapping_tool(path, text, &parsed, options);
            file.statements = Session::new(options, wrapping_tool, &parsed).run(parsed, &mut catalog);
        }
        analyzed.push(file);
    }
    analyzed
}

fn apply_deployed(script: &Script, catalog: &mut Catalog) {
    for statement in &script.statements {
        catalog.apply(&statement.kind);
    }
    catalog.search_path.reset();
}

fn script_remarks(script: &Script) -> Vec<Remark> {
    let down_sections = script.down_sections.iter().map(|line| Remark {
        line: *line,
        message: format!("the following section is {SKIPPED_DOWN_MIGRATION}"),
    });
    let comments = script.comments.iter().flatten();
    let directives = comments.filter_map(|(line, text)| check_directive(*line, text));
    let lookalikes = script.statements.iter().filter_map(lookalike_remark);
    down_sections.chain(directives).chain(lookalikes).collect()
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
pub(crate) fn transaction_wrapping_tool(
    path: &str,
    text: &str,
    script: &Script,
    options: &Options,
) -> Option<MigrationTool> {
    let wrapping_tool = match options.up_sections.get(path) {
        Some(up) => up
            .wrapping
            .tool(script.statements.iter().any(|it| is_non_transactional(&it.kind)))?,
        None => detect_tool(path, text).filter(|_| !options.alone.contains(path))?,
    };
    let mut statements = script
        .statements
        .iter()
        .filter(|statement| !matches!(statement.kind, StatementKind::Set { .. }));
    let uses_transaction = match wrapping_tool.transaction_mode {
        TransactionMode::Always => true,
        TransactionMode::IfMultipleStatements => script.statements.len() > 1,
        TransactionMode::UnlessAllConcurrent => {
            !statements.all(|statement| is_non_transactional(&statement.kind))
        }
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

/// Returns whether the statement cannot run in a transaction block.
pub(crate) fn is_non_transactional(kind: &StatementKind) -> bool {
    is_concurrent(kind)
        || matches!(
            kind,
            StatementKind::Vacuum { .. }
                | StatementKind::Repack {
                    concurrently: true,
                    ..
                }
                | StatementKind::Repack {
                    command: "VACUUM FULL",
                    ..
                }
        )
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
        let Some(steps) = &analyzed.verdict.fix else {
            continue;
        };
        if analyzed.verdict.findings.is_empty() {
            continue;
        }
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
