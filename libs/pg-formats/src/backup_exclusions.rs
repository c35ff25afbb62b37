//! Decides which files of a data directory a base backup omits. The result is that of `pg_basebackup`; see
//! `excludeDirContents`, `excludeFiles` and `sendDir` in PostgreSQL's `basebackup.c`. Paths are relative to the data
//! directory.

use crate::relation_file;

/// Directories whose contents the server recreates at startup, or that belong to the source server alone.
const EMPTIED_DIRECTORIES: [&str; 8] = [
    "pg_dynshmem",
    "pg_notify",
    "pg_replslot",
    "pg_serial",
    "pg_snapshots",
    "pg_stat_tmp",
    "pg_subtrans",
    "pg_wal",
];
const OMITTED_NAMES: [&str; 8] = [
    ".DS_Store",
    "backup_label",
    "backup_manifest",
    "current_logfiles.tmp",
    "postgresql.auto.conf.tmp",
    "postmaster.opts",
    "postmaster.pid",
    "tablespace_map",
];
const OMITTED_PREFIXES: [&str; 2] = ["pg_internal.init", "pgsql_tmp"];

/// Returns whether the directory at `path` is backed up without its contents. It may be a symbolic link.
#[must_use]
pub fn is_emptied(path: &str) -> bool {
    EMPTIED_DIRECTORIES.contains(&path)
}

/// Returns whether `path` is omitted. `has_sibling` says whether its directory has an entry with a given name.
#[must_use]
pub fn is_omitted(path: &str, has_sibling: impl Fn(&str) -> bool) -> bool {
    let (directory, name) = path.rsplit_once('/').unwrap_or(("", path));
    if OMITTED_NAMES.contains(&name) || OMITTED_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
        return true;
    }
    // The file of a temporary relation has the prefix `tBACKEND_`.
    if let Some((backend, rest)) = name.strip_prefix('t').and_then(|rest| rest.split_once('_')) {
        let is_number = !backend.is_empty() && backend.bytes().all(|byte| byte.is_ascii_digit());
        return is_number && relation_file::parse(&format!("{directory}/{rest}")).is_some();
    }
    // Recovery resets an unlogged relation to its initialization fork, so only that fork is kept.
    let filenode = name.split(['_', '.']).next().unwrap_or(name);
    relation_file::parse(path).is_some()
        && !name.contains("_init")
        && has_sibling(&format!("{filenode}_init"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omits_only_files_that_recovery_does_not_need() {
        let is_omitted = |path| is_omitted(path, |name| name == "200_init");
        for path in [
            "postmaster.pid",
            "base/pgsql_tmp",
            "global/pg_internal.init.123",
            "base/5/t3_100",
            "base/5/t3_100_fsm.1",
            "pg_tblspc/9/PG_18_1/5/t12_100",
            "base/5/200",
            "base/5/200.1",
            "base/5/200_vm",
        ] {
            assert!(is_omitted(path), "{path}");
        }
        for path in [
            "backup_label.old",
            "base/5/20",
            "base/5/2000",
            "base/5/200_init",
            "base/5/t_100",
            "base/5/t3_x",
            "log/t3_100",
            "log/200",
            "base/5/pg_filenode.map",
        ] {
            assert!(!is_omitted(path), "{path}");
        }
    }
}
