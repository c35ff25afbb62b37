//! Measures how well linters of schema changes predict that a statement rewrites a table, or scans one under a blocking
//! lock (a "hazard"). pgctl's linter runs twice: with the schema, and with only the SQL text, like the third-party
//! linter squawk.

use crate::labeled_cases::Case;
use anyhow::{Context, Result};
use ddl::catalog::Catalog;
use ddl::lint::{Options, lint, schema};
use nix::time::{ClockId, clock_gettime};
use serde::Serialize;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// The CPU time for which to measure the speed.
const SPEED_SECONDS: f64 = 2.0;
/// Prefixes of squawk rules that predict no rewrite or scan. They concern style, types, timeouts and client
/// compatibility, or ask for `CONCURRENTLY` where the lock is brief (drop, detach).
const SQUAWK_IGNORED_RULES: [&str; 6] = [
    "prefer-",
    "require-",
    "ban-char-field",
    "identifier-",
    "ban-drop-",
    "renaming-",
];
/// Exceptions to the prefixes above: these rules do predict a rewrite or scan.
const SQUAWK_COUNTED_RULES: [&str; 3] = [
    "require-concurrent-index-creation",
    "require-concurrent-reindex",
    "require-concurrent-refresh",
];

/// One linter's results over all cases.
#[derive(Serialize)]
pub struct Linter {
    pub name: String,
    pub hazards_found: usize,
    /// The number of statements that rewrite a table, or scan one under a blocking lock.
    pub hazards: usize,
    /// False positives: harmless statements that were flagged.
    pub harmless_flagged: usize,
    pub harmless: usize,
    /// The false positives that are catalog-only type changes.
    pub type_changes_flagged: usize,
    /// The number of harmless type changes.
    pub type_changes: usize,
    pub recall: f64,
    pub precision: f64,
    /// The hazardous statements that were not flagged.
    pub missed: Vec<String>,
    /// The harmless statements that were flagged.
    pub wrong: Vec<String>,
}

#[derive(Serialize)]
pub struct Comparison {
    pub linters: Vec<Linter>,
    /// The speed of pgctl's linter per second of CPU time, including parsing.
    pub statements_per_second: u64,
}

pub fn compare(cases: &[Case], squawk: Option<&Path>) -> Result<Comparison> {
    let pgctl_linter = |catalog: fn(&Case) -> Catalog| {
        move |case: &Case| -> Result<bool> {
            let files = [("x.sql".to_owned(), case.sql.clone())];
            let linted = lint(&files, catalog(case), &Options::default());
            let verdict = &linted[0].statements[0].verdict;
            Ok(!verdict.rewrites.is_empty() || !verdict.scans.is_empty())
        }
    };
    let mut linters = vec![
        score(
            "pgctl ddl lint --schema",
            cases,
            pgctl_linter(|case| schema(&case.setup)),
        )?,
        score(
            "pgctl ddl lint, text alone",
            cases,
            pgctl_linter(|_| Catalog::default()),
        )?,
    ];
    if let Some(program) = squawk {
        let output = Command::new(program)
            .arg("--version")
            .output()
            .context("could not run squawk")?;
        let name = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        linters.push(score(&name, cases, |case| flagged_by_squawk(program, case))?);
    }
    Ok(Comparison {
        linters,
        statements_per_second: speed(cases)?,
    })
}

fn score(name: &str, cases: &[Case], flags: impl Fn(&Case) -> Result<bool>) -> Result<Linter> {
    let (mut missed, mut wrong, mut found, mut type_changes_flagged_count) = (Vec::new(), Vec::new(), 0, 0);
    for case in cases {
        let description = format!("{}: {}", case.name, case.sql);
        match (case.hazard, flags(case)?) {
            (true, true) => found += 1,
            (true, false) => missed.push(description),
            (false, true) => {
                type_changes_flagged_count += usize::from(case.type_change);
                wrong.push(description);
            }
            (false, false) => {}
        }
    }
    let hazards = cases.iter().filter(|case| case.hazard).count();
    Ok(Linter {
        name: name.to_owned(),
        hazards_found: found,
        hazards,
        harmless_flagged: wrong.len(),
        harmless: cases.len() - hazards,
        type_changes_flagged: type_changes_flagged_count,
        type_changes: cases
            .iter()
            .filter(|case| case.type_change && !case.hazard)
            .count(),
        recall: found as f64 / hazards.max(1) as f64,
        precision: found as f64 / (found + wrong.len()).max(1) as f64,
        missed,
        wrong,
    })
}

fn flagged_by_squawk(program: &Path, case: &Case) -> Result<bool> {
    let dir = tempfile::tempdir()?;
    let path = dir.path().join("x.sql");
    std::fs::write(&path, format!("{};\n", case.sql))?;
    let output = Command::new(program)
        .args(["--reporter", "json", "--pg-version", "18.0"])
        .arg(&path)
        .output()?;
    let findings: Vec<serde_json::Value> =
        serde_json::from_slice(&output.stdout).with_context(|| format!("squawk on {}", case.sql))?;
    Ok(findings.iter().any(|finding| {
        let rule = finding["rule_name"].as_str().unwrap_or_default();
        let counted = SQUAWK_COUNTED_RULES.iter().any(|start| rule.starts_with(start));
        counted || !SQUAWK_IGNORED_RULES.iter().any(|start| rule.starts_with(start))
    }))
}

fn speed(cases: &[Case]) -> Result<u64> {
    let text: String = cases.iter().map(|case| format!("{};\n", case.sql)).collect();
    let files = [("x.sql".to_owned(), text)];
    let started = thread_cpu_time()?;
    let mut statements = 0;
    loop {
        statements += lint(&files, Catalog::default(), &Options::default())[0]
            .statements
            .len();
        let seconds = (thread_cpu_time()? - started).as_secs_f64();
        if seconds >= SPEED_SECONDS {
            return Ok((statements as f64 / seconds) as u64);
        }
    }
}

/// Returns this thread's CPU time. Wall-clock time would include the work of other processes.
fn thread_cpu_time() -> Result<Duration> {
    Ok(clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID)?.into())
}

impl Comparison {
    pub fn table(&self) -> String {
        let mut text = String::from(
            "| linter | hazards found | harmless flagged | of these type changes | recall | precision |\n|---|---|---|---|---|---|\n",
        );
        for linter in &self.linters {
            text.push_str(&format!(
                "| {} | {} of {} | {} of {} | {} of {} | {:.2} | {:.2} |\n",
                linter.name,
                linter.hazards_found,
                linter.hazards,
                linter.harmless_flagged,
                linter.harmless,
                linter.type_changes_flagged,
                linter.type_changes,
                linter.recall,
                linter.precision
            ));
        }
        text.push_str(&format!(
            "\n{} statements a second\n\n",
            self.statements_per_second
        ));
        text
    }
}
