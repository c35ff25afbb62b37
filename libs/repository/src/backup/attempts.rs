//! Tells retention that a backup is running, and which stored blocks it reuses: those of its parent, and of an
//! interrupted attempt.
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

/// Fails with [`Error::Missing`] if the blocks are already being deleted.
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

/// The marker of a finished backup means nothing, so it may remain.
pub(super) async fn withdraw(writer: &Repository, identity: &BackupIdentity) {
    let _ = writer.with_brief_retries().delete(&marker_key(identity)).await;
}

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
