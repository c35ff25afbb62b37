//! Extends the differences from the primary that comparisons have found to the verdicts on the backups.

use crate::Archive;
use agent_core::cluster::ClusterState;
use repository::{Error, Mark, readable_backups, set_mark};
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
        let incarnation = archive.incarnation_key().ok();
        let Some(incarnation) = incarnation.filter(|_| *self != Differences::default()) else {
            return;
        };
        for opened in archive.repository_set.usable(&incarnation).await.0 {
            let mark_all = async {
                for backup in readable_backups(&opened.plain, &incarnation).await?.0 {
                    let mark = match () {
                        () if self.chains.contains(&backup.id) => Mark::Differs,
                        () if self.nodes.contains(&backup.node) => Mark::NodeDiffers,
                        () => continue,
                    };
                    set_mark(&opened.plain, &incarnation, &backup.id, mark, true).await?;
                }
                Ok::<(), Error>(())
            };
            if let Err(error) = mark_all.await {
                tracing::warn!(%error, "could not mark the backups that differ from the primary");
            }
        }
    }
}
