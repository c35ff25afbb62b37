//! Turns SQL scripts and the cluster's schema into the resumable steps of a rollout, for `pgctl ddl plan` and `pgctl
//! ddl apply`.

use super::agents::{self, call_rollout};
use super::files;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::escape_control;
use crate::session::Intent;
use ddl::analysis::{Finding, Severity};
use ddl::lint::Options;
use ddl::plan::{Class, PlanOptions, Step};
use proto::rollout as wire;
use proto::rollout::{SchemaReply, SchemaRequest};
use std::path::PathBuf;

/// The parser recurses once per nesting level. This stack size is enough for the longest statement that it accepts.
const STACK_BYTES: usize = 512 << 20;

#[derive(Debug, clap::Args)]
pub struct Scripts {
    /// Scripts, directories of scripts, or - for standard input, in execution order
    #[arg(required = true, value_name = "FILE")]
    pub paths: Vec<PathBuf>,
    /// Database to change
    #[arg(long, short = 'd', value_name = "NAME", default_value = "postgres")]
    pub database: String,
    /// Do not replace statements with safer equivalents
    #[arg(long)]
    pub as_written: bool,
    /// Run each file as one transaction
    #[arg(long)]
    pub transaction: bool,
}

/// The planned steps, with the schema that they were planned against.
pub struct PlannedRollout {
    pub name: String,
    pub schema: SchemaReply,
    pub steps: Vec<Step>,
}

/// Reads the scripts, fetches the schema from an agent, and plans the steps.
pub async fn plan(globals: &Globals, scripts: &Scripts) -> Result<PlannedRollout, Failure> {
    let texts = files::texts(&scripts.paths)?;
    let session = agents::session_without_timeout(globals)?;
    let request = SchemaRequest {
        database: scripts.database.clone(),
    };
    let schema = call_rollout(&session, Intent::Read, async |mut client| {
        client.schema(request.clone()).await
    })
    .await?;
    let name = texts
        .iter()
        .map(|(path, _)| path.as_str())
        .collect::<Vec<_>>()
        .join(", ");
    let options = PlanOptions {
        lint: Options {
            pg: u16::try_from(schema.server_version / 10_000).unwrap_or(ddl::lint::NEWEST),
            transaction: scripts.transaction,
            ..Options::default()
        },
        as_written: scripts.as_written,
    };
    let dump = schema.dump.clone();
    let work = move || ddl::plan::plan(&texts, &ddl::lint::schema(&dump), &options);
    let planned = with_large_stack(work)?;
    let steps = planned.map_err(|errors| {
        for error in &errors {
            eprintln!(
                "pgctl: {}:{}: {}",
                escape_control(&error.path),
                error.line,
                escape_control(&error.reason)
            );
        }
        Failure::usage(format!("{} statements cannot be part of a rollout", errors.len()))
    })?;
    if steps.is_empty() {
        return Err(Failure::usage("the scripts contain no statements"));
    }
    Ok(PlannedRollout { name, schema, steps })
}

/// Runs `work` on a thread whose stack is large enough for the parser.
pub fn with_large_stack<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Failure> {
    std::thread::Builder::new()
        .stack_size(STACK_BYTES)
        .spawn(work)
        .map_err(|error| Failure::local(format!("could not start a thread: {error}")))?
        .join()
        .map_err(|_| {
            Failure::local(
                "internal error while analyzing the files; please report this bug and include the files",
            )
        })
}

/// Prints the numbered steps on standard error.
pub fn print_steps(steps: &[Step]) {
    for (number, step) in steps.iter().enumerate() {
        let safer = if step.rewritten { " (safer form)" } else { "" };
        eprintln!(
            "{:>3}. {}{safer}",
            number + 1,
            escape_control(&step.sql.join("; ").replace('\n', " "))
        );
    }
}

/// Returns the findings of danger severity, each with its 1-based step number.
pub fn dangers(steps: &[Step]) -> impl Iterator<Item = (usize, &Finding)> {
    steps.iter().enumerate().flat_map(|(at, step)| {
        let dangers = step
            .findings
            .iter()
            .filter(|finding| finding.severity == Severity::Danger);
        dangers.map(move |finding| (at + 1, finding))
    })
}

/// Converts steps to their gRPC form.
pub fn steps_to_proto(steps: &[Step]) -> Vec<wire::Step> {
    let steps = steps.iter().map(|step| wire::Step {
        sql: step.sql.clone(),
        settings: step.settings.clone(),
        class: Some(class_to_proto(&step.class)),
        locks: step
            .locks
            .iter()
            .map(|(relation, mode)| wire::Lock {
                relation: relation.clone(),
                mode: mode.clone(),
            })
            .collect(),
        // `patient` is the released protocol name for running without a lock timeout.
        patient: step.may_wait_for_locks,
        undo: step.undo.clone(),
        line: u32::try_from(step.line).unwrap_or(u32::MAX),
        parts_before: u32::try_from(step.parts_before).unwrap_or(u32::MAX),
    });
    steps.collect()
}

/// Flattens a step's class into one message whose fields are shared by all classes. `object` is the index, relation or
/// partition that the step acts on.
fn class_to_proto(step_class: &Class) -> wire::Class {
    let kind = step_class.name().to_owned();
    let base = wire::Class {
        kind,
        ..wire::Class::default()
    };
    match step_class.clone() {
        Class::Transaction | Class::NonTransactional => base,
        Class::CreateIndex {
            table,
            index,
            unique,
            definition,
            if_exists,
        } => wire::Class {
            table,
            object: index,
            unique,
            definition,
            if_exists,
            ..base
        },
        Class::DropIndex { index, if_exists } => wire::Class {
            object: index,
            if_exists,
            ..base
        },
        Class::Reindex { relation } => wire::Class {
            object: relation,
            ..base
        },
        Class::Detach { parent, child } => wire::Class {
            table: parent,
            object: child,
            ..base
        },
        Class::Backfill { table, set, filter } => wire::Class {
            table,
            definition: set,
            filter,
            ..base
        },
    }
}
