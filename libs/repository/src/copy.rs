//! Copies an incarnation (the backups and WAL of one cluster name and system identifier) between repositories.
//!
//! `copy` finds what the destination lacks, the submodule `order` arranges that into steps, and `Copier` runs the
//! steps. The submodule `object` transfers each object. A `key` is an object's path.
//!
//! A backup's content is copied first, then its pins (which exempt it from retention), and then its metadata. A partial
//! copy thus never counts as a backup, and retention never sees a backup without its pins.
//!
//! An interrupted copy can be repeated, and skips the objects already copied. Data keys, retention markers, quarantined
//! objects and ownership records are specific to each repository and are not copied.

mod object;
mod order;

use crate::backup::backup_metadata::{BackupMetadata, readable_backups};
use crate::backup::finish_backup::publish_metadata;
use crate::cluster_record::copy_record;
use crate::dump::Dump;
use crate::error::{Error, Refusal};
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::store::ListedObject;
use futures::StreamExt;
use object::CopyRoute;
use order::{CopyStep, plan_steps};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// The number of objects copied concurrently. Each is held in memory.
const CONCURRENCY: usize = 4;

/// The result of a copy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct CopyReport {
    /// The number of objects copied. Includes the parts that an interrupted copy had already written.
    pub objects: u64,
    /// The stored size of those objects in the source repository.
    pub stored_bytes: u64,
    /// The IDs of the copied backups.
    pub backups: Vec<String>,
    /// The IDs of the copied dumps.
    pub dumps: Vec<String>,
    /// The objects that could not be copied.
    pub left_out: Vec<SkippedObject>,
}

/// An object that was not copied because it is missing or damaged in the source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct SkippedObject {
    pub key: String,
    pub why: String,
}

/// Copies the objects of an incarnation that `to` lacks. Calls `progress` with the bytes done and the total, as stored
/// in `from`.
///
/// # Errors
/// Fails if either repository is unavailable or a write is rejected. Calling it again resumes the copy.
pub async fn copy(
    from: &Repository,
    to: &Repository,
    incarnation: &IncarnationKey,
    progress: impl FnMut(u64, u64),
) -> Result<CopyReport, Error> {
    if from.id() == to.id() {
        return Err(Error::Refused {
            name: format!("cannot copy from \"{}\" to \"{}\"", from.name(), to.name()),
            why: Refusal::SameRepository,
        });
    }
    // List both repositories, and work out which backups, dumps and other objects the destination lacks.
    let source = from.list(&incarnation.to_string()).await?;
    check_source_key(from, incarnation, &source).await?;
    let existing: BTreeSet<String> = to
        .list(&incarnation.to_string())
        .await?
        .into_iter()
        .map(|listed| listed.key)
        .collect();
    let (mut backups, damaged) = readable_backups(from, incarnation).await?;
    backups.retain(|entry| !existing.contains(&incarnation.backup(&entry.id)));
    let mut report = CopyReport::default();
    report.left_out.extend(damaged.iter().map(|error| SkippedObject {
        key: incarnation.backups(),
        why: error.to_string(),
    }));
    let dumps = dumps_to_copy(from, incarnation, &source, &existing, &mut report).await?;
    let missing: Vec<&ListedObject> = source
        .iter()
        .filter(|listed| !existing.contains(&listed.key))
        .collect();
    let steps = plan_steps(incarnation, &missing, &backups, &dumps);
    let sizes: BTreeMap<&str, u64> = source
        .iter()
        .map(|listed| (listed.key.as_str(), listed.bytes))
        .collect();
    let total_bytes: u64 = steps
        .iter()
        .flat_map(|step| step.keys(incarnation))
        .filter_map(|key| sizes.get(key.as_str()).copied())
        .sum();
    let mut copier = Copier {
        route: CopyRoute {
            from,
            to,
            existing: &existing,
        },
        incarnation,
        total_bytes,
        sizes,
        progress,
        report,
    };
    copy_record(from, to, incarnation).await?;
    copier.run(&steps).await?;
    Ok(copier.report)
}

/// Fails early if the source's repository key is missing or wrong. It tests that by decrypting one of the data keys,
/// which encrypt the objects and are themselves encrypted with the repository key.
async fn check_source_key(
    from: &Repository,
    incarnation: &IncarnationKey,
    source: &[ListedObject],
) -> Result<(), Error> {
    let dir = format!("{}/", incarnation.keys());
    let last_data_key = source
        .iter()
        .rev()
        .find_map(|listed| listed.key.strip_prefix(&dir));
    let Some(name) = last_data_key else {
        return Ok(());
    };
    match from.data_key(&incarnation.key(name), name).await {
        Err(error @ Error::Key { .. }) => Err(error),
        _ => Ok(()),
    }
}

/// Returns the metadata of the dumps that the destination lacks. Unreadable metadata is recorded in the report.
async fn dumps_to_copy(
    from: &Repository,
    incarnation: &IncarnationKey,
    source: &[ListedObject],
    existing: &BTreeSet<String>,
    report: &mut CopyReport,
) -> Result<Vec<Dump>, Error> {
    let dir = format!("{}/", incarnation.dumps());
    let mut dumps = Vec::new();
    for listed in source {
        let is_metadata = listed.key.starts_with(&dir) && listed.key.ends_with("/dump");
        if is_metadata && !existing.contains(&listed.key) {
            match from.read_json::<Dump>(&listed.key).await {
                Ok(dump) => dumps.push(dump),
                Err(error) if is_object_error(&error) => report.skip(&listed.key, &error),
                Err(error) => return Err(error),
            }
        }
    }
    Ok(dumps)
}

/// Returns whether an error affects only one object, so that the copy can continue.
fn is_object_error(error: &Error) -> bool {
    // A missing object was deleted by retention after the listing.
    matches!(
        error,
        Error::Damaged { .. } | Error::Key { .. } | Error::Missing { .. }
    )
}

impl CopyReport {
    /// Records that the object `key` was not copied, and why.
    fn skip(&mut self, key: &str, why: impl ToString) {
        self.left_out.push(SkippedObject {
            key: key.to_owned(),
            why: why.to_string(),
        });
    }
}

/// Runs the steps of a copy and builds its report.
struct Copier<'a, P> {
    route: CopyRoute<'a>,
    incarnation: &'a IncarnationKey,
    /// The stored size of every object in the source.
    sizes: BTreeMap<&'a str, u64>,
    total_bytes: u64,
    progress: P,
    report: CopyReport,
}

impl<P: FnMut(u64, u64)> Copier<'_, P> {
    async fn run(&mut self, steps: &[CopyStep<'_>]) -> Result<(), Error> {
        // Create a data key for WAL only if there are such objects to copy.
        let objects = |step: &CopyStep<'_>| matches!(step, CopyStep::Objects(objects) if !objects.is_empty());
        let wal_writer = match steps.iter().any(objects) {
            true => self.route.to.with_wal_data_key(self.incarnation).await?,
            false => self.route.to.clone(),
        };
        for step in steps {
            match step {
                CopyStep::Objects(objects) => self.copy_objects(&wal_writer, objects).await?,
                CopyStep::Backup(entry) => self.copy_backup(entry).await?,
                CopyStep::Dump(dump) => self.copy_dump(dump).await?,
            }
        }
        Ok(())
    }

    /// Counts the object `key` as copied, and calls the `progress` callback.
    fn report_progress(&mut self, key: &str) {
        self.report.objects += 1;
        self.report.stored_bytes += self.sizes.get(key).unwrap_or(&0);
        (self.progress)(self.report.stored_bytes, self.total_bytes);
    }

    async fn copy_objects(&mut self, writer: &Repository, objects: &[&ListedObject]) -> Result<(), Error> {
        let route = self.route;
        let keys: Vec<String> = objects.iter().map(|listed| listed.key.clone()).collect();
        let copies = keys.into_iter().map(|key| async move {
            let result = route.copy_object(writer, &key, None).await;
            (key, result)
        });
        let mut copies = futures::stream::iter(copies).buffer_unordered(CONCURRENCY);
        while let Some((key, result)) = copies.next().await {
            match result {
                Ok(()) => self.report_progress(&key),
                Err(error) if error.is_missing() => {}
                Err(error) if is_object_error(&error) => self.report.skip(&key, error),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    async fn copy_backup(&mut self, backup: &BackupMetadata) -> Result<(), Error> {
        let (route, incarnation, id) = (self.route, self.incarnation, &backup.id);
        let key = incarnation.backup(id);
        if let Some(parent) = &backup.parent
            && !route.existing.contains(&incarnation.backup(parent))
            && !self.report.backups.contains(parent)
        {
            let why = format!("parent backup \"{parent}\" is missing");
            self.report.skip(&key, why);
            return Ok(());
        }
        let encrypting_writer = route.to.with_new_data_key(incarnation, id).await?;
        let backup = &backup.with_parts(route.from).await?;
        let mut content = backup.objects(incarnation, &backup.load_parts(route.from).await?);
        // Older pgctl versions stored the manifest only inside the archive.
        if backup.blocks.is_none() && self.sizes.contains_key(incarnation.manifest(id).as_str()) {
            content.push((incarnation.manifest(id), backup.manifest_hash.clone()));
        }
        if !self.copy_content(&encrypting_writer, &key, content).await? {
            return Ok(());
        }
        self.copy_pins(&encrypting_writer, id).await?;
        for mark in &backup.marks {
            // The copied objects have been verified on the way, but that does not refute the other checks.
            crate::set_mark(route.to, incarnation, id, *mark, true).await?;
        }
        // This writes the metadata, and returns false if retention is deleting the backup in the destination.
        if publish_metadata(&encrypting_writer, incarnation, backup).await? {
            self.report.backups.push(id.clone());
        } else {
            self.report.skip(
                &key,
                "retention is deleting the remains of an earlier copy; repeat the copy",
            );
        }
        Ok(())
    }

    async fn copy_pins(&mut self, writer: &Repository, backup_id: &str) -> Result<(), Error> {
        // An empty pin name gives the prefix of this backup's pins.
        let pin_prefix = self.incarnation.pin(backup_id, "");
        let pins: Vec<String> = self
            .sizes
            .keys()
            .filter(|key| key.starts_with(&pin_prefix))
            .map(|key| (*key).to_owned())
            .collect();
        for pin in pins {
            match self.route.copy_object(writer, &pin, None).await {
                // The pin was removed meanwhile.
                Err(error) if error.is_missing() => {}
                result => result?,
            }
        }
        Ok(())
    }

    async fn copy_dump(&mut self, dump: &Dump) -> Result<(), Error> {
        let (route, incarnation, id) = (self.route, self.incarnation, &dump.id);
        let key = incarnation.dump(id);
        let writer = route.to.with_new_data_key(incarnation, id).await?;
        let content = part_keys_and_hashes(&dump.parts, |number| incarnation.dump_part(id, number));
        if self.copy_content(&writer, &key, content).await? {
            route.copy_object(&writer, &key, None).await?;
            self.report.dumps.push(id.clone());
        }
        Ok(())
    }

    /// Copies the content objects of a backup or dump, given as keys with hashes. Returns `false` if the source lacks
    /// an intact copy of any of them.
    async fn copy_content(
        &mut self,
        writer: &Repository,
        metadata_key: &str,
        content: Vec<(String, String)>,
    ) -> Result<bool, Error> {
        let route = self.route;
        let copies = content.into_iter().map(|(key, hash)| async move {
            let result = route.copy_object(writer, &key, Some(&hash)).await;
            (key, result)
        });
        let mut copies = futures::stream::iter(copies).buffer_unordered(CONCURRENCY);
        while let Some((key, result)) = copies.next().await {
            match result {
                Ok(()) => self.report_progress(&key),
                Err(error) if is_object_error(&error) => {
                    self.report.skip(metadata_key, error);
                    return Ok(false);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }
}

fn part_keys_and_hashes(
    parts: &[crate::backup::backup_metadata::Part],
    key: impl Fn(usize) -> String,
) -> Vec<(String, String)> {
    let numbered = parts.iter().enumerate();
    numbered
        .map(|(number, part)| (key(number), part.hash.clone()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::backup_metadata::tests::entry;
    use crate::wal::inventory::tests::MIB;

    #[test]
    fn copies_newest_chain_first_with_its_wal() {
        let incarnation = IncarnationKey::from_parts("demo", "1");
        let segment = |name: &str| ListedObject {
            key: incarnation.segment_key(name),
            bytes: 1,
            modified_ms: 0,
        };
        let history = ListedObject {
            key: incarnation.history(pg_formats::TimelineId(2)),
            ..segment("")
        };
        let names = [
            "000000010000000000000002",
            "000000010000000000000005",
            "000000020000000000000009",
        ];
        let [old, middle, new] = names.map(segment);
        let mut incremental = entry("b2", 1, 9 * MIB, 10 * MIB, 300);
        incremental.parent = Some("b1".to_owned());
        let backups = [
            entry("b0", 1, 3 * MIB, 4 * MIB, 100),
            entry("b1", 1, 7 * MIB, 8 * MIB, 200),
            incremental,
        ];
        let steps = plan_steps(&incarnation, &[&old, &middle, &new, &history], &backups, &[]);
        let described: Vec<String> = steps
            .iter()
            .map(|step| match step {
                CopyStep::Objects(objects) => {
                    let names = objects
                        .iter()
                        .map(|listed| listed.key.rsplit('/').next().unwrap_or_default());
                    names.collect::<Vec<_>>().join(" ")
                }
                CopyStep::Backup(entry) => entry.id.clone(),
                CopyStep::Dump(dump) => dump.id.clone(),
            })
            .collect();
        assert_eq!(
            described,
            ["00000002.history", names[2], "b1", "b2", names[1], "b0", names[0]]
        );
    }
}
