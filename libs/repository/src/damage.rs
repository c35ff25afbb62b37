//! Records in the repository which objects are damaged, whether a verification or an ordinary read has found that.
//!
//! The record is a *mark*: a small object named `damaged/objects/KEY@SIZE-TIME`, after the damaged object's key, size
//! and modification time. A suffix can state the kind of damage. Because of that name, a mark stops counting when the
//! object is repaired or deleted, even by a pgctl version that knows no marks.
//!
//! Credentials that cannot delete *cancel* a mark instead, by overwriting it with one whose header has the name
//! `CANCELED`.
//!
//! Marks are stored per incarnation (the backups and WAL of one cluster name and system identifier). A missing object
//! has no size or time to name a mark after, so its whole backup is marked as having failed verification instead.

use crate::backup::verdict::Mark;
use crate::error::Error;
use crate::format::envelope::{Header, Kind};
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::store::retry::is_internal_error;
use crate::store::{CreateOutcome, ListedObject};
use futures::{StreamExt, TryStreamExt};
use pg_formats::Lsn;
use std::collections::{BTreeMap, BTreeSet};

/// The name in the header of a mark that could not be deleted.
const CANCELED: &str = "intact";

/// What is wrong with an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Damage {
    /// None of the content can be used.
    Total,
    /// The WAL segment is stored as written, but recovery cannot pass this position.
    InvalidFrom(Lsn),
    /// One reader could not read the object. It does not count as damaged, but every verification reads it again.
    Unreadable,
}

impl Damage {
    fn suffix(self) -> String {
        match self {
            Damage::Total => String::new(),
            Damage::InvalidFrom(at) => format!("+{:016X}", at.0),
            Damage::Unreadable => "+unreadable".to_owned(),
        }
    }

    fn of_mark(name: &str) -> Damage {
        match name.split_once('+') {
            Some((_, "unreadable")) => Damage::Unreadable,
            Some((_, at)) => {
                u64::from_str_radix(at, 16).map_or(Damage::Total, |at| Damage::InvalidFrom(Lsn(at)))
            }
            None => Damage::Total,
        }
    }
}

fn directory(incarnation: &IncarnationKey) -> String {
    format!("{}/objects", incarnation.damage_marks())
}

/// Returns the key of the mark for `object`. Returns `None` for an object of another incarnation, and for a mark.
fn mark_of(incarnation: &IncarnationKey, object: &ListedObject, damage: Damage) -> Option<String> {
    let relative = object.key.strip_prefix(&format!("{incarnation}/"))?;
    let mark = format!(
        "{}/{relative}@{}-{}{}",
        directory(incarnation),
        object.bytes,
        object.modified_ms,
        damage.suffix()
    );
    (!object.key.starts_with(&incarnation.damage_marks())).then_some(mark)
}

/// A stored mark.
pub(crate) struct DamageMark {
    pub key: String,
    /// The key of the damaged object, unless that was repaired or deleted, or the mark was canceled.
    pub object: Option<String>,
    pub damage: Damage,
}

/// Lists all marks, including those that no longer count.
pub(crate) async fn marks(
    repository: &Repository,
    incarnation: &IncarnationKey,
) -> Result<Vec<DamageMark>, Error> {
    let listed = repository.list(&directory(incarnation)).await?;
    let checks = futures::stream::iter(listed).map(|listed| read_mark(repository, incarnation, listed.key));
    checks
        .buffered(crate::wal::listing::CONCURRENCY)
        .try_collect()
        .await
}

/// Parses the name of the mark `key`, and checks whether the mark still counts.
async fn read_mark(
    repository: &Repository,
    incarnation: &IncarnationKey,
    key: String,
) -> Result<DamageMark, Error> {
    let path = key.strip_prefix(&directory(incarnation));
    let Some((relative, name)) = path.and_then(|path| path.rsplit_once('@')) else {
        return Ok(DamageMark {
            key,
            object: None,
            damage: Damage::Total,
        });
    };
    let damage = Damage::of_mark(name);
    let stored = repository.store.head(&format!("{incarnation}{relative}")).await?;
    // An object that was replaced has another size or time, so its mark would have another name.
    let unchanged = stored.filter(|it| mark_of(incarnation, it, damage).as_ref() == Some(&key));
    let mut object = unchanged.map(|it| it.key);
    if object.is_some() && repository.is_canceled(&key).await {
        object = None;
    }
    Ok(DamageMark { key, object, damage })
}

/// Returns the keys of the objects that are known to be damaged.
///
/// # Errors
/// Fails if the store is unavailable.
pub async fn damaged_objects(
    repository: &Repository,
    incarnation: &IncarnationKey,
) -> Result<BTreeSet<String>, Error> {
    let marks = marks(repository, incarnation).await?.into_iter();
    let certain = marks.filter(|mark| mark.damage != Damage::Unreadable);
    Ok(certain.filter_map(|mark| mark.object).collect())
}

/// Deletes the marks that no longer count, and those of the objects that are `intact`.
pub(crate) async fn remove_marks(
    repository: &Repository,
    incarnation: &IncarnationKey,
    intact: &BTreeSet<String>,
) -> Result<(), Error> {
    for mark in marks(repository, incarnation).await? {
        let is_still_damaged = mark
            .object
            .as_ref()
            .is_some_and(|object| !intact.contains(object));
        if is_still_damaged {
            continue;
        }
        match repository.delete(&mark.key).await {
            // A mark that no longer counts is harmless. Any other must be canceled.
            Err(Error::DeleteDenied { .. }) if mark.object.is_none() => {}
            Err(Error::DeleteDenied { .. }) => {
                let content = repository.mark_content(CANCELED).await?;
                repository.store.replace(&mark.key, content).await?;
            }
            result => result?,
        }
    }
    Ok(())
}

impl Repository {
    /// Reads and verifies an object, and records any damage. Returns [`Error::Missing`] only if the store still holds
    /// this repository.
    pub(crate) async fn read(&self, key: &str) -> Result<(Header, Vec<u8>), Error> {
        let result = self.read_once(key).await;
        if let Err(error) = &result {
            Box::pin(self.note_failed_read(key, error)).await;
        }
        result
    }

    /// Records the damage that a failure to read `key` shows, if any.
    pub(crate) async fn note_failed_read(&self, key: &str, error: &Error) {
        match error {
            Error::Damaged { key: damaged, .. } if damaged == key => self.confirm_damage(key).await,
            Error::Missing { key: missing, .. } if missing == key => {
                if let Err(error) = self.mark_incomplete_backup(key).await {
                    tracing::debug!(key, %error, "could not record that the backup is incomplete");
                }
            }
            // The store cannot return this object, although it works otherwise.
            _ if self.fails_alone(key, error).await => self.try_mark_damaged(key).await,
            _ => {}
        }
    }

    /// Marks `key` as damaged, without retries. Ignores errors.
    async fn try_mark_damaged(&self, key: &str) {
        let store = self.store.with_retry_time(std::time::Duration::ZERO);
        if let Ok(Some(object)) = store.head(key).await {
            let _ = self.mark_damaged(&object, Damage::Total).await;
        }
    }

    /// Marks the backup that lacks the object `key`, if the backup has metadata. Without that, the object may be
    /// missing legitimately: a writer stores the metadata last, and a deletion removes it first.
    async fn mark_incomplete_backup(&self, key: &str) -> Result<(), Error> {
        let Some(incarnation) = IncarnationKey::from_object_key(key) else {
            return Ok(());
        };
        // The first two components of a key are the incarnation.
        let components = Vec::from_iter(key.split('/').skip(2));
        let ["backups", id, "parts" | "index" | "files", ..] = components.as_slice() else {
            return Ok(());
        };
        if self.exists(&incarnation.backup(id)).await? && !self.exists(key).await? {
            let mark = Mark::FailedVerification.key(&incarnation, id);
            self.store.create(&mark, self.mark_content(id).await?).await?;
        }
        Ok(())
    }

    /// Returns whether the store keeps failing for this one object, as some do after a checksum failure.
    pub(crate) async fn fails_alone(&self, key: &str, error: &Error) -> bool {
        let store = self.store.with_retry_time(std::time::Duration::ZERO);
        // Reading the repository marker before and after the second attempt shows that the store itself works.
        let store_works = async || matches!(crate::repository::read_marker(&store).await, Ok(Some(_)));
        is_internal_error(error)
            && store_works().await
            && store.get(key).await.is_err_and(|error| is_internal_error(&error))
            && store_works().await
    }

    /// Marks an object if a second read also finds damage, so that it did not arise in transit. A reader may lack the
    /// permission to write.
    pub(crate) async fn confirm_damage(&self, key: &str) {
        if let Err(error) = self.mark_if_still_damaged(key).await {
            tracing::debug!(key, %error, "could not record that the object is damaged");
        }
    }

    async fn mark_if_still_damaged(&self, key: &str) -> Result<(), Error> {
        // Get the size and time before the read, so that the mark cannot apply to a replacement that is stored
        // meanwhile.
        let Some(object) = self.store.head(key).await? else {
            return Ok(());
        };
        let is_damaged =
            matches!(self.read_once(key).await, Err(Error::Damaged { key: damaged, .. }) if damaged == key);
        if is_damaged {
            self.mark_damaged(&object, Damage::Total).await?;
        }
        Ok(())
    }

    /// Creates the mark for `object`, or renews a canceled one.
    pub(crate) async fn mark_damaged(&self, object: &ListedObject, damage: Damage) -> Result<(), Error> {
        self.cache.backups.remove(&object.key);
        let incarnation = IncarnationKey::from_object_key(&object.key);
        let Some(mark) = incarnation.and_then(|it| mark_of(&it, object, damage)) else {
            return Ok(());
        };
        let content = self.mark_content("damaged").await?;
        if self.store.create(&mark, content.clone()).await? == CreateOutcome::Exists
            && self.is_canceled(&mark).await
        {
            self.store.replace(&mark, content).await?;
        }
        Ok(())
    }

    async fn is_canceled(&self, mark: &str) -> bool {
        self.header(mark)
            .await
            .is_ok_and(|header| header.name == CANCELED)
    }

    /// Encodes a mark with `name` in its header. Marks have no content, and are never encrypted.
    async fn mark_content(&self, name: &str) -> Result<bytes::Bytes, Error> {
        let mut plain = self.clone();
        plain.encoding.key = None;
        plain
            .encode_object(Kind::Mark, name, BTreeMap::new(), b"null", None)
            .await
    }
}
