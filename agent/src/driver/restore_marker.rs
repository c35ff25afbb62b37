//! The marker file of an in-place restore, `restored-in-place.json` in the agent's state directory.
//!
//! An in-place restore renames the data directory ("sets it aside") and restores a backup in its place. The marker lets
//! a restarted agent know that the server must start with its recovery target, and where the old directory is. The
//! field names are a released format.
//!
//! Invariant: a damaged or unreadable marker is an error, and is never taken for a missing one.

use agent_decide::node::RestoredData;
use agent_ports::checksummed::{self, Checksummed};
use agent_ports::{ActiveRecoveryPlan, durable};
use serde::{Deserialize, Serialize};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The contents of the marker file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RestoreMarker {
    pub data: RestoredData,
    /// The location of the old data directory, or `None` if there was none.
    pub aside: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "AsideCondition::is_intact")]
    pub aside_condition: AsideCondition,
    /// The serialized recovery plan, which defines the WAL that the server may fetch once the data is ready.
    pub order: String,
    /// The settings that pause the server at its recovery target.
    pub settings: Vec<(String, String)>,
}

/// The state of the data directory that was set aside. It is reinstated if that directory is moved back.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AsideCondition {
    /// A rewind or copy of that directory was interrupted.
    pub broken: bool,
    /// That directory was rewound or restored, and needs more WAL to become consistent.
    pub needs_wal: bool,
}

impl AsideCondition {
    pub(super) fn is_intact(&self) -> bool {
        *self == AsideCondition::default()
    }
}

/// The reason why the marker file could not be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum MarkerError {
    #[error("could not read file \"{}\": {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("file \"{}\" is corrupt", .0.display())]
    Corrupt(PathBuf),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

/// The location of the marker file.
#[derive(Debug, Clone)]
pub(super) struct RestoreMarkerFile {
    path: PathBuf,
}

impl RestoreMarkerFile {
    pub(super) fn new(state_dir: &Path) -> RestoreMarkerFile {
        RestoreMarkerFile {
            path: state_dir.join("restored-in-place.json"),
        }
    }

    /// Reads the marker, if there is one. After an error, it is unknown whether the data directory holds restored data.
    pub(super) fn load(&self) -> Result<Option<RestoreMarker>, MarkerError> {
        let bytes = match fs::read(&self.path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => {
                return Err(MarkerError::Io {
                    path: self.path.clone(),
                    source,
                });
            }
        };
        let Checksummed::Valid(text) = checksummed::decode(&bytes) else {
            return Err(MarkerError::Corrupt(self.path.clone()));
        };
        Ok(Some(serde_json::from_str(text)?))
    }

    pub(super) fn store(&self, marker: &RestoreMarker) -> io::Result<()> {
        durable::replace(
            &self.path,
            checksummed::encode(&serde_json::to_string(marker)?).as_bytes(),
        )
    }

    pub(super) fn remove(&self) -> io::Result<()> {
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let dir = self.path.parent().unwrap_or(Path::new("/"));
        fs::File::open(dir)?.sync_all()
    }
}

impl RestoreMarker {
    /// Returns the plan from which the agent supplies WAL to the restored server.
    pub(super) fn recovery_request(&self) -> ActiveRecoveryPlan {
        ActiveRecoveryPlan {
            recovery_plan: self.order.clone(),
            aside_wal: self.aside.as_ref().map(|aside| aside.join("pg_wal")),
            round: self.data.round,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_core::ids::RequestId;

    #[test]
    fn marker_round_trips_and_damage_is_an_error() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = RestoreMarkerFile::new(dir.path());
        assert_eq!(file.load().expect("readable"), None);
        let marker = RestoreMarker {
            data: RestoredData {
                id: RequestId("r".to_owned()),
                round: 2,
                ready: true,
                backup: "b".to_owned(),
                stop: None,
            },
            aside: Some(PathBuf::from("/data.before")),
            aside_condition: AsideCondition {
                broken: false,
                needs_wal: true,
            },
            order: "{}".to_owned(),
            settings: vec![("recovery_target_lsn".to_owned(), "0/10".to_owned())],
        };
        file.store(&marker).expect("written");
        assert_eq!(file.load().expect("readable"), Some(marker));
        let mut bytes = fs::read(&file.path).expect("the marker file exists");
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(&file.path, bytes).expect("damaged");
        assert!(matches!(file.load(), Err(MarkerError::Corrupt(_))));
        file.remove().expect("removed");
        file.remove().expect("removing a missing marker succeeds");
        assert_eq!(file.load().expect("readable"), None);
    }
}
