//! Detects that a package upgrade has replaced the `postgres` binary or a preloaded library while the server is
//! running. The server keeps running the old code until it restarts, so the agent reports that a restart is pending.
//!
//! The inspection runs on a blocking thread, so that no observation waits for it. If it fails, it stores no result.

use crate::processes::binaries::Binaries;
use crate::{Instance, Observer};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

/// The metadata that changes when a file is replaced.
#[derive(Clone, Copy, PartialEq, Eq)]
struct FileStamp {
    inode: u64,
    size: u64,
    modified: i64,
}

const POSTGRES: &str = "postgres";

/// The code that a running server has loaded.
pub(crate) struct RunningCode {
    pub postmaster: i32,
    /// `server_version_num`.
    pub version: u32,
    /// `shared_preload_libraries`.
    pub preloaded: String,
}

/// What is remembered between inspections. The lock is held during one, so that only one runs at a time.
#[derive(Default)]
pub(crate) struct InstalledFiles(Mutex<Inspector>);

#[derive(Default)]
struct Inspector {
    /// The `server_version_num` of the `postgres` binary on disk, with the stamp of the file it was read from.
    version: Option<(FileStamp, u32)>,
    /// The postmaster that `loaded` belongs to.
    postmaster: i32,
    /// The files that it has loaded, as they were when first seen. `None` if the file was already replaced then.
    loaded: BTreeMap<PathBuf, Option<FileStamp>>,
    /// Lists the parameters that were edited in `node.toml` after the agent read it.
    node_file_edits: Option<Box<dyn FnMut() -> Vec<String> + Send>>,
}

impl Inspector {
    /// Describes each update that a restart would load. Returns `None` if that cannot be determined.
    fn updates(&mut self, bin_dir: &Path, running: &RunningCode) -> Option<Vec<String>> {
        let installed = self.installed_version(bin_dir)?;
        if installed != running.version {
            // Another major version is no update: it cannot run this data directory.
            let (major, minor) = (installed / 10_000, installed % 10_000);
            let update = (major == running.version / 10_000).then(|| format!("PostgreSQL {major}.{minor}"));
            return Some(update.into_iter().collect());
        }
        if self.postmaster != running.postmaster {
            self.record_loaded_files(running)?;
        }
        Some(self.replaced_files())
    }

    /// Records the files that a new postmaster has loaded. Returns `None` if they cannot be listed.
    fn record_loaded_files(&mut self, running: &RunningCode) -> Option<()> {
        let maps = std::fs::read(format!("/proc/{}/maps", running.postmaster)).ok()?;
        let maps = String::from_utf8_lossy(&maps);
        self.loaded.clear();
        for file in loaded_files(&maps, &running.preloaded) {
            let loaded_stamp = if file.is_deleted { None } else { stamp(file.path) };
            self.loaded.insert(file.path.to_owned(), loaded_stamp);
        }
        self.postmaster = running.postmaster;
        Some(())
    }

    /// Describes the loaded files that were replaced. One that was removed without a replacement is no reason to restart.
    fn replaced_files(&self) -> Vec<String> {
        let mut descriptions = Vec::new();
        for (path, loaded_stamp) in &self.loaded {
            let is_replaced = stamp(path).is_some_and(|current| Some(current) != *loaded_stamp);
            if is_replaced && let Some(name) = path.file_name().and_then(|name| name.to_str()) {
                descriptions.push(format!("updated {name}"));
            }
        }
        descriptions
    }

    /// Returns the version of the binary, which is run only if the file has changed. The file can be missing during a
    /// package upgrade.
    fn installed_version(&mut self, bin_dir: &Path) -> Option<u32> {
        let current = stamp(&bin_dir.join(POSTGRES))?;
        if self.version.is_none_or(|(last, _)| last != current) {
            self.version = Some((current, Binaries::inspect(bin_dir)?.version_num()));
        }
        self.version.map(|(_, version)| version)
    }
}

fn stamp(path: &Path) -> Option<FileStamp> {
    let file = std::fs::metadata(path).ok()?;
    Some(FileStamp {
        inode: file.ino(),
        size: file.size(),
        modified: file.mtime(),
    })
}

/// A file that a process has mapped into its memory.
struct MappedFile<'a> {
    path: &'a Path,
    is_deleted: bool,
}

/// Finds the binary and the `preloaded` libraries in `maps`, the text of `/proc/PID/maps`.
fn loaded_files<'a>(maps: &'a str, preloaded: &'a str) -> impl Iterator<Item = MappedFile<'a>> {
    let libraries = preloaded.split(',').map(|name| name.trim().trim_matches('"'));
    let wanted: Vec<&str> = libraries.filter_map(library_name).chain([POSTGRES]).collect();
    maps.lines().filter_map(move |line| {
        let mapped = line.get(line.find('/')?..)?;
        let path = mapped.strip_suffix(" (deleted)").unwrap_or(mapped);
        wanted.contains(&library_name(path)?).then(|| MappedFile {
            path: Path::new(path),
            is_deleted: path != mapped,
        })
    })
}

/// Returns the file name in `path` without its `.so` suffix.
fn library_name(path: &str) -> Option<&str> {
    path.rsplit('/').next()?.split(".so").next()
}

impl Observer<'_> {
    /// Makes each inspection call `list_edits`, which returns the parameters that were edited in `node.toml` after the
    /// agent read it.
    pub fn watch_node_file(self, list_edits: impl FnMut() -> Vec<String> + Send + 'static) {
        self.memory.installed.0.lock().node_file_edits = Some(Box::new(list_edits));
    }
}

/// Starts an inspection, unless one is running. Its result is stored with the pending restarts.
pub(crate) fn inspect_in_background(instance: &Instance, running: RunningCode) {
    let instance = instance.clone();
    tokio::task::spawn_blocking(move || {
        let memory = instance.memory();
        let Some(mut inspector) = memory.installed.0.try_lock() else {
            return;
        };
        let begun = Instant::now();
        let edits = inspector.node_file_edits.as_mut().map(|list_edits| list_edits());
        memory.pending.store_node_file_edits(edits.unwrap_or_default());
        if let Some(updates) = inspector.updates(instance.binaries().dir(), &running) {
            memory.pending.store_updates(running.postmaster, begun, updates);
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_only_the_binary_and_preloaded_libraries() {
        let maps = "\
            55d0-55d1 r-xp 00000000 08:01 11 /usr/lib/postgresql/15/bin/postgres\n\
            7f00-7f01 r-xp 00000000 08:01 12 /opt/my libs/pg_cron.so (deleted)\n\
            7f02-7f03 r-xp 00000000 08:01 13 /usr/lib/postgresql/15/lib/pgaudit.so\n\
            7f04-7f05 r-xp 00000000 08:01 14 /usr/lib/libssl.so.3 (deleted)\n\
            7f06-7f07 rw-s 00000000 00:01 15 /dev/zero (deleted)\n\
            7f08-7f09 rw-p 00000000 00:00 0 [heap]\n";
        let found: Vec<_> = loaded_files(maps, "pg_cron, \"$libdir/pgaudit.so\"")
            .map(|file| (file.path, file.is_deleted))
            .collect();
        let expected = [
            (Path::new("/usr/lib/postgresql/15/bin/postgres"), false),
            (Path::new("/opt/my libs/pg_cron.so"), true),
            (Path::new("/usr/lib/postgresql/15/lib/pgaudit.so"), false),
        ];
        assert_eq!(found, expected);
        assert_eq!(loaded_files(maps, "").count(), 1);
    }
}
