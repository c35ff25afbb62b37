//! Persists the IDs of the repositories that this node has used, so that an empty mount point is not mistaken for one
//! of them.

use agent_ports::durable;
use parking_lot::Mutex;
use repository::Error;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

const FILE: &str = "repositories.json";

pub(super) struct RepositoryIds {
    path: PathBuf,
    write_lock: Mutex<()>,
}

impl RepositoryIds {
    pub(super) fn new(state_dir: &Path) -> RepositoryIds {
        RepositoryIds {
            path: state_dir.join(FILE),
            write_lock: Mutex::default(),
        }
    }

    /// Returns the IDs by repository name. With a new state directory there are none, so any repository is accepted.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is damaged.
    pub(super) fn all(&self) -> Result<BTreeMap<String, String>, Error> {
        let file_error = |source| self.file_error("read", source);
        match std::fs::read(&self.path) {
            Ok(json) => serde_json::from_slice(&json).map_err(|error| {
                file_error(std::io::Error::other(format!(
                    "file is damaged ({error}); check that every repository is mounted (\"pgctl repo \
                     inspect\"), then remove the file"
                )))
            }),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(BTreeMap::new()),
            Err(error) => Err(file_error(error)),
        }
    }

    /// Durably records the ID of a repository.
    ///
    /// # Errors
    /// Fails if the file cannot be read or written.
    pub(super) fn add(&self, name: &str, id: &str) -> Result<(), Error> {
        let _guard = self.write_lock.lock();
        let mut known = self.all()?;
        known.insert(name.to_owned(), id.to_owned());
        let written = serde_json::to_vec_pretty(&known)
            .map_err(std::io::Error::other)
            .and_then(|json| durable::replace(&self.path, &json));
        written.map_err(|source| self.file_error("write", source))
    }

    fn file_error(&self, action: &'static str, source: std::io::Error) -> Error {
        Error::File {
            action,
            path: self.path.display().to_string(),
            source,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_file_is_not_treated_as_empty() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let known = RepositoryIds::new(dir.path());
        assert!(
            known
                .all()
                .expect("read the IDs from an empty directory")
                .is_empty()
        );
        known.add("near", "1").expect("record the ID");
        known.add("far", "2").expect("kept");
        assert_eq!(known.all().expect("read the IDs")["near"], "1");
        let path = dir.path().join(FILE);
        let intact = std::fs::read(&path).expect("read the file");
        for length in 0..intact.len() - 1 {
            std::fs::write(&path, &intact[..length]).expect("truncate the file");
            let why = known
                .all()
                .expect_err("a truncated file must be rejected")
                .to_string();
            assert!(why.contains("repositories.json"), "{why}");
            known
                .add("near", "3")
                .expect_err("adding to a damaged file must fail, or the other ID would be lost");
        }
    }
}
