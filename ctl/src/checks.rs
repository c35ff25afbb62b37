//! Runs SQL checks against a server and reports their findings. Used by `pgctl audit` and `pgctl doctor`.
//!
//! Two field names are part of the JSON output and cannot change: `mend` is the hint on how to fix a problem, and
//! `unanswered` lists the checks that could not run.

use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Format};
use crate::server::{Server, cause, unexpected_result};
use clap::ValueEnum;
use pg_client::catalog::{DATABASES, ordinary_databases};
use pg_client::{Client, Row, RowError};
use serde::Serialize;
use std::process::ExitCode;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Severity {
    /// Informational
    Note,
    /// Should be fixed
    Warning,
    /// Should be fixed immediately
    Danger,
}

impl Severity {
    fn name(self) -> &'static str {
        match self {
            Severity::Note => "note",
            Severity::Warning => "warning",
            Severity::Danger => "danger",
        }
    }
}

/// Where a check gets its findings.
#[derive(Clone, Copy)]
enum Source {
    /// A query that runs once.
    Server(&'static str),
    /// A query that runs in each database.
    Database(&'static str),
    /// A function that inspects the local machine. It is skipped if a connection string is given.
    Host(fn() -> Vec<HostFinding>),
}

/// A problem on the local machine: what was observed, and how to fix it.
pub struct HostFinding {
    pub evidence: String,
    pub hint: String,
}

/// An SQL check. Each result row is a finding, with the evidence in the column `subject` and a remedy in `hint`.
#[derive(Clone, Copy)]
pub struct Check {
    id: &'static str,
    severity: Severity,
    source: Source,
}

/// Defines a check that runs once per server.
pub const fn server(id: &'static str, severity: Severity, sql: &'static str) -> Check {
    Check {
        id,
        severity,
        source: Source::Server(sql),
    }
}

/// Defines a check that runs in each database.
pub const fn database(id: &'static str, severity: Severity, sql: &'static str) -> Check {
    Check {
        id,
        severity,
        source: Source::Database(sql),
    }
}

/// A check of the machine that runs the command.
pub const fn host(id: &'static str, severity: Severity, inspect: fn() -> Vec<HostFinding>) -> Check {
    Check {
        id,
        severity,
        source: Source::Host(inspect),
    }
}

#[derive(Debug, clap::Args)]
pub struct CheckArgs {
    /// Connection string, URI or database name of the server, as in psql
    #[arg(default_value = "")]
    string: String,
    /// Lowest severity that causes exit code 1
    #[arg(long, value_enum, default_value = "warning", value_name = "SEVERITY")]
    threshold: Severity,
}

impl CheckArgs {
    pub fn has_connection_string(&self) -> bool {
        !self.string.is_empty()
    }

    /// Connects to the server that is to be checked.
    pub async fn connect(&self, globals: &Globals) -> Result<Client, Failure> {
        Server::select(globals, &self.string).await?.connect(None).await
    }
}

#[derive(Serialize)]
pub struct Finding {
    pub id: &'static str,
    pub severity: Severity,
    /// `None` for a server-wide finding.
    pub database: Option<String>,
    pub evidence: String,
    /// A hint on how to fix the problem.
    pub mend: String,
}

impl Finding {
    fn from_row(check: &Check, database: Option<&str>, row: &Row) -> Result<Finding, RowError> {
        Ok(Finding {
            id: check.id,
            severity: check.severity,
            database: database.map(str::to_owned),
            evidence: row.get("subject")?,
            mend: row.get("hint")?,
        })
    }
}

/// A check that could not run, so its result is unknown.
#[derive(Serialize)]
struct FailedCheck {
    id: &'static str,
    database: Option<String>,
    why: String,
}

#[derive(Default, Serialize)]
struct Report {
    findings: Vec<Finding>,
    /// The checks that could not run.
    unanswered: Vec<FailedCheck>,
}

/// Runs the query of a check. It ignores the default isolation level, which a standby may reject, and a superuser's default
/// role. Another user may need that role's privileges.
pub async fn query(client: &Client, sql: &str) -> Result<pg_client::Rows, tokio_postgres::Error> {
    let sql = format!(
        "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SELECT FROM pg_roles \
         WHERE CASE WHEN rolname = session_user AND rolsuper THEN set_config('role', 'none', true) IS NULL END; {sql}"
    );
    client.rows(&sql).await
}

impl Report {
    /// Runs the server-wide checks if `database` is `None`, and otherwise the per-database checks.
    async fn run_checks(&mut self, client: &Client, database: Option<&str>, checks: &[Check]) {
        for check in checks {
            // Skip the checks that do not belong to this pass.
            let ((Source::Server(sql), None) | (Source::Database(sql), Some(_))) = (check.source, database)
            else {
                continue;
            };
            let findings = match query(client, sql).await {
                Ok(rows) => rows
                    .read(|row| Finding::from_row(check, database, row))
                    .map_err(|error| error.to_string()),
                Err(error) => Err(cause(&error)),
            };
            match findings {
                Ok(findings) => self.findings.extend(findings),
                Err(why) => self.unanswered.push(FailedCheck {
                    id: check.id,
                    database: database.map(str::to_owned),
                    why,
                }),
            }
        }
    }

    fn inspect_host(&mut self, checks: &[Check]) {
        for check in checks {
            if let Source::Host(inspect) = check.source {
                self.findings.extend(inspect().into_iter().map(|found| Finding {
                    id: check.id,
                    severity: check.severity,
                    database: None,
                    evidence: found.evidence,
                    mend: found.hint,
                }));
            }
        }
    }

    fn show(&self) -> Result<(), Failure> {
        for finding in &self.findings {
            let location = finding
                .database
                .as_ref()
                .map_or_else(String::new, |name| format!(" in {name}"));
            let severity = finding.severity.name();
            output::line(format!(
                "{severity}: {}{location} [{}]",
                finding.evidence, finding.id
            ))?;
            output::line(format!("  hint: {}", finding.mend))?;
        }
        for failed in &self.unanswered {
            let location = failed
                .database
                .as_ref()
                .map_or_else(String::new, |name| format!(" in {name}"));
            output::line(format!(
                "unknown: could not run check \"{}\"{location}: {}",
                failed.id, failed.why
            ))?;
        }
        match self.findings.is_empty() && self.unanswered.is_empty() {
            true => output::line("all checks passed"),
            false => Ok(()),
        }
    }
}

/// Runs all checks, prints their findings together with `others`, and returns the exit code.
///
/// # Errors
/// Fails if the server is unreachable.
pub async fn run(
    globals: &Globals,
    args: &CheckArgs,
    checks: &[Check],
    mut others: Vec<Finding>,
) -> Result<ExitCode, Failure> {
    let mut report = collect_report(globals, args, checks).await?;
    // The primary's agent runs some of the same queries.
    others.retain(|other| {
        report
            .findings
            .iter()
            .all(|it| !other.evidence.contains(&it.evidence))
    });
    report.findings.extend(others);
    // Sort by descending severity. The sort is stable, so checks otherwise keep their order.
    report
        .findings
        .sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    match globals.output {
        Format::Json => output::json(&report)?,
        Format::Table => report.show()?,
    }
    let reached_threshold = report
        .findings
        .iter()
        .any(|finding| finding.severity >= args.threshold);
    // The exit code is 1 if a finding reaches the threshold or a check could not run, and otherwise 0.
    Ok(ExitCode::from(u8::from(
        reached_threshold || !report.unanswered.is_empty(),
    )))
}

/// Runs all checks and prints the number of findings of each in Prometheus text format. A check that could not run is
/// omitted.
///
/// # Errors
/// Fails if the server is unreachable.
pub async fn metrics(
    globals: &Globals,
    name: &str,
    args: &CheckArgs,
    checks: &[Check],
) -> Result<ExitCode, Failure> {
    let report = collect_report(globals, args, checks).await?;
    output::line(format!(
        "# HELP {name} Number of problems found on the server, by check."
    ))?;
    output::line(format!("# TYPE {name} gauge"))?;
    for check in checks {
        // Omit a check that did not run. A failed connection to a database is recorded under the ID `connect`, and
        // omits every check.
        let was_skipped = matches!(check.source, Source::Host(_)) && args.has_connection_string();
        if was_skipped
            || report
                .unanswered
                .iter()
                .any(|failed| failed.id == check.id || failed.id == "connect")
        {
            continue;
        }
        let count = report
            .findings
            .iter()
            .filter(|finding| finding.id == check.id)
            .count();
        output::line(format!(
            "{name}{{check=\"{}\",severity=\"{}\"}} {count}",
            check.id,
            check.severity.name()
        ))?;
    }
    Ok(ExitCode::SUCCESS)
}

async fn collect_report(globals: &Globals, args: &CheckArgs, checks: &[Check]) -> Result<Report, Failure> {
    let server = Server::select(globals, &args.string).await?;
    let client = server.connect(None).await?;
    let mut report = Report::default();
    report.run_checks(&client, None, checks).await;
    if !args.has_connection_string() {
        report.inspect_host(checks);
    }
    for name in database_names(&client).await? {
        match server.connect(Some(&name)).await {
            Ok(client) => report.run_checks(&client, Some(&name), checks).await,
            Err(failure) => report.unanswered.push(FailedCheck {
                id: "connect",
                database: Some(name),
                why: failure.message(),
            }),
        }
    }
    Ok(report)
}

/// Returns the databases that applications can use, in alphabetical order.
async fn database_names(client: &Client) -> Result<Vec<String>, Failure> {
    let rows = query(client, DATABASES).await;
    let rows = rows.map_err(|error| Failure::refused("no-databases", cause(&error)))?;
    let databases = ordinary_databases(&rows).map_err(unexpected_result)?;
    let mut names: Vec<String> = databases.into_iter().map(|database| database.name).collect();
    names.sort();
    Ok(names)
}
