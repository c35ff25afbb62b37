//! `pgctl restore`: restores a backup into a data directory without an agent, or restores the running cluster in place.
//!
//! This file implements `--into` and `--dry-run`: it plans the restore (backup, timeline and WAL), restores the files
//! and configures recovery. The user then starts the server. `in_place` handles the running cluster, and `table`
//! handles `--scratch`.
//!
//! A repository can hold the archives of several clusters. `incarnation_key` selects the one to restore from, which
//! belongs to one cluster name and system identifier.

mod account;
mod cluster_settings;
mod current_wal;
mod in_place;
mod incarnation;
mod launch;
mod planning;
pub(super) mod recovered_copy;
mod recovery_config;
mod table;
mod tablespaces;
mod temp_server;

use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Format, bytes};
use crate::progress::Progress;
use crate::repositories::{OpenedRepository, RepositoryArgs, repository_failure};
use crate::wall_time::utc;
use account::Account;
use clap::{ArgGroup, ValueEnum};
use launch::shell_word;
use pg_formats::Lsn;
use planning::plan_restore;
use repository::{
    BackupMetadata, Destination, Inventory, RecoverySetup, RecoveryTarget, RestoreEstimate, RestorePlan,
    Tablespace, TablespaceMapping, TablespaceRemap, parse_time_exactly,
};
use serde::Serialize;
use std::path::{Path, PathBuf};
use std::time::Instant;

/// Restore a backup into a directory or in place, with point-in-time recovery (PITR)
///
/// If the target is too recent for the archive, the cluster's primary first archives its current WAL, even with
/// --dry-run.
///
/// --into reads the repository directly and needs no agent. Run it as the user that will run the server, or with
/// sudo, which makes that user the owner of the files. Nothing is overwritten without --delta. If the restore is
/// interrupted, repeat the command to continue it. The restored server neither archives WAL nor streams from a primary.
/// At the target it is promoted to a new timeline, unless --action specifies otherwise.
///
/// --in-place stops the cluster, sets one node's data directory aside, and recovers that node to the target for
/// read-only inspection. Then use --step to try another target, --commit to promote the node, or --abort to return to
/// the original data. These operations survive agent failures. --status shows their progress.
#[derive(Debug, Clone, Default, clap::Args)]
#[command(
    group = ArgGroup::new("target").args(["to_time", "to_lsn", "to_xid", "to_name", "to_immediate"]),
    group = ArgGroup::new("way").args(["into", "scratch", "in_place", "step", "commit", "abort", "status"]),
    group = ArgGroup::new("what").args(["table", "database"]).multiple(true)
        .conflicts_with_all(["into", "in_place", "step", "commit", "abort", "status"]),
    group = ArgGroup::new("out").args(["dbname", "dump"]),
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
    #[arg(long, value_name = "DIR", required_unless_present_any = ["preview", "way", "what"])]
    into: Option<PathBuf>,
    /// Extract tables or a database from a temporary restore under this directory. Requires --table or --database, and
    /// --connection or --file
    #[arg(long, value_name = "DIR", requires_all = ["what", "out"], conflicts_with = "preview")]
    scratch: Option<PathBuf>,
    /// Table to extract, as DATABASE.SCHEMA.TABLE, or SCHEMA.TABLE with --database; accepts pg_dump patterns
    /// (repeatable)
    #[arg(long, value_name = "TABLE", requires = "scratch")]
    table: Vec<String>,
    /// Database to extract, or the database that contains the --table tables
    #[arg(long, short = 'd', value_name = "NAME", requires = "scratch")]
    database: Option<String>,
    /// Connection string of the database to load with pg_restore
    #[arg(
        long = "connection",
        alias = "dbname",
        value_name = "CONNECTION",
        requires = "scratch"
    )]
    dbname: Option<String>,
    /// Output file for pg_restore, which must not exist
    #[arg(long = "file", alias = "dump", value_name = "FILE", requires = "scratch")]
    dump: Option<PathBuf>,
    /// Replace the database, completely or not at all. With --table, drop those tables first
    #[arg(long, requires = "dbname")]
    clean: bool,
    /// Directory containing the PostgreSQL binaries
    #[arg(long, value_name = "DIR", requires = "scratch")]
    bin_dir: Option<PathBuf>,
    /// Disable preloaded libraries and logical replication, so that their background workers do not run
    #[arg(long)]
    without_libraries: bool,
    /// Stop the cluster and restore it on one node
    #[arg(long, requires = "target")]
    in_place: bool,
    /// Move an in-place restore to another recovery target
    #[arg(long, requires = "target", conflicts_with = "preview")]
    step: bool,
    /// Finish an in-place restore: promote the restored node and discard all changes after the target
    #[arg(long, conflicts_with_all = ["target", "preview"])]
    commit: bool,
    /// Abort an in-place restore and return to the original data
    #[arg(long, conflicts_with_all = ["target", "preview"])]
    abort: bool,
    /// Show the progress of an in-place restore
    #[arg(long, conflicts_with_all = ["target", "preview"])]
    status: bool,
    /// Node that performs the in-place restore [default: the primary]
    #[arg(long, value_name = "NODE", requires = "in_place")]
    node: Option<String>,
    /// Do not prompt for confirmation
    #[arg(long, short = 'y')]
    yes: bool,
    /// Relocate the tablespace with path or OID OLD to NEW, which must be empty or absent (repeatable). Write = in a
    /// path as \=. Unmapped tablespaces keep their original location
    #[arg(long, value_name = "OLD=NEW", conflicts_with_all = ["scratch", "in_place", "step", "commit", "abort", "status"])]
    tablespace_map: Vec<TablespaceRemap>,
    /// Restore over an older data directory of the same cluster: fetch only the blocks that differ, and remove
    /// everything else. Includes the tablespaces that the directory links to
    #[arg(long, requires = "into")]
    delta: bool,
    /// Show the restore plan without changing any data
    #[arg(long = "dry-run", aliases = ["preview", "plan"])]
    preview: bool,
    /// Recovery target time, with a time zone, such as '2026-11-21 14:02:59+01'
    #[arg(long, value_name = "TIME")]
    to_time: Option<String>,
    /// Recovery target LSN, such as 16/B374D848
    #[arg(long, value_name = "LSN")]
    to_lsn: Option<Lsn>,
    /// Recovery target transaction ID
    #[arg(long, value_name = "XID")]
    to_xid: Option<u64>,
    /// Recovery target name, created with pg_create_restore_point
    #[arg(long, value_name = "NAME")]
    to_name: Option<String>,
    /// Stop recovery at the end of the backup
    #[arg(long)]
    to_immediate: bool,
    /// Stop just before the target instead of just after it
    #[arg(long, requires = "target")]
    exclusive: bool,
    /// Action at the recovery target
    #[arg(long, value_enum, default_value = "promote", value_name = "ACTION")]
    action: Action,
    /// Backup to restore [default: the newest before the target]
    #[arg(long, value_name = "BACKUP")]
    backup: Option<String>,
    /// Recovery target timeline [default: the one that contains the target]
    #[arg(long, value_name = "NUMBER")]
    timeline: Option<u32>,
    /// User that owns the files and runs the server when root restores [default: postgres.os_user, or postgres]
    #[arg(long, value_name = "USER", conflicts_with_all = ["in_place", "step", "commit", "abort", "status"])]
    os_user: Option<String>,
    /// Port of the restored server [default: 5432 if it is free, or else the first free port from 5499]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    /// Unix socket directory of the restored server
    #[arg(long, value_name = "DIR", default_value = "/tmp")]
    socket_dir: PathBuf,
    /// Not an option: `pgctl init` has shown the plan, and its agent will provide the certificate.
    #[arg(skip)]
    is_for_agent: bool,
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

#[derive(Serialize)]
struct RestoreOutput {
    #[serde(flatten)]
    plan: RestorePlan,
    into: PathBuf,
    files: u64,
    bytes: u64,
    /// The part of `bytes` that was already present and was reused.
    kept: u64,
    /// The command that starts the server.
    start: String,
    /// The command that opens a superuser session.
    connect: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tablespaces: Vec<TablespaceMapping>,
}

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    if args.in_place || args.step || args.commit || args.abort || args.status {
        return in_place::run(globals, args).await;
    }
    if let Some(scratch_dir) = &args.scratch {
        return table::run(globals, args, scratch_dir).await;
    }
    let format = globals.output;
    // `which` holds the options that select the repository and the cluster. `mappings` says where each tablespace goes.
    let opened = incarnation::open(args).await?;
    let planned = plan_restore(args, &opened, Some(globals)).await?;
    let mappings = tablespaces::map_locations(args, &planned)?;
    let into = match (&args.into, args.preview) {
        (Some(into), false) => into,
        (into, _) => return preview(format, planned, into.as_deref(), mappings),
    };
    tablespaces::check(args, into, &planned, &mappings)?;
    let args = &launch::with_free_port(args);
    // `postgres` is the local `[postgres]` configuration. `account` is the operating system user that will own the
    // files when root runs the restore.
    let postgres = args.which.postgres()?;
    let account = Account::resolve(args.os_user.as_deref(), postgres.os_user.as_deref())?;
    let restored = restore(args, into, &opened, &planned, &mappings, account.as_ref()).await?;
    // Tell the user how to start the server and connect to it.
    let sudo = account
        .map(|account| format!("sudo -u {} ", account.name()))
        .unwrap_or_default();
    // Debian does not put `pg_ctl` on the PATH, so look up the directory for the backup's major version. That is
    // `server_version_num` divided by 10,000: 170004 is version 17.
    let bin_dir = postgres
        .bin_dir(planned.entry.server_version / 10_000)
        .unwrap_or_default();
    let start = format!(
        "{sudo}{} -D {} start",
        shell_word(&bin_dir.join("pg_ctl")),
        shell_word(&restored.into)
    );
    let connect = format!(
        "{sudo}psql -h {} -p {} -U {} postgres",
        shell_word(&args.socket_dir),
        launch::port(args),
        shell_word(Path::new(postgres.superuser()))
    );
    if format == Format::Table {
        eprintln!("after starting the server, connect with: {connect}");
        cluster_settings::print_unrestored(&opened).await;
    }
    match format {
        Format::Json => output::json(&RestoreOutput {
            files: restored.unpacked.files,
            bytes: restored.unpacked.bytes,
            kept: restored.unpacked.kept_bytes,
            into: restored.into,
            plan: planned.plan,
            start,
            connect,
            tablespaces: mappings,
        }),
        Format::Table => output::line(format!(
            "restored {} files, {}; start the recovery with: {start}",
            restored.unpacked.files,
            bytes(restored.unpacked.bytes)
        )),
    }
}

/// A restore plan, with the backup and the archived WAL that it uses.
struct PreparedPlan {
    plan: RestorePlan,
    /// The backup to restore.
    entry: BackupMetadata,
    /// The listing of the archived WAL from which the plan was made.
    wal_inventory: Inventory,
    /// The minimum sizes in bytes: `.0` is that of the data directory, and `.1` has that of each tablespace.
    sizes: (u64, Vec<Tablespace>),
    /// The estimated cost of the restore.
    forecast: RestoreEstimate,
}

struct Restored {
    into: PathBuf,
    unpacked: repository::RestoreStats,
}

/// Restores the files and configures recovery.
async fn restore(
    args: &Args,
    into: &Path,
    opened: &OpenedRepository,
    planned: &PreparedPlan,
    mappings: &[TablespaceMapping],
    account: Option<&Account>,
) -> Result<Restored, Failure> {
    let PreparedPlan {
        plan,
        entry,
        wal_inventory,
        ..
    } = planned;
    if let Some(account) = account {
        // The flag marks a path as untrusted. That of a tablespace that is not remapped comes from the backup.
        for mapping in mappings {
            account.provide_dir(&mapping.to, mapping.to == mapping.from)?;
        }
        account.provide_dir(into, false)?;
        // Take over the existing files for a delta restore. Older pgctl releases may have left them owned by root.
        if args.delta
            && ["global/pg_control", "pgctl.restoring"]
                .iter()
                .any(|name| into.join(name).exists())
        {
            os_account::managed::transfer_tree(into).map_err(|error| {
                Failure::local(format!(
                    "could not change the owner of directory \"{}\": {error}",
                    into.display()
                ))
            })?;
        }
    }
    // Show the plan, and then restore the files with a progress line.
    let into = create_destination(into)?;
    let lines = describe(planned)
        .into_iter()
        .filter(|_| !args.is_for_agent)
        .chain(tablespaces::describe(mappings));
    lines.for_each(|line| eprintln!("{line}"));
    let total_bytes = mappings
        .iter()
        .fold(planned.sizes.0, |sum, mapping| sum + mapping.bytes);
    let (mut display, started, mut restored_bytes) = (Progress::new("restoring"), Instant::now(), 0);
    let progress = move |added_bytes| {
        restored_bytes += added_bytes;
        display.update(restored_bytes, Some(total_bytes), started.elapsed());
    };
    let setup = RecoverySetup {
        data: &into,
        config: &opened.config,
        repository: &opened.repository,
        incarnation: &opened.incarnation_key,
        inventory: wal_inventory,
        plan,
        backup: entry,
        is_temporary: args.scratch.is_some(),
    };
    let configure_recovery = |data: &Path| {
        recovery_config::configure(&RecoverySetup { data, ..setup }, args, account)
            .map_err(|error| std::io::Error::other(format!("could not configure recovery: {error}")))
    };
    let destination = Destination {
        data_dir: &into,
        mappings,
        delta: is_over_existing(args, &into),
        seed: None,
    };
    let unpacked = repository::restore(
        &opened.repository,
        entry,
        destination,
        progress,
        configure_recovery,
    )
    .await
    .map_err(repository_failure)?;
    if let Some(account) = account {
        recovery_config::hand_over(&setup, account).await?;
    }
    Ok(Restored { into, unpacked })
}

/// Returns whether `into` already contains files to compare with the backup: with `--delta`, or after an interrupted
/// restore.
fn is_over_existing(args: &Args, into: &Path) -> bool {
    args.delta || repository::is_interrupted(into) || RecoverySetup::is_interrupted(into)
}

/// Parses `--to-time` into microseconds since the Unix epoch.
fn parse_target_time(text: &str) -> Result<i64, Failure> {
    parse_time_exactly(text).ok_or_else(|| {
        Failure::usage(format!(
            "invalid value {text:?} for --to-time: specify a date, time and time zone, such as \
             '2026-11-21 14:02:59.5+01' or '2026-11-21 14:02 Europe/Paris'"
        ))
    })
}

/// Returns the recovery target that the options select.
fn target(args: &Args) -> Result<RecoveryTarget, Failure> {
    if let Some(text) = &args.to_time {
        return Ok(RecoveryTarget::Time(parse_target_time(text)?));
    }
    Ok(match (args.to_lsn, args.to_xid, &args.to_name) {
        (Some(lsn), ..) => RecoveryTarget::Lsn(lsn),
        (_, Some(xid), _) => RecoveryTarget::Xid(xid),
        (_, _, Some(name)) => RecoveryTarget::Name(name.clone()),
        _ if args.to_immediate => RecoveryTarget::Immediate,
        _ => RecoveryTarget::Latest,
    })
}

/// Prints the plan, its estimated cost and the disk space that it needs.
fn preview(
    format: Format,
    planned: PreparedPlan,
    into: Option<&Path>,
    mappings: Vec<TablespaceMapping>,
) -> Result<(), Failure> {
    let disk_space = tablespaces::disk_space(into, &planned, &mappings)?;
    if format == Format::Json {
        return output::json(&tablespaces::Preview {
            plan: planned.plan,
            forecast: planned.forecast,
            tablespaces: mappings,
            rooms: disk_space,
        });
    }
    let lines = describe(&planned).into_iter();
    let lines = lines.chain(planned.forecast.lines());
    let lines = lines.chain(tablespaces::describe(&mappings));
    let mut lines = lines.chain(tablespaces::describe_disk_space(&disk_space));
    lines.try_for_each(output::line)
}

/// Formats the plan for the user. `holes` are gaps in the WAL archive, and `reach` is the last segment before any gap.
fn describe(planned: &PreparedPlan) -> Vec<String> {
    let PreparedPlan {
        plan,
        entry,
        wal_inventory,
        ..
    } = planned;
    let time = |ms: i64| utc(u64::try_from(ms).unwrap_or(0));
    let mut lines = vec![
        format!(
            "backup    {} of {}, ended {}, {}",
            entry.id,
            entry.node,
            time(entry.ended_ms),
            bytes(entry.bytes)
        ),
        format!("timeline  {}", plan.describe_timeline(wal_inventory)),
        format!("WAL       {} segments, up to {}", plan.segments, plan.reach),
    ];
    if let Some(ms) = plan.reach_ms {
        lines.push(format!("          archived until {}", time(ms)));
    }
    lines.extend(plan.timeline_note.iter().map(|note| format!("WARNING   {note}")));
    lines.extend(plan.holes.iter().map(|gap| {
        format!(
            "MISSING   {} to {} ({} segments): recovery cannot cross this gap",
            gap.first, gap.last, gap.segments
        )
    }));
    lines
}

/// Creates the directory if necessary and returns its canonical path, which the server's settings refer to.
fn create_destination(into: &Path) -> Result<PathBuf, Failure> {
    let failed = |error: std::io::Error| {
        Failure::local(format!(
            "could not create directory \"{}\": {error}",
            into.display()
        ))
    };
    std::path::absolute(into)
        .and_then(os_account::create_dir_all)
        .map_err(failed)?;
    into.canonicalize().map_err(failed)
}
