//! `pgctl backup`: base backups.

pub mod create;
mod delete;
mod drill;
mod expire;
mod list;
mod notice;
mod pin;
mod remote_list;
pub mod schedule;
mod verify;

use crate::failure::Failure;
use crate::globals::Globals;
use crate::repositories::RepositoryArgs;
use clap::Subcommand;

/// Create, list and verify base backups
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl backup create                     # on the best standby, or the primary if there is none
  pgctl backup create --node n3 --max-rate-mb 50
  pgctl backup list
  pgctl backup show 20261121T074242Z-3f2a
  pgctl backup expire --dry-run           # show what would expire and the remaining recovery window
  pgctl backup pin 20261121T074242Z-3f2a --until '2027-01-01 00:00+00'
  pgctl backup list --config repository.toml --cluster demo    # without a running agent
  pgctl config set backup_schedule='0 2 * * *'                 # daily at 02:00 UTC
  pgctl backup schedule show")]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Take a base backup of a running server and store it in every repository
    ///
    /// The backup is complete once its required WAL is archived. It continues if this command is interrupted.
    #[command(
        after_help = "Examples:\n  pgctl backup create\n  pgctl backup create --incremental\n  pgctl backup create --node n2 -o json"
    )]
    Create(create::Args),
    /// List the backups in a repository
    ///
    /// Reads the repository directly, so no agent is required. If /etc/pgctl/node.toml is absent or unreadable, or
    /// names no repository, asks an agent instead, which requires the viewer role. `backup show` does the same.
    #[command(after_help = "Examples:\n  pgctl backup list\n  pgctl backup list --repository far -o json")]
    List {
        #[command(flatten)]
        which: RepositoryArgs,
    },
    /// Apply each repository's retention policy (no agent required)
    ///
    /// Expired objects are marked first, then deleted by a run after the grace period (24h by default). The newest
    /// complete backup, the newest backup that passed a restore drill, pinned backups and the WAL that makes each of
    /// them consistent are never deleted. A pin keeps no later WAL. Set expire_schedule to run this automatically. Concurrent runs are safe.
    #[command(after_help = "\
Examples:
  pgctl backup expire --dry-run
  pgctl backup expire
  pgctl backup expire --dry-run --last 3 --within 14d --monthly 12    # try another policy
  pgctl backup expire --repository far -o json | jq '.[].deleted'")]
    Expire(expire::Args),
    /// Delete one backup from every repository, without a grace period (no agent required)
    ///
    /// Refuses the newest complete backup, the newest backup that passed a restore drill, a pinned backup, and the
    /// parent of an incremental backup. Also removes the objects of an unfinished backup. Deletes no WAL. If the
    /// command is interrupted, repeat it.
    #[command(after_help = "\
Examples:
  pgctl backup delete 20261121T074242Z-3f2a --dry-run    # show the remaining recovery window
  pgctl backup delete 20261121T074242Z-3f2a
  pgctl backup delete 20261121T074242Z-3f2a --repository near --yes")]
    Delete(delete::Args),
    /// Verify hashes, encryption, archives, manifests, page checksums and WAL continuity
    ///
    /// Requires no agent or server. Exits with 1 if any problem remains unrepaired.
    #[command(after_help = "\
Examples:
  pgctl backup verify                                   # everything, in every configured repository
  pgctl backup verify 20261121T074242Z-3f2a             # one backup with its WAL
  pgctl backup verify --share 5%                        # a different sample each day
  pgctl backup verify --repair -o json | jq '.[].findings'")]
    Verify(verify::Args),
    /// Exempt a backup from the retention policy
    #[command(after_help = "\
Examples:
  pgctl backup pin 20261121T074242Z-3f2a --reason 'before the release'
  pgctl backup pin 20261121T074242Z-3f2a --until '2027-01-01 00:00+00'
  pgctl backup pin 20261121T074242Z-3f2a --hold --reason 'case 4711'")]
    Pin(pin::PinArgs),
    /// Remove a backup's pins, or its legal holds with --hold
    #[command(
        after_help = "Examples:\n  pgctl backup unpin 20261121T074242Z-3f2a\n  pgctl backup unpin 20261121T074242Z-3f2a --hold"
    )]
    Unpin(pin::UnpinArgs),
    /// Show a backup's details and any missing WAL
    #[command(after_help = "Examples:\n  pgctl backup show 20261121T074242Z-3f2a")]
    Show {
        /// Backup ID, as shown by `pgctl backup list`
        #[arg(value_name = "BACKUP")]
        id: String,
        #[command(flatten)]
        which: RepositoryArgs,
    },
    /// Test a backup by restoring, recovering and checking a temporary copy
    ///
    /// The drill runs on a standby's node, at the lowest priority and without network access. Repositories are tested
    /// in rotation. The report is stored under drills/ in the repository. Exits with 1 if the backup could not be
    /// restored, or differs from the primary. With --standby, exits with 1 if the standby differs or nothing could be
    /// compared.
    #[command(after_help = "\
Examples:
  pgctl backup drill                      # the newest backup, compared with the primary
  pgctl backup drill --random             # an older backup, to an intermediate target
  pgctl backup drill --standby n2         # compare a standby with the primary
  pgctl backup drill --node n3 -o json
  pgctl config set drill_sql='SELECT count(*) FROM orders' drill_database=shop")]
    Drill(drill::Args),
    /// Inspect scheduled backups and repository maintenance jobs
    #[command(after_help = "\
Examples:
  pgctl backup schedule show
  pgctl config set backup_schedule='every 6h' backup_window_minutes=120
  pgctl config set backup_schedule='0 2 * * sun' drill_schedule='0 6 * * sun'
  pgctl config set backup_schedule='0 2 * * *' backup_full_every=7   # 1 full, 6 incremental
  pgctl config set expire_schedule='0 5 * * *' verify_schedule='0 4 * * *' dump_schedule='0 3 * * sun'
  pgctl config set backup_schedule=''                          # disable scheduled backups")]
    Schedule {
        #[command(subcommand)]
        verb: ScheduleVerb,
    },
}

#[derive(Debug, Subcommand)]
enum ScheduleVerb {
    /// Show each job's schedule, next run, current node and recent results
    ///
    /// Configure the jobs with backup_schedule, drill_schedule, dump_schedule, expire_schedule and verify_schedule.
    #[command(after_help = "Examples:\n  pgctl backup schedule show\n  pgctl backup schedule show -o json")]
    Show,
}

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    match &args.verb {
        Verb::Create(args) => create::run(globals, args).await,
        Verb::Expire(args) => expire::run(globals, args).await,
        Verb::Delete(args) => delete::run(globals, args).await,
        Verb::Verify(args) => verify::run(globals, args).await,
        Verb::Pin(args) => pin::pin(globals, args).await,
        Verb::Unpin(args) => pin::unpin(globals, args).await,
        Verb::List { which } => list::list(globals, &which.select(globals).await?).await,
        Verb::Drill(args) => drill::run(globals, args).await,
        Verb::Schedule {
            verb: ScheduleVerb::Show,
        } => schedule::show(globals).await,
        Verb::Show { id, which } => list::show(globals, &which.select(globals).await?, id).await,
    }
}
