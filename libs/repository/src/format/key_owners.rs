//! Decides which data keys may be deleted together with a backup, a dump or a drill result.
//!
//! A data key is named after the ID of its owner, but not after its kind. Clients of the API choose IDs, so owners of
//! different kinds can have the same one. Their keys are then deleted with the last of them.

use crate::error::Error;
use crate::format::keys::is_key_of;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::store::ListedObject;

/// The ID after which the data keys of the WAL are named.
pub(crate) const WAL_KEY_ID: &str = "wal";

/// The kind of item that a data key encrypts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyOwner {
    Backup,
    Dump,
    Drill,
}

impl Repository {
    /// Returns the paths of those `data_keys` that are named after `id`, unless something still needs them. `departing`
    /// is the owner that is being deleted, if some of its objects remain.
    pub(crate) async fn unneeded_data_keys(
        &self,
        incarnation: &IncarnationKey,
        data_keys: &[ListedObject],
        id: &str,
        departing: Option<KeyOwner>,
    ) -> Result<Vec<String>, Error> {
        let paths = data_keys.iter().map(|listed| &listed.key);
        let named: Vec<String> = paths.filter(|path| is_key_of(path, id)).cloned().collect();
        if named.is_empty() || id == WAL_KEY_ID {
            return Ok(Vec::new());
        }
        for owner in [KeyOwner::Backup, KeyOwner::Dump, KeyOwner::Drill] {
            if Some(owner) != departing && self.has_objects(incarnation, owner, id).await? {
                return Ok(Vec::new());
            }
        }
        Ok(named)
    }

    async fn has_objects(
        &self,
        incarnation: &IncarnationKey,
        owner: KeyOwner,
        id: &str,
    ) -> Result<bool, Error> {
        let directory = match owner {
            KeyOwner::Backup => incarnation.backup_dir(id),
            KeyOwner::Dump => format!("{}/{id}", incarnation.dumps()),
            KeyOwner::Drill => return Ok(self.store.head(&incarnation.drill(id)).await?.is_some()),
        };
        Ok(!self.list(&directory).await?.is_empty())
    }
}
