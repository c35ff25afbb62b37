//! `pgctl man`: writes the manual pages for a package.

use crate::failure::Failure;
use std::path::PathBuf;

/// Write a manual page for each command
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  pgctl man /usr/local/share/man/man1")]
pub struct Args {
    /// Existing directory to write to
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

pub fn run(args: &Args, pgctl: clap::Command) -> Result<(), Failure> {
    clap_mangen::generate_to(pgctl, &args.directory).map_err(|error| {
        Failure::local(format!(
            "could not write to directory \"{}\": {error}",
            args.directory.display()
        ))
    })
}
