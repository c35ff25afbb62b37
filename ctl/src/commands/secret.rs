//! `pgctl secret`: generates or fetches the cluster secret, which only the nodes have.

use crate::failure::Failure;
use crate::globals::Globals;
use crate::inapplicable::Inapplicable;
use crate::output::{self, Format};
use crate::session::{Client, Intent};
use clap::Subcommand;
use proto::control::JoinRequest;
use serde::Serialize;
use std::path::PathBuf;
use trust::Secret;

/// Manage the cluster secret that authenticates agents
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  (umask 027 && pgctl secret new > /etc/pgctl/cluster.key)    # then copy the file to each node")]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Generate and print a new cluster secret
    #[command(after_help = "Examples:\n  (umask 027 && pgctl secret new > /etc/pgctl/cluster.key)")]
    New,
    /// Fetch and print the cluster secret on a new node, using a single-use invitation
    #[command(
        after_help = "Examples:\n  (umask 027 && pgctl -e 10.0.0.1 secret fetch n4.invitation > /etc/pgctl/cluster.key)"
    )]
    Fetch {
        /// Invitation file from `pgctl access invite`
        invitation: PathBuf,
    },
}

#[derive(Serialize)]
struct SecretOutput {
    secret: String,
}

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    crate::private_output::restrict();
    let format = globals.output;
    let secret = match &args.verb {
        Verb::New => {
            let secret = Secret::generate().map_err(|error| Failure::local(error.to_string()))?;
            secret.to_line()
        }
        Verb::Fetch { invitation } => {
            Inapplicable("with an invitation").warn("--secret-file", globals.is_typed("secret_file"));
            let mut invited = globals.clone();
            invited.secret_file = Some(invitation.clone());
            let rpc = async |mut client: Client| client.join(JoinRequest {}).await;
            // An invitation may not read the cluster's status, but it is valid in only one cluster.
            invited
                .session()?
                .unverified()
                .call(Intent::Write, rpc)
                .await?
                .secret
        }
    };
    match format {
        Format::Json => output::json(&SecretOutput { secret }),
        Format::Table => output::line(secret),
    }
}
