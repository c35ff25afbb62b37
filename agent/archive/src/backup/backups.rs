//! Runs base backups, one at a time, and reports their progress.
//!
//! `run_scheduled` and `begin` start a scheduled and a manual backup. Both run a `BackupJob`, which copies the data of
//! the local server (`archive.source`) into every repository, and then waits until the WAL that the backup needs is
//! archived. Meanwhile `archive.pusher` archives this node's WAL, and `archive.view` returns the current cluster state.
//!
//! A scheduled backup runs under a claim: the cluster's record that the job is assigned to this node. An `incarnation`
//! is the part of a repository that belongs to one cluster name and system identifier.

mod polling;

use crate::Archive;
use crate::backup::archiving;
use crate::backup::backup_wal_wait::{self, BackupWalStatus};
use crate::backup::error::{BackupError, Busy, SwitchWalError};
use crate::backup::incremental::{self, BackupScope};
use agent_core::api_states::BackupPhase;
use agent_core::cluster::{EventKind, JobKind, JobOutcome, Rejected};
use agent_ports::PortError;
use agent_ports::wall_time::stamp;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use pg_formats::Lsn;
use proto::archive::archive_client::ArchiveClient;
use proto::archive::{BackupOutcome, BackupProgress, SwitchWalRequest};
use repository::{BackupMetadata, IncarnationKey, Repository, finish_backup};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tonic::transport::Endpoint;
use units::Size;

/// Tracks the running or most recent backup of this node.
#[derive(Default)]
pub(crate) struct BackupTracker {
    /// The backup's ID and progress.
    current: Mutex<Option<(String, watch::Receiver<BackupProgress>)>>,
    /// The ID that the running backup has taken over from an interrupted one.
    pub resumed: Mutex<Option<String>>,
}

impl BackupTracker {
    /// Returns the ID under which this node is writing a backup.
    pub(crate) fn running(&self) -> Option<String> {
        let current = self.current.lock();
        let (id, progress) = current.as_ref()?;
        let is_running = is_running(progress);
        let resumed = self.resumed.lock().clone();
        is_running.then(|| resumed.unwrap_or_else(|| id.clone()))
    }

    /// Returns the progress of backup `id`. Calls `begin` to start it, unless it is the current backup. Fails if
    /// another backup is running.
    pub(crate) fn join_or_begin(
        &self,
        id: &str,
        begin: impl FnOnce() -> watch::Receiver<BackupProgress>,
    ) -> Result<watch::Receiver<BackupProgress>, Busy> {
        let mut current = self.current.lock();
        if let Some((current_id, progress)) = current.as_ref() {
            if current_id == id {
                return Ok(progress.clone());
            }
            if is_running(progress) {
                return Err(Busy {
                    id: current_id.clone(),
                });
            }
        }
        *self.resumed.lock() = None;
        let progress = begin();
        *current = Some((id.to_owned(), progress.clone()));
        Ok(progress)
    }
}

fn is_running(progress: &watch::Receiver<BackupProgress>) -> bool {
    // `has_changed` fails once the sender is dropped, which means that the job has ended or was canceled.
    progress.borrow().outcome.is_none() && progress.has_changed().is_ok()
}

/// Checks with the cluster that this node's claim on the job is still valid.
pub(crate) type ClaimCheck = Box<dyn Fn() -> BoxFuture<'static, Result<(), Rejected>> + Send + Sync>;

/// The parameters of a backup that runs as a scheduled job.
pub(crate) struct ScheduledBackup {
    /// The IDs of earlier attempts for the same due time. If one of them did finish, it is used instead.
    pub earlier_attempts: Vec<String>,
    /// Whether the backup is full or incremental.
    pub extent: BackupScope,
    pub check_claim: ClaimCheck,
    /// Reports the number of copied bytes to the cluster.
    pub meters: agent_runner::Meters,
}

/// Takes a scheduled backup, and returns its ID and a description. Dropping the future cancels it.
pub(crate) async fn run_scheduled(
    archive: Arc<Archive>,
    id: String,
    max_rate_kb: Option<u32>,
    scheduled: ScheduledBackup,
) -> Result<(String, String), BackupError> {
    archiving::require_enabled(&archive).await?;
    let (progress_sender, receiver) = watch::channel(BackupProgress {
        phase: BackupPhase::Copying.name().to_owned(),
        ..BackupProgress::default()
    });
    archive.backups.join_or_begin(&id, || receiver)?;
    let job = BackupJob {
        archive,
        id,
        progress_sender,
        begun: Instant::now(),
        extent: scheduled.extent.clone(),
        full_reason: OnceLock::new(),
        warnings: OnceLock::new(),
        scheduled: Some(scheduled),
        resume: true,
    };
    let outcome = job.run(max_rate_kb).await;
    job.report_outcome(outcome.as_ref());
    let entry = outcome?;
    let description = job.describe(&entry);
    Ok((entry.id, description))
}

/// Starts a manual backup in the background, and returns its progress channel. `resume` allows it to continue an
/// interrupted backup. A manual incremental backup has no limit on the length of its chain.
pub(crate) fn begin(
    archive: &Arc<Archive>,
    id: &str,
    max_rate_kb: Option<u32>,
    incremental: bool,
    resume: bool,
) -> watch::Receiver<BackupProgress> {
    let (progress_sender, receiver) = watch::channel(BackupProgress {
        phase: BackupPhase::Copying.name().to_owned(),
        ..BackupProgress::default()
    });
    let (archive, id) = (Arc::clone(archive), id.to_owned());
    let Some(runtime) = archive.jobs.handle().cloned() else {
        return receiver;
    };
    runtime.spawn(async move {
        let job = BackupJob {
            archive,
            id,
            progress_sender,
            begun: Instant::now(),
            extent: match incremental {
                true => BackupScope::Incremental {
                    chain_max: usize::MAX,
                },
                false => BackupScope::Full(None),
            },
            full_reason: OnceLock::new(),
            warnings: OnceLock::new(),
            scheduled: None,
            resume,
        };
        let outcome = job.run(max_rate_kb).await;
        if let Ok(entry) = &outcome {
            let text = format!("{}: manual backup {} is complete", entry.node, entry.id);
            job.archive
                .pusher
                .record(EventKind::JobEnded(JobKind::Backup, JobOutcome::Done), text);
        }
        job.report_outcome(outcome.as_ref());
    });
    receiver
}

/// Performs a request of a backup on the primary, and returns the WAL position.
pub(crate) async fn switch_wal(archive: &Archive, request: SwitchWalRequest) -> Result<Lsn, PortError> {
    if request.position_only {
        return Ok(archive.source.facts().await?.position);
    }
    if request.checkpoint {
        archive.source.checkpoint().await?;
    }
    archive.source.switch_wal().await
}

/// One run of a base backup, from copying the data to waiting for its WAL.
pub(crate) struct BackupJob {
    pub archive: Arc<Archive>,
    pub id: String,
    progress_sender: watch::Sender<BackupProgress>,
    begun: Instant,
    /// Whether the backup should be full or incremental.
    pub extent: BackupScope,
    /// The reason for taking a full backup when an incremental one was expected.
    full_reason: OnceLock<String>,
    pub warnings: OnceLock<Vec<String>>,
    /// `None` for a manual backup.
    pub scheduled: Option<ScheduledBackup>,
    /// Whether an interrupted backup may be resumed.
    pub resume: bool,
}

impl BackupJob {
    pub(super) fn update_progress(&self, change: impl FnOnce(&mut BackupProgress)) {
        self.progress_sender.send_modify(|progress| {
            progress.elapsed_ms = u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX);
            change(progress);
        });
    }

    /// Copies the data, unless an earlier attempt already has, and waits for the backup's WAL. Returns the backup's
    /// metadata.
    async fn run(&self, max_rate_kb: Option<u32>) -> Result<BackupMetadata, BackupError> {
        let server_facts = self.archive.source.facts().await?;
        let incarnation = IncarnationKey::new(&self.archive.config.cluster, server_facts.system_id);
        let repositories = self.archive.repository_set.open_all(&incarnation).await?;
        self.archive.repository_set.check_shared()?;
        // A scheduled backup is stored regardless, because its next attempt reuses the data.
        if self.scheduled.is_none() {
            archiving::require_working(self).await?;
        }
        let entry = match self.finish_earlier_attempt(&repositories, &incarnation).await? {
            Some(entry) => entry,
            None => {
                tracing::info!(
                    backup = self.id,
                    standby = server_facts.standby,
                    "starting base backup"
                );
                self.copy(&repositories, &incarnation, server_facts, max_rate_kb)
                    .await?
            }
        };
        self.update_progress(|progress| BackupPhase::WaitingForWal.name().clone_into(&mut progress.phase));
        self.wait_for_wal(&repositories, &incarnation, &entry).await?;
        Ok(entry)
    }

    /// Returns the backup of an earlier attempt whose node failed after finishing it in at least one repository.
    async fn finish_earlier_attempt(
        &self,
        repositories: &[Repository],
        incarnation: &IncarnationKey,
    ) -> Result<Option<BackupMetadata>, BackupError> {
        let Some(scheduled) = &self.scheduled else {
            return Ok(None);
        };
        let mut earlier_attempts = scheduled.earlier_attempts.clone();
        // Skip any attempt whose WAL is lost, because its backup cannot be restored.
        while !earlier_attempts.is_empty() {
            let found = finish_backup(repositories, incarnation, &earlier_attempts).await?;
            let Some(entry) = found else { break };
            match self.check_wal(repositories, incarnation, &entry).await? {
                BackupWalStatus::Lost(why) => {
                    tracing::info!(
                        backup = entry.id,
                        why,
                        "cannot resume the previous backup attempt"
                    );
                    earlier_attempts.retain(|id| *id != entry.id);
                }
                BackupWalStatus::Archived | BackupWalStatus::Missing { .. } => return Ok(Some(entry)),
            }
        }
        Ok(None)
    }

    /// Checks whether the WAL of the backup `entry` is archived.
    async fn check_wal(
        &self,
        repositories: &[Repository],
        incarnation: &IncarnationKey,
        entry: &BackupMetadata,
    ) -> Result<BackupWalStatus, BackupError> {
        let with_retries = Vec::from_iter(
            repositories
                .iter()
                .map(|it| it.with_retry_time(repository::BACKUP_RETRY_TIME)),
        );
        let view = (self.archive.view)();
        Ok(backup_wal_wait::check_wal(&with_retries, incarnation, entry, &view, stamp()).await?)
    }

    /// Records and reports why this backup is full although an incremental one was expected.
    pub(crate) fn fall_back_to_full(&self, why: String) {
        tracing::info!(backup = self.id, why, "taking a full backup");
        self.update_progress(|progress| progress.message = format!("full backup: {why}"));
        // Keep the first reason.
        let _ = self.full_reason.set(why);
    }

    fn describe(&self, entry: &BackupMetadata) -> String {
        let mut description = format!(
            "{}{} ({} stored), {} to {} on timeline {}",
            self.describe_kind(entry),
            Size(entry.bytes),
            Size(entry.stored_bytes),
            entry.start,
            entry.stop,
            entry.timeline
        );
        if let Some(warning) = self.warnings.get().and_then(|all| all.first()) {
            description += &format!("; warning: {warning}");
        }
        description
    }

    /// Describes the kind of backup for the event text. Empty for a regular full backup.
    fn describe_kind(&self, entry: &BackupMetadata) -> String {
        match (&entry.parent, self.full_reason.get()) {
            (Some(parent), _) => format!("incremental backup based on {parent}, "),
            (None, Some(why)) => format!("full backup ({why}), "),
            (None, None) => String::new(),
        }
    }

    /// Asks the primary to switch to a new WAL segment.
    pub(crate) async fn switch_wal(&self) -> Result<(), SwitchWalError> {
        let request = SwitchWalRequest {
            checkpoint: false,
            position_only: false,
        };
        self.ask_primary(request).await.map(drop)
    }

    pub(super) async fn ask_primary(&self, request: SwitchWalRequest) -> Result<Lsn, SwitchWalError> {
        let view = (self.archive.view)();
        // `is_holder` means that this node is the primary. Any other node asks the primary's agent, whose address is
        // `view.holder`.
        if view.is_holder {
            return Ok(switch_wal(&self.archive, request).await?);
        }
        let holder = view.holder.ok_or(SwitchWalError::NoPrimary)?;
        let endpoint =
            Endpoint::from_shared(format!("http://{holder}")).map_err(SwitchWalError::InvalidAddress)?;
        let endpoint = endpoint
            .connect_timeout(Duration::from_secs(2))
            .http2_keep_alive_interval(Duration::from_secs(10))
            .timeout(if request.checkpoint {
                incremental::CHECKPOINT_TIMEOUT
            } else {
                Duration::from_secs(5)
            });
        let connected = self.archive.config.connector.connect(&endpoint).await;
        let channel = connected.map_err(|source| SwitchWalError::Connect {
            primary: holder,
            source,
        })?;
        let reply = ArchiveClient::new(channel).switch_wal(request).await;
        let lsn = reply.map_err(SwitchWalError::Request)?.into_inner().lsn;
        lsn.parse().map_err(|_| SwitchWalError::InvalidPosition)
    }

    fn report_outcome(&self, outcome: Result<&BackupMetadata, &BackupError>) {
        let node = self.archive.config.node.clone();
        self.update_progress(|progress| match outcome {
            Ok(entry) => {
                tracing::info!(
                    backup = entry.id,
                    bytes = entry.bytes,
                    stored = entry.stored_bytes,
                    "base backup completed"
                );
                BackupPhase::Done.name().clone_into(&mut progress.phase);
                progress.message = String::new();
                progress.outcome = Some(BackupOutcome {
                    succeeded: true,
                    id: entry.id.clone(),
                    node,
                    timeline: entry.timeline.0,
                    start_lsn: entry.start.to_string(),
                    stop_lsn: entry.stop.to_string(),
                    bytes: entry.bytes,
                    stored_bytes: entry.stored_bytes,
                    parent: entry.parent.clone().unwrap_or_default(),
                    warnings: self.warnings.get().cloned().unwrap_or_default(),
                });
            }
            Err(error) => {
                tracing::error!(backup = self.id, %error, "base backup failed");
                BackupPhase::Failed.name().clone_into(&mut progress.phase);
                progress.message = error.to_string();
                progress.outcome = Some(BackupOutcome {
                    succeeded: false,
                    id: self.id.clone(),
                    node,
                    ..BackupOutcome::default()
                });
            }
        });
    }
}
