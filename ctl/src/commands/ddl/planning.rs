//! Turns SQL scripts and the cluster's schema into the resumable steps of a rollout, for `pgctl ddl plan` and `pgctl
//! ddl apply`.

use super::agents::{self, call_rollout};
use super::apply_once::{self, DirectoryFiles};
use super::files;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::escape_control;
use crate::session::{Intent, Session};
use ddl::analysis::{Finding, Severity};
use ddl::catalog::{Catalog, SearchPath};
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
    /// Never divide a file: run each as written, in one transaction
    #[arg(long)]
    pub transaction: bool,
    /// Include the files of a directory that are already applied
    #[arg(long)]
    pub again: bool,
    /// Schemas for unqualified names; objects are created in the first [default: the rollout role's]
    #[arg(long, value_name = "SCHEMA,...")]
    pub search_path: Option<super::search_path::SearchPath>,
}

/// The planned steps, with the schema that they were planned against.
pub struct PlannedRollout {
    pub name: String,
    pub schema: SchemaReply,
    pub steps: Vec<Step>,
}

/// Reads the scripts, fetches the schema from an agent, and plans the steps.
pub async fn plan(globals: &Globals, scripts: &Scripts) -> Result<PlannedRollout, Failure> {
    let runnable = files::runnable(&scripts.paths)?;
    let session = agents::session_without_timeout(globals)?;
    let schema = fetch_schema(&session, &scripts.database).await?;
    // Planning is also possible during a rollout, and for roles that may not read the records.
    let loaded = DirectoryFiles::load(&session, scripts, &runnable).await;
    let files = loaded.unwrap_or_else(|failure| {
        eprintln!(
            "warning: the plan may include applied files: {}",
            escape_control(&failure.message())
        );
        None
    });
    let texts = apply_once::pending(scripts, &runnable, files.as_ref())?;
    let mut planned = plan_texts(schema, scripts, texts, runnable.options)?;
    scripts
        .search_path
        .iter()
        .for_each(|path| path.apply(&mut planned.steps));
    Ok(planned)
}

pub async fn fetch_schema(session: &Session, database: &str) -> Result<SchemaReply, Failure> {
    let request = SchemaRequest {
        database: database.to_owned(),
    };
    call_rollout(session, Intent::Read, async |mut client| {
        client.schema(request.clone()).await
    })
    .await
}

/// Plans scripts, given as pairs of path and text. No step spans two scripts, and a script without SQL has none.
pub fn plan_texts(
    schema: SchemaReply,
    scripts: &Scripts,
    texts: Vec<(String, String)>,
    lint: Options,
) -> Result<PlannedRollout, Failure> {
    let name = Vec::from_iter(texts.iter().map(|(path, _)| path.as_str())).join(", ");
    let options = PlanOptions {
        lint: Options {
            pg: major_version(&schema),
            transaction: scripts.transaction,
            ..lint
        },
        as_written: scripts.as_written,
    };
    let (reply, search_path) = (schema.clone(), scripts.search_path.clone());
    let work = move || ddl::plan::plan(&texts, &catalog(&reply, search_path.as_ref()), &options);
    let steps = with_large_stack(work)?.map_err(report_errors)?;
    super::stored_statements::check_size(&steps)?;
    Ok(PlannedRollout { name, schema, steps })
}

pub fn major_version(schema: &SchemaReply) -> u16 {
    u16::try_from(schema.server_version / 10_000).unwrap_or(ddl::lint::NEWEST)
}

pub fn report_errors(errors: Vec<ddl::plan::PlanError>) -> Failure {
    for error in &errors {
        eprintln!(
            "pgctl: {}:{}: {}",
            escape_control(&error.path),
            error.line,
            escape_control(&error.reason)
        );
    }
    Failure::usage(format!("{} statements cannot be part of a rollout", errors.len()))
}

/// Needs a large stack.
pub fn catalog(schema: &SchemaReply, search_path: Option<&super::search_path::SearchPath>) -> Catalog {
    let mut catalog = ddl::lint::schema(&schema.dump);
    let search_path = search_path.map_or(schema.search_path.clone(), |path| path.value());
    catalog.search_path = SearchPath::new(&search_path, &schema.role);
    catalog.sizes = schema
        .tables
        .iter()
        .map(|table| (table.table.clone(), table.bytes))
        .collect();
    catalog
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
        for note in &step.atomicity {
            eprintln!("     ({})", escape_control(note));
        }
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
pub fn class_to_proto(step_class: &Class) -> wire::Class {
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
