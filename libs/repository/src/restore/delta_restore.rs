//! Keeps a server from starting on a data directory while a restore writes to it. A *delta* restore overwrites an
//! existing data directory, and any other restore begins with an empty one.
//!
//! | Step | Directory | Effect |
//! |---|---|---|
//! | `begin` | Empty | Creates and locks the marker file |
//! | `check` | Not empty | Checks that the directory may be overwritten |
//! | `prepare` | Not empty | Calls `begin`, and removes the control file |
//! | `finish` | Restored | Flushes the files, installs the new control file, and removes the marker |
//!
//! A `TablespaceMapping` assigns the location `to` to the tablespace `oid`. The `os_account` functions access files
//! with the permissions of the database's operating system account.

mod overwrite_check;

pub(crate) use overwrite_check::check;

use crate::error::{DestinationError, FileError};
use crate::restore::tablespaces::{self, TablespaceMapping};
use nix::fcntl::{Flock, FlockArg};
use pg_formats::SystemId;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

pub(crate) const CONTROL_FILE: &str = "global/pg_control";
/// The temporary name of the new control file until everything else is restored.
pub(crate) const NEXT_CONTROL_FILE: &str = "global/pg_control.pgctl";
/// Marks an unfinished restore, and holds the system identifier while there is no control file.
pub(crate) const RESTORE_MARKER: &str = "pgctl.restoring";

/// Locks a directory that has passed [`check`], and removes its control file, so that no server can start on it until
/// the restore is complete.
pub(crate) fn prepare(
    data_dir: &Path,
    system_id: SystemId,
    mappings: &[TablespaceMapping],
) -> Result<Flock<File>, DestinationError> {
    let lock = begin(data_dir, system_id)?;
    remove_control_file(data_dir)?;
    remove_outdated_links(data_dir, mappings)?;
    Ok(lock)
}

fn remove_control_file(data_dir: &Path) -> Result<(), FileError> {
    let control = data_dir.join(CONTROL_FILE);
    match os_account::remove_file(&control) {
        // Otherwise a power loss could leave the old control file with new pages.
        Ok(()) => flush_directory(control.parent().unwrap_or(data_dir)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(FileError::at(&control)(error)),
    }
}

/// Removes the tablespace links that do not already point to their mapped location. Leaves their targets alone, because
/// those may belong to another server.
fn remove_outdated_links(data_dir: &Path, mappings: &[TablespaceMapping]) -> Result<(), FileError> {
    for link in tablespace_links(data_dir) {
        let is_current = mappings
            .iter()
            .any(|mapping| link.path == link_path(data_dir, mapping) && is_linked(data_dir, mapping));
        if !is_current {
            os_account::remove_file(&link.path).map_err(FileError::at(&link.path))?;
        }
    }
    Ok(())
}

/// Marks the directory as an unfinished restore. The returned lock excludes concurrent restores.
pub(crate) fn begin(data_dir: &Path, system_id: SystemId) -> Result<Flock<File>, DestinationError> {
    let marker_path = data_dir.join(RESTORE_MARKER);
    let failed = FileError::of("write file", &marker_path);
    let open = || {
        File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(&marker_path)
    };
    let file = os_account::scope(open).map_err(failed)?;
    let mut file = Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, errno)| match errno {
        nix::Error::EWOULDBLOCK => DestinationError::Locked,
        errno => failed(errno.into()).into(),
    })?;
    let text = format!("{system_id}\n");
    file.write_all(text.as_bytes())
        .and_then(|()| file.set_len(text.len() as u64))
        .and_then(|()| file.sync_all())
        .map_err(failed)?;
    flush_directory(data_dir)?;
    Ok(file)
}

/// Whether `directory` contains an unfinished restore. The next restore into the directory resumes it.
#[must_use]
pub fn is_interrupted(directory: &Path) -> bool {
    directory.join(RESTORE_MARKER).is_file() && !directory.join(CONTROL_FILE).exists()
}

fn flush_directory(directory: &Path) -> Result<(), FileError> {
    os_account::open(directory)
        .and_then(|directory| directory.sync_all())
        .map_err(FileError::of("flush", directory))
}

fn link_path(data_dir: &Path, mapping: &TablespaceMapping) -> PathBuf {
    data_dir
        .join(tablespaces::PG_TBLSPC)
        .join(mapping.oid.to_string())
}

/// Returns whether the tablespace's link in `data_dir` already points to the mapped location.
pub(crate) fn is_linked(data_dir: &Path, mapping: &TablespaceMapping) -> bool {
    let target = link_path(data_dir, mapping).canonicalize();
    target.is_ok_and(|target| mapping.to.canonicalize().is_ok_and(|to| to == target))
}

/// A link in `pg_tblspc`.
struct TablespaceLink {
    path: PathBuf,
    /// `None` if the target does not exist.
    target: Option<PathBuf>,
}

fn tablespace_links(data_dir: &Path) -> Vec<TablespaceLink> {
    let entries = fs::read_dir(data_dir.join(tablespaces::PG_TBLSPC))
        .into_iter()
        .flatten()
        .flatten();
    let links = entries.map(|entry| entry.path()).filter(|path| path.is_symlink());
    links
        .map(|path| TablespaceLink {
            target: path.canonicalize().ok(),
            path,
        })
        .collect()
}

/// Flushes all restored files, then renames the control file into place. After a power loss, a server therefore cannot
/// start on incomplete data.
pub(crate) fn finish(data_dir: &Path, mappings: &[TablespaceMapping]) -> Result<(), FileError> {
    // A tablespace may be on a separate file system. Flushing a file system again is cheap.
    for path in std::iter::once(data_dir).chain(mappings.iter().map(|path| path.to.as_path())) {
        os_account::open(path)
            .and_then(|dir| Ok(nix::unistd::syncfs(dir)?))
            .map_err(FileError::of("flush", path))?;
    }
    let control = data_dir.join(CONTROL_FILE);
    os_account::rename(data_dir.join(NEXT_CONTROL_FILE), &control)
        .map_err(FileError::at(NEXT_CONTROL_FILE))?;
    flush_directory(control.parent().unwrap_or(data_dir))?;
    os_account::remove_file(data_dir.join(RESTORE_MARKER)).map_err(FileError::at(RESTORE_MARKER))
}

#[cfg(test)]
mod tests {
    use super::overwrite_check::process_using;
    use super::*;

    #[test]
    fn accepts_only_unused_directory_with_same_system_id() {
        let temp_dir = tempfile::tempdir().expect("create a temporary directory");
        let data_dir = temp_dir.path().join("data");
        fs::create_dir_all(data_dir.join("global")).expect("create the data directory");
        let control = |id: u64| {
            fs::write(
                data_dir.join(CONTROL_FILE),
                [&id.to_le_bytes()[..], b"rest"].concat(),
            )
        };
        let refused = |case: &str| check(&data_dir, SystemId(7), &[]).expect_err(case);
        assert!(matches!(
            refused("no control file"),
            DestinationError::NotDataDirectory
        ));
        control(8).expect("write the control file");
        assert!(matches!(
            refused("another cluster"),
            DestinationError::OtherSystem {
                found: SystemId(8),
                ..
            }
        ));
        control(7).expect("write the control file");
        let mut process = std::process::Command::new("sleep")
            .arg("600")
            .current_dir(&data_dir)
            .spawn()
            .expect("spawn sleep");
        let begun = std::time::Instant::now();
        while process_using(&data_dir).is_none() {
            assert!(begun.elapsed().as_secs() < 20, "the process did not start");
            std::thread::sleep(std::time::Duration::from_millis(5));
        }
        assert!(matches!(refused("in use"), DestinationError::InUse { .. }));
        process.kill().expect("kill the process");
        process.wait().expect("wait for the process");
        std::os::unix::fs::symlink("/tmp", data_dir.join("pg_wal")).expect("create the symbolic link");
        assert!(matches!(refused("a link"), DestinationError::Symlink(_)));
        fs::remove_file(data_dir.join("pg_wal")).expect("remove the symbolic link");
        check(&data_dir, SystemId(7), &[])
            .and_then(|()| prepare(&data_dir, SystemId(7), &[]))
            .expect("an unused directory with the same system identifier should be accepted");
        assert!(
            !data_dir.join(CONTROL_FILE).exists(),
            "an unfinished restore must not be startable"
        );
        check(&data_dir, SystemId(7), &[])
            .and_then(|()| prepare(&data_dir, SystemId(7), &[]))
            .expect("an interrupted restore resumes");
        check(&data_dir, SystemId(8), &[])
            .expect_err("a marker with another system identifier must be rejected");
    }
}
