//! Verifies one object alone, and decides whether a read error is a defect of the object. A `key` is an object's path.
//!
//! The defect `Unsound` means that an object is stored as written, but is not valid.

use crate::error::Error;
use crate::format::envelope::Header;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::verify::{DefectKind, file_name};
use crate::wal::page_header::check_segment;
use crate::wal::wal_name::Segment;
use pg_formats::SystemId;

/// The result of checking one object alone.
pub(super) enum CheckedObject {
    /// A WAL segment and its content. Its records are not checked yet.
    Segment(Segment, Vec<u8>),
    /// The object is intact, or has been deleted.
    NothingToReport,
    Defective(DefectKind, String),
}

pub(super) async fn check_object(
    repository: &Repository,
    incarnation: &IncarnationKey,
    key: &str,
) -> Result<CheckedObject, Error> {
    Ok(match repository.read_once(key).await {
        Ok((header, content)) => check_content(incarnation, key, &header, content),
        Err(error) => match classify_error(repository, incarnation, key, error).await? {
            Some((defect, why)) => CheckedObject::Defective(defect, why),
            None => CheckedObject::NothingToReport,
        },
    })
}

fn check_content(
    incarnation: &IncarnationKey,
    key: &str,
    header: &Header,
    content: Vec<u8>,
) -> CheckedObject {
    let name = file_name(key);
    let is_wal = key.starts_with(&format!("{}/", incarnation.wal()));
    let must_match_name = is_wal || key.starts_with(&format!("{}/", incarnation.histories()));
    if must_match_name && header.name != name {
        let why = format!("object contains \"{}\" instead", header.name);
        return CheckedObject::Defective(DefectKind::Misnamed, why);
    }
    // A WAL segment's headers must match its name and the system identifier, which is the incarnation's name.
    if is_wal
        && let Some(segment) = Segment::parse(name)
        && let Ok(system_id) = incarnation.incarnation().parse::<u64>()
    {
        return match check_segment(segment, SystemId(system_id), &content) {
            Ok(_) => CheckedObject::Segment(segment, content),
            Err(error) => CheckedObject::Defective(DefectKind::Unsound, error.to_string()),
        };
    }
    CheckedObject::NothingToReport
}

/// A kind of defect, and its description.
type Defect = (DefectKind, String);

/// Converts a read error into a defect. Returns `None` if the object was deleted meanwhile, or is a leftover of a
/// deletion. Fails if the store is unavailable.
pub(in crate::verify) async fn classify_error(
    repository: &Repository,
    incarnation: &IncarnationKey,
    key: &str,
    error: Error,
) -> Result<Option<Defect>, Error> {
    Ok(match error {
        error if repository.fails_alone(key, &error).await => Some((DefectKind::Damaged, error.to_string())),
        error if repository.store.is_unavailable(&error) => return Err(error),
        Error::Missing { .. } => None,
        Error::Damaged {
            key: damaged, why, ..
        } if damaged == key => Some((DefectKind::Damaged, why)),
        // A deletion may remove a data key before the objects that it encrypts, and crash in between.
        Error::Key { .. } if is_orphaned(repository, incarnation, key).await => None,
        error => Some((DefectKind::Unreadable, error.to_string())),
    })
}

/// Returns whether the backup or dump that an object belongs to has no metadata.
async fn is_orphaned(repository: &Repository, incarnation: &IncarnationKey, key: &str) -> bool {
    let id_under = |dir: &str| key.strip_prefix(dir)?.strip_prefix('/')?.split('/').next();
    let backup_key = id_under(&incarnation.backups()).map(|id_under| incarnation.backup(id_under));
    let metadata_key =
        backup_key.or_else(|| id_under(&incarnation.dumps()).map(|id_under| incarnation.dump(id_under)));
    match metadata_key {
        Some(metadata_key) => matches!(repository.exists(&metadata_key).await, Ok(false)),
        None => false,
    }
}
