//! `pgctl wal`: inspects the WAL archive and fetches WAL files.

mod get;
mod holes;
mod prefetch_process;
pub mod status;

use crate::failure::Failure;
use crate::globals::Globals;
use crate::inapplicable::Inapplicable;
use crate::repositories::RepositoryArgs;
use clap::Subcommand;
use std::path::PathBuf;

/// Inspect the WAL archive and find gaps
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl wal status            # waiting, archived and failed files per node
  pgctl wal holes             # gaps in the archive; exits with 1 if there are any")]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Show the WAL archiving status of every data node
    #[command(after_help = "Examples:\n  pgctl wal status\n  pgctl wal status -o json | jq '.[].ready'")]
    Status,
    /// List archived WAL ranges and gaps (no agent required)
    ///
    /// Exits with 1 if any segment is missing.
    #[command(after_help = "Examples:\n  pgctl wal holes\n  pgctl wal holes --repository far -o json")]
    Holes {
        #[command(flatten)]
        which: RepositoryArgs,
    },
    /// Fetch a WAL file; used as the restore_command of a restored server
    ///
    /// Exits with 0 if the file was fetched, and with 1 if the restore plan does not include it. Any other failure
    /// exits with 200, which stops the server instead of ending recovery early.
    #[command(after_help = "Examples:\n  pgctl wal get --order /data/pgctl.recovery.json %f %p")]
    Get {
        /// Restore plan that `pgctl restore` wrote to the data directory
        #[arg(long, value_name = "FILE")]
        order: PathBuf,
        /// WAL file name (%f)
        #[arg(value_name = "NAME")]
        name: String,
        /// Destination path (%p)
        #[arg(value_name = "PATH")]
        path: PathBuf,
        /// Run as the background process that fetches the following segments
        #[arg(long, hide = true)]
        read_ahead: bool,
        #[command(flatten)]
        which: RepositoryArgs,
    },
}

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    match &args.verb {
        Verb::Status => status::run(globals).await,
        Verb::Holes { which } => holes::run(globals.output, &which.select(globals).await?).await,
        Verb::Get {
            order,
            name,
            path,
            read_ahead,
            which,
        } => {
            Inapplicable("on a restore plan").warn("--incarnation", which.incarnation.is_some());
            get::run(&which.for_any_cluster(), order, name, path, *read_ahead).await
        }
    }
}
