//! `pgctl ddl expand`: creates a new version of a schema, as a set of views, alongside the old one. Old and new
//! applications can then run concurrently until `pgctl ddl contract` removes one version.

use super::apply::{self, RolloutOptions};
use super::{agents, files, planning, versions};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Format, escape_control};
use crate::preflight::Preflight;
use ddl::expand::{self, Overrides, ValidatedExpansion};
use ddl::plan::Step;
use serde::Serialize;
use std::path::PathBuf;

/// The default name of the version that exists while a key is widened.
const WIDENING_VERSION: &str = "key_widening";

/// Change column types or rename columns and tables while old and new applications both run
///
/// The scripts contain plain ALTER TABLE statements. The old application keeps using the tables. The new
/// application sets its `search_path` to the schema named by --version, which contains views. Writes are converted
/// in both directions. Complete the change with `pgctl ddl contract`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl ddl expand --database app --version app_v2 0043_amount.sql
  pgctl ddl expand --database app --version app_v2 --dry-run -o json 0043_amount.sql
  pgctl ddl expand --database app --widen users.id

A script:
  -- pgctl:down amount = round(amount * 100)
  ALTER TABLE orders ALTER COLUMN amount TYPE numeric(12,2) USING amount / 100.0;
  ALTER TABLE orders RENAME COLUMN note TO remark;

Then, for the new application:
  ALTER ROLE app_new SET search_path = app_v2, public;")]
pub struct Args {
    /// Scripts, directories of scripts, or - for standard input
    #[arg(required_unless_present = "widen", value_name = "FILE")]
    paths: Vec<PathBuf>,
    /// Database to change
    #[arg(long, short = 'd', value_name = "NAME", default_value = "postgres")]
    database: String,
    /// Name of the new version and of the schema that contains its views
    #[arg(long, value_name = "NAME", required_unless_present = "widen")]
    version: Option<String>,
    /// Change an integer key, its sequence and all columns that reference it to bigint, and contract in the same rollout
    #[arg(long, value_name = "TABLE.COLUMN", conflicts_with = "paths")]
    widen: Vec<String>,
    /// Confirm that every subscriber of a published table already has the shadow columns
    #[arg(long)]
    subscribers_ready: bool,
    /// Confirm that the new application never inserts an explicit NULL where the old column has a default
    #[arg(long)]
    null_becomes_default: bool,
    #[command(flatten)]
    options: RolloutOptions,
}

#[derive(Serialize)]
struct ExpandPlanOutput<'a> {
    version: &'a str,
    database: &'a str,
    notes: &'a [String],
    steps: Vec<StepOutput<'a>>,
}

/// A step in the JSON output of `--dry-run`.
#[derive(Serialize)]
pub struct StepOutput<'a> {
    sql: &'a [String],
    class: &'static str,
    /// Pairs of relation and lock mode.
    locks: &'a [(String, String)],
    /// The statements that revert the step.
    undo: &'a [String],
}

pub fn step_outputs(steps: &[Step]) -> Vec<StepOutput<'_>> {
    let steps = steps.iter().map(|step| StepOutput {
        sql: &step.sql,
        class: step.class.name(),
        locks: &step.locks,
        undo: &step.undo,
    });
    steps.collect()
}

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    let version = args.version.as_deref().unwrap_or(WIDENING_VERSION);
    let mut change = read_change(args)?;
    let session = versions::primary(&agents::session_without_timeout(globals)?).await?;
    // The change can extend to the tables that reference its own, whose definitions must then be fetched too.
    let (facts, all_versions) = loop {
        let (facts, all_versions) =
            versions::fetch_versions(&session, &args.database, &change.table_names()).await?;
        if !change.follow_references(&facts) {
            break (facts, all_versions);
        }
    };
    let overrides = Overrides {
        published: args.subscribers_ready,
        null_becomes_default: args.null_becomes_default,
    };
    let ValidatedExpansion { expansion, notes } =
        expand::validate_change(version, &change, &facts, &all_versions, overrides).map_err(report_errors)?;
    let mut steps = expand::steps(&expansion)
        .map_err(|error| Failure::local(format!("could not serialize the schema version: {error}")))?;
    if change.widening {
        steps.extend(expand::finish_widening(&expansion, &facts));
    }
    if args.options.consent.dry_run {
        Preflight::of_agents(&session)
            .await
            .database(&args.database)
            .print();
        let plan = ExpandPlanOutput {
            version,
            database: &args.database,
            notes: &notes,
            steps: step_outputs(&steps),
        };
        return print_plan(globals.output, &plan);
    }
    for note in &notes {
        eprintln!("note: {}", escape_control(note));
    }
    let name = format!("expand {version}");
    apply::start_rollout(globals, &name, &args.database, &steps, &args.options).await
}

fn print_plan(format: Format, plan: &ExpandPlanOutput<'_>) -> Result<(), Failure> {
    if format == Format::Json {
        return output::json(plan);
    }
    for note in plan.notes {
        output::line(format!("note: {note}"))?;
    }
    for (number, step) in plan.steps.iter().enumerate() {
        output::line(format!("{:>3}. {}", number + 1, step.sql.join(";\n     ")))?;
    }
    Ok(())
}

fn read_change(args: &Args) -> Result<expand::Change, Failure> {
    if !args.widen.is_empty() {
        return expand::widening(&args.widen).map_err(report_errors);
    }
    let files::Runnable {
        texts, directories, ..
    } = files::runnable(&args.paths)?;
    for (_, directory) in directories {
        directory.check(|_| true, &Default::default(), true)?;
    }
    planning::with_large_stack(move || expand::changes(&texts))?.map_err(report_errors)
}

/// Prints each error that blocks the change, and returns a usage failure.
pub fn report_errors(errors: Vec<String>) -> Failure {
    for error in &errors {
        eprintln!("pgctl: {}", escape_control(error));
    }
    Failure::usage(match errors.len() {
        1 => "cannot perform the schema change".to_owned(),
        count => format!("cannot perform the schema change: found {count} problems"),
    })
}
