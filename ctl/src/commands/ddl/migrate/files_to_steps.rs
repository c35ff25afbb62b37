//! Converts the files of `pgctl ddl migrate` into the steps of a rollout (a schema change that the agents execute).
//!
//! The plans assume that no application uses the tables that this invocation has created, so changes to them need no
//! safer form. In a database that was empty, several files run as a *batch*: one rollout with one step for each file.

use super::super::records::{self, Records};
use super::super::{apply, planning, stored_statements};
use super::{Args, Run};
use crate::failure::Failure;
use crate::output::escape_control;
use ddl::catalog::Catalog;
use ddl::lint::Options;
use ddl::migrate::{Migration, Series};
use ddl::plan::{PlanError, PlanOptions, Planner, Step, append_record, single_transaction};
use proto::rollout::SchemaReply;
use std::collections::BTreeSet;

/// The bytes reserved for everything in a batch other than the steps of its files.
const RESERVED_BYTES: usize = 4096;
/// The bytes reserved for the settings that each step of a batch gets later.
const SETTINGS_BYTES: usize = 200;

/// The steps of one file, or the errors in its statements.
type FilePlan = Result<Vec<Step>, Vec<PlanError>>;

/// The state of the database before this invocation ran its first file.
#[derive(Clone)]
pub(super) struct Origin {
    /// The tables and views, without those of extensions.
    pub tables: BTreeSet<String>,
    /// Whether no file was recorded as applied.
    pub was_new: bool,
    /// Whether, in addition, it had no table other than the version table.
    is_empty: bool,
    major_version: u16,
}

impl Origin {
    pub(super) async fn read(args: &Args, records: &Records, series: &Series) -> Result<Origin, Failure> {
        let schema = planning::fetch_schema(&records.primary, &args.database).await?;
        let major_version = planning::major_version(&schema);
        let tables: BTreeSet<String> = planning::with_large_stack(move || {
            let catalog = planning::catalog(&schema, None);
            catalog.tables.keys().map(|it| it.display_name()).collect()
        })?;
        let version_table = ddl::model::display_name(&series.name);
        Ok(Origin {
            is_empty: series.is_new() && tables.iter().all(|it| it == version_table),
            was_new: series.is_new(),
            tables,
            major_version,
        })
    }

    /// Marks the tables that were created since as new, so that the planner assumes that no application uses them. A
    /// large table does not count, because it may be an old one under a new name.
    fn mark_new_tables(&self, catalog: &mut Catalog) {
        // `created_in` is the number of the planned file that creates a table.
        const FIRST_FILE: u32 = 1;
        let mut new = Vec::from_iter(catalog.tables.keys().cloned());
        new.retain(|name| {
            let existed = self.tables.contains(&name.display_name());
            !existed && (self.is_empty || catalog.is_small(name))
        });
        for name in new {
            catalog
                .tables
                .entry(name)
                .and_modify(|table| table.created_in = FIRST_FILE);
        }
    }
}

impl Run<'_> {
    /// Returns the path and text of each migration, and the options that say how its tool runs it.
    fn scripts(&self, migrations: &[&Migration], pg: u16) -> (Vec<(String, String)>, Options) {
        let path = |it: &Migration| self.args.directory.join(&it.file.name).display().to_string();
        let up_sections = migrations
            .iter()
            .filter_map(|it| Some((path(it), it.up.clone()?)))
            .collect();
        let texts = migrations
            .iter()
            .map(|it| (path(it), it.file.text.clone()))
            .collect();
        (
            texts,
            Options {
                pg,
                up_sections,
                ..Options::default()
            },
        )
    }

    /// Plans and prints the files' steps. Each file's first is a placeholder, so that the numbers match its rollout's.
    pub(super) fn plan(&self, schema: SchemaReply, migrations: &[&Migration]) -> Result<Vec<Step>, Failure> {
        let planned = self.plan_each(schema, migrations)?;
        let mut all = Vec::new();
        for (migration, steps) in migrations.iter().zip(planned) {
            let mut steps = steps.map_err(planning::report_errors)?;
            stored_statements::check_size(&steps)?;
            // Lint findings are about disturbing other sessions, and an empty database has none to disturb.
            if self.started_empty() {
                steps.iter_mut().for_each(|step| step.findings.clear());
            }
            steps.insert(
                0,
                records::step(vec!["(check that the file is pending)".to_owned()], Vec::new()),
            );
            eprintln!("{}:", escape_control(&migration.file.name));
            apply::print_plan(&steps);
            all.extend(steps);
        }
        Ok(all)
    }

    fn started_empty(&self) -> bool {
        self.origin.as_ref().is_some_and(|it| it.is_empty)
    }

    /// Plans each file against the schema that the files before it leave.
    fn plan_each(&self, schema: SchemaReply, migrations: &[&Migration]) -> Result<Vec<FilePlan>, Failure> {
        let (texts, lint) = self.scripts(migrations, planning::major_version(&schema));
        let (origin, search_path) = (self.origin.clone(), self.args.search_path.clone());
        let is_empty = self.started_empty();
        // A file that has failed among others gets its real steps, and with them its real error.
        let prefers_single_step = is_empty && !self.runs_alone;
        let options = PlanOptions {
            lint,
            as_written: self.args.as_written || is_empty,
        };
        planning::with_large_stack(move || {
            let mut catalog = planning::catalog(&schema, search_path.as_ref());
            if let Some(origin) = &origin {
                origin.mark_new_tables(&mut catalog);
            }
            let mut planner = Planner::new(catalog);
            let plan = |(path, text): &(String, String)| {
                // Plan the file even if the result is not used, because that applies it to the planner's catalog.
                let planned = planner.plan(path, text, &options);
                if prefers_single_step && let Some(step) = single_transaction(path, text, &options.lint) {
                    return Ok(vec![step]);
                }
                planned
            };
            Vec::from_iter(texts.iter().map(plan))
        })
    }

    /// Returns the step that checks which files have run, and one for each of the leading files that fit into a batch.
    /// Returns no steps unless the database was empty.
    pub(super) fn batch_steps(&self, series: &Series, pending: &[&Migration]) -> Result<Vec<Step>, Failure> {
        let empty_origin = self.origin.as_ref().filter(|it| it.is_empty);
        let (Some(origin), Some(first)) = (empty_origin, pending.first()) else {
            return Ok(Vec::new());
        };
        // The check takes one step.
        let max_files = agent_core::cluster::ROLLOUT_STEPS_MAX - 1;
        let pending = &pending[..pending.len().min(max_files)];
        let (texts, options) = self.scripts(pending, origin.major_version);
        let recording_statements = Vec::from_iter(pending.iter().map(|it| series.finish(it)));
        let is_atomic = true;
        let mut steps = vec![records::step(series.start(first, is_atomic).sql, Vec::new())];
        planning::with_large_stack(move || {
            let mut bytes = RESERVED_BYTES;
            for ((path, text), record) in texts.iter().zip(recording_statements) {
                let Some(step) = single_transaction(path, text, &options) else {
                    break;
                };
                let mut file_steps = vec![step];
                append_record(&mut file_steps, path, record);
                bytes += stored_statements::size(&file_steps[0]) + SETTINGS_BYTES;
                // The first file is included whatever its size.
                let has_file = steps.len() > 1;
                if has_file && bytes > agent_core::cluster::ROLLOUT_BYTES_MAX {
                    break;
                }
                steps.extend(file_steps);
            }
            steps
        })
    }
}
