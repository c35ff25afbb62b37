//! Repairs damaged or missing objects with copies from another repository.
//!
//! `Finding` has released field names: `wrong` is the kind of defect, and `mended_from` names the repository that
//! supplied the copy. In an encrypted repository, a data key is the random key that encrypts one backup or some WAL.

use super::{DefectKind, Finding};
use crate::backup::backup_metadata::BackupMetadata;
use crate::error::Error;
use crate::format::envelope::{self, Header, Kind};
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::wal::inventory::inventory;
use crate::wal::page_header::check_segment;
use crate::wal::wal_name::Segment;
use crate::wal::wal_repair::copy_to_quarantine;
use pg_formats::SystemId;
use std::collections::BTreeMap;

/// Repairs as many of `findings` as possible, and records the source repository in each. Damaged objects are saved in
/// `quarantine/verify`. Returns the number repaired.
///
/// # Errors
/// Fails if `repository` rejects a write.
pub async fn repair(
    repository: &Repository,
    incarnation: &IncarnationKey,
    sources: &[Repository],
    findings: &mut [Finding],
) -> Result<u64, Error> {
    let mut writers: BTreeMap<String, Repository> = BTreeMap::new();
    let mut repaired = 0;
    let is_repairable = |finding: &&mut Finding| {
        matches!(
            finding.wrong,
            DefectKind::Damaged | DefectKind::Missing | DefectKind::Misnamed | DefectKind::Unreadable
        )
    };
    for finding in findings.iter_mut().filter(is_repairable) {
        let Some(kind) = shared_object_of(incarnation, &finding.key) else {
            continue;
        };
        let Some(copy) = find_copy(repository, incarnation, sources, &finding.key).await else {
            continue;
        };
        let (key, header) = (&finding.key, copy.header);
        let writer = writer_for(repository, incarnation, kind.data_key_name(), &mut writers).await?;
        if finding.wrong == DefectKind::Missing {
            // Do not overwrite: another writer may have created the object meanwhile.
            writer
                .create(key.clone(), header.kind, &header.name, header.about, copy.content)
                .await?;
        } else {
            quarantine(repository, incarnation, key, &mut writers).await?;
            writer
                .replace_object(key, header.kind, &header.name, header.about, copy.content)
                .await?;
        }
        // Read the object back to verify it.
        writer.read(key).await?;
        finding.mended_from = Some(copy.source_name);
        repaired += 1;
    }
    Ok(repaired)
}

/// An object from another repository.
struct IntactCopy {
    source_name: String,
    header: Header,
    content: Vec<u8>,
}

/// Returns the first copy in `sources` that can replace the object `key`.
async fn find_copy(
    repository: &Repository,
    incarnation: &IncarnationKey,
    sources: &[Repository],
    key: &str,
) -> Option<IntactCopy> {
    for source in sources {
        if source.id() == repository.id() {
            continue;
        }
        let Ok((header, content)) = source.read(key).await else {
            continue;
        };
        if is_valid_replacement(repository, incarnation, key, &header, &content).await {
            return Some(IntactCopy {
                source_name: source.name().to_owned(),
                header,
                content,
            });
        }
    }
    None
}

/// Saves the damaged object `key`, if it still exists.
async fn quarantine(
    repository: &Repository,
    incarnation: &IncarnationKey,
    key: &str,
    writers: &mut BTreeMap<String, Repository>,
) -> Result<(), Error> {
    let Some(object) = repository.store.get(key).await? else {
        return Ok(());
    };
    // Encrypt the quarantined copy with a WAL data key: the damaged object may be unencrypted, and the copy outlives
    // the backup's data key.
    let writer = writer_for(repository, incarnation, "wal", writers).await?;
    copy_to_quarantine(&writer, incarnation, "verify", key, object).await
}

/// Returns a handle that encrypts with the data key for `name`. The key is created on first use, and the handle is
/// cached in `writers`.
pub(super) async fn writer_for(
    repository: &Repository,
    incarnation: &IncarnationKey,
    name: &str,
    writers: &mut BTreeMap<String, Repository>,
) -> Result<Repository, Error> {
    if let Some(writer) = writers.get(name) {
        return Ok(writer.clone());
    }
    let writer = repository.with_new_data_key(incarnation, name).await?;
    writers.insert(name.to_owned(), writer.clone());
    Ok(writer)
}

/// Repairs one segment that a fetch found damaged or missing, and returns whether it was repaired. Ignores a segment
/// that is past the end of the archive or was deleted by retention.
///
/// # Errors
/// Fails if `repository` is unavailable or rejects a write.
pub async fn repair_segment(
    repository: &Repository,
    incarnation: &IncarnationKey,
    sources: &[Repository],
    segment: Segment,
) -> Result<bool, Error> {
    let key = incarnation.segment(segment);
    let defect = match repository.read(&key).await {
        Ok(_) => return Ok(false),
        Err(error) if error.is_missing() => {
            let archived = inventory(repository, incarnation).await?;
            let number = segment.number(archived.segment_bytes);
            let gaps = archived.unexpected_missing_ranges();
            if !gaps.iter().any(|gap| gap.contains(segment.timeline, number)) {
                return Ok(false);
            }
            DefectKind::Missing
        }
        Err(Error::Damaged { .. }) => DefectKind::Damaged,
        Err(error) => return Err(error),
    };
    let mut findings = [Finding {
        key,
        wrong: defect,
        why: String::new(),
        mended_from: None,
    }];
    repair(repository, incarnation, sources, &mut findings)
        .await
        .map(|repaired| repaired > 0)
}

/// A kind of object that has the same content in every repository.
enum SharedObject<'a> {
    Wal,
    Backup(&'a str),
}

impl SharedObject<'_> {
    /// Returns the name prefix of the data key that encrypts this object.
    fn data_key_name(&self) -> &str {
        match self {
            SharedObject::Wal => "wal",
            SharedObject::Backup(id) => id,
        }
    }
}

/// Classifies an object. Returns `None` for those that are specific to a repository, such as keys, markers and
/// quarantine.
fn shared_object_of<'a>(incarnation: &IncarnationKey, key: &'a str) -> Option<SharedObject<'a>> {
    let relative = key.strip_prefix(&format!("{incarnation}/"))?;
    let mut components = relative.split('/');
    match (components.next()?, components.next()?) {
        ("wal" | "history", _) => Some(SharedObject::Wal),
        ("backups", id) => Some(SharedObject::Backup(id)),
        _ => None,
    }
}

/// Returns whether another repository's object is the right content for `key`.
async fn is_valid_replacement(
    repository: &Repository,
    incarnation: &IncarnationKey,
    key: &str,
    header: &Header,
    content: &[u8],
) -> bool {
    let name = super::file_name(key);
    // If the damaged object's header is intact, it identifies the original content.
    if let Ok(Some(object)) = repository.store.get(key).await
        && let Ok((ours, _)) = envelope::header(&object)
        && ours.name == header.name
        && ours.hash != header.hash
    {
        return false;
    }
    match header.kind {
        Kind::Segment => {
            let segment = Segment::parse(name).filter(|_| header.name == name);
            let system_id = incarnation.incarnation().parse::<u64>().ok();
            match (segment, system_id) {
                (Some(segment), Some(system_id)) => {
                    check_segment(segment, SystemId(system_id), content).is_ok()
                }
                _ => false,
            }
        }
        Kind::History => header.name == name,
        Kind::Part => {
            // Backup IDs are unique, and this repository's metadata has the hash that the part must have.
            let Some(SharedObject::Backup(id)) = shared_object_of(incarnation, key) else {
                return false;
            };
            let entry = repository
                .read_json::<BackupMetadata>(&incarnation.backup(id))
                .await;
            let number = name.parse::<usize>().ok();
            entry.is_ok_and(|entry| {
                number
                    .and_then(|number| entry.parts.loaded()?.get(number))
                    .is_some_and(|part| part.hash == header.hash)
            })
        }
        Kind::Backup | Kind::Manifest => true,
        // The other kinds are specific to each repository.
        _ => false,
    }
}
