//! Records in the repositories which of an upgrade's two clusters remains. That cluster's retention policy then also
//! expires the backups and WAL of the other.

use super::final_backup::{BackupError, run_on_new_thread};
use crate::Upgrades;
use crate::agents::fetch_new_cluster;
use crate::executor::UpgradeExecutor;
use crate::new_cluster::node_file::new_cluster_name;
use agent_core::cluster::ClusterState;
use pg_formats::SystemId;
use repository::{IncarnationKey, Repository, UpgradeOutcome, foreign_owner, supersede};
use std::path::Path;
use std::time::Duration;

const RECORD_TIMEOUT: Duration = Duration::from_secs(30);

impl UpgradeExecutor<'_> {
    /// Hands the old version's backups over to the new cluster's retention. They can expire from then on, so rollback
    /// must already be impossible.
    pub(crate) async fn record_succession(&self) -> Result<(), BackupError> {
        if self.upgrades.file.config.repositories.is_empty() {
            return Ok(());
        }
        let cluster = fetch_new_cluster(self.upgrades, self.state, self.upgrade).await?;
        let new = IncarnationKey::from_parts(&cluster.name, &cluster.system_id);
        let cutover_ms = self.upgrade.cutover_at.map(|at| at.0.cast_signed());
        self.upgrades
            .record_outcome(self.state, new, UpgradeOutcome::Finished { cutover_ms })
            .await
    }
}

impl Upgrades {
    /// Hands what an aborted upgrade to version `to` has archived over to this cluster's retention. Every data node
    /// tries this before it removes the new `data_dir`, which an unavailable repository must not prevent.
    pub(crate) async fn record_abort(&self, state: &ClusterState, to: u32, data_dir: &Path) {
        // The control file begins with the system identifier. A server without one has archived nothing.
        let control_file = tokio::fs::read(data_dir.join("global/pg_control")).await.ok();
        let system_id = control_file.and_then(|it| Some(SystemId(u64::from_ne_bytes(*it.first_chunk()?))));
        let Some(system_id) = system_id.filter(|id| state.system_id != Some(*id)) else {
            return;
        };
        // The name depends on `--replace`, which the state no longer records.
        for replaces in [true, false] {
            let new = IncarnationKey::new(&new_cluster_name(state, to, replaces), system_id);
            if let Err(error) = self.record_outcome(state, new, UpgradeOutcome::Aborted).await {
                tracing::warn!(%error, incarnation = %system_id, "the archive of the aborted upgrade may not expire");
            }
        }
    }

    /// Tries every repository even if one fails, and returns the last error.
    async fn record_outcome(
        &self,
        state: &ClusterState,
        new: IncarnationKey,
        outcome: UpgradeOutcome,
    ) -> Result<(), BackupError> {
        let repositories = self.file.config.repositories.clone();
        let Some(system_id) = state.system_id else {
            return Ok(());
        };
        let old = IncarnationKey::new(&self.file.config.cluster.name, system_id);
        let cluster_id = state.cluster_id.clone();
        let work = run_on_new_thread(async move {
            let mut result = Ok(());
            for config in &repositories {
                let recorded = async {
                    record(
                        &Repository::open(config).await?,
                        &cluster_id,
                        (&old, &new),
                        outcome,
                    )
                    .await
                };
                result = recorded.await.map_err(BackupError::Repository).and(result);
            }
            result
        });
        let recorded = tokio::time::timeout(RECORD_TIMEOUT, work).await;
        recorded.map_err(|_| BackupError::RepositoryTimeout)?
    }
}

async fn record(
    repository: &Repository,
    cluster_id: &str,
    (old, new): (&IncarnationKey, &IncarnationKey),
    outcome: UpgradeOutcome,
) -> Result<(), repository::Error> {
    // A clone must not tie its own retention to that of its source.
    if foreign_owner(repository, old, &[cluster_id.to_owned()])
        .await?
        .is_some()
    {
        return Ok(());
    }
    let now_ms = agent_ports::wall_time::stamp().0.cast_signed();
    match outcome {
        UpgradeOutcome::Finished { .. } => supersede(repository, old, new, now_ms, outcome).await,
        UpgradeOutcome::Aborted if repository.incarnations(new.cluster()).await?.contains(new) => {
            supersede(repository, new, old, now_ms, outcome).await
        }
        UpgradeOutcome::Aborted => Ok(()),
    }
}
