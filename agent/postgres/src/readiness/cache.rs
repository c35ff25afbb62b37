//! Repeats an expensive check only when the files that it depends on have changed, and otherwise rarely.

use agent_core::readiness::Problem;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// How soon a check that has not passed is repeated. Its repair need not change any of the files.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// The last result of a check, with the inputs that it was computed from.
pub struct Cached<T> {
    max_age: Duration,
    entry: Option<Entry<T>>,
}

struct Entry<T> {
    paths: Vec<PathBuf>,
    /// The hash of the key and of the metadata of `paths`, taken before the check.
    fingerprint: u64,
    result: Result<T, Problem>,
    /// When `result` was obtained.
    computed: Instant,
    /// When the check last ran. This is later than `computed` after an inconclusive check.
    attempted: Instant,
}

impl<T> Cached<T> {
    /// Creates a cache whose check is repeated after `max_age` even if nothing has changed.
    #[must_use]
    pub fn new(max_age: Duration) -> Cached<T> {
        Cached { max_age, entry: None }
    }

    /// Returns the result of `check`, which depends on `key` and on the files that `paths` lists. Both functions are
    /// called only if the last result is outdated.
    ///
    /// # Errors
    /// The problem that the check has found.
    pub fn get(
        &mut self,
        key: impl Hash,
        paths: impl FnOnce() -> Vec<PathBuf>,
        check: impl FnOnce() -> Result<T, Problem>,
    ) -> Result<&T, Problem> {
        let max_age = self.max_age;
        let unchanged = self
            .entry
            .take()
            .filter(|entry| entry.fingerprint == fingerprint(&key, &entry.paths));
        let entry = match unchanged {
            Some(entry) if !entry.is_due(max_age) => entry,
            previous => Entry::recheck(previous, max_age, &key, paths(), check),
        };
        self.entry.insert(entry).result.as_ref().map_err(Clone::clone)
    }

    /// Returns the fingerprint of the last result's inputs, as a key for checks that depend on the same files.
    pub(super) fn fingerprint(&self) -> Option<u64> {
        self.entry.as_ref().map(|entry| entry.fingerprint)
    }

    /// Discards the last result.
    pub fn clear(&mut self) {
        self.entry = None;
    }
}

impl<T> Entry<T> {
    /// Runs `check`. `previous` is the last entry, if its inputs are unchanged.
    fn recheck(
        previous: Option<Entry<T>>,
        max_age: Duration,
        key: &impl Hash,
        paths: Vec<PathBuf>,
        check: impl FnOnce() -> Result<T, Problem>,
    ) -> Entry<T> {
        // Take the fingerprint first, so that a change during the check causes another one.
        let fingerprint = fingerprint(key, &paths);
        let result = check();
        // One inconclusive routine check, as on an overloaded server, does not void a recent success.
        if matches!(result, Err(Problem::Unknown { .. }))
            && let Some(entry) = previous.filter(|entry| entry.has_passed_within(2 * max_age))
        {
            return Entry {
                attempted: Instant::now(),
                ..entry
            };
        }
        Entry {
            paths,
            fingerprint,
            result,
            computed: Instant::now(),
            attempted: Instant::now(),
        }
    }

    fn has_passed_within(&self, age: Duration) -> bool {
        self.computed.elapsed() < age && self.result.is_ok()
    }

    /// Returns whether the check must be repeated although its inputs are unchanged.
    fn is_due(&self, max_age: Duration) -> bool {
        self.attempted.elapsed() >= RETRY_INTERVAL
            && (self.result.is_err() || self.computed.elapsed() >= max_age)
    }
}

/// Hashes `key` and the metadata of `paths`. The change time also reflects a new owner, mode or ACL.
pub(crate) fn fingerprint(key: &impl Hash, paths: &[PathBuf]) -> u64 {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    // Returns whether access to a file was denied.
    let hash_files = |hasher: &mut DefaultHasher| {
        let mut is_denied = false;
        for path in paths {
            let metadata = std::fs::metadata(path).map_err(|error| error.kind());
            let stamp = metadata.map(|file| {
                (
                    file.dev(),
                    file.ino(),
                    file.len(),
                    file.mode(),
                    file.ctime(),
                    file.ctime_nsec(),
                )
            });
            is_denied |= stamp == Err(std::io::ErrorKind::PermissionDenied);
            stamp.hash(hasher);
        }
        is_denied
    };
    // Hash with the permissions of the server's account, which notices a parent directory that it can no longer enter.
    // If it is denied, also hash with the agent's own, which notices changes in a directory that only the agent can
    // enter.
    let server_is_denied = os_account::scope(|| Ok(hash_files(&mut hasher))).unwrap_or(true);
    if server_is_denied {
        hash_files(&mut hasher);
    }
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_check_is_repeated_only_after_a_change() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("key");
        let (mut cached, mut runs) = (Cached::new(Duration::from_secs(600)), 0);
        let mut runs_after = |key: u32| {
            let count = || {
                runs += 1;
                Ok(runs)
            };
            *cached.get(key, || vec![file.clone()], count).expect("a count")
        };
        assert_eq!((runs_after(0), runs_after(0), runs_after(1)), (1, 1, 2));
        std::fs::write(&file, "").expect("writable");
        assert_eq!((runs_after(1), runs_after(1)), (3, 3));
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o400)).expect("a new mode");
        assert_eq!(runs_after(1), 4);
    }
}
