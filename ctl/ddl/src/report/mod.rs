//! Formats lint results as text, JSON, GitHub annotations or SARIF. A statement's `verdict` is its analysis: the locks,
//! table scans, rewrites and findings. A remark is a note that belongs to no lint rule.
//!
//! Some names in the output are part of the public interface and cannot change:
//!
//! * `unreadable`, `unread` and `not read` mark a file or statement that could not be parsed.
//! * `not-judged` and `not judged` mark remarks, such as about SQL that was not checked.
//! * `safe` is the suggested safer SQL.

use crate::analysis::{Finding, Severity};
use crate::lint::{AnalyzedFile, AnalyzedStatement, Remark};
use crate::model::{Name, StatementKind};
use crate::rules;
use crate::text::{NEWLINE, lines};
use serde_json::{Map, Value, json};
use std::fmt::Write;

/// Returns the line and reason if the statement could not be parsed.
#[must_use]
pub fn parse_failure(analyzed: &AnalyzedStatement) -> Option<(usize, &str)> {
    match &analyzed.statement.kind {
        StatementKind::Unparsed { line, reason } => Some((*line, reason)),
        _ => None,
    }
}

/// Returns the file's remarks and one for each psql meta-command, sorted by line.
fn remarks_of(file: &AnalyzedFile) -> Vec<Remark> {
    let commands = file
        .statements
        .iter()
        .filter_map(|analyzed| match &analyzed.statement.kind {
            StatementKind::PsqlCommand(command) => Some(Remark {
                line: analyzed.statement.line,
                message: format!("{command} is a psql meta-command; the SQL that it runs was not checked"),
            }),
            _ => None,
        });
    let mut remarks: Vec<Remark> = file.remarks.iter().cloned().chain(commands).collect();
    remarks.sort_by_key(|remark| remark.line);
    remarks
}

/// Formats the results as JSON. Each entry names its file.
#[must_use]
pub fn json(files: &[AnalyzedFile]) -> Value {
    let mut statements = Vec::new();
    let mut unreadable = Vec::new();
    let mut remarks = Vec::new();
    for file in files {
        for Remark { line, message } in remarks_of(file) {
            remarks.push(json!({"file": file.path, "line": line, "message": message}));
        }
        for analyzed in &file.statements {
            if let Some((line, reason)) = parse_failure(analyzed) {
                unreadable.push(json!({"file": file.path, "line": line, "reason": reason}));
                continue;
            }
            if matches!(analyzed.statement.kind, StatementKind::PsqlCommand(_)) {
                continue;
            }
            statements.push(statement_json(file, analyzed));
        }
    }
    json!({"statements": statements, "unreadable": unreadable, "remarks": remarks})
}

fn statement_json(file: &AnalyzedFile, analyzed: &AnalyzedStatement) -> Value {
    let analysis = &analyzed.verdict;
    let locks: Map<String, Value> = analysis
        .locks
        .iter()
        .map(|(name, mode)| (name.display_name(), json!(mode.to_string())))
        .collect();
    let findings: Vec<Value> = analysis.findings.iter().map(finding_json).collect();
    json!({
        "file": file.path,
        "line": analyzed.statement.line,
        "sql": analyzed.statement.sql,
        "locks": locks,
        "rewrites": !analysis.rewrites.is_empty(),
        "scans_under_lock": !analysis.scans.is_empty(),
        "findings": findings,
    })
}

fn finding_json(finding: &Finding) -> Value {
    json!({
        "rule": finding.rule,
        "severity": finding.severity,
        "message": finding.message,
        "safe": finding.safe_sql,
    })
}

/// Formats the results as human-readable text.
#[must_use]
pub fn text(files: &[AnalyzedFile]) -> String {
    let mut out = String::new();
    for file in files {
        for Remark { line, message } in remarks_of(file) {
            // Writing into a String cannot fail.
            let _ = writeln!(out, "{}:{line}: note: {message}\n", file.path);
        }
        for analyzed in &file.statements {
            statement_text(&mut out, file, analyzed);
        }
    }
    out
}

// The results of `writeln!` are ignored, because writing into a `String` cannot fail.
fn statement_text(out: &mut String, file: &AnalyzedFile, analyzed: &AnalyzedStatement) {
    if let Some((line, reason)) = parse_failure(analyzed) {
        let _ = writeln!(out, "{}:{line}: not read: {reason}\n", file.path);
        return;
    }
    let analysis = &analyzed.verdict;
    if analysis.findings.is_empty() {
        return;
    }
    let first = analyzed.statement.sql.split(NEWLINE).next().unwrap_or_default();
    let _ = writeln!(out, "{}:{}: {first}", file.path, analyzed.statement.line);
    let locks: Vec<String> = analysis
        .locks
        .iter()
        .map(|(name, mode)| format!("{} {mode}", name.display_name()))
        .collect();
    if !locks.is_empty() {
        let _ = writeln!(out, "  locks: {}", locks.join(", "));
    }
    for (what, relations) in [("rewrites", &analysis.rewrites), ("scans", &analysis.scans)] {
        let names: Vec<String> = relations.iter().map(Name::display_name).collect();
        if !names.is_empty() {
            let _ = writeln!(out, "  {what}: {}", names.join(", "));
        }
    }
    for finding in &analysis.findings {
        let name = rules::find(finding.rule).map_or("", |rule| rule.name);
        let _ = writeln!(
            out,
            "  {} {} ({name}): {}",
            level(finding.severity),
            finding.rule,
            finding.message
        );
        if !finding.safe_sql.is_empty() {
            let _ = writeln!(out, "    safer:");
            for line in lines(&finding.safe_sql).map(|line| line.trim_end_matches(NEWLINE)) {
                let _ = writeln!(out, "      {line}");
            }
        }
    }
    out.push('\n');
}

fn level(severity: Severity) -> &'static str {
    match severity {
        Severity::Danger => "danger",
        Severity::Warning => "warning",
        Severity::Advice => "advice",
    }
}

/// Formats the results as GitHub Actions annotations, for standard output.
#[must_use]
pub fn github(files: &[AnalyzedFile]) -> String {
    let mut out = String::new();
    for file in files {
        let path = escaped(&file.path).replace(':', "%3A").replace(',', "%2C");
        for Remark { line, message } in remarks_of(file) {
            let _ = writeln!(
                out,
                "::notice file={path},line={line},title=not judged::{}",
                escaped(&message)
            );
        }
        for analyzed in &file.statements {
            if let Some((line, reason)) = parse_failure(analyzed) {
                let _ = writeln!(
                    out,
                    "::error file={path},line={line},title=not read::{}",
                    escaped(reason)
                );
            }
            for finding in &analyzed.verdict.findings {
                let kind = match finding.severity {
                    Severity::Danger => "error",
                    Severity::Warning => "warning",
                    Severity::Advice => "notice",
                };
                let mut message = finding.message.clone();
                if !finding.safe_sql.is_empty() {
                    message.push_str("\nSafer:\n");
                    message.push_str(&finding.safe_sql);
                }
                let line = analyzed.statement.line;
                let _ = writeln!(
                    out,
                    "::{kind} file={path},line={line},title={}::{}",
                    finding.rule,
                    escaped(&message)
                );
            }
        }
    }
    out
}

/// Escapes text for the message of a GitHub Actions workflow command.
fn escaped(text: &str) -> String {
    text.replace('%', "%25").replace('\r', "%0D").replace('\n', "%0A")
}

/// Formats the results as SARIF 2.1.0, for code scanning.
#[must_use]
pub fn sarif(files: &[AnalyzedFile]) -> Value {
    let results: Vec<Value> = files.iter().flat_map(sarif_results).collect();
    json!({
        "$schema": "https://json.schemastore.org/sarif-2.1.0.json",
        "version": "2.1.0",
        "runs": [{
            "tool": {"driver": {"name": "pgctl ddl lint", "rules": sarif_rules()}},
            "results": results,
        }],
    })
}

fn sarif_results(file: &AnalyzedFile) -> Vec<Value> {
    let result = |rule: &str, level: &str, message: &str, line: usize| {
        let location = json!({"artifactLocation": {"uri": file.path}, "region": {"startLine": line}});
        json!({
            "ruleId": rule,
            "level": level,
            "message": {"text": message},
            "locations": [{"physicalLocation": location}],
        })
    };
    let mut results = Vec::new();
    for Remark { line, message } in remarks_of(file) {
        results.push(result("not-judged", "note", &message, line));
    }
    for analyzed in &file.statements {
        if let Some((line, reason)) = parse_failure(analyzed) {
            results.push(result("unread", "error", reason, line));
        }
        for finding in &analyzed.verdict.findings {
            let level = match finding.severity {
                Severity::Danger => "error",
                Severity::Warning => "warning",
                Severity::Advice => "note",
            };
            results.push(result(
                finding.rule,
                level,
                &finding.message,
                analyzed.statement.line,
            ));
        }
    }
    results
}

/// Describes the lint rules, and the two pseudo-rules for parse failures and remarks.
fn sarif_rules() -> Vec<Value> {
    let mut descriptors = Vec::new();
    for rule in rules::RULES.iter() {
        descriptors.push(json!({
            "id": rule.id, "name": rule.name,
            "shortDescription": {"text": rule.title}, "fullDescription": {"text": rule.explanation},
        }));
    }
    for (id, what) in [
        ("unread", "A file or a statement that could not be read"),
        (
            "not-judged",
            "SQL that was not checked: psql meta-commands and down migrations",
        ),
    ] {
        descriptors.push(json!({"id": id, "name": id, "shortDescription": {"text": what}}));
    }
    descriptors
}
