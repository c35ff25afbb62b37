//! Copies the data directory into the repositories while a backup is in progress on the server, and reports the
//! progress. The copy runs on a `BackupRuntime`; the archive's own thread only supervises it.

use crate::backup::backup_runtime::BackupRuntime;
use crate::backup::backups::BackupJob;
use crate::backup::error::BackupError;
use crate::backup::moved_databases::DatabaseLocations;
use crate::backup::source_damage;
use agent_core::cluster::{EventKind, JobKind, ProcedureKind, WorkUnit};
use agent_ports::wall_time::now_ms;
use agent_ports::{BackupStopped, SourceFacts};
use repository::{
    BackupMetadata, BackupWal, CopyOptions, IncarnationKey, Progress, ProgressMeter, Repository, WalRange,
};
use std::convert::Infallible;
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
        let SourceFacts {
            system_id,
            segment_bytes,
            server_version,
            ..
        } = server_facts;
        let major = server_version / 10_000;
        let mut warnings = Vec::new();
        let behind_bytes = self.wait_for_replay(&server_facts, &mut warnings).await?;
        let mut writer = self
            .open_writer(&runtime, repositories, incarnation, server_facts)
            .await?;
        let meter = writer.meter();

        // A move forces a checkpoint before it removes anything, so one that has ended by now is not replayed.
        let locations = self.locate_databases(major).await?;
        // So does the copy of a template, before it commits.
        let established = source.database_oids().await?;
        let session = source.start_backup().await?;
        let started = session.started();
        let (check, mut required) = (started.page_check, source.required_files().await?);
        let options = CopyOptions {
            data_dir: config.data_dir.clone(),
            tablespace_dir: started.tablespace_dir.clone(),
            page_check: check,
            workers: runtime.workers,
            bytes_per_second: max_rate_kb.and_then(|rate| NonZeroU64::new(u64::from(rate) * 1024)),
        };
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
        if let Some(repository) = repositories.first()
            && later_locations.has_one_besides(&established)
        {
            let backup_wal = BackupWal {
                ranges: &wal,
                directory: &config.data_dir.join("pg_wal"),
                system_id,
                segment_bytes,
                server_version,
            };
            if let Some(oid) = Box::pin(backup_wal.changed_template(repository, incarnation)).await? {
                return Err(BackupError::TemplateChanged { oid });
            }
        }
        self.report_copy(meter.read(), begun);
        if !copied.skipped.is_empty() {
            let skipped = copied.skipped.join(", ");
            tracing::info!(
                backup = self.id,
                skipped,
                "skipped symbolic links and special files"
            );
        }

        // Damage does not fail the backup, because the rest of the data may be needed.
        let damage =
            source_damage::find(source, &config.data_dir, &mut required, &copied, check, &stopped).await?;
        warnings.extend(
            damage
                .iter()
                .map(|it| format!("the backup contains damaged data: {it}")),
        );
        warnings.extend(required.unchecked);
        writer.describe_source(damage, behind_bytes);
        if let Some(scheduled) = &self.scheduled {
            // Finish the backup only if the job is still assigned to this node.
            (scheduled.check_claim)().await.map_err(BackupError::ClaimLost)?;
        }
        let finishing =
            runtime.run(async move { writer.finish_copy(copied, &stopped.label, &wal, now_ms()).await });
        let entry = finishing.await??;
        self.report_damage(&entry);
        warnings.extend(self.mark_if_node_differs().await);
        self.warnings.get_or_init(|| warnings);
        let progress = meter.read();
        self.report_copy(progress, begun);
        tracing::info!(
            backup = entry.id,
            workers = runtime.workers.get(),
            read = progress.read_bytes,
            unchanged = progress.unchanged_bytes,
            "copied the data directory"
        );
        Ok(entry)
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

    async fn keep_reporting(&self, meter: &ProgressMeter, begun: Instant) -> Infallible {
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

fn wal_ranges(stopped: &BackupStopped) -> Vec<WalRange> {
    Vec::from_iter(stopped.wal.iter().map(|(timeline, range)| WalRange {
        timeline: *timeline,
        start: range.start,
        stop: range.end,
    }))
}
