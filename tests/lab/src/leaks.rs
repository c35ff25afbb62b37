//! Checks that no cluster secret appears in a log. Every lab runs this check when it is dropped.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};

/// Deep enough to reach every log, but not the database files.
const MAX_DEPTH: usize = 5;
/// Shorter strings would match by coincidence.
const MIN_SECRET_LEN: usize = 12;
/// The Raft log legitimately contains secrets, and only the agents read it.
const RAFT_LOG: &str = "raft.log";

/// Returns the logs below `dir` that contain a secret from a key or password file in that tree.
pub(crate) fn find_leaks(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    collect_files(dir, MAX_DEPTH, &mut files);
    let has_extension = |file: &&PathBuf, extension: &str| file.extension() == Some(OsStr::new(extension));
    let read = |file: &PathBuf| fs::read(file).map(|text| String::from_utf8_lossy(&text).into_owned());
    let keys = files
        .iter()
        .filter(|file| has_extension(file, "key"))
        .filter_map(|file| read(file).ok());
    let keys = keys.flat_map(|text| text.lines().map(str::to_owned).collect::<Vec<_>>());
    // In libpq's password file format, the password is the last field of each line.
    let passwords = files
        .iter()
        .filter(|file| has_extension(file, "pass"))
        .filter_map(|file| read(file).ok());
    let passwords = passwords.flat_map(|text| {
        let last = text.lines().filter_map(|line| line.rsplit(':').next());
        last.map(str::to_owned).collect::<Vec<_>>()
    });
    // Lines that start with dashes are the delimiters of PEM files, which are not secret.
    let secrets: BTreeSet<String> = keys
        .chain(passwords)
        .filter(|secret| secret.len() >= MIN_SECRET_LEN && !secret.starts_with("-----"))
        .collect();
    let logs = files
        .iter()
        .filter(|file| has_extension(file, "log") && file.file_name() != Some(OsStr::new(RAFT_LOG)));
    let contains_secret =
        |file: &&PathBuf| read(file).is_ok_and(|text| secrets.iter().any(|secret| text.contains(secret)));
    logs.filter(contains_secret).cloned().collect()
}

fn collect_files(dir: &Path, depth: usize, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        match entry.file_type() {
            Ok(kind) if kind.is_dir() && depth > 0 => collect_files(&entry.path(), depth - 1, files),
            Ok(kind) if kind.is_file() => files.push(entry.path()),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_secrets_in_logs_except_raft_log() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).expect("written");
        write("cluster.key", "pgctl_secret_1_abcdef\n");
        write("pgctl.pass", "*:*:*:pgctl_replication:0123456789abcdef\n");
        write("raft.log", "0123456789abcdef");
        write("agent.log", "INFO ready\n");
        assert!(find_leaks(dir.path()).is_empty());
        write("agent.log", "INFO connecting with password=0123456789abcdef\n");
        assert_eq!(find_leaks(dir.path()).len(), 1);
    }
}
