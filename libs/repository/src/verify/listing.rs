//! Lists the objects of an incarnation (one cluster name and system identifier) for a verification.
//!
//! The listing yields the objects to read, and shows which objects of a backup are missing. A backup can have very many
//! parts (the numbered objects with its content), so only their numbers are kept for the second purpose.

use crate::backup::backup_metadata::BackupMetadata;
use crate::error::Error;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::store::ListedObject;
use crate::wal::segment_set::SegmentSet;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct Listing {
    /// The objects to read.
    pub chosen: super::selection::Selection,
    /// The number and size of all objects.
    pub objects: u64,
    pub bytes: u64,
    /// The existing objects of each backup, by ID.
    backups: BTreeMap<String, BackupObjects>,
}

#[derive(Default)]
struct BackupObjects {
    /// The numbers of the parts. `SegmentSet` is a compact set of any numbers.
    parts: SegmentSet,
    /// The numbers of the parts' block indexes.
    indexes: SegmentSet,
    /// The names of the other objects, such as `manifest`.
    others: BTreeSet<String>,
}

impl BackupObjects {
    /// Adds an object. `name` is its path within the backup's directory, such as `parts/000001`.
    fn add(&mut self, name: &str) {
        let (directory, file) = name.split_once('/').unwrap_or_default();
        match (directory, file.parse::<u64>()) {
            ("parts", Ok(number)) => self.parts.insert(number),
            ("index", Ok(number)) => self.indexes.insert(number),
            _ => {
                self.others.insert(name.to_owned());
            }
        }
    }
}

impl Listing {
    /// Lists all objects. `is_chosen` selects the keys of those to read.
    pub(super) async fn read(
        repository: &Repository,
        incarnation: &IncarnationKey,
        is_chosen: impl Fn(&str) -> bool,
    ) -> Result<Listing, Error> {
        let mut listing = Listing::default();
        let backups_prefix = format!("{}/", incarnation.backups());
        let visit = |object: ListedObject| {
            listing.objects += 1;
            listing.bytes += object.bytes;
            if let Some(path) = object.key.strip_prefix(&backups_prefix)
                && let Some((id, name)) = path.split_once('/')
            {
                listing.backups.entry(id.to_owned()).or_default().add(name);
            }
            if is_chosen(&object.key) {
                listing.chosen.add(&object.key, object.bytes);
            }
        };
        repository
            .store
            .list_each(&incarnation.to_string(), visit)
            .await?;
        Ok(listing)
    }

    /// Returns whether the metadata of backup `id` was listed.
    pub(super) fn has_backup(&self, id: &str) -> bool {
        self.backups
            .get(id)
            .is_some_and(|it| it.others.contains("backup"))
    }

    /// Returns the keys of the objects that `backup` needs, and that were not listed.
    pub(super) fn missing_objects(
        &self,
        incarnation: &IncarnationKey,
        backup: &BackupMetadata,
    ) -> Vec<String> {
        let none = BackupObjects::default();
        let listed = self.backups.get(&backup.id).unwrap_or(&none);
        let mut missing = Vec::new();
        for number in backup.parts.stored().difference(&listed.parts) {
            missing.push(incarnation.part(&backup.id, number as usize));
        }
        for number in backup.parts.indexed().difference(&listed.indexes) {
            missing.push(incarnation.index(&backup.id, number as usize));
        }
        // Without parts, `objects` returns only the other objects.
        for (key, _) in backup.objects(incarnation, &[]) {
            if !listed.others.contains(super::file_name(&key)) {
                missing.push(key);
            }
        }
        missing
    }
}
