//! Restores a backup for a standby that has no data directory, and implements `Restores`, the trait through which the
//! rest of the agent uses the archive for restores.
//!
//! The agent first asks for the newest backup that can start a standby, and then restores it by its ID. Both steps try
//! the usable repositories in order, through their `plain` handle, which serves for everything except writing WAL. An
//! `incarnation` is the part of a repository that belongs to one cluster name and system identifier.

use crate::Archive;
use crate::error::FileError;
use crate::restore::error::RestoreError;
use agent_core::cluster::recovery::RepositorySurvey;
use agent_core::cluster::{ClusterState, RestoreTarget};
use agent_core::restorable_backup::RestorableBackup;
use agent_ports::{
    ActiveRecoveryPlan, PlannedRestore, PortError, RestoreDestination, RestoreProgress, Restores,
    TablespaceDirFactory,
};
use futures::future::{BoxFuture, FutureExt};
use pg_formats::{Lsn, SystemId, TimelineId, WalEnd};
use repository::{
    BackupMetadata, Destination, Error, IncarnationKey, RecoveryTarget, Repository, Seed, TablespaceMapping,
    chain, established_tablespaces, inventory_for, plan, restore, unreliable, usable_backups,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How long a restore waits for an unavailable store.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(300);

/// The backup that one repository offers for a new standby.
struct RankedBackup {
    /// Orders the repositories: a greater value means a later history.
    recency: (Option<TimelineId>, Lsn),
    backup: BackupMetadata,
}

impl Archive {
    /// Returns the backup to use for a new standby, from the repository with the latest history. If none has one, the
    /// error of any repository that failed is returned.
    async fn newest_complete(
        &self,
        system_id: SystemId,
        major: u32,
    ) -> Result<Option<BackupMetadata>, Error> {
        let incarnation = IncarnationKey::new(&self.config.cluster, system_id);
        let (usable, mut last_error) = self.repository_set.usable(&incarnation).await;
        let mut found = Vec::new();
        for opened in usable {
            match newest_complete_in(&opened.plain, &incarnation, major).await {
                Ok(newest) => found.extend(newest),
                Err(error) => last_error = Some(error),
            }
        }
        match found.into_iter().max_by_key(|ranked| ranked.recency) {
            Some(ranked) => Ok(Some(ranked.backup)),
            None => last_error.map_or(Ok(None), Err),
        }
    }

    /// Asks each repository in turn which tablespaces are older than the WAL of backup `id`.
    async fn tablespaces_before(&self, system_id: SystemId, id: &str) -> Result<Vec<u32>, RestoreError> {
        let incarnation = IncarnationKey::new(&self.config.cluster, system_id);
        let (usable, last_error) = self.repository_set.usable(&incarnation).await;
        let mut last_error = last_error.map_or(RestoreError::BackupNotFound, RestoreError::Repository);
        for opened in usable {
            let search = async {
                let entries = usable_backups(&opened.plain, &incarnation).await?;
                let entry = entries
                    .iter()
                    .find(|entry| entry.id == id)
                    .ok_or(RestoreError::BackupNotFound)?;
                Ok(established_tablespaces(&opened.plain, &incarnation, entry, &entries).await?)
            };
            match search.await {
                Ok(oids) => return Ok(oids),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// Restores backup `id`, trying each repository that has it.
    async fn restore_backup(
        &self,
        system_id: SystemId,
        id: &str,
        restore_destination: RestoreDestination,
        progress: &RestoreProgress,
    ) -> Result<(), RestoreError> {
        let RestoreDestination {
            target_dir: into,
            create_tablespace_dir,
            previous,
        } = restore_destination;
        // A seed is an earlier data directory whose unchanged contents the restore can reuse.
        let seed = previous.map(|(data_dir, suffix)| Seed { data_dir, suffix });
        let incarnation = IncarnationKey::new(&self.config.cluster, system_id);
        let (usable, last_error) = self.repository_set.usable(&incarnation).await;
        let mut last_error = last_error.map_or(RestoreError::BackupNotFound, RestoreError::Repository);
        for opened in usable {
            let entries = match usable_backups(&opened.plain, &incarnation).await {
                Ok(entries) => entries,
                Err(error) => {
                    last_error = error.into();
                    continue;
                }
            };
            let Some(entry) = entries.into_iter().find(|entry| entry.id == id) else {
                continue;
            };
            let mappings = map_tablespaces(&entry, &create_tablespace_dir)?;
            let destination = Destination {
                data_dir: &into,
                mappings: &mappings,
                delta: false,
                seed: seed.clone(),
            };
            let Err(error) = restore_from(&opened.plain, &entry, destination, progress).await else {
                return Ok(());
            };
            tracing::warn!(backup = id, %error, "could not restore backup; trying the next repository");
            // The partially restored files may be the cause, so the next attempt starts with an empty directory.
            if matches!(error, Error::Refused { .. } | Error::File { .. }) {
                clear_directory(&into).map_err(FileError::at(&into))?;
            }
            last_error = error.into();
        }
        Err(last_error)
    }
}

/// Restores the backup `entry` from one repository, and reports the progress.
async fn restore_from(
    repository: &Repository,
    entry: &BackupMetadata,
    destination: Destination<'_>,
    progress: &RestoreProgress,
) -> Result<(), Error> {
    let mut restored_bytes = 0;
    let report = |bytes| {
        restored_bytes += bytes;
        progress(restored_bytes, entry.source_bytes());
    };
    let repository = repository.with_retry_time(OUTAGE_TIMEOUT);
    let stats = restore(&repository, entry, destination, report, |_| Ok(())).await?;
    tracing::info!(
        backup = entry.id,
        files = stats.files,
        bytes = stats.bytes,
        reused = stats.kept_bytes,
        "restored backup"
    );
    Ok(())
}

fn clear_directory(directory: &std::path::Path) -> std::io::Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            os_account::remove_dir_all(path)?;
        } else {
            os_account::remove_file(path)?;
        }
    }
    Ok(())
}

/// Creates a local directory for each tablespace of the backup, and returns the mappings to those directories.
fn map_tablespaces(
    entry: &BackupMetadata,
    create_tablespace_dir: &TablespaceDirFactory,
) -> Result<Vec<TablespaceMapping>, RestoreError> {
    let tablespaces = entry.tablespaces.iter();
    let placed = tablespaces.map(|tablespace| {
        Ok(TablespaceMapping {
            oid: tablespace.oid,
            from: tablespace.location.clone(),
            to: create_tablespace_dir(&tablespace.location).map_err(RestoreError::TablespaceDir)?,
            bytes: tablespace.bytes,
        })
    });
    placed.collect()
}

/// Returns whether a standby of version `major` can be created from `entry`: the backup must have all of its
/// ancestors, and nothing may speak against it.
fn can_seed_standby(entry: &BackupMetadata, entries: &[BackupMetadata], major: u32) -> bool {
    // `server_version` has the format of `server_version_num`, such as 180001 for 18.1.
    entry.server_version / 10_000 == major
        && chain(entries, &entry.id).is_some()
        && unreliable(entries, &entry.id).is_none()
}

/// Returns the newest eligible backup that the planner accepts, preferring the cluster's current timeline history, with
/// its rank among those of other repositories.
async fn newest_complete_in(
    repository: &Repository,
    incarnation: &IncarnationKey,
    major: u32,
) -> Result<Option<RankedBackup>, Error> {
    let entries = usable_backups(repository, incarnation).await?;
    let is_eligible = |entry: &&BackupMetadata| can_seed_standby(entry, &entries, major);
    let mut candidates: Vec<&BackupMetadata> = entries.iter().rev().filter(is_eligible).collect();
    let Some(newest) = candidates.first() else {
        return Ok(None);
    };

    // List the archived timelines, and the WAL segments that the newest candidate needs.
    let mut archived = inventory_for(repository, incarnation, newest).await?;
    let newest_timeline = archived.newest_timeline();
    // Move backups that cannot reach the newest timeline to the end. The sort is stable, so newer ones stay first.
    candidates.sort_by_key(|entry| newest_timeline.is_some_and(|newest| !entry.can_reach(&archived, newest)));
    for entry in candidates {
        // The segments that seem to be missing may just not have been listed yet.
        if !entry.missing_wal(&archived).is_empty() {
            archived.add_segments_of(repository, incarnation, entry).await?;
        }
        if let Ok(planned) = plan(
            &entries,
            &archived,
            &RecoveryTarget::Immediate,
            Some(&entry.id),
            None,
        ) {
            return Ok(Some(RankedBackup {
                recency: planned.recency(&archived),
                backup: entry.clone(),
            }));
        }
    }
    Ok(None)
}

impl Restores for Archive {
    fn survey(
        &self,
        state: Arc<ClusterState>,
        own: Option<WalEnd>,
    ) -> BoxFuture<'_, BTreeMap<String, Result<RepositorySurvey, String>>> {
        async move { self.survey_repositories(&state, own.as_ref()).await }.boxed()
    }

    fn fetch_newer_wal(
        &self,
        repository: String,
        state: Arc<ClusterState>,
        own: WalEnd,
    ) -> BoxFuture<'_, Result<(), PortError>> {
        async move { Ok(self.copy_newer_wal(&repository, &state, &own).await?) }.boxed()
    }

    fn newest(
        &self,
        system_id: SystemId,
        major: u32,
    ) -> BoxFuture<'_, Result<Option<RestorableBackup>, PortError>> {
        async move {
            let newest = self
                .newest_complete(system_id, major)
                .await
                .map_err(RestoreError::Repository)?;
            Ok(newest.map(|entry| RestorableBackup {
                id: entry.id.clone(),
                timeline: entry.timeline,
                start: entry.start,
                stop: entry.stop,
                bytes: entry.source_bytes(),
                checksums: entry.blocks.as_ref().and_then(|it| it.checksums),
                tablespaces: entry.tablespaces.iter().map(|it| it.oid).collect(),
            }))
        }
        .boxed()
    }

    fn established_tablespaces(
        &self,
        system_id: SystemId,
        id: String,
    ) -> BoxFuture<'_, Result<Vec<u32>, PortError>> {
        async move { Ok(self.tablespaces_before(system_id, &id).await?) }.boxed()
    }

    fn restore(
        &self,
        system_id: SystemId,
        id: String,
        target: RestoreDestination,
        progress: RestoreProgress,
    ) -> BoxFuture<'_, Result<(), PortError>> {
        async move {
            self.restore_backup(system_id, &id, target, &progress)
                .await
                .map_err(PortError::from)
        }
        .boxed()
    }

    fn plan(
        &self,
        system_id: SystemId,
        major: u32,
        target: RestoreTarget,
        aside: Option<std::path::PathBuf>,
    ) -> BoxFuture<'_, Result<PlannedRestore, PortError>> {
        let target = crate::restore::in_place_plan::Requested {
            target,
            microseconds: 0,
        };
        let aside_wal = aside.map(|dir| dir.join("pg_wal"));
        async move {
            Ok(self
                .plan_in_place(
                    system_id,
                    Some(major),
                    &target,
                    aside_wal,
                    super::in_place_plan::Stage::Stopped,
                )
                .await?
                .planned)
        }
        .boxed()
    }

    fn set_recovery_plan(&self, plan: Option<ActiveRecoveryPlan>) -> Result<(), PortError> {
        self.recovering.set(plan).map_err(PortError::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::incremental::tests::chain_from_summaries;

    #[test]
    fn a_chain_from_wal_summaries_seeds_no_standby() {
        let entries = chain_from_summaries();
        let eligible: Vec<bool> = entries
            .iter()
            .map(|entry| can_seed_standby(entry, &entries, 18))
            .collect();
        assert_eq!(eligible, [true, false, false]);
    }
}
