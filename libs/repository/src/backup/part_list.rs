//! The list of a backup's parts, the numbered objects that hold its content.
//!
//! With the size and hash of each part, the list of a large backup has megabytes. When backups are listed, only the
//! part numbers are therefore kept in memory. `BackupMetadata::load_parts` reads the full list again for a backup that
//! is used.

use crate::backup::backup_metadata::{BackupMetadata, Part};
use crate::error::Error;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::wal::segment_set::SegmentSet;
use serde::{Deserialize, Serialize, Serializer};
use std::ops::RangeInclusive;
use std::sync::Arc;

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(from = "Vec<Part>")]
pub struct PartList {
    /// The number of parts, including the numbers that a resumed backup has skipped.
    count: usize,
    /// The numbers of the parts that exist. `SegmentSet` is a compact set of any numbers.
    stored: SegmentSet,
    /// The numbers of the parts that have a block index.
    indexed: SegmentSet,
    /// The full list, indexed by part number. `None` if it is not in memory.
    loaded: Option<Arc<[Part]>>,
}

/// A part list without the parts' sizes and hashes.
#[derive(Serialize, Deserialize)]
pub(crate) struct PartNumbers {
    count: usize,
    stored: Vec<RangeInclusive<u64>>,
    indexed: Vec<RangeInclusive<u64>>,
}

impl From<Vec<Part>> for PartList {
    fn from(parts: Vec<Part>) -> PartList {
        let mut list = PartList::default();
        for (number, part) in (0..).zip(&parts).filter(|(_, part)| part.exists()) {
            list.stored.insert(number);
            if part.index.is_some() {
                list.indexed.insert(number);
            }
        }
        PartList {
            count: parts.len(),
            loaded: Some(parts.into()),
            ..list
        }
    }
}

/// Ignores `loaded`, because `BackupMetadata::hash` covers the parts themselves.
impl PartialEq for PartList {
    fn eq(&self, other: &PartList) -> bool {
        (self.count, &self.stored, &self.indexed) == (other.count, &other.stored, &other.indexed)
    }
}

impl Eq for PartList {}

impl Serialize for PartList {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.loaded() {
            Some(parts) => parts.serialize(serializer),
            None => Err(serde::ser::Error::custom("the part list was not loaded")),
        }
    }
}

impl PartList {
    /// Returns the number of parts, including those that a resumed backup has skipped.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }

    pub(crate) fn numbers(&self) -> PartNumbers {
        PartNumbers {
            count: self.count,
            stored: self.stored.runs(0..=u64::MAX).collect(),
            indexed: self.indexed.runs(0..=u64::MAX).collect(),
        }
    }

    pub(crate) fn from_numbers(numbers: PartNumbers) -> PartList {
        let set_of = |runs: Vec<RangeInclusive<u64>>| {
            let mut set = SegmentSet::default();
            runs.into_iter()
                .filter(|run| !run.is_empty())
                .for_each(|run| set.insert_range(run));
            set
        };
        PartList {
            count: numbers.count,
            stored: set_of(numbers.stored),
            indexed: set_of(numbers.indexed),
            loaded: None,
        }
    }

    pub(crate) fn stored(&self) -> &SegmentSet {
        &self.stored
    }

    pub(crate) fn indexed(&self) -> &SegmentSet {
        &self.indexed
    }

    pub(crate) fn loaded(&self) -> Option<&[Part]> {
        self.loaded.as_deref()
    }

    pub(crate) fn unload(&mut self) {
        self.loaded = None;
    }
}

impl BackupMetadata {
    /// Returns the parts, and reads them if this metadata is from a listing.
    pub(crate) async fn load_parts(&self, repository: &Repository) -> Result<Arc<[Part]>, Error> {
        if let Some(parts) = &self.parts.loaded {
            return Ok(Arc::clone(parts));
        }
        let key = IncarnationKey::new(&self.cluster, self.system_id).backup(&self.id);
        let stored: BackupMetadata = repository.read_json(&key).await?;
        let parts = stored.parts.loaded.filter(|_| stored.hash == self.hash);
        parts.ok_or_else(|| repository.damaged(&key, "the metadata has changed since it was listed"))
    }

    /// Returns this metadata with its part list, so that it can be used with another repository.
    pub(crate) async fn with_parts(&self, repository: &Repository) -> Result<BackupMetadata, Error> {
        let mut complete = self.clone();
        complete.parts.loaded = Some(self.load_parts(repository).await?);
        Ok(complete)
    }
}
