//! Delta restore: restores over an existing data directory without rewriting the data that already matches. `DeltaFile`
//! compares files by content, because sizes, timestamps and names prove nothing.
//!
//! This module also guards the destination of every restore. `begin` locks the directory and marks it as unfinished.
//! For a nonempty directory, `check` finds whether it may be overwritten. `prepare` then calls `begin`, and removes the
//! control file. `finish` installs the new control file and removes the marker.
//!
//! A `TablespaceMapping` assigns the location `to` to the tablespace `oid`. The `os_account` functions access files
//! with the permissions of the database's operating system account.

use crate::error::{DestinationError, FileError, TablespaceError, ignore_not_found};
use crate::restore::tablespaces::{self, TablespaceMapping};
use nix::fcntl::{Flock, FlockArg};
use pg_formats::SystemId;
use std::fs::{self, File, Permissions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

pub(crate) const CONTROL_FILE: &str = "global/pg_control";
/// The temporary name of the new control file until everything else is restored.
pub(crate) const NEXT_CONTROL_FILE: &str = "global/pg_control.pgctl";
/// Marks an unfinished restore, and holds the system identifier while there is no control file.
pub(crate) const RESTORE_MARKER: &str = "pgctl.restoring";

/// An existing file that is being restored. It is overwritten only from the first difference on.
pub(crate) struct DeltaFile {
    file: File,
    /// The file has the restored content up to this offset.
    offset: u64,
    /// A difference was found, so the rest of the file is overwritten.
    differs: bool,
    kept_bytes: u64,
    /// A buffer for the old content.
    existing: Vec<u8>,
}

impl DeltaFile {
    pub(crate) fn open(path: &Path, mode: u32) -> io::Result<DeltaFile> {
        let file = os_account::scope(|| File::options().read(true).write(true).open(path))?;
        file.set_permissions(Permissions::from_mode(mode))?;
        Ok(DeltaFile {
            file,
            offset: 0,
            differs: false,
            kept_bytes: 0,
            existing: Vec::new(),
        })
    }

    /// Processes the next bytes of the restored content, and writes them unless the file has matched so far.
    pub(crate) fn feed(&mut self, piece: &[u8]) -> io::Result<()> {
        if !self.differs {
            self.existing.resize(piece.len(), 0);
            let length = read_up_to(&mut self.file, &mut self.existing)?;
            if self.existing[..length] == *piece {
                self.offset += piece.len() as u64;
                self.kept_bytes += piece.len() as u64;
                return Ok(());
            }
            self.differs = true;
            self.file.seek(SeekFrom::Start(self.offset))?;
        }
        self.file.write_all(piece)?;
        self.offset += piece.len() as u64;
        Ok(())
    }

    /// Truncates any excess old content. Returns the number of bytes that were kept.
    pub(crate) fn finish(self) -> io::Result<u64> {
        if self.file.metadata()?.len() > self.offset {
            self.file.set_len(self.offset)?;
        }
        Ok(self.kept_bytes)
    }
}

fn read_up_to(file: &mut File, buffer: &mut [u8]) -> io::Result<usize> {
    let mut length = 0;
    while length < buffer.len() {
        match file.read(&mut buffer[length..])? {
            0 => break,
            more => length += more,
        }
    }
    Ok(length)
}

/// Checks that `data_dir` is an unused data directory with the identifier `system_id`.
pub(crate) fn check(
    data_dir: &Path,
    system_id: SystemId,
    mappings: &[TablespaceMapping],
) -> Result<(), DestinationError> {
    if let Some(pid) = process_using(data_dir) {
        return Err(DestinationError::InUse { pid });
    }
    reject_links(data_dir, Some(data_dir))?;
    check_tablespaces(data_dir, mappings)?;
    match read_system_id(data_dir)? {
        Some(found) if found == system_id => Ok(()),
        Some(found) => Err(DestinationError::OtherSystem {
            found,
            expected: system_id,
        }),
        None => Err(DestinationError::NotDataDirectory),
    }
}

/// The control file starts with the system identifier. After an interrupted restore, the marker has it instead.
fn read_system_id(data_dir: &Path) -> Result<Option<SystemId>, FileError> {
    let control = data_dir.join(CONTROL_FILE);
    let content = ignore_not_found(os_account::managed::read(&control)).map_err(FileError::at(&control))?;
    if let Some(bytes) = content {
        return Ok(bytes
            .first_chunk()
            .map(|first| SystemId(u64::from_le_bytes(*first))));
    }
    let marker = os_account::managed::read_to_string(data_dir.join(RESTORE_MARKER)).ok();
    Ok(marker.and_then(|text| text.trim().parse().ok()).map(SystemId))
}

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

/// Checks that the tablespace locations may be written. A location is overwritten only if `data_dir` links to it and no
/// running server does. All other locations must be empty.
fn check_tablespaces(data_dir: &Path, mappings: &[TablespaceMapping]) -> Result<(), DestinationError> {
    let (linked, new): (Vec<TablespaceMapping>, Vec<TablespaceMapping>) = mappings
        .iter()
        .cloned()
        .partition(|mapping| is_linked(data_dir, mapping));
    tablespaces::check(data_dir, &new)?;
    for mapping in linked {
        let location = mapping.to.canonicalize().ok();
        let links_to_location = |cwd: &Path| tablespace_links(cwd).iter().any(|link| link.target == location);
        if let Some(pid) = find_process_by_cwd(links_to_location) {
            return Err(TablespaceError::InUse {
                oid: mapping.oid,
                location: mapping.to,
                pid,
            }
            .into());
        }
        reject_links(&mapping.to, None)?;
    }
    Ok(())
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

/// Returns a process that uses the data directory. PostgreSQL processes have it as their working directory.
fn process_using(data_dir: &Path) -> Option<i32> {
    let data_dir = data_dir.canonicalize().ok()?;
    find_process_by_cwd(|cwd| cwd == data_dir)
}

/// Returns another process whose working directory satisfies `predicate`.
fn find_process_by_cwd(predicate: impl Fn(&Path) -> bool) -> Option<i32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    let own_pid = i32::try_from(std::process::id()).ok();
    pids.find(|pid| {
        Some(*pid) != own_pid && fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|cwd| predicate(&cwd))
    })
}

/// Rejects symbolic and hard links below `dir`, so that the restore cannot write or remove files outside the directory.
/// `data_dir` is the data directory that contains `dir`, or `None` within a tablespace, where no link is allowed.
fn reject_links(dir: &Path, data_dir: Option<&Path>) -> Result<(), DestinationError> {
    // Only `pg_tblspc` may contain symbolic links.
    let holds_tablespace_links =
        data_dir.is_some_and(|data_dir| dir == data_dir.join(tablespaces::PG_TBLSPC));
    let failed = FileError::at(dir);
    for entry in fs::read_dir(dir).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        if entry.file_name() == tablespaces::LOST_AND_FOUND {
            continue;
        }
        let kind = entry.file_type().map_err(failed)?;
        if kind.is_symlink() && !holds_tablespace_links {
            return Err(DestinationError::Symlink(entry.path()));
        }
        if kind.is_dir() {
            reject_links(&entry.path(), data_dir)?;
        }
        // An interrupted recovery leaves links to prefetched segments, which a restore only deletes.
        let has_other_link = kind.is_file() && entry.metadata().map_err(failed)?.nlink() > 1;
        if has_other_link && !is_in_wal_dir(&entry.path(), data_dir) {
            return Err(DestinationError::HardLink(entry.path()));
        }
    }
    Ok(())
}

/// Returns whether `path` is below a WAL directory of `data_dir`, which is `None` within a tablespace.
fn is_in_wal_dir(path: &Path, data_dir: Option<&Path>) -> bool {
    let mut top_level_entries = path.ancestors().filter(|ancestor| ancestor.parent() == data_dir);
    top_level_entries.any(is_wal_dir)
}

/// Returns whether `path` is `pg_wal`, or one of pgctl's own directories, which can hold fetched WAL.
fn is_wal_dir(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    path.is_dir() && (name == "pg_wal" || name.contains("pgctl"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delta_file_gets_new_content_and_keeps_matching_prefix() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let path = dir.path().join("f");
        let wanted: Vec<u8> = (0..10_000_u32).map(|at| (at % 251) as u8).collect();
        let change = |at: usize| {
            let mut other = wanted.clone();
            other[at] ^= 1;
            other
        };
        let longer = [wanted.as_slice(), b"more"].concat();
        // Each case has a description of the existing file, its content, and the number of bytes that must be kept.
        let cases: [(&str, Vec<u8>, u64); 7] = [
            ("it is identical", wanted.clone(), 10_000),
            ("it is empty", Vec::new(), 0),
            ("its first byte differs", change(0), 0),
            ("a byte in the middle differs", change(5_500), 5_000),
            ("its last byte differs", change(9_999), 9_000),
            ("it is longer", longer, 10_000),
            ("it is shorter", wanted[..2_500].to_vec(), 2_000),
        ];
        // The file is compared in pieces of 1,000 bytes, so only whole pieces before the first difference are kept.
        for (case, existing, kept_bytes) in cases {
            fs::write(&path, existing).expect("write the existing file");
            let mut delta_file = DeltaFile::open(&path, 0o600).expect("open the existing file");
            for piece in wanted.chunks(1_000) {
                delta_file.feed(piece).expect("write the new content");
            }
            assert_eq!(
                delta_file.finish().expect("finish the file"),
                kept_bytes,
                "{case}"
            );
            assert!(
                fs::read(&path).expect("read the restored file") == wanted,
                "{case}"
            );
        }
    }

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
