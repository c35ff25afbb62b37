//! Remembers which objects are damaged, whoever has found that.
//!
//! A mark's name has the object's key, size and time. So it stops counting when the object is repaired or deleted, also
//! by a version that knows no marks.

use crate::error::Error;
use crate::format::envelope::{Header, Kind};
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::store::ListedObject;
use futures::{StreamExt, TryStreamExt};
use std::collections::{BTreeMap, BTreeSet};

fn directory(incarnation: &IncarnationKey) -> String {
    format!("{}/objects", incarnation.damage_marks())
}

fn mark_of(incarnation: &IncarnationKey, object: &ListedObject) -> Option<String> {
    let relative = object.key.strip_prefix(&format!("{incarnation}/"))?;
    let mark = format!(
        "{}/{relative}@{}-{}",
        directory(incarnation),
        object.bytes,
        object.modified_ms
    );
    (!object.key.starts_with(&incarnation.damage_marks())).then_some(mark)
}

/// A stored mark.
pub(crate) struct DamageMark {
    pub key: String,
    /// The key of the damaged object, unless that was repaired or deleted.
    pub object: Option<String>,
}

pub(crate) async fn marks(
    repository: &Repository,
    incarnation: &IncarnationKey,
) -> Result<Vec<DamageMark>, Error> {
    let check = |listed: ListedObject| async move {
        let name = listed
            .key
            .strip_prefix(&directory(incarnation))
            .and_then(|it| it.rsplit_once('@'));
        let object = match name {
            Some((relative, _)) => repository.store.head(&format!("{incarnation}{relative}")).await?,
            None => None,
        };
        let object = object.filter(|it| mark_of(incarnation, it).as_ref() == Some(&listed.key));
        Ok(DamageMark {
            key: listed.key,
            object: object.map(|it| it.key),
        })
    };
    let listed = repository.list(&directory(incarnation)).await?;
    let checks = futures::stream::iter(listed).map(check);
    checks
        .buffered(crate::wal::listing::CONCURRENCY)
        .try_collect()
        .await
}

/// Returns the keys of the objects that are known to be damaged.
///
/// # Errors
/// Fails if the store is unavailable.
pub async fn damaged_objects(
    repository: &Repository,
    incarnation: &IncarnationKey,
) -> Result<BTreeSet<String>, Error> {
    let marks = marks(repository, incarnation).await?;
    Ok(marks.into_iter().filter_map(|mark| mark.object).collect())
}

/// Deletes the marks that no longer count, and those of the objects that are `intact`.
pub(crate) async fn remove_marks(
    repository: &Repository,
    incarnation: &IncarnationKey,
    intact: &BTreeSet<String>,
) -> Result<(), Error> {
    for mark in marks(repository, incarnation).await? {
        if mark.object.is_none_or(|object| intact.contains(&object)) {
            repository.delete(&mark.key).await?;
        }
    }
    Ok(())
}

impl Repository {
    /// Reads and verifies an object, and records any damage. Returns [`Error::Missing`] only if the store still holds
    /// this repository.
    pub(crate) async fn read(&self, key: &str) -> Result<(Header, Vec<u8>), Error> {
        let result = self.read_once(key).await;
        if let Err(Error::Damaged { key: damaged, .. }) = &result
            && damaged == key
        {
            Box::pin(self.confirm_damage(key)).await;
        }
        result
    }

    /// Marks an object if a second read also finds damage, so that it did not arise in transit. A reader may lack the
    /// permission to write.
    pub(crate) async fn confirm_damage(&self, key: &str) {
        let confirm = async {
            if let Some(object) = self.store.head(key).await?
                && matches!(self.read_once(key).await, Err(Error::Damaged { key: damaged, .. }) if damaged == key)
            {
                self.mark_damaged(&object).await?;
            }
            Ok::<(), Error>(())
        };
        if let Err(error) = confirm.await {
            tracing::debug!(key, %error, "could not record that the object is damaged");
        }
    }

    pub(crate) async fn mark_damaged(&self, object: &ListedObject) -> Result<(), Error> {
        self.cache.backups.remove(&object.key);
        let incarnation = IncarnationKey::from_object_key(&object.key);
        let Some(mark) = incarnation.and_then(|it| mark_of(&it, object)) else {
            return Ok(());
        };
        let mut plain = self.clone();
        plain.encoding.key = None;
        let content = plain
            .encode_object(Kind::Mark, "damaged", BTreeMap::new(), b"null", None)
            .await?;
        self.store.create(&mark, content).await.map(drop)
    }
}
