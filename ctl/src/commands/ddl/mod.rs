//! `pgctl ddl`: checks, plans and applies schema changes. The agents execute a change as a rollout, a series of
//! resumable steps.

mod agents;
mod apply;
mod apply_once;
mod contract;
mod estimate;
mod expand;
mod files;
mod janitor;
mod lint;
mod migrate;
mod plan;
mod planning;
mod records;
mod rollout;
mod search_path;
mod stored_statements;
mod versions;

use crate::failure::Failure;
use crate::globals::Globals;
use clap::Subcommand;
use std::process::ExitCode;

/// Check, plan and apply online schema changes
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl ddl lint migrations/
  pgctl ddl plan --database app 0042_orders.sql
  pgctl ddl apply --database app 0042_orders.sql
  pgctl ddl migrate --database app migrations/
  pgctl ddl expand --database app --version app_v2 0043_amount.sql
  pgctl ddl versions --database app
  pgctl ddl contract --database app --version app_v2
  pgctl ddl status
  pgctl ddl janitor --database app")]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    Lint(lint::Args),
    Plan(plan::Args),
    Apply(apply::Args),
    Migrate(migrate::Args),
    Expand(expand::Args),
    Contract(contract::Args),
    Versions(versions::Args),
    Status(rollout::StatusArgs),
    Pause(rollout::PauseArgs),
    Resume(rollout::ResumeArgs),
    Abort(rollout::AbortArgs),
    History(rollout::HistoryArgs),
    Janitor(janitor::Args),
}

pub async fn run(globals: &Globals, args: &Args) -> Result<ExitCode, Failure> {
    let result = match &args.verb {
        Verb::Lint(args) => return lint::run(globals.output, args),
        Verb::Plan(args) => plan::run(globals, args).await,
        Verb::Apply(args) => apply::run(globals, args).await,
        Verb::Migrate(args) => migrate::run(globals, args).await,
        Verb::Expand(args) => expand::run(globals, args).await,
        Verb::Contract(args) => contract::run(globals, args).await,
        Verb::Versions(args) => versions::run(globals, args).await,
        Verb::Status(_) => rollout::status(globals).await,
        Verb::Pause(_) => rollout::send_command(globals, rollout::Command::Pause).await,
        Verb::Resume(_) => rollout::send_command(globals, rollout::Command::Resume).await,
        Verb::Abort(args) => rollout::abort(globals, args).await,
        Verb::History(_) => rollout::history(globals).await,
        Verb::Janitor(args) => janitor::run(globals, args).await,
    };
    result.map(|()| ExitCode::SUCCESS)
}
