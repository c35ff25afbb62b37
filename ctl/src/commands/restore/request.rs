//! Turns the options of `pgctl restore` into the request of one mode. Each mode names every option, and either uses it,
//! warns about it or refuses it, so a new option does not compile until each mode has decided.

use super::{Action, Args};
use crate::failure::Failure;
use crate::inapplicable::Inapplicable;
use crate::preflight::Consent;
use crate::repositories::RepositoryArgs;
use pg_formats::Lsn;
use repository::{RecoveryTarget, TablespaceRemap, parse_time_exactly};
use std::path::PathBuf;

/// The options that select the restored state.
#[derive(Debug, Clone, Default, clap::Args)]
#[group(skip)]
pub(super) struct TargetOptions {
    /// Recovery target time, with a time zone, such as '2026-11-21 14:02:59+01'
    #[arg(long, value_name = "TIME")]
    pub to_time: Option<String>,
    /// Recovery target LSN, such as 16/B374D848
    #[arg(long, value_name = "LSN")]
    pub to_lsn: Option<Lsn>,
    /// Recovery target transaction ID
    #[arg(long, value_name = "XID")]
    pub to_xid: Option<u64>,
    /// Recovery target name, created with pg_create_restore_point
    #[arg(long, value_name = "NAME")]
    pub to_name: Option<String>,
    /// Stop recovery at the end of the backup
    #[arg(long)]
    pub to_immediate: bool,
    /// Stop just before the target instead of just after it
    #[arg(long, requires = "target")]
    pub exclusive: bool,
    /// Backup to restore, which must have ended before the target [default: the newest such backup]
    #[arg(long, value_name = "BACKUP")]
    pub backup: Option<String>,
    /// Recovery target timeline [default: the one that contains the target]
    #[arg(long, value_name = "NUMBER")]
    pub timeline: Option<u32>,
}

/// The state to restore.
#[derive(Debug, Clone)]
pub(super) struct Target {
    pub point: RecoveryTarget,
    pub exclusive: bool,
    pub backup: Option<String>,
    pub timeline: Option<u32>,
}

impl TargetOptions {
    pub(super) fn into_target(self) -> Result<Target, Failure> {
        let TargetOptions {
            to_time,
            to_lsn,
            to_xid,
            to_name,
            to_immediate,
            exclusive,
            backup,
            timeline,
        } = self;
        let point = match (to_time, to_lsn, to_xid, to_name) {
            (Some(text), ..) => RecoveryTarget::Time(parse_target_time(&text)?),
            (_, Some(lsn), ..) => RecoveryTarget::Lsn(lsn),
            (_, _, Some(xid), _) => RecoveryTarget::Xid(xid),
            (_, _, _, Some(name)) => RecoveryTarget::Name(name),
            _ if to_immediate => RecoveryTarget::Immediate,
            _ => RecoveryTarget::Latest,
        };
        let is_between_commits = matches!(point, RecoveryTarget::Name(_) | RecoveryTarget::Immediate);
        Inapplicable("with --to-name or --to-immediate").warn("--exclusive", exclusive && is_between_commits);
        Inapplicable("without a recovery target")
            .warn("--exclusive", exclusive && point == RecoveryTarget::Latest);
        Ok(Target {
            point,
            exclusive,
            backup,
            timeline,
        })
    }
}

/// Parses `--to-time` into microseconds since the Unix epoch.
pub(super) fn parse_target_time(text: &str) -> Result<i64, Failure> {
    parse_time_exactly(text).ok_or_else(|| {
        Failure::usage(format!(
            "invalid value {text:?} for --to-time: specify a date, time and time zone, such as \
             '2026-11-21 14:02:59.5+01' or '2026-11-21 14:02 Europe/Paris'"
        ))
    })
}

/// `--into`, or `--dry-run` without a mode.
pub(super) struct DirectoryRequest {
    pub into: Option<PathBuf>,
    pub delta: bool,
    pub tablespace_map: Vec<TablespaceRemap>,
    pub server: ServerOptions,
    pub os_user: Option<String>,
    pub target: Target,
    pub which: RepositoryArgs,
    pub consent: Consent,
}

/// How the server in a restored directory runs.
#[derive(Clone)]
pub(super) struct ServerOptions {
    pub port: Option<u16>,
    pub socket_dir: PathBuf,
    pub action: Action,
    pub without_libraries: bool,
}

/// `--scratch`.
pub(super) struct ExtractRequest {
    pub scratch: PathBuf,
    pub database: Option<String>,
    pub tables: Vec<String>,
    pub output: ExtractOutput,
    pub bin_dir: Option<PathBuf>,
    pub os_user: Option<String>,
    pub target: Target,
    pub which: RepositoryArgs,
    pub consent: Consent,
}

pub(super) enum ExtractOutput {
    Database { connection: String, clean: bool },
    File(PathBuf),
}

/// `--in-place`, and the options that continue such a restore.
pub(super) struct InPlaceRequest {
    pub action: InPlaceAction,
    pub target: Target,
    /// The agents use their own repositories, so these options can only be compared with the cluster.
    pub which: RepositoryArgs,
    pub consent: Consent,
}

#[derive(PartialEq, Eq)]
pub(super) enum InPlaceAction {
    Begin { node: Option<String> },
    Step,
    Commit,
    Abort,
    Status,
}

pub(super) enum Request {
    Directory(DirectoryRequest),
    Extract(ExtractRequest),
    InPlace(InPlaceRequest),
}

impl Request {
    pub(super) fn new(args: Args) -> Result<Request, Failure> {
        if args.in_place || args.step || args.commit || args.abort || args.status {
            return in_place(args).map(Request::InPlace);
        }
        match args.scratch.clone() {
            Some(scratch) => extract(args, scratch).map(Request::Extract),
            None => directory(args).map(Request::Directory),
        }
    }
}

fn directory(args: Args) -> Result<DirectoryRequest, Failure> {
    let Args {
        into,
        scratch: _,
        in_place: _,
        step: _,
        commit: _,
        abort: _,
        status: _,
        table,
        database,
        connection,
        file,
        clean,
        bin_dir,
        without_libraries,
        node,
        consent,
        tablespace_map,
        delta,
        state,
        action,
        os_user,
        port,
        socket_dir,
        which,
    } = args;
    let without_scratch = Inapplicable("without --scratch");
    without_scratch.refuse("--table", !table.is_empty())?;
    without_scratch.refuse("--database", database.is_some())?;
    without_scratch.refuse("--connection", connection.is_some())?;
    without_scratch.refuse("--file", file.is_some())?;
    without_scratch.refuse("--clean", clean)?;
    without_scratch.warn("--bin-dir", bin_dir.is_some());
    Inapplicable("without --in-place").refuse("--node", node.is_some())?;
    let (target, action) = (state.into_target()?, action.unwrap_or_default());
    // PostgreSQL would be promoted at the end of the archive, and accept writes.
    Inapplicable("without a recovery target").refuse(
        "--action",
        action != Action::Promote && target.point == RecoveryTarget::Latest,
    )?;
    Ok(DirectoryRequest {
        into,
        delta,
        tablespace_map,
        server: ServerOptions {
            port,
            socket_dir: socket_dir.unwrap_or_else(|| "/tmp".into()),
            action,
            without_libraries,
        },
        os_user,
        target,
        which,
        consent,
    })
}

fn extract(args: Args, scratch: PathBuf) -> Result<ExtractRequest, Failure> {
    let Args {
        into: _,
        scratch: _,
        in_place: _,
        step: _,
        commit: _,
        abort: _,
        status: _,
        table,
        database,
        connection,
        file,
        clean,
        bin_dir,
        without_libraries,
        node,
        consent,
        tablespace_map,
        delta,
        state,
        action,
        os_user,
        port,
        socket_dir,
        which,
    } = args;
    let with_scratch = Inapplicable("with --scratch");
    with_scratch.refuse("--node", node.is_some())?;
    with_scratch.refuse("--tablespace-map", !tablespace_map.is_empty())?;
    with_scratch.warn("--delta", delta);
    with_scratch.warn("--without-libraries", without_libraries);
    with_scratch.warn("--action", action.is_some());
    with_scratch.warn("--port", port.is_some());
    with_scratch.warn("--socket-dir", socket_dir.is_some());
    let output = match (connection, file) {
        (Some(connection), _) => ExtractOutput::Database { connection, clean },
        (None, Some(path)) => {
            Inapplicable("with --file").refuse("--clean", clean)?;
            ExtractOutput::File(path)
        }
        (None, None) => return Err(Failure::usage("either --connection or --file is required")),
    };
    Ok(ExtractRequest {
        scratch,
        database,
        tables: table,
        output,
        bin_dir,
        os_user,
        target: state.into_target()?,
        which,
        consent,
    })
}

fn in_place(args: Args) -> Result<InPlaceRequest, Failure> {
    let Args {
        into: _,
        scratch: _,
        in_place,
        step,
        commit,
        abort,
        status: _,
        table,
        database,
        connection,
        file,
        clean,
        bin_dir,
        without_libraries,
        node,
        consent,
        tablespace_map,
        delta,
        state,
        action,
        os_user,
        port,
        socket_dir,
        which,
    } = args;
    let here = Inapplicable("in an in-place restore");
    here.refuse("--table", !table.is_empty())?;
    here.refuse("--database", database.is_some())?;
    here.refuse("--connection", connection.is_some())?;
    here.refuse("--file", file.is_some())?;
    here.refuse("--tablespace-map", !tablespace_map.is_empty())?;
    here.refuse("--os-user", os_user.is_some())?;
    here.refuse("--without-libraries", without_libraries)?;
    here.warn("--clean", clean);
    here.warn("--delta", delta);
    here.warn("--bin-dir", bin_dir.is_some());
    here.warn("--action", action.is_some());
    here.warn("--port", port.is_some());
    here.warn("--socket-dir", socket_dir.is_some());
    Inapplicable("once the restore has begun").warn("--node", node.is_some() && !in_place);
    let action = match () {
        () if in_place => InPlaceAction::Begin { node },
        () if step => InPlaceAction::Step,
        () if commit => InPlaceAction::Commit,
        () if abort => InPlaceAction::Abort,
        () => InPlaceAction::Status,
    };
    let target = state.into_target()?;
    if matches!(action, InPlaceAction::Abort | InPlaceAction::Status) {
        let here = Inapplicable("with --abort or --status");
        here.warn("--backup", target.backup.is_some());
        here.warn("--timeline", target.timeline.is_some());
    }
    Ok(InPlaceRequest {
        action,
        target,
        which,
        consent,
    })
}
