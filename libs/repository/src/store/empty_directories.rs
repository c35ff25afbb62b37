//! Removes the directories that deletions have left empty, because every listing would visit them.

use super::Store;
use super::io_timeout::probe_directory;
use std::path::Path;
use std::time::Duration;

/// A directory that has changed more recently may be about to get its first file.
const MIN_AGE: Duration = Duration::from_secs(600);
const TIMEOUT: Duration = Duration::from_secs(600);

impl Store {
    /// Removes the empty directories below `prefix`. Those that cannot be removed only cost time.
    pub(crate) async fn remove_empty_directories(&self, prefix: &str) {
        if let Some(root) = &self.root {
            let (path, parent) = (root.join(prefix), root.join(prefix));
            let _ = probe_directory(&path, TIMEOUT, move || remove_below(&parent)).await;
        }
    }
}

fn remove_below(parent: &Path) {
    for entry in std::fs::read_dir(parent).into_iter().flatten().flatten() {
        let is_directory = entry.file_type().is_ok_and(|it| it.is_dir());
        let Some(Ok(metadata)) = is_directory.then(|| entry.metadata()) else {
            continue;
        };
        remove_below(&entry.path());
        #[allow(
            clippy::disallowed_methods,
            reason = "a wrong clock only delays the removal, or fails one write"
        )]
        let now = std::time::SystemTime::now();
        let age = metadata
            .modified()
            .ok()
            .and_then(|at| now.duration_since(at).ok());
        if age >= Some(MIN_AGE) {
            let _ = std::fs::remove_dir(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_old_empty_directories_are_removed() {
        let root = tempfile::tempdir().expect("create a directory");
        let path = |name: &str| root.path().join(name);
        for name in ["expired/parts", "kept/parts", "new"] {
            std::fs::create_dir_all(path(name)).expect("create a directory");
        }
        std::fs::write(path("kept/parts/0"), "").expect("write a file");
        for name in ["expired/parts", "expired", "kept/parts", "kept"] {
            let aged = std::fs::File::open(path(name)).and_then(|it| it.set_modified(std::time::UNIX_EPOCH));
            aged.expect("set the time");
        }
        remove_below(root.path());
        assert_eq!(
            ["expired", "kept/parts/0", "new"].map(|it| path(it).exists()),
            [false, true, true]
        );
    }
}
