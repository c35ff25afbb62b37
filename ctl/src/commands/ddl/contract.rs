//! `pgctl ddl contract`: ends the period in which `pgctl ddl expand` serves an old and a new schema version
//! concurrently, by removing one of them. The old version is the tables themselves, and the new one is a schema of
//! views. The steps run as a rollout, a resumable schema change that the agents execute.

use super::apply::{self, RolloutOptions};
use super::{agents, expand, versions};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::inapplicable::Inapplicable;
use crate::quantity::quantity;
use ddl::expand::{Contraction, Keep, contract};
use units::Unit;

/// Make a schema version from `pgctl ddl expand` permanent, or discard it with --back
///
/// pgctl first checks that the version to be removed is unused for the --unused-for period. If a session uses it,
/// pgctl reports the session and changes nothing. The operation cannot be undone once the first table is
/// contracted.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl ddl contract --database app --version app_v2
  pgctl ddl contract --database app --version app_v2 --unused-for 3600
  pgctl ddl contract --database app --version app_v2 --force --reason 'the old application is shut down'
  pgctl ddl contract --database app --version app_v2 --back          # keep the old version
  pgctl ddl contract --database app --version app_v2 --drop-views    # once applications use the tables again")]
pub struct Args {
    /// Database to change
    #[arg(long, short = 'd', value_name = "NAME", default_value = "postgres")]
    database: String,
    /// Schema version to contract
    #[arg(long, value_name = "NAME")]
    version: String,
    /// Discard the new version, keeping the old table definitions and all written data
    #[arg(long)]
    back: bool,
    /// Drop the views of a contracted version
    #[arg(long, conflicts_with = "back")]
    drop_views: bool,
    /// Time for which the version to be removed must be unused, in seconds
    #[arg(long, value_name = "SECONDS", default_value = "600", value_parser = quantity::<u64>(Unit::Seconds, 1..=86_400))]
    unused_for: u64,
    /// Do not check whether the version to be removed is in use
    #[arg(long, requires = "reason")]
    force: bool,
    /// Reason for --force, recorded with the rollout
    #[arg(long, value_name = "TEXT", value_parser = limits::text_argument)]
    reason: Option<String>,
    #[command(flatten)]
    options: RolloutOptions,
}

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    Inapplicable("without --force").warn("--reason", args.reason.is_some() && !args.force);
    Inapplicable("with --force").warn("--unused-for", globals.is_typed("unused_for") && args.force);
    let session = versions::primary(&agents::session_without_timeout(globals)?).await?;
    let (mut facts, all_versions) = versions::fetch_versions(&session, &args.database, &[]).await?;
    let Some(version) = all_versions
        .iter()
        .find(|version| version.version == args.version)
    else {
        let names: Vec<&str> = all_versions
            .iter()
            .map(|version| version.version.as_str())
            .collect();
        return Err(Failure::usage(if names.is_empty() {
            format!(
                "database \"{}\" has no schema versions; see `pgctl ddl expand`",
                args.database
            )
        } else {
            format!(
                "schema version \"{}\" does not exist; available versions: {}",
                args.version,
                names.join(", ")
            )
        }));
    };
    // The first round describes the version's tables, and the second adds those that now reference them.
    for _ in 0..2 {
        let tables = version.expansion.table_names(&facts);
        (facts, _) = versions::fetch_versions(&session, &args.database, &tables).await?;
    }
    let contraction = Contraction {
        keep: match (args.back, args.drop_views) {
            (true, _) => Keep::Old,
            (_, true) => Keep::Tables,
            _ => Keep::New,
        },
        unused_for_s: (!args.force).then_some(args.unused_for),
    };
    let steps = contract(version, &facts, &all_versions, contraction).map_err(expand::report_errors)?;
    let action = match contraction.keep {
        Keep::New => "contract",
        Keep::Old => "contract back",
        Keep::Tables => "drop the views of",
    };
    let mut name = format!("{action} {}", args.version);
    if let Some(reason) = args.reason.as_ref().filter(|_| args.force) {
        name.push_str(&format!(" (forced: {reason})"));
    }
    apply::start_rollout(globals, &name, &args.database, &steps, &args.options).await
}
