//! Reads and copies the operator's own files in a data directory: those that neither PostgreSQL nor pgctl maintains,
//! such as certificates and scripts. A major upgrade uses this to carry them over to the new data directory.

use crate::PgError;
use crate::data_directory::durable_file;
use std::collections::{BTreeMap, VecDeque};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

const FILE_MODE: u32 = 0o600;
/// Larger files are not configuration.
const MAX_FILE_BYTES: u64 = 1 << 20;
/// At most this many files are read. Further files are skipped.
const MAX_FILES: usize = 200;

/// File contents by their path relative to the data directory.
pub(crate) type Files = BTreeMap<PathBuf, Vec<u8>>;

/// Whether PostgreSQL or pgctl maintains this entry of a data directory.
fn is_managed(name: &str) -> bool {
    const NAMES: &str = "PG_VERSION autoprewarm.blocks base current_logfiles global log lost+found pg_commit_ts pg_dynshmem \
        pg_hba.conf pg_ident.conf pg_log pg_logical pg_multixact pg_notify pg_replslot pg_serial pg_snapshots pg_stat \
        pg_stat_tmp pg_subtrans pg_tblspc pg_twophase pg_upgrade_output.d pg_wal pg_xact postgresql.auto.conf postgresql.conf";
    const PREFIXES: [&str; 8] = [
        "pgctl",
        "pgsql_tmp",
        "postmaster.",
        "backup_",
        "tablespace_map",
        "recovery.",
        "standby.",
        ".",
    ];
    NAMES.split(' ').any(|managed| managed == name)
        || PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        || name.ends_with(".log")
}

/// Reads the operator's own files in a data directory, such as certificates, keys and files that `pg_hba.conf` names.
pub(crate) fn operator_files(data_dir: &Path) -> Result<Files, PgError> {
    let mut files = Files::new();
    // Breadth first, so that a directory with many files cannot displace those at the top.
    let mut directories = VecDeque::from([PathBuf::new()]);
    let log_dirs = pg_conf_files::server_lines(data_dir)
        .into_iter()
        .filter(|line| line.name == "log_directory");
    let log_dirs: Vec<PathBuf> = log_dirs.map(|line| data_dir.join(&line.value)).collect();
    while let Some(directory) = directories.pop_front() {
        let dir = data_dir.join(&directory);
        for entry in std::fs::read_dir(&dir).map_err(PgError::file("read", &dir))? {
            let entry = entry.map_err(PgError::file("read", &dir))?;
            if is_managed(&entry.file_name().to_string_lossy())
                || log_dirs.contains(&entry.path())
                || files.len() >= MAX_FILES
            {
                continue;
            }
            let (name, path) = (directory.join(entry.file_name()), entry.path());
            let is_small_file =
                |metadata: std::fs::Metadata| metadata.is_file() && metadata.len() <= MAX_FILE_BYTES;
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                directories.push_back(name);
            } else if path.metadata().is_ok_and(is_small_file) {
                // Skip files that the server's account cannot read, because the server cannot use them.
                files.extend(os_account::read(&path).ok().map(|content| (name, content)));
            }
        }
    }
    Ok(files)
}

/// Writes the operator's file `name` of the data directory `old` into `new`. A script stays executable.
pub(crate) fn write_operator_file(
    old: &Path,
    new: &Path,
    name: &Path,
    content: &[u8],
) -> Result<(), PgError> {
    let path = new.join(name);
    if let Some(parent) = path.parent() {
        os_account::create_dir_all(parent).map_err(PgError::file("create", parent))?;
    }
    let executable = old
        .join(name)
        .metadata()
        .map_or(0, |metadata| metadata.permissions().mode() & 0o100);
    durable_file::replace(&path, content, FILE_MODE | executable).map(drop)
}
