//! Chooses the incarnation to restore from. Each major version of a cluster has its own.

use super::request::Target;
use crate::failure::Failure;
use crate::repositories::{OpenedRepository, Repositories};
use repository::{IncarnationKey, RecoveryTarget, predecessor_at, predecessors, readable_backups};

/// Opens the repository. Without `--incarnation`, a target time or backup from before a major upgrade selects the old
/// version's incarnation.
pub(super) async fn open(repositories: &Repositories, target: &Target) -> Result<OpenedRepository, Failure> {
    let mut opened = repositories.open().await?;
    let predecessor = match (&repositories.incarnation, &target.backup, &target.point) {
        (None, Some(id), _) => predecessor_with_backup(&opened, id).await,
        (None, None, RecoveryTarget::Time(micros)) => {
            predecessor_at(&opened.repository, &opened.incarnation_key, micros / 1_000).await
        }
        _ => Ok(None),
    };
    match predecessor {
        Ok(Some(old)) => {
            eprintln!(
                "the target precedes a major upgrade; restoring from {}",
                options(&old)
            );
            opened.incarnation_key = old;
        }
        Ok(None) => {}
        Err(error) => {
            eprintln!("warning: could not check whether the target precedes a major upgrade: {error}")
        }
    }
    Ok(opened)
}

async fn predecessor_with_backup(
    opened: &OpenedRepository,
    id: &str,
) -> Result<Option<IncarnationKey>, repository::Error> {
    for old in predecessors(&opened.repository, &opened.incarnation_key).await? {
        let (backups, _) = readable_backups(&opened.repository, &old).await?;
        if backups.iter().any(|backup| backup.id == id) {
            return Ok(Some(old));
        }
    }
    Ok(None)
}

/// Returns a sentence that names the cluster's other incarnations, for the hint of a restore that could not be planned.
pub(super) async fn alternatives(opened: &OpenedRepository) -> Option<String> {
    let others = predecessors(&opened.repository, &opened.incarnation_key)
        .await
        .ok()?;
    let others: Vec<String> = others.iter().map(options).collect();
    (!others.is_empty()).then(|| {
        format!(
            "For the backups of another major version, add {}.",
            others.join(" or ")
        )
    })
}

fn options(key: &IncarnationKey) -> String {
    format!("--cluster {} --incarnation {}", key.cluster(), key.incarnation())
}
