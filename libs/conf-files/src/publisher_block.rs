//! Keeps a restored copy from connecting to a publisher, where `DROP SUBSCRIPTION` would drop the original's slot.
//!
//! No parameter does that. But such statements load the WAL receiver's library by its name, so they fail if the first
//! directory in [`PARAMETER`] has an empty file of that name. A standby needs the library and is read-only, so the file
//! exists only on a primary. Backups, `pg_basebackup` and `pg_rewind` omit the directory because of its prefix.

use crate::copy::{Activity, CopySetting, WORKERS};
use std::collections::BTreeMap;

const PARAMETER: &str = "dynamic_library_path";
/// Relative to the data directory, at whose top `pg_rewind` would not omit it. PostgreSQL's error quotes the name.
pub const DIRECTORY: &str = "base/pgsql_tmp.pgctl-restored-copy-connects-to-no-publisher";
pub const FILE: &str = "libpqwalreceiver.so";

/// Returns the search path for a copy of a server that has the settings `original`.
#[must_use]
pub fn setting(original: &BTreeMap<String, String>) -> CopySetting {
    let path = original.get(PARAMETER).map_or("$libdir", String::as_str);
    // The path must be absolute. This one stays valid if the data directory is moved, or copied to another node.
    let first = format!("/proc/self/cwd/{DIRECTORY}");
    let others = path.split(':').filter(|it| !it.is_empty() && *it != first);
    CopySetting {
        activity: Activity::Subscriptions,
        name: PARAMETER,
        value: Vec::from_iter(std::iter::once(first.as_str()).chain(others)).join(":"),
    }
}

/// Returns the shell command that creates the file, for `recovery_end_command`.
#[must_use]
pub fn create_command() -> String {
    format!("d={DIRECTORY}; mkdir -p $d && touch $d/{FILE} && sync $d/{FILE} $d base")
}

/// Returns whether a primary with these parameters is a copy whose subscriptions are still turned off.
#[must_use]
pub fn is_required(parameters: &BTreeMap<String, String>) -> bool {
    parameters.get(PARAMETER).is_some_and(|it| it.contains(DIRECTORY))
        && parameters.get(WORKERS).is_some_and(|it| it == "0")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path_of_copy(original: Option<&str>) -> String {
        let original = original.map(|it| (PARAMETER.to_owned(), it.to_owned()));
        setting(&BTreeMap::from_iter(original)).value
    }

    #[test]
    fn the_original_search_path_follows_the_block() {
        let block = format!("/proc/self/cwd/{DIRECTORY}");
        assert_eq!(path_of_copy(None), format!("{block}:$libdir"));
        assert_eq!(path_of_copy(Some("")), block);
        let copy = path_of_copy(Some("/opt/lib:$libdir"));
        assert_eq!(copy, format!("{block}:/opt/lib:$libdir"));
        assert_eq!(path_of_copy(Some(&copy)), copy, "a copy of a copy");
    }

    #[test]
    fn only_a_copy_without_workers_is_blocked() {
        let is_blocked = |path: &str, workers: &str| {
            let parameters = [(PARAMETER, path), (WORKERS, workers)];
            is_required(&parameters.map(|(k, v)| (k.to_owned(), v.to_owned())).into())
        };
        assert!(is_blocked(&path_of_copy(None), "0"));
        assert!(!is_blocked(&path_of_copy(None), "4"));
        assert!(!is_blocked("$libdir", "0"));
    }
}
