//! Tells retention that a backup is running, and which stored blocks it reuses.
//!
//! An *attempt* is one run of a backup's writer. A resumed backup keeps its ID, so it has several attempts. Each
//! creates a marker object, whose name has its start time and its parent backup. An attempt may reuse the blocks of
//! that parent, and those that earlier attempts stored under its own ID.
//!
//! The writer creates its marker, and then looks for a deletion marker. Retention does the same in reverse, so one of
//! them sees the other.

use super::BackupIdentity;
use crate::error::Error;
use crate::format::envelope::Kind;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;

/// An attempt at an unfinished backup.
pub(crate) struct Attempt {
    pub parent: Option<String>,
    /// When it began, in Unix milliseconds by the store's clock.
    pub begun_ms: i64,
}

fn marker_key(identity: &BackupIdentity) -> String {
    let directory = identity.incarnation.attempts(&identity.id);
    let parent = identity.parent.as_deref().unwrap_or_default();
    format!("{directory}/{}_{parent}", identity.begun_ms)
}

/// Creates the marker of this attempt. Fails with [`Error::Missing`] if the blocks that it may reuse
/// are already being deleted.
pub(super) async fn announce(writer: &Repository, identity: &BackupIdentity) -> Result<(), Error> {
    let (incarnation, id) = (&identity.incarnation, &identity.id);
    writer
        .create_json(marker_key(identity), Kind::Mark, id, id)
        .await?;
    for reused in [Some(id), identity.parent.as_ref()].into_iter().flatten() {
        if writer.exists(&incarnation.deletion_marker(reused)).await? {
            return Err(writer.missing_error(&incarnation.backup(reused)).await);
        }
    }
    Ok(())
}

/// Deletes the marker of this attempt. Errors are ignored, because the marker of a finished backup means nothing.
pub(super) async fn withdraw(writer: &Repository, identity: &BackupIdentity) {
    let _ = writer.with_brief_retries().delete(&marker_key(identity)).await;
}

/// Lists the attempts at backup `id` that have a marker.
pub(crate) async fn attempts(
    repository: &Repository,
    incarnation: &IncarnationKey,
    id: &str,
) -> Result<Vec<Attempt>, Error> {
    let listed = repository.list(&incarnation.attempts(id)).await?;
    let attempts = listed.iter().filter_map(|marker| {
        let (_, parent) = marker.key.rsplit('/').next()?.split_once('_')?;
        Some(Attempt {
            parent: (!parent.is_empty()).then(|| parent.to_owned()),
            begun_ms: marker.modified_ms,
        })
    });
    Ok(attempts.collect())
}
