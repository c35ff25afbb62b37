//! `pgctl ddl plan`: shows the steps that `pgctl ddl apply` would execute on the cluster's current schema.
//!
//! The plan combines a static analysis of the SQL with a trace: a trial run on a temporary server that has an empty
//! copy of the schema.

use super::agents::{self, call_rollout};
use super::estimate::{self, StepEstimate};
use super::planning::{self, PlannedRollout, Scripts};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Format, bytes};
use crate::session::Intent;
use ddl::plan::Step;
use proto::rollout::{SchemaReply, TraceReply, TraceRequest, Traced};
use serde::Serialize;

/// Show the steps of a schema change and test them on an empty copy of the schema
///
/// One agent reads the schema, table sizes and version from its server. It then runs the statements on a temporary
/// server that has the schema but no rows, and reports their locks, table rewrites and scans.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl ddl plan --database app 0042_orders.sql
  pgctl ddl plan --database app --as-written -o json 0042_orders.sql
  pgctl ddl plan --database app --no-trace migrations/")]
pub struct Args {
    #[command(flatten)]
    scripts: Scripts,
    /// Use only the SQL text and the system catalogs, without a temporary server
    #[arg(long)]
    no_trace: bool,
}

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    let planned = planning::plan(globals, &args.scripts).await?;
    let trace = if args.no_trace || planned.steps.is_empty() {
        None
    } else {
        let request = TraceRequest {
            database: args.scripts.database.clone(),
            steps: planning::steps_to_proto(&planned.steps),
        };
        let session = agents::session_without_timeout(globals)?;
        Some(
            call_rollout(&session, Intent::Read, async |mut client| {
                client.trace(request.clone()).await
            })
            .await?,
        )
    };
    let plan_view = plan_output(&planned, trace.as_ref(), &args.scripts.database);
    match globals.output {
        Format::Json => output::json(&plan_view),
        Format::Table => output::line(text(&plan_view)),
    }?;
    match plan_view.steps.iter().find(|step| !step.error.is_empty()) {
        None => Ok(()),
        Some(step) => Err(Failure::Refused {
            id: "trace-failed".to_owned(),
            message: format!(
                "the step at {}:{} failed on an empty copy of the schema: {}",
                step.path, step.line, step.error
            ),
            hint: "The copy has no rows, not even in a history table. If the script depends on rows, use --no-trace. \
                   Otherwise correct it."
                .to_owned(),
        }),
    }
}

#[derive(Serialize)]
struct PlanOutput {
    name: String,
    database: String,
    /// The node that supplied the schema.
    schema_of: String,
    /// The node that ran the trace, or empty if there was none.
    traced_on: String,
    server_version: u32,
    steps: Vec<StepOutput>,
}

#[derive(Serialize)]
struct StepOutput {
    path: String,
    line: usize,
    sql: Vec<String>,
    /// The script's `SET` statements that run first.
    settings: Vec<String>,
    /// Why the step commits separately from the rest of its file, or why its statements stay together.
    atomicity: Vec<String>,
    class: &'static str,
    /// How the step is resumed after an interruption.
    resumed: &'static str,
    undo: Vec<String>,
    /// The lock mode on each relation.
    locks: std::collections::BTreeMap<String, String>,
    /// The step has no lock timeout, because waiting for its locks does not block reads or writes.
    waits_without_limit: bool,
    /// The tables that the step rewrites.
    rewrites: Vec<String>,
    /// The tables that the step scans.
    scans: Vec<String>,
    /// Differences between the static analysis and the trace. The trace is authoritative.
    differences: Vec<String>,
    /// The server's messages during the trace. All field names are part of the JSON output and cannot change.
    said_by_the_server: Vec<String>,
    /// The error that the step raised during the trace, or empty.
    error: String,
    /// Why the step could not be traced, or empty.
    not_traced: String,
    /// The original statement was replaced with a safer equivalent.
    rewritten: bool,
    /// Current activity in the cluster that would affect the step.
    warnings: Vec<String>,
    findings: Vec<FindingOutput>,
    /// The estimated duration and WAL volume.
    forecast: StepEstimate,
}

#[derive(Serialize)]
struct FindingOutput {
    rule: &'static str,
    severity: ddl::analysis::Severity,
    message: String,
}

fn plan_output(planned: &PlannedRollout, trace: Option<&TraceReply>, database: &str) -> PlanOutput {
    let steps = planned.steps.iter().enumerate().map(|(number, step)| {
        let traced = trace.and_then(|trace| trace.steps.get(number));
        step_output(step, traced, &planned.schema)
    });
    PlanOutput {
        name: planned.name.clone(),
        database: database.to_owned(),
        schema_of: planned.schema.node.clone(),
        traced_on: trace.map(|trace| trace.node.clone()).unwrap_or_default(),
        server_version: planned.schema.server_version,
        steps: steps.collect(),
    }
}

/// Combines a step's static analysis with its trace. If the trace succeeded, its observations replace the predictions.
fn step_output(step: &Step, traced: Option<&Traced>, schema: &SchemaReply) -> StepOutput {
    let forecast = estimate::estimate_step(step, traced, schema);
    // The map keeps the last, and thus the strongest, lock on each relation.
    let mut by_strength = step.locks.clone();
    by_strength.sort_by_key(|(_, mode)| agent_core::rollout::lock_strength(mode));
    let predicted_locks: std::collections::BTreeMap<String, String> = by_strength
        .iter()
        .map(|(name, mode)| (ddl::model::display_name(name).to_owned(), mode.clone()))
        .collect();
    // Use the trace only if the step was run (`not_traced` gives no reason) and raised no error.
    let observed = traced.filter(|trace| trace.not_traced.is_empty() && trace.error.is_empty());
    let mut differences = Vec::new();
    let (mut locks, mut rewrites, mut scans) =
        (predicted_locks.clone(), step.rewrites.clone(), step.scans.clone());
    // Note where the observed locks and rewrites contradict the predictions, and then adopt the observations.
    if let Some(observed) = observed {
        for lock in &observed.locks {
            match predicted_locks.get(&lock.relation) {
                Some(mode) if *mode != lock.mode => {
                    differences.push(format!(
                        "{}: {} predicted from the SQL text, {} observed on the server",
                        lock.relation, mode, lock.mode
                    ));
                }
                _ => {}
            }
            locks.insert(lock.relation.clone(), lock.mode.clone());
        }
        for name in observed.rewrites.iter().filter(|name| !rewrites.contains(name)) {
            differences.push(format!(
                "{name} is rewritten, which was not predicted from the SQL text"
            ));
        }
        rewrites.clone_from(&observed.rewrites);
        scans.clone_from(&observed.scans);
    }
    StepOutput {
        path: step.path.clone(),
        line: step.line,
        sql: step.sql.clone(),
        settings: step.settings.clone(),
        atomicity: step.atomicity.clone(),
        class: step.class.name(),
        resumed: step.class.resume_description(),
        undo: step.undo.clone(),
        locks,
        waits_without_limit: step.may_wait_for_locks,
        rewrites,
        scans,
        differences,
        said_by_the_server: traced.map(|trace| trace.said.clone()).unwrap_or_default(),
        error: traced.map(|trace| trace.error.clone()).unwrap_or_default(),
        not_traced: traced.map(|trace| trace.not_traced.clone()).unwrap_or_default(),
        rewritten: step.rewritten,
        warnings: warnings(step, schema),
        findings: step
            .findings
            .iter()
            .map(|finding| FindingOutput {
                rule: finding.rule,
                severity: finding.severity,
                message: finding.message.clone(),
            })
            .collect(),
        forecast,
    }
}

/// Warns about running anti-wraparound vacuums, which are not canceled when another session waits for their lock (lint
/// rule H81).
fn warnings(step: &Step, schema: &SchemaReply) -> Vec<String> {
    let vacuumed = schema.tables.iter().filter(|table| {
        table.wraparound_vacuum
            && step
                .locks
                .iter()
                .any(|(name, _)| ddl::model::display_name(name) == table.table)
    });
    let messages = vacuumed.map(|table| {
        format!(
            "a vacuum to prevent wraparound is running on {} and does not yield its lock (H81): the step waits for it",
            table.table
        )
    });
    messages.collect()
}

/// Formats the plan for people: a headline, then each step's SQL, followed by labeled rows of facts about it.
fn text(plan: &PlanOutput) -> String {
    let mut lines = vec![format!(
        "{} in {}, PostgreSQL {}, schema read from {}{}",
        units::counted(plan.steps.len(), "step"),
        plan.database,
        plan.server_version / 10_000,
        plan.schema_of,
        if plan.traced_on.is_empty() {
            ", not traced".to_owned()
        } else {
            format!(", traced on {}", plan.traced_on)
        }
    )];
    for (number, step) in plan.steps.iter().enumerate() {
        lines.push(String::new());
        let safer = if step.rewritten { ", in a safer form" } else { "" };
        lines.push(format!("{}. {}:{}{safer}", number + 1, step.path, step.line));
        lines.extend(
            step.sql
                .iter()
                .map(|sql| format!("     {};", sql.replace('\n', "\n     "))),
        );
        // A row without text is omitted. An empty label continues the previous row.
        let mut add_row = |label: &str, text: String| {
            if !text.is_empty() {
                lines.push(format!("   {label:<9} {text}"));
            }
        };
        add_row("error", step.error.clone());
        add_row("settings", step.settings.join("; "));
        for note in &step.atomicity {
            add_row("atomicity", note.clone());
        }
        let locks: Vec<String> = step
            .locks
            .iter()
            .map(|(name, mode)| format!("{name} {mode}"))
            .collect();
        add_row("locks", locks.join(", "));
        if step.waits_without_limit {
            add_row(
                "",
                "no lock timeout: waiting for these locks does not block reads or writes".to_owned(),
            );
        } else if !locks.is_empty() {
            add_row(
                "",
                "requested with a lock timeout of 0.1 to 0.8 s per attempt, when there are no blockers"
                    .to_owned(),
            );
        }
        add_row("rewrites", step.rewrites.join(", "));
        add_row("reads", step.scans.join(", "));
        let forecast = &step.forecast;
        if forecast.seconds > 0 || forecast.wal_bytes > 0 {
            // `stops_others_seconds` is how long the step is expected to block other sessions.
            let blocking_note = match forecast.stops_others_seconds {
                0 => String::new(),
                seconds => format!("; other sessions are blocked for {seconds} s"),
            };
            add_row(
                "forecast",
                format!(
                    "about {} s for {} in {} rows, {} of WAL, standby lag {} s{blocking_note} (rough estimate)",
                    forecast.seconds,
                    bytes(forecast.bytes),
                    forecast.rows,
                    bytes(forecast.wal_bytes),
                    forecast.replica_lag_seconds
                ),
            );
        }
        add_row("standbys", forecast.standbys.clone());
        add_row("resumed", step.resumed.to_owned());
        if forecast.irreversible {
            add_row("undo", "none: this step cannot be undone".to_owned());
        } else {
            add_row("undo", step.undo.join("; "));
        }
        add_row("untraced", step.not_traced.clone());
        for difference in &step.differences {
            add_row("differs", difference.clone());
        }
        for warning in &step.warnings {
            add_row("warning", warning.clone());
        }
        for finding in &step.findings {
            add_row(finding.rule, finding.message.clone());
        }
    }
    lines.join("\n")
}
