//! Decides whether a reader accepts an unencrypted object.
//!
//! Only encryption shows that the writer had the repository key. A reader with a key therefore rejects unencrypted data,
//! unless the operator has named it.

use crate::error::{Error, KeyError};
use crate::format::cipher::Secret;
use crate::format::envelope;
use crate::repository::Repository;

/// Returns whether the object at this path holds data, as opposed to a pin, marker or data key. Its header must not
/// decide that, because any writer can choose the header.
pub(crate) fn holds_data(path: &str) -> bool {
    const DIRECTORIES: [&str; 9] = [
        "wal",
        "history",
        "labels",
        "partial",
        "diverged",
        "backups",
        "dumps",
        "drills",
        "configuration",
    ];
    path.split('/')
        .nth(2)
        .is_some_and(|directory| DIRECTORIES.contains(&directory))
}

impl Repository {
    /// Returns the data key of an encrypted object, or `None` for an unencrypted one that this reader accepts.
    pub(crate) async fn decryption_key(
        &self,
        path: &str,
        header: &envelope::Header,
    ) -> Result<Option<Secret>, Error> {
        match &header.cipher {
            Some(cipher) => self.data_key(path, &cipher.key).await.map(Some),
            None if self.accepts_unencrypted(path) => Ok(None),
            None => {
                let object = path.to_owned();
                Err(Error::key(self.name(), KeyError::Unencrypted { object }))
            }
        }
    }

    fn accepts_unencrypted(&self, path: &str) -> bool {
        let Some(accepted_names) = self.accepted_unencrypted.as_deref() else {
            // This reader has no key, or only inspects.
            return true;
        };
        let is_named = path
            .split('/')
            .any(|part| accepted_names.iter().any(|name| name == part));
        is_named || !holds_data(path)
    }

    /// Returns a handle that also trusts the unencrypted objects with one of these names in their path.
    #[must_use]
    pub fn accepting_unencrypted(&self, names: &[String]) -> Repository {
        let mut handle = self.clone();
        handle.accepted_unencrypted = self
            .accepted_unencrypted
            .as_deref()
            .map(|own| [own, names].concat().into());
        handle
    }

    /// Returns a handle that also reads unencrypted objects. What it reads must not reach a server or a program.
    pub(crate) fn for_inspection(&self) -> Repository {
        let mut handle = self.clone();
        handle.accepted_unencrypted = None;
        handle
    }
}
