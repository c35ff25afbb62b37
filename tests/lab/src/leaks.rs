//! Checks that no cluster secret appears in a log. Every lab runs this check when it is dropped.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};

/// Deep enough to reach every log, but not the database files.
const DEPTH: usize = 5;
/// Shorter strings would match by coincidence.
const SHORTEST: usize = 12;
/// The Raft log legitimately contains secrets, and only the agents read it.
const RAFT: &str = "raft.log";

/// Returns the logs below `folder` that contain a secret from a key or password file in that tree.
pub(crate) fn leaks(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    list(folder, DEPTH, &mut files);
    let named = |file: &&PathBuf, ending: &str| file.extension() == Some(OsStr::new(ending));
    let read = |file: &PathBuf| fs::read(file).map(|text| String::from_utf8_lossy(&text).into_owned());
    let keys = files
        .iter()
        .filter(|file| named(file, "key"))
        .filter_map(|file| read(file).ok());
    let keys = keys.flat_map(|text| text.lines().map(str::to_owned).collect::<Vec<_>>());
    // In libpq's password file format, the password is the last field of each line.
    let passwords = files
        .iter()
        .filter(|file| named(file, "pass"))
        .filter_map(|file| read(file).ok());
    let passwords = passwords.flat_map(|text| {
        let last = text.lines().filter_map(|line| line.rsplit(':').next());
        last.map(str::to_owned).collect::<Vec<_>>()
    });
    let secrets: BTreeSet<String> = keys
        .chain(passwords)
        .filter(|secret| secret.len() >= SHORTEST && !secret.starts_with("-----"))
        .collect();
    let logs = files
        .iter()
        .filter(|file| named(file, "log") && file.file_name() != Some(OsStr::new(RAFT)));
    let told =
        |file: &&PathBuf| read(file).is_ok_and(|text| secrets.iter().any(|secret| text.contains(secret)));
    logs.filter(told).cloned().collect()
}

fn list(folder: &Path, depth: usize, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        match entry.file_type() {
            Ok(kind) if kind.is_dir() && depth > 0 => list(&entry.path(), depth - 1, files),
            Ok(kind) if kind.is_file() => files.push(entry.path()),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_in_a_log_is_found_and_the_raft_log_may_hold_it() {
        let folder = tempfile::tempdir().expect("a folder");
        let write = |name: &str, text: &str| fs::write(folder.path().join(name), text).expect("written");
        write("cluster.key", "pgctl_secret_1_abcdef\n");
        write("pgctl.pass", "*:*:*:pgctl_replication:0123456789abcdef\n");
        write("raft.log", "0123456789abcdef");
        write("agent.log", "INFO ready\n");
        assert!(leaks(folder.path()).is_empty());
        write("agent.log", "INFO connecting with password=0123456789abcdef\n");
        assert_eq!(leaks(folder.path()).len(), 1);
    }
}
