//! Opens the repositories for a restore, and chooses the incarnation to restore from.
//!
//! An incarnation is the archive of one cluster name and system identifier. A major upgrade begins a new one, whose
//! *predecessors* are the incarnations of the earlier versions.

use super::request::Target;
use crate::failure::Failure;
use crate::repositories::{OpenedRepository, Repositories};
use repository::{IncarnationKey, RecoveryTarget, predecessor_at, predecessors, readable_backups};

/// The same incarnation in each repository that a restore can use.
pub(super) struct Sources {
    pub first: OpenedRepository,
    pub others: Vec<OpenedRepository>,
}

impl Sources {
    pub(super) fn iter(&self) -> impl Iterator<Item = &OpenedRepository> {
        [&self.first].into_iter().chain(&self.others)
    }
}

/// Opens the repositories, and warns of those that are unavailable. Without `--incarnation`, a target time or backup from
/// before a major upgrade selects the old version's incarnation.
pub(super) async fn open(repositories: &Repositories, target: &Target) -> Result<Sources, Failure> {
    let mut available = open_available(repositories).await?;
    let mut first = available.remove(0);
    for other in available.extract_if(.., |it| it.incarnation_key != first.incarnation_key) {
        warn_unused(
            &other.config.name,
            &format!("it would use {}", options(&other.incarnation_key)),
        );
    }
    select_predecessor(repositories, target, &mut first).await;
    for other in &mut available {
        other.incarnation_key = first.incarnation_key.clone();
    }
    Ok(Sources {
        first,
        others: available,
    })
}

/// Returns the repositories that can be opened, and warns about the others. Fails unless there is at least one.
async fn open_available(repositories: &Repositories) -> Result<Vec<OpenedRepository>, Failure> {
    let (configs, _) = repositories.read_each()?;
    if configs.is_empty() {
        // The error of this call explains that no repository is configured.
        return Ok(vec![repositories.open().await?]);
    }
    let (mut available, mut failures) = (Vec::new(), Vec::new());
    for config in configs {
        match repositories.with_repository(Some(&config.name)).open().await {
            Ok(opened) => available.push(opened),
            Err(failure) => failures.push((config.name, failure)),
        }
    }
    if available.is_empty() {
        let (_, first_failure) = failures.remove(0);
        return Err(first_failure);
    }
    for (name, failure) in &failures {
        warn_unused(name, &failure.message());
    }
    Ok(available)
}

pub(super) fn warn_unused(repository: &str, why: &dyn std::fmt::Display) {
    eprintln!("warning: repository \"{repository}\" is not used: {why}");
}

/// Switches `opened` to an earlier version's incarnation, if the target precedes a major upgrade.
async fn select_predecessor(repositories: &Repositories, target: &Target, opened: &mut OpenedRepository) {
    let predecessor = match (&repositories.incarnation, &target.backup, &target.point) {
        (None, Some(id), _) => predecessor_with_backup(opened, id).await,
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

/// Returns the command-line options that select the incarnation `key`.
fn options(key: &IncarnationKey) -> String {
    format!("--cluster {} --incarnation {}", key.cluster(), key.incarnation())
}
