//! Marks backups as unreliable after a comparison (see `compare`) has found data that differs from the primary's.
//!
//! A backup is affected if it is the full backup of a chain that differs, or if it was taken on a standby that differs.

use crate::Archive;
use agent_core::cluster::ClusterState;
use repository::{BackupMetadata, Error, IncarnationKey, Mark, Repository, readable_backups, set_mark};
use std::collections::BTreeSet;

/// What differs from the primary, and is not known to be repaired.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Differences {
    /// The names of standbys.
    pub nodes: BTreeSet<String>,
    /// The IDs of full backups. The difference can come from any backup of their chains.
    pub chains: BTreeSet<String>,
}

impl Differences {
    pub(crate) fn of(state: &ClusterState) -> Differences {
        let all = state.comparisons().flat_map(|(_, record)| &record.differences);
        Differences {
            nodes: state.differing_nodes().map(|node| state.name_of(node)).collect(),
            chains: all.filter_map(|it| it.chain.clone()).collect(),
        }
    }

    /// Marks the affected backups in every usable repository. The primary's agent repeats this while a difference is
    /// open, which covers later backups and repositories that were unavailable.
    pub(crate) async fn mark_backups(&self, archive: &Archive) {
        let Ok(incarnation) = archive.incarnation_key() else {
            return;
        };
        if self.nodes.is_empty() && self.chains.is_empty() {
            return;
        }
        let (usable, _) = archive.repository_set.usable(&incarnation).await;
        for opened in usable {
            if let Err(error) = self.mark_backups_in(&opened.plain, &incarnation).await {
                tracing::warn!(%error, "could not mark the backups that differ from the primary");
            }
        }
    }

    async fn mark_backups_in(
        &self,
        repository: &Repository,
        incarnation: &IncarnationKey,
    ) -> Result<(), Error> {
        let (backups, _) = readable_backups(repository, incarnation).await?;
        for backup in backups {
            if let Some(mark) = self.mark_for(&backup) {
                set_mark(repository, incarnation, &backup.id, mark, true).await?;
            }
        }
        Ok(())
    }

    fn mark_for(&self, backup: &BackupMetadata) -> Option<Mark> {
        if self.chains.contains(&backup.id) {
            Some(Mark::Differs)
        } else if self.nodes.contains(&backup.node) {
            Some(Mark::NodeDiffers)
        } else {
            None
        }
    }
}
