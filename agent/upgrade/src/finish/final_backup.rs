//! Backs up the new cluster of a major upgrade and verifies the backup, before `pgctl upgrade finish` makes a rollback
//! impossible.
//!
//! In a backup repository, an incarnation is the set of backups and WAL of one cluster name and system identifier. The
//! old and the new cluster each have their own.

use crate::agents::{connect, fetch_new_cluster};
use crate::error::AgentError;
use crate::executor::UpgradeExecutor;
use agent_core::cluster::{NO_BACKUP, UpgradeRequest};
use proto::archive::CreateBackupRequest;
use proto::archive::archive_client::ArchiveClient;
use repository::{IncarnationKey, Repository, RepositoryConfig, readable_backups, verify};
use std::io;

/// Why the final backup, or the handover of the old version's backups, failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BackupError {
    #[error(transparent)]
    Agent(#[from] AgentError),
    #[error("the new cluster has no primary")]
    NoPrimary,
    /// The new cluster's agent refused the backup, or reported its failure.
    #[error("{detail}")]
    Failed { detail: String },
    #[error(transparent)]
    Repository(#[from] repository::Error),
    #[error("a repository did not answer")]
    RepositoryTimeout,
    #[error("the backup is missing in repository \"{repository}\"")]
    Missing { repository: String },
    #[error("\"{key}\" failed verification: {detail}")]
    Corrupt { key: String, detail: String },
    #[error(transparent)]
    ThreadNotStarted(io::Error),
    #[error("access to the repositories was interrupted")]
    Interrupted,
}

impl UpgradeExecutor<'_> {
    /// Takes and verifies the final backup, unless the operator has opted out of it. Returns whether the upgrade may
    /// finish. If not, the operator's request to finish was dropped with a reason, or replaced by another one.
    pub(crate) async fn back_up_before_finish(&self) -> bool {
        if !self.upgrade.options.backs_up || self.upgrade.accepts(NO_BACKUP) {
            return true;
        }
        // Stop the backup if the operator withdraws the request, or decides to finish without a backup.
        let mut states = self.upgrades.consensus.watch();
        let request_changed = states.wait_for(|state| {
            let upgrade = state.upgrade.as_ref();
            upgrade
                .is_none_or(|it| it.pending_request != Some(UpgradeRequest::Finish) || it.accepts(NO_BACKUP))
        });
        let why = tokio::select! {
            result = self.back_up() => match result {
                Ok(()) => return true,
                Err(why) => why,
            },
            () = async { drop(request_changed.await) } => return false,
        };
        let text = format!(
            "could not back up the new cluster: {why}; to finish without a backup, add --accept {NO_BACKUP}"
        );
        self.drop_request(&text).await;
        false
    }

    /// Has the new cluster's primary take a backup, and verifies it. Does nothing if a verified backup already exists.
    async fn back_up(&self) -> Result<(), BackupError> {
        let cluster = fetch_new_cluster(self.upgrades, self.state, self.upgrade).await?;
        // `holder` marks the member that is the primary.
        let primary = cluster.members.iter().find(|member| member.holder);
        let primary = primary.ok_or(BackupError::NoPrimary)?;
        let repositories = self.upgrades.file.config.repositories.clone();
        let incarnation = IncarnationKey::from_parts(&cluster.name, &cluster.system_id);
        // The ID stays the same after a restart of this agent, so that the backup is not repeated.
        let id = format!("upgrade-{}", self.upgrade.phase_since.0);
        if verify_backup(repositories.clone(), incarnation.clone(), id.clone())
            .await
            .is_ok()
        {
            return Ok(());
        }
        self.set_status("taking a backup of the new cluster").await;
        let request = CreateBackupRequest {
            id: id.clone(),
            ..CreateBackupRequest::default()
        };
        let mut client = ArchiveClient::new(connect(self.upgrades, &primary.peer).await?);
        let failed = |status: tonic::Status| BackupError::Failed {
            detail: status.message().to_owned(),
        };
        let mut stream = client.create_backup(request).await.map_err(failed)?.into_inner();
        while let Some(progress) = stream.message().await.map_err(failed)? {
            if progress.outcome.is_some_and(|outcome| !outcome.succeeded) {
                return Err(BackupError::Failed {
                    detail: progress.message,
                });
            }
        }
        self.set_status("verifying the backup of the new cluster").await;
        verify_backup(repositories, incarnation, id).await
    }
}

/// Reads the backup and its WAL from every repository.
async fn verify_backup(
    repositories: Vec<RepositoryConfig>,
    incarnation: IncarnationKey,
    id: String,
) -> Result<(), BackupError> {
    let work = async move {
        for config in &repositories {
            let repository = Repository::open(config).await?;
            let (backups, _) = readable_backups(&repository, &incarnation).await?;
            let backup = backups.iter().find(|backup| backup.id.ends_with(&id));
            let backup = backup.ok_or_else(|| BackupError::Missing {
                repository: config.name.clone(),
            })?;
            // Verify all of this backup, without sampling or progress reports.
            let verified = verify(&repository, &incarnation, None, Some(&backup.id), |_, _| {}).await;
            if let Some(finding) = verified?.findings.first() {
                return Err(BackupError::Corrupt {
                    key: finding.key.clone(),
                    detail: finding.why.clone(),
                });
            }
        }
        Ok(())
    };
    run_on_new_thread(work).await
}

/// Runs `work` on its own thread and runtime, so that it cannot delay the agent's time-critical tasks. Dropping the
/// returned future cancels it.
pub(super) async fn run_on_new_thread(
    work: impl Future<Output = Result<(), BackupError>> + Send + 'static,
) -> Result<(), BackupError> {
    let (mut sender, receiver) = tokio::sync::oneshot::channel();
    let thread = std::thread::Builder::new()
        .name("upgrade-backup".to_owned())
        .spawn(move || {
            let result = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => runtime.block_on(async {
                    tokio::select! {
                        result = work => result,
                        () = sender.closed() => Ok(()),
                    }
                }),
                Err(error) => Err(BackupError::ThreadNotStarted(error)),
            };
            drop(sender.send(result));
        });
    thread.map_err(BackupError::ThreadNotStarted)?;
    receiver.await.map_err(|_| BackupError::Interrupted)?
}
