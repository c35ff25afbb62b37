//! `pgctl ddl migrate`: applies each pending file of a migration directory exactly once.
//!
//! * A *rollout* is a schema change that the agents execute in resumable steps. Each file normally gets its own. A
//!   database without tables gets a *batch* instead: one rollout with many files, as they are written.
//! * The *records* say which files have run. They are pgctl's table `pgctl.migrations` (the *history*), and the version
//!   table of the migration tool for which the directory was written.
//! * A `Series` is the directory's files, each with its state according to the records. A file is *dirty* if it was
//!   started but not completed, and *unrecorded* if the tool has applied it, but the history lacks its checksum.
//!
//! The command keeps no state. Before each file, it reads the records again and derives the next action from them.
//! `settled_records` does so once no rollout is unfinished. A rollout's first step fails if the records have changed
//! since, and its last step records the file.

mod checks;
mod directory;
mod files_to_steps;
mod rollouts;

use super::agents;
use super::apply::{LimitOptions, NO_RESPONSE_TIMEOUT};
use super::planning;
use super::records::{self, Records};
use super::search_path::SearchPath;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Format, confirm};
use crate::preflight::Preflight;
use crate::session::Session;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use ddl::migrate::layout::{Directory, Tree};
use ddl::migrate::{Migration, Series, State, Status, Tool};
use ddl::plan::{Step, append_record};
use files_to_steps::Origin;
use rollouts::{ReadMode, is_refusal};
use serde_json::json;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Instant;
use units::counted;

/// How many files one rollout marks as applied. This keeps its plan below the size limit.
const FILES_PER_RECORD: usize = 40;

/// Apply the pending files of a migration directory, each exactly once
///
/// Maintains the version table of golang-migrate, goose, sqlx, dbmate, Flyway, Prisma, Diesel or Drizzle. Stops at edited, missing and out-of-order
/// files, and before a file with a danger. After an interruption, run the command again.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl ddl migrate --database app --dry-run migrations/
  pgctl ddl migrate --database app --yes migrations/
  pgctl ddl migrate --database app --yes --allow H45 migrations/
  pgctl ddl migrate --database app --baseline 41 migrations/")]
pub struct Args {
    /// Directory of migration files
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Database to change
    #[arg(long, short = 'd', value_name = "NAME", default_value = "postgres")]
    database: String,
    /// Tool whose version table to maintain [default: detected]
    #[arg(long, value_name = "NAME", value_parser = tool_parser())]
    tool: Option<Tool>,
    /// Version table, if it does not have the tool's default name
    #[arg(long, value_name = "[SCHEMA.]NAME")]
    table: Option<String>,
    /// Schemas for unqualified names; objects and the version table are created in the first [default: the rollout
    /// role's]
    #[arg(long, value_name = "SCHEMA,...")]
    search_path: Option<SearchPath>,
    /// Accept the dangers of a lint rule, by ID or name, or one of: missing, out-of-order, repeated, other-history,
    /// published-table
    #[arg(long, value_name = "RULE", value_delimiter = ',', value_parser = checks::parse_allowed)]
    allow: Vec<&'static str>,
    /// Show the pending files, their steps and their dangers, and change nothing
    #[arg(long = "dry-run", aliases = ["preview", "plan"], group = "action")]
    dry_run: bool,
    /// Record the pending files up to this version or file name as applied, and run nothing
    #[arg(long, value_name = "VERSION", group = "action")]
    baseline: Option<String>,
    /// Record one file as applied with its present contents, and run nothing
    #[arg(long, value_name = "VERSION", group = "action")]
    mark_applied: Option<String>,
    /// Record a dirty file as pending after you have reverted it, and run nothing
    #[arg(long, value_name = "VERSION", group = "action")]
    mark_pending: Option<String>,
    /// Do not replace statements with safer equivalents
    #[arg(long)]
    as_written: bool,
    #[command(flatten)]
    limits: LimitOptions,
    /// Do not prompt for confirmation
    #[arg(long, short = 'y')]
    yes: bool,
}

fn tool_parser() -> impl TypedValueParser<Value = Tool> {
    PossibleValuesParser::new(Tool::ALL.map(Tool::name)).try_map(|name| {
        Tool::ALL
            .into_iter()
            .find(|tool| tool.name() == name)
            .ok_or("unrecognized tool")
    })
}

impl Args {
    /// Returns the version whose record is to be changed without running a file.
    fn marked_version(&self) -> Option<&String> {
        self.baseline
            .as_ref()
            .or(self.mark_applied.as_ref())
            .or(self.mark_pending.as_ref())
    }
}

/// One invocation of the command.
struct Run<'a> {
    args: &'a Args,
    session: Session,
    tree: Tree,
    /// The files as of the last reading of the records, which can decide between two tools.
    directory: Directory,
    /// What the database had before this invocation ran a file.
    origin: Option<Origin>,
    /// Whether the next file runs in a rollout of its own, because it has failed among others.
    runs_alone: bool,
    /// Whether `--yes` or an earlier answer covers the prompts of `confirm_once`.
    is_confirmed: bool,
    /// The files that this invocation has run or marked.
    changed: BTreeSet<String>,
}

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    let tree = directory::tree(args)?;
    let mut run = Run {
        args,
        directory: directory::read(args, &tree, None)?,
        tree,
        origin: None,
        runs_alone: false,
        session: globals.session()?,
        is_confirmed: args.yes,
        changed: BTreeSet::new(),
    };
    // Fail immediately if the endpoints are wrong. Later, a failover may be the cause.
    agents::status(&run.session).await?;
    let (records, series) = run.settled_records().await?;
    Preflight::of_agents(&run.session)
        .await
        .database(&args.database)
        .print();
    directory::describe(&series, &run.directory);
    if args.dry_run {
        run.report(globals.output, &series)?;
        return run.preview(&records, &series).await;
    }
    let series = run.advance_to_end().await?;
    run.report(globals.output, &series)
}

/// The result of looking for the next rollout.
#[derive(PartialEq, Eq)]
enum Progress {
    RanRollout,
    NothingLeft,
}

impl Run<'_> {
    /// Runs rollouts until nothing is left to do, and returns the final state of the files.
    async fn advance_to_end(&mut self) -> Result<Series, Failure> {
        let mut failing_since = None;
        loop {
            match Box::pin(self.advance()).await {
                Ok(Some(series)) => return Ok(series),
                Ok(None) => failing_since = None,
                // Another client has changed the records. It is making progress, which may take any time.
                Err(failure) if rollouts::is_overtaken(&failure) => {
                    failing_since = None;
                    tokio::time::sleep(records::RETRY_DELAY).await;
                }
                Err(failure) if records::is_transient(&failure) => {
                    let first_failure = failing_since.get_or_insert_with(Instant::now);
                    if first_failure.elapsed() >= NO_RESPONSE_TIMEOUT {
                        return Err(failure);
                    }
                    tokio::time::sleep(records::RETRY_DELAY).await;
                }
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Runs the next rollout. Returns the records once they show that nothing is left to do.
    async fn advance(&mut self) -> Result<Option<Series>, Failure> {
        let (records, series) = self.settled_records().await?;
        checks::check_publication(self.args, &series, &records.reply)?;
        let progress = match self.args.marked_version() {
            Some(version) => self.mark(&records, &series, version).await?,
            None => self.apply_next(&records, &series).await?,
        };
        Ok((progress == Progress::NothingLeft).then_some(series))
    }

    /// Runs one rollout. It records the unrecorded files if there are any, or else runs a batch or the next pending
    /// file.
    async fn apply_next(&mut self, records: &Records, series: &Series) -> Result<Progress, Failure> {
        self.check_series(records, series).await?;
        let unrecorded = series.select(|state| state == State::Unrecorded);
        if !unrecorded.is_empty() {
            self.record_as_applied(records, series, &unrecorded).await?;
            return Ok(Progress::RanRollout);
        }
        let pending = series.select(State::is_pending);
        let Some(migration) = pending.first() else {
            return Ok(Progress::NothingLeft);
        };
        let ran_batch = !self.runs_alone && self.apply_batch(records, series, &pending).await?;
        if !ran_batch {
            self.apply(records, series, migration).await?;
            self.runs_alone = false;
        }
        Ok(Progress::RanRollout)
    }

    /// Fails if the files conflict with the records. The first call that finds a pending file also sets `origin`.
    async fn check_series(&mut self, records: &Records, series: &Series) -> Result<(), Failure> {
        if self.origin.is_none() && !series.select(State::is_pending).is_empty() {
            let origin = Origin::read(self.args, records, series).await?;
            checks::check_schema(self.args, series, records, &origin.tables)?;
            self.origin = Some(origin);
        }
        // Drizzle runs all files of a new database, whatever their times.
        let was_new = self.origin.as_ref().is_some_and(|it| it.was_new);
        if was_new && series.tool == Tool::Drizzle && !series.is_new() {
            return Ok(());
        }
        checks::check_series(self.args, &self.directory, series, records)
    }

    /// Runs the leading files that are one transaction each, if nobody uses the database yet. Returns whether it did.
    async fn apply_batch(
        &mut self,
        records: &Records,
        series: &Series,
        pending: &[&Migration],
    ) -> Result<bool, Failure> {
        let steps = self.batch_steps(series, pending)?;
        // The first step checks the records, and each further step is one file.
        let file_count = steps.len().saturating_sub(1);
        let batch = &pending[..file_count];
        // A file that has run and is pending again is left to `apply`, which reports the lost record.
        let Some(first) = batch.first().filter(|it| !self.changed.contains(&it.file.name)) else {
            return Ok(false);
        };
        let files = counted(pending.len(), "file");
        self.confirm_once(&format!(
            "Apply {files} to the empty database {:?}?",
            self.args.database
        ))?;
        for migration in batch {
            eprintln!("{}", output::escape_control(&migration.file.name));
        }
        let name = rollouts::batch_name(&first.file, batch.len());
        let done = match self.execute(records, series, &name, steps).await {
            Ok(()) => batch.len(),
            // The failed file is rolled back. Running it alone gives the usual error.
            Err(failure) if is_refusal(&failure, "migration-failed") => {
                let (_, now) = self.settled_records().await?;
                self.runs_alone = true;
                pending.len().saturating_sub(now.select(State::is_pending).len())
            }
            Err(failure) => return Err(failure),
        };
        self.changed
            .extend(batch.iter().take(done).map(|it| it.file.name.clone()));
        Ok(true)
    }

    /// Plans one file, asks for confirmation, and runs it in a rollout of its own.
    async fn apply(
        &mut self,
        records: &Records,
        series: &Series,
        migration: &Migration,
    ) -> Result<(), Failure> {
        let file = &migration.file;
        if self.changed.contains(&file.name) {
            let message = format!(
                "file {:?} has run, but the database no longer records it",
                file.name
            );
            return Err(Failure::refused("migration-record-lost", message));
        }
        let schema = planning::fetch_schema(&records.primary, &self.args.database).await;
        // If another client has applied the file meanwhile, the dump and the plan could report false errors.
        self.ensure_unchanged(records, ReadMode::ReadOnly).await?;
        let steps = self.plan(schema?, &[migration])?;
        checks::check_dangers(self.args, &steps)?;
        confirm(
            &format!("Apply {:?} to database {:?}?", file.name, self.args.database),
            self.args.yes,
        )?;
        let file_steps = self.with_record_keeping(series, migration, steps);
        let result = self
            .execute(records, series, &rollouts::name(file), file_steps)
            .await;
        // If a second client applied the file first, a third may have discarded this rollout.
        let was_aborted = result
            .as_ref()
            .is_err_and(|failure| is_refusal(failure, "rollout-aborted"));
        if was_aborted && self.is_applied_now(migration).await? {
            return Ok(());
        }
        result?;
        self.changed.insert(file.name.clone());
        Ok(())
    }

    /// Completes the `planned` steps of a file. The placeholder at their start becomes the check that the file is still
    /// pending, and the last step also records the file.
    fn with_record_keeping(
        &self,
        series: &Series,
        migration: &Migration,
        mut planned: Vec<Step>,
    ) -> Vec<Step> {
        let mut steps = planned.split_off(1);
        let path = self
            .args
            .directory
            .join(&migration.file.name)
            .display()
            .to_string();
        append_record(&mut steps, &path, series.finish(migration));
        let is_atomic = steps.len() == 1;
        let start = series.start(migration, is_atomic);
        steps.insert(0, records::step(start.sql, start.undo));
        steps
    }

    async fn is_applied_now(&mut self, migration: &Migration) -> Result<bool, Failure> {
        let (_, series) = self.settled_records().await?;
        let applied = series.select(|state| state == State::Applied);
        Ok(applied.iter().any(|other| other.version == migration.version))
    }

    /// Plans each pending file against the schema that its predecessors are expected to leave.
    async fn preview(&mut self, records: &Records, series: &Series) -> Result<(), Failure> {
        checks::check_publication(self.args, series, &records.reply)?;
        self.check_series(records, series).await?;
        let schema = planning::fetch_schema(&records.primary, &self.args.database).await?;
        checks::check_dangers(self.args, &self.plan(schema, &series.select(State::is_pending))?)
    }

    /// Runs one rollout for `--baseline`, `--mark-applied` or `--mark-pending`.
    async fn mark(&mut self, records: &Records, series: &Series, version: &str) -> Result<Progress, Failure> {
        let target = series.position(version).ok_or_else(|| {
            let example = series.migrations.first().map(|it| it.file.name.as_str());
            Failure::usage(format!(
                "{version:?} is not the version or name of exactly one file; give a name such as {:?}",
                example.unwrap_or_default()
            ))
        })?;
        if self.args.mark_pending.is_some() {
            self.mark_pending(records, series, target).await
        } else {
            self.mark_applied(records, series, target).await
        }
    }

    /// Marks the dirty file at position `target` as pending.
    async fn mark_pending(
        &mut self,
        records: &Records,
        series: &Series,
        target: usize,
    ) -> Result<Progress, Failure> {
        let migration = &series.migrations[target];
        let name = &migration.file.name;
        let state = series.statuses()[target].state;
        if state.is_pending() {
            return Ok(Progress::NothingLeft);
        }
        if state != State::Dirty {
            return Err(Failure::refused(
                "migration-not-dirty",
                format!("file {name:?} is completely applied"),
            ));
        }
        self.confirm_once(&format!(
            "Mark {name:?} as pending, so that all of it runs again?"
        ))?;
        self.change_records(records, series, series.mark_pending(migration))
            .await?;
        self.changed.insert(name.clone());
        Ok(Progress::RanRollout)
    }

    /// Marks the file at position `target` as applied, or with `--baseline` the pending files up to it.
    async fn mark_applied(
        &mut self,
        records: &Records,
        series: &Series,
        target: usize,
    ) -> Result<Progress, Failure> {
        let statuses = series.statuses();
        let is_wanted = |at: usize| match statuses[at].state {
            State::Applied => false,
            // Otherwise these files would become gaps in the history.
            State::Unrecorded => true,
            state if self.args.baseline.is_some() => at <= target && state.is_pending(),
            _ => at == target,
        };
        let wanted: Vec<&Migration> = (0..series.migrations.len())
            .filter(|at| is_wanted(*at))
            .map(|at| &series.migrations[at])
            .collect();
        if self.args.baseline.is_some() {
            let is_allowed = |state: State| !matches!(state, State::Dirty | State::Edited);
            checks::check_states(&statuses[..=target], is_allowed)?;
        }
        if wanted.is_empty() {
            return Ok(Progress::NothingLeft);
        }
        self.record_as_applied(records, series, &wanted).await?;
        self.changed
            .extend(wanted.iter().map(|migration| migration.file.name.clone()));
        Ok(Progress::RanRollout)
    }

    /// Records the first `FILES_PER_RECORD` of `migrations`.
    async fn record_as_applied(
        &mut self,
        records: &Records,
        series: &Series,
        migrations: &[&Migration],
    ) -> Result<(), Failure> {
        let files = counted(migrations.len(), "file");
        self.confirm_once(&format!(
            "Record {files} as already applied to database {:?}?",
            self.args.database
        ))?;
        let batch = &migrations[..migrations.len().min(FILES_PER_RECORD)];
        eprintln!("recording {} as already applied", counted(batch.len(), "file"));
        self.change_records(records, series, series.mark_applied(batch))
            .await
    }

    fn confirm_once(&mut self, question: &str) -> Result<(), Failure> {
        confirm(question, self.is_confirmed)?;
        self.is_confirmed = true;
        Ok(())
    }

    fn report(&self, format: Format, series: &Series) -> Result<(), Failure> {
        let statuses = series.statuses();
        if format == Format::Json {
            let files = statuses.iter().map(|status| {
                let changed = status.file.as_ref().is_some_and(|file| self.changed.contains(file));
                json!({ "version": status.version, "file": status.file, "state": status.state.name(), "changed": changed })
            });
            let table = (series.tool != Tool::None).then_some(&series.name);
            return output::json(
                &json!({ "tool": series.tool.name(), "table": table, "files": files.collect::<Vec<_>>() }),
            );
        }
        let verb = if self.args.marked_version().is_some() {
            "marked"
        } else {
            "ran"
        };
        output::one_line(format!(
            "{verb} {}; database {:?} has {}",
            counted(self.changed.len(), "file"),
            self.args.database,
            count_by_state(&statuses)
        ))
    }
}

/// Returns a text such as `3 applied, 1 pending`.
fn count_by_state(statuses: &[Status]) -> String {
    let mut states: Vec<&str> = statuses.iter().map(|status| status.state.name()).collect();
    states.sort_unstable();
    let counts: Vec<String> = states
        .chunk_by(PartialEq::eq)
        .map(|same| format!("{} {}", same.len(), same[0]))
        .collect();
    counts.join(", ")
}
