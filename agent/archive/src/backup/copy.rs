//! Copies the data directory into the repositories while a backup is in progress on the server, and reports the
//! progress. The copy runs on a `BackupRuntime`; the archive's own thread only supervises it.
//!
//! Two commands copy a database's files without writing their contents to the WAL: `ALTER DATABASE ... SET TABLESPACE`,
//! and `CREATE DATABASE` from a template. Either can make a concurrent backup unusable, and the backup then fails.

use crate::backup::backup_runtime::BackupRuntime;
use crate::backup::backups::BackupJob;
use crate::backup::error::BackupError;
use crate::backup::moved_databases::DatabaseLocations;
use crate::backup::source_damage;
use agent_core::cluster::{EventKind, JobKind, ProcedureKind, WorkUnit};
use agent_ports::wall_time::now_ms;
use agent_ports::{BackupStarted, BackupStopped, SourceFacts};
use repository::{
    BackupMetadata, BackupWal, CopyOptions, IncarnationKey, Progress, ProgressMeter, Repository, WalRange,
};
use std::num::NonZeroU64;
use std::time::{Duration, Instant};

/// How often progress is reported.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

impl BackupJob {
    /// Stores a backup of the server, without waiting for its WAL. Dropping the future cancels it.
    pub(super) async fn copy(
        &self,
        repositories: &[Repository],
        incarnation: &IncarnationKey,
        server_facts: SourceFacts,
        max_rate_kb: Option<u32>,
    ) -> Result<BackupMetadata, BackupError> {
        let (config, source) = (&self.archive.config, self.archive.source.as_ref());
        let runtime = BackupRuntime::start(config.workers)?;
        let major = server_facts.server_version / 10_000;
        let mut warnings = Vec::new();
        let behind_bytes = self.wait_for_replay(&server_facts, &mut warnings).await?;
        let mut writer = self
            .open_writer(&runtime, repositories, incarnation, server_facts)
            .await?;
        let meter = writer.meter();

        // Moving a database forces a checkpoint before it removes anything, and so does copying a template before it
        // commits. A command that has ended by now is therefore not replayed.
        let locations = self.locate_databases(major).await?;
        let existing_oids = source.database_oids().await?;
        let session = source.start_backup().await?;
        let page_check = session.started().page_check;
        let mut required = source.required_files().await?;
        let options = self.copy_options(session.started(), &runtime, max_rate_kb);
        let begun = Instant::now();
        let copying =
            runtime.run(async move { writer.copy_files(options).await.map(|copied| (writer, copied)) });
        let (mut writer, copied) = tokio::select! {
            copied = copying => copied??,
            error = session.failure() => return Err(error.into()),
            never = self.keep_reporting(&meter, begun) => match never {},
        };

        let later_locations = self.locate_databases(major).await?;
        if let Some(oid) = locations.moved_before(&later_locations) {
            return Err(BackupError::DatabaseMoved { oid });
        }
        let stopped = session.stop().await?;
        drop(session);
        let wal = wal_ranges(&stopped);
        if later_locations.has_one_besides(&existing_oids) {
            self.reject_changed_template(repositories, incarnation, &wal, &server_facts)
                .await?;
        }
        self.report_copy(meter.read(), begun);
        self.log_skipped_files(&copied.skipped);

        // Damage does not fail the backup, because the rest of the data may be needed.
        let damage = source_damage::find(
            source,
            &config.data_dir,
            &mut required,
            &copied,
            page_check,
            &stopped,
        )
        .await?;
        warnings.extend(damage.iter().map(|it| damage_warning(it)));
        warnings.extend(required.unchecked);
        writer.describe_source(damage, behind_bytes);

        self.require_claim().await?;
        let finishing =
            runtime.run(async move { writer.finish_copy(copied, &stopped.label, &wal, now_ms()).await });
        let entry = finishing.await??;
        self.publish_warnings(&entry, warnings).await;
        self.report_completed_copy(&entry, &runtime, meter.read(), begun);
        Ok(entry)
    }

    fn copy_options(
        &self,
        started: &BackupStarted,
        runtime: &BackupRuntime,
        max_rate_kb: Option<u32>,
    ) -> CopyOptions {
        CopyOptions {
            data_dir: self.archive.config.data_dir.clone(),
            tablespace_dir: started.tablespace_dir.clone(),
            page_check: started.page_check,
            workers: runtime.workers,
            bytes_per_second: max_rate_kb.and_then(|rate| NonZeroU64::new(u64::from(rate) * 1024)),
        }
    }

    /// Fails if the backup's WAL shows that a template was changed after `CREATE DATABASE` had copied its files.
    async fn reject_changed_template(
        &self,
        repositories: &[Repository],
        incarnation: &IncarnationKey,
        wal: &[WalRange],
        server_facts: &SourceFacts,
    ) -> Result<(), BackupError> {
        let Some(repository) = repositories.first() else {
            return Ok(());
        };
        let backup_wal = BackupWal {
            ranges: wal,
            directory: &self.archive.config.data_dir.join("pg_wal"),
            system_id: server_facts.system_id,
            segment_bytes: server_facts.segment_bytes,
            server_version: server_facts.server_version,
        };
        if let Some(oid) = Box::pin(backup_wal.changed_template(repository, incarnation)).await? {
            return Err(BackupError::TemplateChanged { oid });
        }
        Ok(())
    }

    /// Fails if this is a scheduled backup whose job is no longer assigned to this node.
    async fn require_claim(&self) -> Result<(), BackupError> {
        if let Some(scheduled) = &self.scheduled {
            (scheduled.check_claim)().await.map_err(BackupError::ClaimLost)?;
        }
        Ok(())
    }

    fn log_skipped_files(&self, paths: &[String]) {
        if !paths.is_empty() {
            let skipped = paths.join(", ");
            tracing::info!(
                backup = self.id,
                skipped,
                "skipped symbolic links and special files"
            );
        }
    }

    /// Reports any damage to the cluster, and keeps the warnings for the backup's outcome.
    async fn publish_warnings(&self, entry: &BackupMetadata, mut warnings: Vec<String>) {
        self.report_damage(entry);
        warnings.extend(self.mark_if_node_differs().await);
        self.warnings.get_or_init(|| warnings);
    }

    fn report_completed_copy(
        &self,
        entry: &BackupMetadata,
        runtime: &BackupRuntime,
        progress: Progress,
        begun: Instant,
    ) {
        self.report_copy(progress, begun);
        tracing::info!(
            backup = entry.id,
            workers = runtime.workers.get(),
            read = progress.read_bytes,
            unchanged = progress.unchanged_bytes,
            "copied the data directory"
        );
    }

    async fn locate_databases(&self, major: u32) -> Result<DatabaseLocations, BackupError> {
        let data_dir = self.archive.config.data_dir.clone();
        Ok(tokio::task::spawn_blocking(move || DatabaseLocations::read(&data_dir, major)).await??)
    }

    fn report_damage(&self, entry: &BackupMetadata) {
        if let Some(first) = entry.damage.first() {
            let text = format!(
                "{}: backup \"{}\" contains damaged data: {first}",
                self.archive.config.node, entry.id
            );
            self.archive.pusher.report_damage(EventKind::DataDamaged, text);
        }
    }

    /// If this node is known to differ from the primary, marks the affected backups and returns a warning.
    async fn mark_if_node_differs(&self) -> Option<String> {
        let differences = (self.archive.view)().differences;
        if !differences.nodes.contains(&self.archive.config.node) {
            return None;
        }
        differences.mark_backups(&self.archive).await;
        Some("this node differs from the primary, so the backup may restore wrong rows".to_owned())
    }

    async fn keep_reporting(&self, meter: &ProgressMeter, begun: Instant) -> ! {
        loop {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            self.report_copy(meter.read(), begun);
        }
    }

    fn report_copy(&self, done: Progress, begun: Instant) {
        if let Some(scheduled) = &self.scheduled {
            let to_read = done
                .total_bytes
                .map(|total| total.saturating_sub(done.unchanged_bytes).max(done.read_bytes));
            scheduled.meters.update(
                ProcedureKind::Job(JobKind::Backup),
                WorkUnit::Bytes,
                done.read_bytes,
                to_read,
            );
        }
        self.update_progress(|progress| {
            progress.bytes = done.bytes;
            progress.stored_bytes = done.stored_bytes;
            progress.total_bytes = done.total_bytes;
            progress.read_bytes = done.read_bytes;
            progress.unchanged_bytes = done.unchanged_bytes;
            progress.copy_elapsed_ms = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
        });
    }
}

fn damage_warning(damage: &str) -> String {
    format!("the backup contains damaged data: {damage}")
}

fn wal_ranges(stopped: &BackupStopped) -> Vec<WalRange> {
    Vec::from_iter(stopped.wal.iter().map(|(timeline, range)| WalRange {
        timeline: *timeline,
        start: range.start,
        stop: range.end,
    }))
}
