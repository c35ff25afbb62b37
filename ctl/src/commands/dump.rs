//! `pgctl dump`: logical dumps.

mod create;
mod globals;
mod list;
mod restore;

use crate::failure::Failure;
use crate::globals::Globals;
use crate::repositories::RepositoryArgs;
use clap::Subcommand;

/// Create and restore logical dumps
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl dump create                                  # every database, and the globals, from the best standby
  pgctl dump create --database shop
  pgctl dump list
  pgctl dump restore DUMP --file shop.dump           # for pg_restore, or psql for globals
  pgctl dump restore DUMP --connection 'host=10.0.0.9 dbname=rescue' --table orders")]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Dump databases on a node and store the dumps in every repository
    #[command(after_help = "\
Examples:
  pgctl dump create
  pgctl dump create --database shop --database crm -o json
  pgctl dump create --database shop --jobs 4 --keep-until '2027-01-01 00:00+00'")]
    Create(create::Args),
    /// List the dumps in a repository (no agent required)
    #[command(after_help = "Examples:\n  pgctl dump list\n  pgctl dump list --repository far -o json")]
    List {
        #[command(flatten)]
        which: RepositoryArgs,
    },
    /// Write a dump to a file, or load it into a database with pg_restore (no agent required)
    #[command(after_help = "\
Examples:
  pgctl dump restore 20261121T074242Z-3f2a-shop-0 --file shop.dump -o json
  pgctl dump restore 20261121T074242Z-3f2a-shop-0 --connection 'host=10.0.0.9 dbname=rescue' --table orders
  pgctl dump restore 20261121T074242Z-3f2a-shop-0 --connection dbname=rescue --jobs 4 --scratch /var/tmp
  pgctl dump restore 20261121T074242Z-3f2a-globals-2 --file globals.sql")]
    Restore(restore::Args),
}

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    match &args.verb {
        Verb::Create(args) => create::run(globals, args).await,
        Verb::List { which } => list::run(globals.output, &which.select(globals).await?).await,
        Verb::Restore(args) => restore::run(globals, args).await,
    }
}
