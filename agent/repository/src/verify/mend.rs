//! Repairs damaged or missing objects with copies from another repository.

use super::{Finding, Wrong};
use crate::catalogue::Catalogue;
use crate::envelope::{self, Header, Kind};
use crate::error::Error;
use crate::inventory::inventory;
use crate::layout::Line;
use crate::mending::set_aside;
use crate::page_header::check_segment;
use crate::repository::Repository;
use crate::wal_name::Segment;
use agent_core::pg::SystemId;
use std::collections::BTreeMap;

/// Repairs as many of `findings` as possible, and records the source repository in each. Damaged objects are saved in
/// `quarantine/verify`. Returns the number repaired.
///
/// # Errors
/// Fails if `repository` rejects a write.
pub async fn mend(
    repository: &Repository,
    line: &Line,
    sources: &[Repository],
    findings: &mut [Finding],
) -> Result<u64, Error> {
    let mut writers: BTreeMap<String, Repository> = BTreeMap::new();
    let mut mended = 0;
    let mendable = |finding: &&mut Finding| {
        matches!(
            finding.wrong,
            Wrong::Damaged | Wrong::Missing | Wrong::Misnamed | Wrong::Unreadable
        )
    };
    for finding in findings.iter_mut().filter(mendable) {
        let Some(kind) = kind_of(line, &finding.key) else {
            continue;
        };
        for source in sources.iter().filter(|source| source.id() != repository.id()) {
            let Ok((header, content)) = source.read(&finding.key).await else {
                continue;
            };
            if !fits(repository, line, &finding.key, &header, &content).await {
                continue;
            }
            let writer = writer_for(repository, line, kind.data_key(), &mut writers).await?;
            if finding.wrong == Wrong::Missing {
                // Do not overwrite: another writer may have created the object meanwhile.
                let (key, name) = (finding.key.clone(), header.name.clone());
                writer
                    .create(key, header.kind, &name, header.about, content)
                    .await?;
            } else {
                if let Some(object) = repository.store.get(&finding.key).await? {
                    // The damaged object may be unencrypted, and its copy outlives the backup's data key.
                    let encrypting = writer_for(repository, line, "wal", &mut writers).await?;
                    set_aside(&encrypting, line, "verify", &finding.key, object).await?;
                }
                writer
                    .put_in_place(&finding.key, header.kind, &header.name, header.about, content)
                    .await?;
            }
            // Read the object back to verify it.
            writer.read(&finding.key).await?;
            finding.mended_from = Some(source.name().to_owned());
            mended += 1;
            break;
        }
    }
    Ok(mended)
}

/// The repository with a data key of that name, which is created on first use.
pub(super) async fn writer_for(
    repository: &Repository,
    line: &Line,
    name: &str,
    writers: &mut BTreeMap<String, Repository>,
) -> Result<Repository, Error> {
    if let Some(writer) = writers.get(name) {
        return Ok(writer.clone());
    }
    let writer = repository.encrypting(line, name).await?;
    writers.insert(name.to_owned(), writer.clone());
    Ok(writer)
}

/// Repairs one segment that a fetch found damaged or missing, and returns whether it was repaired. Ignores a segment
/// that is past the end of the archive or was deleted by retention.
///
/// # Errors
/// Fails if `repository` is unavailable or rejects a write.
pub async fn mend_segment(
    repository: &Repository,
    line: &Line,
    sources: &[Repository],
    segment: Segment,
) -> Result<bool, Error> {
    let key = line.segment(segment);
    let wrong = match repository.read(&key).await {
        Ok(_) => return Ok(false),
        Err(error) if error.is_missing() => {
            let there = inventory(repository, line).await?;
            let number = segment.number(there.segment_bytes);
            let gaps = there.unexpected_gaps();
            if !gaps.iter().any(|gap| gap.contains(segment.timeline, number)) {
                return Ok(false);
            }
            Wrong::Missing
        }
        Err(Error::Damaged { .. }) => Wrong::Damaged,
        Err(error) => return Err(error),
    };
    let mut findings = [Finding {
        key,
        wrong,
        why: String::new(),
        mended_from: None,
    }];
    mend(repository, line, sources, &mut findings)
        .await
        .map(|mended| mended > 0)
}

/// A kind of object that has the same content in every repository.
enum Common<'a> {
    Wal,
    OfBackup(&'a str),
}

impl Common<'_> {
    /// Returns the name prefix of the data key that encrypts this object.
    fn data_key(&self) -> &str {
        match self {
            Common::Wal => "wal",
            Common::OfBackup(id) => id,
        }
    }
}

/// Classifies an object. Returns `None` for those that are specific to a repository, such as keys, markers and
/// quarantine.
fn kind_of<'a>(line: &Line, key: &'a str) -> Option<Common<'a>> {
    let below = key.strip_prefix(&format!("{line}/"))?;
    let mut words = below.split('/');
    match (words.next()?, words.next()?) {
        ("wal" | "history", _) => Some(Common::Wal),
        ("backups", id) => Some(Common::OfBackup(id)),
        _ => None,
    }
}

/// Returns whether another repository's object is the right content for `key`.
async fn fits(repository: &Repository, line: &Line, key: &str, header: &Header, content: &[u8]) -> bool {
    let name = super::name_of(key);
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
            let system_id = line.incarnation().parse::<u64>().ok();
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
            let Some(Common::OfBackup(id)) = kind_of(line, key) else {
                return false;
            };
            let entry = repository.read_json::<Catalogue>(&line.backup(id)).await;
            let number = name.parse::<usize>().ok();
            entry.is_ok_and(|entry| {
                number
                    .and_then(|number| entry.parts.get(number))
                    .is_some_and(|part| part.hash == header.hash)
            })
        }
        Kind::Backup | Kind::Manifest => true,
        // The other kinds are specific to each repository.
        _ => false,
    }
}
