//! Persists the IDs of the repositories that this node has used, so that an empty mount point is not mistaken for one
//! of them.

use agent_ports::durable;
use repository::Error;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

const FILE: &str = "repositories.json";

pub(super) struct KnownIds {
    path: PathBuf,
    writing: Mutex<()>,
}

impl KnownIds {
    pub(super) fn at(state_dir: &Path) -> KnownIds {
        KnownIds {
            path: state_dir.join(FILE),
            writing: Mutex::default(),
        }
    }

    /// Returns the IDs by repository name. With a new state directory there are none, so any repository is accepted.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is damaged.
    pub(super) fn all(&self) -> Result<BTreeMap<String, String>, Error> {
        let failed = |source| self.failed("read", source);
        match std::fs::read(&self.path) {
            Ok(json) => serde_json::from_slice(&json).map_err(|error| {
                failed(std::io::Error::other(format!(
                    "file is damaged ({error}); check that every repository is mounted (\"pgctl repo \
                     inspect\"), then remove the file"
                )))
            }),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(BTreeMap::new()),
            Err(error) => Err(failed(error)),
        }
    }

    /// Durably records the ID of a repository.
    ///
    /// # Errors
    /// Fails if the file cannot be read or written.
    pub(super) fn add(&self, name: &str, id: &str) -> Result<(), Error> {
        let _writing = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        let mut known = self.all()?;
        known.insert(name.to_owned(), id.to_owned());
        let kept = serde_json::to_vec_pretty(&known)
            .map_err(std::io::Error::other)
            .and_then(|json| durable::replace(&self.path, &json));
        kept.map_err(|source| self.failed("write", source))
    }

    fn failed(&self, action: &'static str, source: std::io::Error) -> Error {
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
    fn what_is_damaged_is_not_taken_for_nothing() {
        let folder = tempfile::tempdir().expect("a folder");
        let known = KnownIds::at(folder.path());
        assert!(known.all().expect("a new directory").is_empty());
        known.add("near", "1").expect("kept");
        known.add("far", "2").expect("kept");
        assert_eq!(known.all().expect("read")["near"], "1");
        let path = folder.path().join(FILE);
        let whole = std::fs::read(&path).expect("there");
        for length in 0..whole.len() - 1 {
            std::fs::write(&path, &whole[..length]).expect("written");
            let why = known.all().expect_err("cut off").to_string();
            assert!(why.contains("repositories.json"), "{why}");
            known.add("near", "3").expect_err("it would forget the other");
        }
    }
}
