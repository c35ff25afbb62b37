//! `pgctl repo`: inspects and repairs backup repositories directly, without an agent.

mod adopt;
mod copy;
mod inspect;
mod rekey;
mod take_over;

use crate::failure::Failure;
use crate::globals::Globals;
use crate::inapplicable::Inapplicable;
use crate::preflight::Consent;
use crate::repositories::RepositoryArgs;
use clap::Subcommand;
use std::path::PathBuf;

/// Inspect and repair backup repositories
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl repo inspect
  pgctl repo inspect --config repository.toml -o json    # no cluster name is required
  pgctl repo adopt --repository near                     # recreate a lost repository.json
  pgctl repo adopt --repository near --lost              # reinitialize a repository whose contents are lost
  pgctl repo copy --from far --to near                   # refill it from another repository
  pgctl repo rekey --old-key-file old.key                # the configuration has the new key")]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// List a repository's clusters, sizes, encryption keys and unexpected objects
    #[command(after_help = "Examples:\n  pgctl repo inspect\n  pgctl repo inspect --repository far -o json")]
    Inspect {
        #[command(flatten)]
        which: RepositoryArgs,
    },
    /// Recreate the lost repository.json of an existing repository
    ///
    /// Specify the ID from the agents' error message so that they continue to use the repository. If all contents are
    /// lost, --lost reinitializes the repository under the same name. The agents then resume using it, and `pgctl repo
    /// copy` can refill it.
    #[command(after_help = "\
Examples:
  pgctl repo adopt --repository near --id 0123456789abcdef    # recreate a lost repository.json
  pgctl repo adopt --repository near --lost                   # the bucket was emptied, or its disk is gone")]
    Adopt(adopt::Args),
    /// Copy missing backups, WAL, timeline histories, pins, dumps and drill reports between repositories
    ///
    /// Each object is verified and encrypted with the destination's keys. The newest backup is copied first. An
    /// interrupted copy resumes when run again. Requires no agent. Exits with 1 if any object was skipped.
    #[command(after_help = "\
Examples:
  pgctl repo copy --from far --to near
  pgctl repo copy --from far --to near --config repository.toml --cluster prod -o json")]
    Copy(copy::Args),
    /// Transfer the archive of a permanently retired cluster to another cluster
    ///
    /// A repository rejects a restored copy that was bootstrapped under the name of its source cluster. Use this
    /// command to transfer the archive to the copy, only if no server of the source cluster will ever run again.
    #[command(
        after_help = "Examples:\n  pgctl repo take-over --cluster prod --by 59836c06-a2c1-4c48-b165-deb5d4924b26"
    )]
    TakeOver {
        /// ID of the new owning cluster, as shown in its agents' logs and by `pgctl status -o json`
        #[arg(long, value_name = "CLUSTER_ID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        by: String,
        #[command(flatten)]
        consent: Consent,
        #[command(flatten)]
        which: RepositoryArgs,
    },
    /// Rotate the repository encryption key without rewriting data
    ///
    /// Run this command with a copy of the configuration that contains the new key. Then install the new key on all
    /// nodes, which keep their WAL until they have it. Other clusters in the repository keep their key, unless the
    /// host has no cluster and none is named. It is safe to interrupt and repeat.
    #[command(
        after_help = "Examples:\n  pgctl repo rekey --config new.toml --old-key-file /etc/pgctl/old.key"
    )]
    Rekey {
        /// File containing the previous key (64 hexadecimal digits)
        #[arg(long, value_name = "FILE")]
        old_key_file: PathBuf,
        #[command(flatten)]
        consent: Consent,
        #[command(flatten)]
        which: RepositoryArgs,
    },
}

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    match &args.verb {
        Verb::Inspect { which } => {
            Inapplicable("on this command").warn("--incarnation", which.incarnation.is_some());
            inspect::run(globals.output, &which.for_any_cluster()).await
        }
        Verb::Adopt(args) => adopt::run(globals, args).await,
        Verb::Copy(args) => copy::run(globals, args).await,
        Verb::TakeOver { by, consent, which } => {
            take_over::run(
                globals.output,
                &which.select_to_change(globals).await?,
                by,
                *consent,
            )
            .await
        }
        Verb::Rekey {
            old_key_file,
            consent,
            which,
        } => {
            rekey::run(
                globals.output,
                &which.select_to_change(globals).await?,
                old_key_file,
                *consent,
            )
            .await
        }
    }
}
