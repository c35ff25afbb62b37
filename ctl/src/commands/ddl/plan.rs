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
use std::collections::BTreeMap;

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
        Some(trace_steps(globals, &args.scripts.database, &planned.steps).await?)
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

async fn trace_steps(globals: &Globals, database: &str, steps: &[Step]) -> Result<TraceReply, Failure> {
    let request = TraceRequest {
        database: database.to_owned(),
        steps: planning::steps_to_proto(steps),
    };
    let session = agents::session_without_timeout(globals)?;
    call_rollout(&session, Intent::Read, async |mut client| {
        client.trace(request.clone()).await
    })
    .await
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
    locks: BTreeMap<String, String>,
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

/// What a step does to the relations that it touches.
struct Effects {
    locks: BTreeMap<String, String>,
    rewrites: Vec<String>,
    scans: Vec<String>,
}

impl Effects {
    fn predicted(step: &Step) -> Effects {
        // The map keeps the last, and thus the strongest, lock on each relation.
        let mut by_strength = step.locks.clone();
        by_strength.sort_by_key(|(_, mode)| agent_core::rollout::lock_strength(mode));
        Effects {
            locks: by_strength
                .iter()
                .map(|(name, mode)| (ddl::model::display_name(name).to_owned(), mode.clone()))
                .collect(),
            rewrites: step.rewrites.clone(),
            scans: step.scans.clone(),
        }
    }

    /// Describes the observed locks and rewrites that contradict these predictions.
    fn differences_from(&self, observed: &Traced) -> Vec<String> {
        let mut differences = Vec::new();
        for lock in &observed.locks {
            if let Some(mode) = self.locks.get(&lock.relation)
                && *mode != lock.mode
            {
                differences.push(format!(
                    "{}: {} predicted from the SQL text, {} observed on the server",
                    lock.relation, mode, lock.mode
                ));
            }
        }
        for name in observed
            .rewrites
            .iter()
            .filter(|name| !self.rewrites.contains(name))
        {
            differences.push(format!(
                "{name} is rewritten, which was not predicted from the SQL text"
            ));
        }
        differences
    }

    fn adopt(&mut self, observed: &Traced) {
        for lock in &observed.locks {
            self.locks.insert(lock.relation.clone(), lock.mode.clone());
        }
        self.rewrites.clone_from(&observed.rewrites);
        self.scans.clone_from(&observed.scans);
    }
}

/// Combines a step's static analysis with its trace. If the trace succeeded, its observations replace the predictions.
fn step_output(step: &Step, traced: Option<&Traced>, schema: &SchemaReply) -> StepOutput {
    let forecast = estimate::estimate_step(step, traced, schema);
    let mut effects = Effects::predicted(step);
    let mut differences = Vec::new();
    let successful_trace = traced.filter(|trace| trace.not_traced.is_empty() && trace.error.is_empty());
    if let Some(observed) = successful_trace {
        differences = effects.differences_from(observed);
        effects.adopt(observed);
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
        locks: effects.locks,
        waits_without_limit: step.may_wait_for_locks,
        rewrites: effects.rewrites,
        scans: effects.scans,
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
    let mut lines = vec![headline(plan)];
    for (number, step) in plan.steps.iter().enumerate() {
        lines.push(String::new());
        let safer = if step.rewritten { ", in a safer form" } else { "" };
        lines.push(format!("{}. {}:{}{safer}", number + 1, step.path, step.line));
        lines.extend(
            step.sql
                .iter()
                .map(|sql| format!("     {};", sql.replace('\n', "\n     "))),
        );
        for (label, text) in step_rows(step) {
            if !text.is_empty() {
                lines.push(format!("   {label:<9} {text}"));
            }
        }
    }
    lines.join("\n")
}

fn headline(plan: &PlanOutput) -> String {
    let trace = match plan.traced_on.as_str() {
        "" => "not traced".to_owned(),
        node => format!("traced on {node}"),
    };
    format!(
        "{} in {}, PostgreSQL {}, schema read from {}, {trace}",
        units::counted(plan.steps.len(), "step"),
        plan.database,
        plan.server_version / 10_000,
        plan.schema_of,
    )
}

/// Returns the label and text of each row. An empty label continues the previous row, and an empty text omits the row.
fn step_rows(step: &StepOutput) -> Vec<(&'static str, String)> {
    let locks: Vec<String> = step
        .locks
        .iter()
        .map(|(name, mode)| format!("{name} {mode}"))
        .collect();
    let undo = if step.forecast.irreversible {
        "none: this step cannot be undone".to_owned()
    } else {
        step.undo.join("; ")
    };
    let mut rows = vec![
        ("error", step.error.clone()),
        ("settings", step.settings.join("; ")),
    ];
    rows.extend(step.atomicity.iter().map(|note| ("atomicity", note.clone())));
    rows.extend([
        ("locks", locks.join(", ")),
        ("", describe_lock_timeout(step).to_owned()),
        ("rewrites", step.rewrites.join(", ")),
        ("reads", step.scans.join(", ")),
        ("forecast", describe_forecast(&step.forecast)),
        ("standbys", step.forecast.standbys.clone()),
        ("resumed", step.resumed.to_owned()),
        ("undo", undo),
        ("untraced", step.not_traced.clone()),
    ]);
    rows.extend(step.differences.iter().map(|text| ("differs", text.clone())));
    rows.extend(step.warnings.iter().map(|text| ("warning", text.clone())));
    rows.extend(step.findings.iter().map(|it| (it.rule, it.message.clone())));
    rows
}

fn describe_lock_timeout(step: &StepOutput) -> &'static str {
    if step.waits_without_limit {
        "no lock timeout: waiting for these locks does not block reads or writes"
    } else if step.locks.is_empty() {
        ""
    } else {
        "requested with a lock timeout of 0.1 to 0.8 s per attempt, when there are no blockers"
    }
}

fn describe_forecast(forecast: &StepEstimate) -> String {
    if forecast.seconds == 0 && forecast.wal_bytes == 0 {
        return String::new();
    }
    let blocking_note = match forecast.stops_others_seconds {
        0 => String::new(),
        seconds => format!("; other sessions are blocked for {seconds} s"),
    };
    format!(
        "about {} s for {} in {} rows, {} of WAL, standby lag {} s{blocking_note} (rough estimate)",
        forecast.seconds,
        bytes(forecast.bytes),
        forecast.rows,
        bytes(forecast.wal_bytes),
        forecast.replica_lag_seconds
    )
}
