//! Checks the directories and files that the server writes at a start, with the permissions of its account.

use super::Settings;
use crate::Instance;
use crate::data_directory::control_file;
use crate::data_directory::data_dir::{DataDirCondition, inspect};
use crate::data_directory::tablespaces::{list_tablespaces, version_dir};
use agent_core::readiness::{Problem, Verdict};
use agent_ports::service_manager;
use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::unistd::{AccessFlags, faccessat};
use std::path::Path;

/// The subdirectories that a start needs. `pg_wal/archive_status` also shows that a separate WAL volume is mounted.
const SUBDIRECTORIES: [&str; 16] = [
    "global",
    "base",
    "pg_wal",
    "pg_wal/archive_status",
    "pg_xact",
    "pg_subtrans",
    "pg_multixact/members",
    "pg_multixact/offsets",
    "pg_commit_ts",
    "pg_logical/mappings",
    "pg_logical/snapshots",
    "pg_notify",
    "pg_replslot",
    "pg_snapshots",
    "pg_tblspc",
    "pg_twophase",
];
const REMEDY: &str =
    "Check that the path exists, is mounted read-write, and belongs to the server's account.";

pub(super) fn check(instance: &Instance, settings: &Settings) -> Verdict {
    let data_dir = instance.data_dir();
    match inspect(data_dir, instance.account(), instance.binaries()) {
        DataDirCondition::Usable => {}
        // A new node on a slow disk is observed as unresponsive rather than as empty.
        DataDirCondition::Absent if instance.process().pid().is_none() => {
            return Err(Problem::unknown("the data directory is not complete yet"));
        }
        DataDirCondition::Absent => {
            let cause = format!("data directory \"{}\" is missing or empty", data_dir.display());
            return Err(Problem::failed(cause, REMEDY));
        }
        DataDirCondition::HalfRewound(why) | DataDirCondition::Unusable(why) => {
            return Err(Problem::failed(
                why,
                "Fix the reported problem before the server restarts.",
            ));
        }
    }
    let checks = || {
        writable_dir(data_dir)?;
        SUBDIRECTORIES
            .iter()
            .try_for_each(|name| writable_dir(&data_dir.join(name)))?;
        writable_file(&control_file::path_in(data_dir))?;
        check_tablespaces(data_dir, instance.major())?;
        // At a start, the agent creates a missing socket directory, and takes over one that systemd provides.
        let socket_dir = &instance.config().socket_dir;
        if socket_dir.exists() && !service_manager::runtime_dirs().contains(socket_dir) {
            writable_dir(socket_dir)?;
        }
        check_logs(data_dir, settings)
    };
    os_account::scope(|| Ok(checks())).map_err(|error| Problem::unknown(error.to_string()))?
}

fn check_tablespaces(data_dir: &Path, major: u32) -> Verdict {
    let failed = |error: crate::PgError| Problem::failed(error.to_string(), REMEDY);
    for tablespace in list_tablespaces(data_dir).map_err(failed)? {
        let Some(dir) = version_dir(&tablespace.link, major).map_err(failed)? else {
            let location = tablespace.location.display();
            return Err(Problem::failed(
                format!("tablespace directory \"{location}\" is missing or empty"),
                REMEDY,
            ));
        };
        writable_dir(&dir)?;
    }
    Ok(())
}

fn check_logs(data_dir: &Path, settings: &Settings) -> Verdict {
    if !settings.is_on("logging_collector") {
        return Ok(());
    }
    let dir = data_dir.join(settings.get("log_directory").unwrap_or("log"));
    // The server creates a missing log directory, but not its parent.
    writable_dir(dir.parent().filter(|_| !dir.exists()).unwrap_or(&dir))?;
    // Each line has a log format and a path. A start opens these files again.
    let current = os_account::read_to_string(data_dir.join("current_logfiles")).unwrap_or_default();
    let files = current
        .lines()
        .filter_map(|line| Some(data_dir.join(line.split_once(' ')?.1)));
    files
        .filter(|file| file.exists())
        .try_for_each(|file| writable_file(&file))
}

fn writable_dir(path: &Path) -> Verdict {
    require_access("directory", path, AccessFlags::W_OK | AccessFlags::X_OK)
}

fn writable_file(path: &Path) -> Verdict {
    require_access("file", path, AccessFlags::W_OK)
}

fn require_access(kind: &str, path: &Path, access: AccessFlags) -> Verdict {
    faccessat(AT_FDCWD, path, access, AtFlags::AT_EACCESS).map_err(|error| {
        let (path, error) = (path.display(), error.desc());
        Problem::failed(
            format!("the server's account cannot write to {kind} \"{path}\": {error}"),
            REMEDY,
        )
    })
}
