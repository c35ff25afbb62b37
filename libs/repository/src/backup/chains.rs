//! Follows the parent links of incremental backups.

use crate::backup::backup_metadata::BackupMetadata;
use crate::backup::verdict::{Unreliable, verdict_on};
use std::collections::HashMap;

/// An index of backups by ID, for callers that need the chains of many of them.
#[derive(Debug)]
pub struct Chains<'a>(HashMap<&'a str, &'a BackupMetadata>);

impl<'a> Chains<'a> {
    #[must_use]
    pub fn new(backups: &'a [BackupMetadata]) -> Chains<'a> {
        Chains(backups.iter().map(|it| (it.id.as_str(), it)).collect())
    }

    /// Returns the backup `id` and those of its ancestors that exist, newest first. Ends even if the links form a cycle.
    pub(crate) fn ancestry(&self, id: &str) -> impl Iterator<Item = &'a BackupMetadata> {
        let parent = |child: &&'a BackupMetadata| self.0.get(child.parent.as_deref()?).copied();
        std::iter::successors(self.0.get(id).copied(), parent).take(self.0.len())
    }

    /// Returns the backups that a restore of `id` needs, from the full backup to `id`. Returns `None` if any is missing.
    #[must_use]
    pub fn of(&self, id: &str) -> Option<Vec<&'a BackupMetadata>> {
        let mut chain = Vec::from_iter(self.ancestry(id));
        chain.reverse();
        chain.first()?.parent.is_none().then_some(chain)
    }

    /// Returns the verdict on backup `id`. A broken chain cannot be restored at all, and gives `None`.
    #[must_use]
    pub fn unreliable(&self, id: &str) -> Option<Unreliable> {
        verdict_on(&self.of(id)?)
    }
}

/// [`Chains::of`] for a single backup.
#[must_use]
pub fn chain<'a>(backups: &'a [BackupMetadata], id: &str) -> Option<Vec<&'a BackupMetadata>> {
    Chains::new(backups).of(id)
}

/// [`Chains::unreliable`] for a single backup.
#[must_use]
pub fn unreliable(backups: &[BackupMetadata], id: &str) -> Option<Unreliable> {
    Chains::new(backups).unreliable(id)
}
