//! Keeps the objects that never change and that every listing needs, so that a process reads each of them once.

use crate::backup::backup_metadata::BackupMetadata;
use crate::store::ListedObject;
use crate::wal::inventory::HistoryFile;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

#[derive(Debug, Default)]
pub(crate) struct MetadataCache {
    /// The metadata of backups, without their part lists.
    pub backups: ObjectCache<BackupMetadata>,
    pub histories: ObjectCache<HistoryFile>,
    /// Held while a listing reads metadata of megabytes.
    pub huge_read: tokio::sync::Mutex<()>,
}

impl super::Repository {
    /// Makes the next listing ask the store whether the cached backups still exist.
    pub fn recheck_cached_backups(&self) {
        for entry in self.cache.backups.0.lock().values_mut() {
            entry.confirmed_at = None;
        }
    }
}

#[derive(Debug)]
pub(crate) struct ObjectCache<T>(Mutex<BTreeMap<String, Entry<T>>>);

#[derive(Debug)]
struct Entry<T> {
    /// The object's size and time, which a repair changes.
    object: ListedObject,
    confirmed_at: Option<Instant>,
    content: T,
}

impl<T> Default for ObjectCache<T> {
    fn default() -> Self {
        ObjectCache(Mutex::default())
    }
}

impl<T: Clone> ObjectCache<T> {
    /// Returns the content of `object`, which the store has just described.
    pub(crate) fn get(&self, object: &ListedObject) -> Option<T> {
        let mut entries = self.0.lock();
        let entry = entries.get_mut(&object.key).filter(|it| it.object == *object)?;
        entry.confirmed_at = Some(Instant::now());
        Some(entry.content.clone())
    }

    /// Returns the content of an object that the store has described within `max_age`.
    pub(crate) fn get_recent(&self, key: &str, max_age: Duration) -> Option<T> {
        let entries = self.0.lock();
        let entry = entries
            .get(key)
            .filter(|it| it.confirmed_at.is_some_and(|at| at.elapsed() < max_age))?;
        Some(entry.content.clone())
    }

    pub(crate) fn insert(&self, object: ListedObject, content: T) {
        let entry = Entry {
            object,
            confirmed_at: Some(Instant::now()),
            content,
        };
        self.0.lock().insert(entry.object.key.clone(), entry);
    }

    pub(crate) fn remove(&self, key: &str) {
        self.0.lock().remove(key);
    }

    pub(crate) fn retain(&self, keep: impl Fn(&str) -> bool) {
        self.0.lock().retain(|key, _| keep(key));
    }
}
