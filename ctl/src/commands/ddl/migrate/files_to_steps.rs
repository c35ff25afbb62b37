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

    /// Marks the tables that were created since as new. A large one may be in use under a new name.
    fn mark_new_tables(&self, catalog: &mut Catalog) {
        let mut new = Vec::from_iter(catalog.tables.keys().cloned());
        new.retain(|name| {
            !self.tables.contains(&name.display_name()) && (self.is_empty || catalog.is_small(name))
        });
        for name in new {
            catalog
                .tables
                .entry(name)
                .and_modify(|table| table.created_in = 1);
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
                let planned = planner.plan(path, text, &options);
                if prefers_single_step && let Some(step) = single_transaction(path, text, &options.lint) {
                    return Ok(vec![step]);
                }
                planned
            };
            Vec::from_iter(texts.iter().map(plan))
        })
    }

    /// Returns the step that checks the records, and one for each of the leading files that fit into a batch.
    pub(super) fn batch_steps(&self, series: &Series, pending: &[&Migration]) -> Result<Vec<Step>, Failure> {
        let empty_origin = self.origin.as_ref().filter(|it| it.is_empty);
        let (Some(origin), Some(first)) = (empty_origin, pending.first()) else {
            return Ok(Vec::new());
        };
        let pending = &pending[..pending.len().min(agent_core::cluster::ROLLOUT_STEPS_MAX - 1)];
        let (texts, options) = self.scripts(pending, origin.major_version);
        let records = Vec::from_iter(pending.iter().map(|it| series.finish(it)));
        let mut steps = vec![records::step(series.start(first, true).sql, Vec::new())];
        planning::with_large_stack(move || {
            let mut bytes = RESERVED_BYTES;
            for ((path, text), record) in texts.iter().zip(records) {
                let Some(step) = single_transaction(path, text, &options) else {
                    break;
                };
                let mut own = vec![step];
                append_record(&mut own, path, record);
                bytes += stored_statements::size(&own[0]) + SETTINGS_BYTES;
                if bytes > agent_core::cluster::ROLLOUT_BYTES_MAX && steps.len() > 1 {
                    break;
                }
                steps.extend(own);
            }
            steps
        })
    }
}
