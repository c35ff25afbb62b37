//! `pgctl restore`: restores a backup into a data directory without an agent, or restores the running cluster in place.
//!
//! This file defines the options, which `request` sorts by mode. `directory` handles `--into`, `table` handles
//! `--scratch`, and `in_place` handles the running cluster.
//!
//! A repository can hold the archives of several clusters. `incarnation_key` selects the one to restore from, which
//! belongs to one cluster name and system identifier.

mod account;
mod cluster_settings;
mod current_wal;
mod directory;
mod files;
mod in_place;
mod incarnation;
pub(super) mod isolation;
mod kept_copy;
mod launch;
mod planning;
pub(super) mod recovered_copy;
mod recovery_config;
mod request;
mod table;
mod tablespaces;
mod temp_server;

use crate::failure::Failure;
use crate::globals::Globals;
use crate::preflight::Consent;
use crate::repositories::RepositoryArgs;
use clap::{ArgGroup, ValueEnum};
use repository::TablespaceRemap;
use request::{Request, TargetOptions};
use std::path::PathBuf;

/// Restore a backup into a directory or in place, with point-in-time recovery (PITR)
///
/// Without a target, or if the target is too recent for the archive, the cluster's primary first archives its current
/// WAL, even with --dry-run.
///
/// --into reads the repository directly and needs no agent. Run it as the user that will run the server, or with
/// sudo, which makes that user the owner of the files. Nothing is overwritten without --delta. If the restore is
/// interrupted, repeat the command to continue it. The restored server runs no subscriptions or scheduled jobs, does
/// not archive WAL, and does not stream from a primary. At the target it is promoted to a new timeline, unless --action specifies otherwise.
///
/// --in-place stops the cluster, sets one node's data directory aside, and recovers that node to the target for
/// read-only inspection. Then use --step to try another target, --commit to promote the node, or --abort to return to
/// the original data. These operations survive agent failures. --status shows their progress.
#[derive(Debug, Clone, clap::Args)]
#[command(
    group = ArgGroup::new("target").args(["to_time", "to_lsn", "to_xid", "to_name", "to_immediate"]),
    group = ArgGroup::new("way").args(["into", "scratch", "in_place", "step", "commit", "abort", "status"]),
    group = ArgGroup::new("what").args(["table", "database"]).multiple(true)
        .conflicts_with_all(["into", "in_place", "step", "commit", "abort", "status"]),
    group = ArgGroup::new("out").args(["connection", "file"]),
    after_help = "\
Examples:
  pgctl restore --dry-run --to-time '2026-11-21 14:02:59+01'
  pgctl restore --into /srv/rescue --to-time '2026-11-21 14:02:59+01' --port 5499
  pgctl restore --into /srv/pg                        # recover to the end of the archive
  pgctl restore --into /srv/pg --delta                # reuse an old data directory of the same cluster
  pgctl restore --into /srv/pg --config repository.toml --cluster demo
  pgctl restore --into /srv/pg --tablespace-map /mnt/fast=/srv/fast --tablespace-map 16385=/srv/slow
  pgctl restore --scratch /srv --table shop.public.orders --to-time '2026-11-21 14:02:59+01' \\
    --connection 'host=10.0.0.1 dbname=shop'
  pgctl restore --in-place --dry-run --to-time '2026-11-21 14:02:59+01'
  pgctl restore --in-place --to-time '2026-11-21 14:02:59+01'
  pgctl restore --step --to-time '2026-11-21 14:03:10+01'
  pgctl restore --commit"
)]
pub struct Args {
    /// Destination directory; created if missing, and must be empty unless --delta is used
    #[arg(long, value_name = "DIR", required_unless_present_any = ["dry_run", "way", "what"])]
    into: Option<PathBuf>,
    /// Extract tables or a database from a temporary restore under this directory. Requires --table or --database, and
    /// --connection or --file
    #[arg(long, value_name = "DIR", requires_all = ["what", "out"])]
    scratch: Option<PathBuf>,
    /// Table to extract, as DATABASE.SCHEMA.TABLE, or SCHEMA.TABLE with --database; accepts pg_dump patterns
    /// (repeatable)
    #[arg(long, value_name = "TABLE", requires = "scratch")]
    table: Vec<String>,
    /// Database to extract, or the database that contains the --table tables
    #[arg(long, short = 'd', value_name = "NAME", requires = "scratch")]
    database: Option<String>,
    /// Connection string of the database to load with pg_restore. It must name the database, unless that has the
    /// source's name
    #[arg(long, alias = "dbname", value_name = "CONNECTION", requires = "scratch")]
    connection: Option<String>,
    /// Output file for pg_restore, which must not exist
    #[arg(long, alias = "dump", value_name = "FILE", requires = "scratch")]
    file: Option<PathBuf>,
    /// Replace the database, completely or not at all. With --table, drop those tables first
    #[arg(long, requires = "connection")]
    clean: bool,
    /// Directory containing the PostgreSQL binaries
    #[arg(long, value_name = "DIR", requires = "scratch")]
    bin_dir: Option<PathBuf>,
    /// Preload no libraries in the restored server, so that none of their background workers run
    #[arg(long)]
    without_libraries: bool,
    /// Stop the cluster and restore it on one node
    #[arg(long, requires = "target")]
    in_place: bool,
    /// Move an in-place restore to another recovery target
    #[arg(long, requires = "target", conflicts_with = "dry_run")]
    step: bool,
    /// Finish an in-place restore: promote the restored node and discard all changes after the target
    #[arg(long, conflicts_with = "target")]
    commit: bool,
    /// Abort an in-place restore and return to the original data
    #[arg(long, conflicts_with = "target")]
    abort: bool,
    /// Show the progress of an in-place restore
    #[arg(long, conflicts_with_all = ["target", "dry_run"])]
    status: bool,
    /// Node that performs the in-place restore [default: the primary]
    #[arg(long, value_name = "NODE", requires = "in_place")]
    node: Option<String>,
    #[command(flatten)]
    consent: Consent,
    /// Relocate the tablespace with path or OID OLD to NEW, which must be empty or absent (repeatable). Write = in a
    /// path as \=. Unmapped tablespaces keep their original location
    #[arg(long, value_name = "OLD=NEW", conflicts_with_all = ["scratch", "in_place", "step", "commit", "abort", "status"])]
    tablespace_map: Vec<TablespaceRemap>,
    /// Restore over an older data directory of the same cluster: fetch only the blocks that differ, and remove
    /// everything else. Includes the tablespaces that the directory links to
    #[arg(long, requires = "into")]
    delta: bool,
    #[command(flatten)]
    state: TargetOptions,
    /// Action at the recovery target [default: promote]
    #[arg(long, value_enum, value_name = "ACTION")]
    action: Option<Action>,
    /// User that owns the files and runs the server when root restores [default: postgres.os_user, or postgres]
    #[arg(long, value_name = "USER", conflicts_with_all = ["in_place", "step", "commit", "abort", "status"])]
    os_user: Option<String>,
    /// Port of the restored server [default: 5432 if it is free, or else the first free port from 5499]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    /// Unix socket directory of the restored server [default: /tmp]
    #[arg(long, value_name = "DIR")]
    socket_dir: Option<PathBuf>,
    #[command(flatten)]
    which: RepositoryArgs,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
enum Action {
    /// Pause replay and allow reads until pg_wal_replay_resume() is called. Open transactions keep their locks, so a
    /// table that is about to be dropped cannot be read
    Pause,
    /// End recovery and accept writes
    #[default]
    Promote,
    /// Shut down the server
    Shutdown,
}

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    match Request::new(args.clone())? {
        Request::Directory(request) => Box::pin(directory::run(globals, &request)).await,
        Request::Extract(request) => Box::pin(table::run(globals, &request)).await,
        Request::InPlace(request) => in_place::run(globals, &request).await,
    }
}
