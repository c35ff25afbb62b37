//! Keeps a restored copy of a logical replication subscriber from connecting to its publisher. There, `DROP
//! SUBSCRIPTION` would drop the slot that the original server still uses.
//!
//! No parameter prevents such connections. But they load the WAL receiver's library by its name, so they fail if the
//! first directory in `dynamic_library_path` has an empty file of that name. That file is the *block*.
//!
//! A standby needs the library and is read-only, so it has no block. Backups, `pg_basebackup` and `pg_rewind` omit the
//! block's directory because its name starts with `pgsql_tmp`.

use crate::copy::{Activity, COPY_FILE, CopySetting, WORKERS};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;

const PARAMETER: &str = "dynamic_library_path";
/// The block's directory, relative to the data directory. It is in `base`, because `pg_rewind` would not omit it at the
/// top level. The name explains the cause, because PostgreSQL's error quotes it.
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

/// Creates or removes the file when the copy in `data_dir` runs its `restore_command`.
///
/// `recovery_end_command` is not enough: a server that crashes during its promotion starts as a primary without running
/// it. Every promotion first asks for a history file, and a standby asks for a segment before it starts to stream.
/// `requests_segment` is whether the server asks for a segment, as opposed to a history file.
///
/// # Errors
/// Fails if the file cannot be written or removed.
pub fn update_in_recovery(data_dir: &Path, requests_segment: bool) -> io::Result<()> {
    let file = data_dir.join(DIRECTORY).join(FILE);
    // A standby that asks for a segment may stream next, which needs the real library.
    let may_stream = requests_segment && data_dir.join("standby.signal").exists();
    let is_copy = data_dir.join(COPY_FILE).exists();
    let is_blocked = file.exists();
    if may_stream && is_blocked {
        os_account::remove_file(&file)?;
    } else if is_copy && !may_stream && !is_blocked {
        create_block(data_dir)?;
    }
    Ok(())
}

/// Creates the empty file durably.
fn create_block(data_dir: &Path) -> io::Result<()> {
    let directory = data_dir.join(DIRECTORY);
    let file = directory.join(FILE);
    os_account::create_dir_all(&directory)?;
    os_account::write(&file, "")?;
    for path in [file, directory, data_dir.join("base")] {
        os_account::open(path)?.sync_all()?;
    }
    Ok(())
}

/// Returns whether a primary with these parameters needs the block: it is a copy, and `max_logical_replication_workers`
/// still turns off its subscriptions.
#[must_use]
pub fn is_required(parameters: &BTreeMap<String, String>) -> bool {
    parameters.get(PARAMETER).is_some_and(|it| it.contains(DIRECTORY))
        && parameters.get(WORKERS).is_some_and(|it| it == "0")
}

/// Returns whether the stopped copy in `data_dir` may have both a subscription, and a role or database whose own search
/// path overrides the block. Deleted rows count too.
///
/// # Errors
/// Fails if one of the two shared catalogs cannot be read.
pub fn may_be_overridden(data_dir: &Path) -> io::Result<bool> {
    const PG_DB_ROLE_SETTING: u32 = 2964;
    const PG_SUBSCRIPTION: u32 = 6100;
    let global = data_dir.join("global");
    let map = os_account::read(global.join("pg_filenode.map"))?;
    let read_catalog = |oid: u32| {
        let number = file_number(&map, oid).ok_or(io::ErrorKind::InvalidData)?;
        os_account::read(global.join(number.to_string()))
    };
    if read_catalog(PG_SUBSCRIPTION)?.is_empty() {
        return Ok(false);
    }
    let settings = read_catalog(PG_DB_ROLE_SETTING)?;
    Ok(settings
        .windows(PARAMETER.len())
        .any(|it| it == PARAMETER.as_bytes()))
}

/// Looks up a catalog in the content of `pg_filenode.map`, which consists of pairs of 32-bit words. The first pair is a
/// magic number and a count. Each other pair is an OID and its file number.
fn file_number(map: &[u8], oid: u32) -> Option<u32> {
    let (words, _) = map.as_chunks::<4>();
    let mut mappings = words.as_chunks::<2>().0.iter().skip(1);
    let mapping = mappings.find(|pair| u32::from_ne_bytes(pair[0]) == oid)?;
    Some(u32::from_ne_bytes(mapping[1]))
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
