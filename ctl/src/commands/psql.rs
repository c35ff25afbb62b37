//! `pgctl psql`: psql on the right node.

use super::Frame;
use super::dsn::{self, Wanted};
use crate::failure::Failure;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// Open psql on the primary, or on the server selected by --role
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl psql --dbname app --user ann
  pgctl psql --role replica -- -c 'SELECT 1'")]
pub struct Args {
    #[command(flatten)]
    wanted: Wanted,
    /// Arguments passed to psql
    #[arg(last = true, value_name = "PSQL-ARGUMENT")]
    arguments: Vec<String>,
}

pub async fn run(frame: &Frame, args: &Args) -> Result<(), Failure> {
    let dsn = dsn::string(frame, &args.wanted).await?;
    let error = Command::new("psql").arg(dsn).args(&args.arguments).exec();
    // It comes back only if there is none.
    Err(Failure::Refused {
        id: "no-psql".to_owned(),
        message: format!("could not run psql: {error}"),
        next: "Install the PostgreSQL client, or use the output of \"pgctl dsn\" with another client."
            .to_owned(),
    })
}
