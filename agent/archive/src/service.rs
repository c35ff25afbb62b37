//! The archive's gRPC service, which `pgctl` and the other agents call.
//!
//! `pgctl` uses it to run backups, dumps and restore drills (test restores), to control an in-place restore, and to
//! read the archive's status and schedule. Other agents call `switch_wal` and `fetch_wal`. A long operation runs in its
//! own task and streams its progress to the client.

mod manual_drill;

use super::backup::{archiving, backups};
use super::compare;
use super::drill;
use super::drill::drill_target::DrillTarget;
use super::dump::dumps::{self, DumpOptions, DumpSelection};
use super::scheduled_jobs;
use super::{
    Archive, restore::restore_in_place, schedule, wal::discarded_wal, wal::local_wal, wal::ready_queue,
};
use agent_core::api_states::BackupPhase;
use agent_core::cluster::JobKind;
use agent_ports::Consensus;
use agent_ports::grpc_error::refuse;
use agent_ports::wall_time::{now, stamp};
use manual_drill::ManualDrill;
use proto::archive::archive_server::Archive as ArchiveRpc;
use proto::archive::{
    ArchiveStatus, BackupProgress, CreateBackupRequest, CreateDumpRequest, DrillProgress, DrillRequest,
    DumpProgress, FetchWalRequest, RepositoryStatus, RestoreClusterReply, RestoreClusterRequest,
    ScheduleReply, ScheduleRequest, StatusRequest, SwitchWalReply, SwitchWalRequest, WalPiece,
};
use proto::archive::{CompareStandbyRequest, Comparison, DigestMessage};
use repository::WalName;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status};
use units::Size;

/// The size of the chunks in which WAL is sent to a peer.
const WAL_CHUNK_BYTES: usize = 256 << 10;
/// How long a status request waits for the server.
const STATUS_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Implements the service. `archive` is `None` if no repository is configured.
pub struct ArchiveService {
    archive: Option<Arc<Archive>>,
    consensus: Arc<dyn Consensus>,
}

impl ArchiveService {
    #[must_use]
    pub fn new(archive: Option<Arc<Archive>>, consensus: Arc<dyn Consensus>) -> ArchiveService {
        ArchiveService { archive, consensus }
    }

    /// Requests a full backup as a scheduled job, on a node that the cluster chooses. The stream has a single message,
    /// whose phase `ordered` confirms the request.
    async fn request_backup(
        &self,
    ) -> Result<Response<ReceiverStream<Result<BackupProgress, Status>>>, Status> {
        if !discarded_wal::request_full_backup(&self.consensus, "by an operator".to_owned()).await {
            return Err(refuse(
                Code::Unavailable,
                "no-raft-leader",
                "could not submit the backup request to the cluster",
                "Check \"pgctl status\".",
            ));
        }
        let (sender, receiver) = mpsc::channel(1);
        let accepted = BackupProgress {
            phase: BackupPhase::Queued.name().to_owned(),
            ..BackupProgress::default()
        };
        // The channel has capacity for this message.
        let _ = sender.try_send(Ok(accepted));
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    fn archive(&self) -> Result<&Arc<Archive>, Status> {
        self.archive.as_ref().ok_or_else(|| {
            let node = self.consensus.state().name_of(self.consensus.node_id());
            refuse(
                Code::FailedPrecondition,
                "no-repository",
                format!("node \"{node}\" has no repository"),
                archiving::ADD_REPOSITORY,
            )
        })
    }
}

/// Records a manual backup in the cluster state when it succeeds, even if its client has disconnected.
async fn record_manual_backup(mut progress: watch::Receiver<BackupProgress>, consensus: Arc<dyn Consensus>) {
    let began = stamp().0;
    let Ok(last) = progress
        .wait_for(|progress| progress.outcome.is_some())
        .await
        .map(|progress| progress.clone())
    else {
        return;
    };
    if let Some(outcome) = last.outcome.filter(|outcome| outcome.succeeded) {
        let text = format!(
            "manual backup, {} ({} stored)",
            Size(outcome.bytes),
            Size(outcome.stored_bytes)
        );
        scheduled_jobs::record_manual_job(&consensus, JobKind::Backup, &outcome.id, text.into(), began).await;
    }
}

/// Validates an ID, which becomes part of object keys.
fn check_id(id: &str) -> Result<(), Status> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-';
    if (1..=60).contains(&id.len()) && id.chars().all(is_allowed) {
        Ok(())
    } else {
        Err(Status::invalid_argument(
            "ID must be 1 to 60 ASCII letters, digits or hyphens",
        ))
    }
}

/// Returns the runtime for long operations.
fn job_runtime(archive: &Archive) -> Result<Handle, Status> {
    let handle = archive.jobs.handle().cloned();
    handle.ok_or_else(|| Status::unavailable("the agent is shutting down"))
}

/// Forwards the progress of a backup until it ends or the client leaves. The backup continues without a client.
async fn forward_backup_progress(
    mut progress: watch::Receiver<BackupProgress>,
    sender: mpsc::Sender<Result<BackupProgress, Status>>,
) {
    loop {
        let current = progress.borrow_and_update().clone();
        let is_last = current.outcome.is_some();
        if sender.send(Ok(current)).await.is_err() || is_last {
            return;
        }
        tokio::select! {
            () = sender.closed() => return,
            changed = progress.changed() => if changed.is_err() { return },
        }
    }
}

/// Switches WAL on the primary if a standby needs the open segment `name` and cannot stream it. Otherwise the standby
/// would wait for `archive_timeout`.
async fn complete_unstreamable_segment(archive: &Archive, name: WalName) {
    let is_stuck = |bytes| local_wal::is_open_and_unstreamable(&archive.config.data_dir, name, bytes);
    if (archive.view)().is_holder
        && archive.source.segment_bytes().is_some_and(is_stuck)
        && let Err(error) = archive.source.switch_wal().await
    {
        tracing::warn!(%error, segment = %name, "could not complete the WAL segment that a standby needs");
    }
}

#[tonic::async_trait]
impl ArchiveRpc for ArchiveService {
    type CreateBackupStream = ReceiverStream<Result<BackupProgress, Status>>;

    /// Takes a backup on this node and streams its progress. A request with the ID of the running backup joins it. With
    /// `order`, the backup is left to the cluster's scheduler instead.
    async fn create_backup(
        &self,
        request: Request<CreateBackupRequest>,
    ) -> Result<Response<Self::CreateBackupStream>, Status> {
        let CreateBackupRequest {
            id,
            max_rate_kb,
            incremental,
            order,
            resume,
        } = request.into_inner();
        let archive = self.archive()?;
        archiving::require_enabled(archive).await.map_err(|error| {
            let message = format!("cannot take a backup: {error}");
            refuse(Code::FailedPrecondition, "not-archiving", message, error.hint())
        })?;
        if order {
            return self.request_backup().await;
        }
        check_id(&id)?;
        // Zero means that the rate is unlimited.
        let rate = (max_rate_kb > 0).then_some(max_rate_kb);
        let begin = || {
            let progress = backups::begin(archive, &id, rate, incremental, resume);
            tokio::spawn(record_manual_backup(
                progress.clone(),
                Arc::clone(&self.consensus),
            ));
            progress
        };
        let progress = archive.backups.join_or_begin(&id, begin).map_err(|busy| {
            refuse(
                Code::FailedPrecondition,
                "backup-under-way",
                busy.to_string(),
                "Wait for the running backup to finish.",
            )
        })?;
        let (sender, receiver) = mpsc::channel(4);
        tokio::spawn(forward_backup_progress(progress, sender));
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    /// Returns this node's archiving status: the WAL files that wait to be archived (`ready`), the counters for
    /// archiving (`pusher`) and for fetching WAL (`fetcher`), and each repository's last error (`trouble`).
    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<ArchiveStatus>, Status> {
        let archive = self.archive()?;
        let data_dir = archive.config.data_dir.clone();
        let waiting = tokio::task::spawn_blocking(move || ready_queue::ready_files(&data_dir))
            .await
            .map_err(|error| Status::internal(error.to_string()))?;
        let oldest = ready_queue::oldest(&waiting, now());
        let archiving = tokio::time::timeout(STATUS_QUERY_TIMEOUT, archive.source.is_archiving()).await;
        let push_counters = archive.pusher.counters();
        let (last_archived, last_archived_at) = push_counters.last_archived.unzip();
        let (last_error, last_error_at) = push_counters.last_error.unzip();
        let fetch_counters = archive.fetcher.counters();
        let (last_fetched, last_fetched_at) = fetch_counters.last.unzip();
        let repositories = archive
            .repository_set
            .rows()
            .into_iter()
            .map(|row| RepositoryStatus {
                name: row.name,
                id: row.id,
                trouble: row.error,
            });
        Ok(Response::new(ArchiveStatus {
            node: archive.config.node.clone(),
            repositories: repositories.collect(),
            ready: waiting.len() as u64,
            oldest_ready: oldest.map(|(name, _)| name.to_string()).unwrap_or_default(),
            oldest_ready_age_ms: oldest.map(|(_, age)| u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
            last_archived: last_archived.unwrap_or_default(),
            last_archived_at_unix_ms: last_archived_at,
            last_error: last_error.unwrap_or_default(),
            last_error_at_unix_ms: last_error_at,
            archived: push_counters.archived,
            already_there: push_counters.already_archived,
            failed: push_counters.failed,
            quarantined: push_counters.quarantined,
            fetched_from_peers: fetch_counters.from_peers,
            fetched_from_repositories: fetch_counters.from_repositories,
            last_fetched: last_fetched.unwrap_or_default(),
            last_fetched_at_unix_ms: last_fetched_at,
            fetch_error: fetch_counters.error,
            running_backup: archive.backups.running().unwrap_or_default(),
            archiving: archiving.ok().and_then(Result::ok),
            running_drill: Some(archive.drill_lock.try_lock().is_err()),
        }))
    }

    /// Makes the local server finish its current WAL segment, after a checkpoint if one is requested.
    async fn switch_wal(
        &self,
        request: Request<SwitchWalRequest>,
    ) -> Result<Response<SwitchWalReply>, Status> {
        let lsn = crate::backup::backups::switch_wal(self.archive()?, request.into_inner()).await;
        let lsn = lsn.map_err(|error| Status::new(Code::FailedPrecondition, error.to_string()))?;
        Ok(Response::new(SwitchWalReply { lsn: lsn.to_string() }))
    }

    async fn archive_current_wal(
        &self,
        request: Request<proto::archive::ArchiveCurrentWalRequest>,
    ) -> Result<Response<proto::archive::ArchiveCurrentWalReply>, Status> {
        let archived = self
            .archive()?
            .source
            .archive_current_wal(request.get_ref().commit)
            .await;
        archived.map_err(|error| Status::new(Code::FailedPrecondition, error.to_string()))?;
        Ok(Response::new(proto::archive::ArchiveCurrentWalReply {}))
    }

    async fn restore_cluster(
        &self,
        request: Request<RestoreClusterRequest>,
    ) -> Result<Response<RestoreClusterReply>, Status> {
        let reply =
            restore_in_place::handle_request(self.archive.as_ref(), &self.consensus, request.into_inner());
        reply.await.map(Response::new)
    }

    async fn list_backups(
        &self,
        request: Request<proto::archive::ListBackupsRequest>,
    ) -> Result<Response<proto::archive::BackupList>, Status> {
        let list = crate::backup_list::handle_request(self.archive()?, request.into_inner()).await;
        list.map(Response::new)
    }

    async fn record_maintenance(
        &self,
        request: Request<proto::archive::RecordMaintenanceRequest>,
    ) -> Result<Response<proto::archive::RecordMaintenanceReply>, Status> {
        crate::maintenance::record_manual(self.archive()?, &self.consensus, request.get_ref()).await;
        Ok(Response::new(proto::archive::RecordMaintenanceReply {}))
    }

    type DrillStream = ReceiverStream<Result<DrillProgress, Status>>;

    /// Runs a restore drill and streams its phases. The drill is canceled if the client leaves. `random` selects an
    /// older backup instead of the newest.
    async fn drill(&self, request: Request<DrillRequest>) -> Result<Response<Self::DrillStream>, Status> {
        let DrillRequest {
            id,
            random,
            skip_comparison,
        } = request.into_inner();
        let archive = Arc::clone(self.archive()?);
        check_id(&id)?;
        let target = if random {
            DrillTarget::Older
        } else {
            DrillTarget::Newest
        };
        let manual_drill = ManualDrill {
            id,
            target,
            compares: !random && !skip_comparison,
            repositories: drill::repository_rotation(&archive, &self.consensus.state()),
            begun: Instant::now(),
        };
        let (sender, receiver) = mpsc::channel(8);
        let handle = job_runtime(&archive)?;
        handle.spawn(manual_drill.run(archive, Arc::clone(&self.consensus), sender));
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    type CompareStandbyStream = ReceiverStream<Result<Comparison, Status>>;

    async fn compare_standby(
        &self,
        _: Request<CompareStandbyRequest>,
    ) -> Result<Response<Self::CompareStandbyStream>, Status> {
        let (archive, consensus) = (Arc::clone(self.archive()?), Arc::clone(&self.consensus));
        if (archive.view)().is_holder {
            return Err(refuse(
                Code::FailedPrecondition,
                "not-a-standby",
                format!("node \"{}\" is the primary", archive.config.node),
                "Specify a standby.",
            ));
        }
        let (sender, receiver) = mpsc::channel(1);
        let handle = job_runtime(&archive)?;
        handle.spawn(async move {
            tokio::select! {
                result = compare::standby::compare(&archive, consensus.as_ref()) => drop(sender.send(Ok(result)).await),
                () = sender.closed() => {}
            }
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    type ReadDigestsStream = ReceiverStream<Result<DigestMessage, Status>>;

    async fn read_digests(
        &self,
        request: Request<DigestMessage>,
    ) -> Result<Response<Self::ReadDigestsStream>, Status> {
        let request = serde_json::from_slice(&request.into_inner().json);
        let request = request.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let archive = Arc::clone(self.archive()?);
        let (sender, receiver) = mpsc::channel(8);
        let handle = job_runtime(&archive)?;
        handle.spawn(compare::remote::serve(archive, request, sender));
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    type CreateDumpStream = ReceiverStream<Result<DumpProgress, Status>>;

    /// Runs a logical dump and streams its progress. The dump is canceled if the client leaves.
    async fn create_dump(
        &self,
        request: Request<CreateDumpRequest>,
    ) -> Result<Response<Self::CreateDumpStream>, Status> {
        let CreateDumpRequest {
            id,
            databases,
            globals,
            keep_until_unix_ms,
            jobs,
        } = request.into_inner();
        check_id(&id)?;
        let archive = Arc::clone(self.archive()?);
        let options = DumpOptions {
            id,
            selection: DumpSelection::requested(databases, globals),
            keep_until_ms: keep_until_unix_ms,
            jobs: jobs.min(16),
            is_retry: false,
        };
        let ((sender, receiver), consensus) = (mpsc::channel(4), Arc::clone(&self.consensus));
        let handle = job_runtime(&archive)?;
        handle.spawn(async move {
            let client = sender.clone();
            tokio::select! {
                () = dumps::run(&archive, &consensus, options, sender) => {}
                () = client.closed() => {}
            }
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn schedule(&self, _: Request<ScheduleRequest>) -> Result<Response<ScheduleReply>, Status> {
        Ok(Response::new(schedule::schedule_reply(
            &self.consensus.state(),
            stamp(),
        )))
    }

    type FetchWalStream = ReceiverStream<Result<WalPiece, Status>>;

    /// Streams a WAL file from this node's `pg_wal` to another agent. The first chunk carries the file's hash.
    async fn fetch_wal(
        &self,
        request: Request<FetchWalRequest>,
    ) -> Result<Response<Self::FetchWalStream>, Status> {
        let FetchWalRequest { cluster_id, name } = request.into_inner();
        let archive = self.archive()?;
        if cluster_id.is_empty() || cluster_id != (archive.view)().cluster_id {
            return Err(Status::permission_denied(
                "the agent belongs to a different cluster",
            ));
        }
        let name = WalName::parse(&name).ok_or_else(|| Status::invalid_argument("invalid WAL file name"))?;
        let not_found = || {
            Status::not_found(format!(
                "WAL file \"{name}\" is missing or incomplete on this node"
            ))
        };
        // The system identifier comes from the local data directory. Without one, this node has no WAL to send.
        let (system_id, _) = archive.source.identity().ok_or_else(not_found)?;
        complete_unstreamable_segment(archive, name).await;
        // Limit the number of concurrent transfers. The permit is held until the last chunk has been sent.
        let permit = Arc::clone(&archive.peer_transfers).acquire_owned().await;
        let permit = permit.map_err(|error| Status::unavailable(error.to_string()))?;
        let data_dir = archive.config.data_dir.clone();
        let view = (archive.view)();
        let reading =
            tokio::task::spawn_blocking(move || local_wal::read_for_peer(&data_dir, name, system_id, &view));
        let found = reading
            .await
            .map_err(|error| Status::internal(error.to_string()))?;
        let (content, hash) = found.ok_or_else(not_found)?;
        let (sender, receiver) = mpsc::channel(2);
        tokio::spawn(async move {
            let _permit = permit;
            for (index, chunk) in content.chunks(WAL_CHUNK_BYTES).enumerate() {
                let chunk = WalPiece {
                    content: chunk.to_vec(),
                    hash: if index == 0 { hash.clone() } else { String::new() },
                };
                if sender.send(Ok(chunk)).await.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }
}
