//! Lists an incarnation for verification. It keeps the objects to read, and only the numbers of the other parts.

use crate::backup::backup_metadata::BackupMetadata;
use crate::error::Error;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::store::ListedObject;
use crate::wal::segment_set::SegmentSet;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct Listing {
    pub chosen: super::selection::Selection,
    /// The number and size of all objects.
    pub objects: u64,
    pub bytes: u64,
    backups: BTreeMap<String, BackupObjects>,
}

#[derive(Default)]
struct BackupObjects {
    parts: SegmentSet,
    indexes: SegmentSet,
    others: BTreeSet<String>,
}

impl Listing {
    pub(super) async fn read(
        repository: &Repository,
        incarnation: &IncarnationKey,
        is_chosen: impl Fn(&str) -> bool,
    ) -> Result<Listing, Error> {
        let (mut listing, backups) = (Listing::default(), format!("{}/", incarnation.backups()));
        let visit = |object: ListedObject| {
            (listing.objects, listing.bytes) = (listing.objects + 1, listing.bytes + object.bytes);
            if let Some((id, name)) = object
                .key
                .strip_prefix(&backups)
                .and_then(|it| it.split_once('/'))
            {
                let backup = listing.backups.entry(id.to_owned()).or_default();
                match name
                    .split_once('/')
                    .and_then(|(kind, number)| Some((kind, number.parse().ok()?)))
                {
                    Some(("parts", number)) => backup.parts.insert(number),
                    Some(("index", number)) => backup.indexes.insert(number),
                    _ => drop(backup.others.insert(name.to_owned())),
                }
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
        let parts = backup.parts.stored().difference(&listed.parts);
        let indexes = backup.parts.indexed().difference(&listed.indexes);
        let others = backup.objects(incarnation, &[]).into_iter().map(|(key, _)| key);
        parts
            .map(|it| incarnation.part(&backup.id, it as usize))
            .chain(indexes.map(|it| incarnation.index(&backup.id, it as usize)))
            .chain(others.filter(|key| !listed.others.contains(super::file_name(key))))
            .collect()
    }
}
