//! The archive's gRPC service, which `pgctl` and the other agents call.

use super::backups::{self, Busy};
use super::drill::{self, Evidence};
use super::drill_choice::Which;
use super::dumps::{self, Asked};
use super::scheduled_jobs::{self, Done};
use super::{Archive, discarded_wal, in_place, local, ready, schedule};
use agent_core::cluster::DutyKind;
use agent_core::units::Size;
use agent_ports::Consensus;
use agent_ports::refusal::refuse;
use agent_ports::wall_time::{now, stamp};
use proto::archive::archive_server::Archive as Wire;
use proto::archive::{
    ArchiveStatus, BackupProgress, CreateBackupRequest, CreateDumpRequest, DrillOutcome, DrillProgress,
    DrillRequest, DumpProgress, FetchWalRequest, RepositoryStatus, RestoreClusterReply,
    RestoreClusterRequest, ScheduleReply, ScheduleRequest, StatusRequest, SwitchWalReply, SwitchWalRequest,
    WalPiece,
};
use repository::WalName;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status};

/// The size of the chunks in which WAL is sent to a peer.
const PIECE: usize = 256 << 10;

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

    /// Requests a backup as a scheduled job, on a node that the cluster chooses.
    async fn order_backup(&self) -> Result<Response<ReceiverStream<Result<BackupProgress, Status>>>, Status> {
        if !discarded_wal::order_backup(&self.consensus, "by an operator".to_owned()).await {
            return Err(refuse(
                Code::Unavailable,
                "no-raft-leader",
                "could not submit the backup request to the cluster",
                "Check \"pgctl status\".",
            ));
        }
        let (tell, told) = mpsc::channel(1);
        let ordered = BackupProgress {
            phase: "ordered".to_owned(),
            ..BackupProgress::default()
        };
        // The channel has capacity for this message.
        let _ = tell.try_send(Ok(ordered));
        Ok(Response::new(ReceiverStream::new(told)))
    }

    fn archive(&self) -> Result<&Arc<Archive>, Status> {
        self.archive.as_ref().ok_or_else(|| {
            refuse(
                Code::FailedPrecondition,
                "no-repository",
                "no repository is configured on this node, or it is a witness",
                "Add [[archive.repositories]] to node.toml on every node, then restart the agent and \
                 PostgreSQL.",
            )
        })
    }
}

/// Records a manual backup in the cluster state when it succeeds, even if its client has disconnected.
async fn tell_of(mut progress: watch::Receiver<BackupProgress>, consensus: Arc<dyn Consensus>) {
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
        scheduled_jobs::done_by_hand(&consensus, DutyKind::Backup, &outcome.id, text.into(), began).await;
    }
}

/// Validates an ID, which becomes part of object keys.
fn check_id(id: &str) -> Result<(), Status> {
    let plain = |c: char| c.is_ascii_alphanumeric() || c == '-';
    if (1..=60).contains(&id.len()) && id.chars().all(plain) {
        Ok(())
    } else {
        Err(Status::invalid_argument(
            "ID must be 1 to 60 ASCII letters, digits or hyphens",
        ))
    }
}

impl From<Evidence> for DrillOutcome {
    fn from(found: Evidence) -> DrillOutcome {
        DrillOutcome {
            succeeded: found.succeeded,
            error: found.error,
            id: found.id,
            node: found.node,
            backup: found.backup,
            timeline: found.timeline,
            target_lsn: found.target_lsn,
            expected_lsn: found.expected_lsn,
            reached_lsn: found.reached_lsn,
            restore_ms: found.restore_ms,
            recovery_ms: found.recovery_ms,
            checks_ms: found.checks_ms,
            bytes: found.bytes,
            wal_segments: found.wal_segments,
            verified: found.verified,
            amcheck: found.amcheck,
            newest_epoch: found.newest_epoch,
            newest_epoch_at: found.newest_epoch_at,
            query_rows: found.query_rows,
            warnings: found.warnings,
            repository: found.repository,
            which: found.which,
            canary_unix_ms: found.canary_unix_ms,
            reached_unix_ms: found.reached_unix_ms,
        }
    }
}

#[tonic::async_trait]
impl Wire for ArchiveService {
    type CreateBackupStream = ReceiverStream<Result<BackupProgress, Status>>;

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
        if order {
            return self.order_backup().await;
        }
        check_id(&id)?;
        let rate = (max_rate_kb > 0).then_some(max_rate_kb);
        let begin = || {
            let progress = backups::begin(archive, &id, rate, incremental, resume);
            tokio::spawn(tell_of(progress.clone(), Arc::clone(&self.consensus)));
            progress
        };
        let mut progress = archive.backups.join_or_begin(&id, begin).map_err(|Busy { id }| {
            let message = format!("backup \"{id}\" is already running on this node");
            refuse(
                Code::FailedPrecondition,
                "backup-under-way",
                message,
                "Wait for the running backup to finish.",
            )
        })?;
        let (tell, told) = mpsc::channel(4);
        tokio::spawn(async move {
            loop {
                let now = progress.borrow_and_update().clone();
                let last = now.outcome.is_some();
                if tell.send(Ok(now)).await.is_err() || last {
                    return;
                }
                tokio::select! {
                    () = tell.closed() => return,
                    changed = progress.changed() => if changed.is_err() { return },
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(told)))
    }

    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<ArchiveStatus>, Status> {
        let archive = self.archive()?;
        let data_dir = archive.config.data_dir.clone();
        let waiting = tokio::task::spawn_blocking(move || ready::ready(&data_dir))
            .await
            .map_err(|error| Status::internal(error.to_string()))?;
        let oldest = ready::oldest(&waiting, now());
        let tally = archive.pusher.tally();
        let (last_archived, last_archived_at) = tally.last_archived.unzip();
        let (last_error, last_error_at) = tally.last_error.unzip();
        let fetched = archive.fetcher.tally();
        let (last_fetched, last_fetched_at) = fetched.last.unzip();
        let repositories = archive
            .doors
            .shown()
            .into_iter()
            .map(|(name, id, trouble)| RepositoryStatus { name, id, trouble });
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
            archived: tally.archived,
            already_there: tally.already_there,
            failed: tally.failed,
            quarantined: tally.quarantined,
            fetched_from_peers: fetched.from_peers,
            fetched_from_repositories: fetched.from_repositories,
            last_fetched: last_fetched.unwrap_or_default(),
            last_fetched_at_unix_ms: last_fetched_at,
            fetch_error: fetched.error,
            running_backup: archive.backups.running().unwrap_or_default(),
        }))
    }

    async fn switch_wal(
        &self,
        request: Request<SwitchWalRequest>,
    ) -> Result<Response<SwitchWalReply>, Status> {
        let source = &self.archive()?.source;
        if request.into_inner().checkpoint {
            let made = source.checkpoint().await;
            made.map_err(|error| Status::new(Code::FailedPrecondition, error))?;
        }
        let lsn = source.switch_wal().await;
        let lsn = lsn.map_err(|error| Status::new(Code::FailedPrecondition, error))?;
        Ok(Response::new(SwitchWalReply { lsn: lsn.to_string() }))
    }

    async fn restore_cluster(
        &self,
        request: Request<RestoreClusterRequest>,
    ) -> Result<Response<RestoreClusterReply>, Status> {
        let answered = in_place::answer(self.archive.as_ref(), &self.consensus, request.into_inner());
        answered.await.map(Response::new)
    }

    type DrillStream = ReceiverStream<Result<DrillProgress, Status>>;

    async fn drill(&self, request: Request<DrillRequest>) -> Result<Response<Self::DrillStream>, Status> {
        let DrillRequest { id, random } = request.into_inner();
        let archive = Arc::clone(self.archive()?);
        check_id(&id)?;
        let which = if random { Which::Older } else { Which::Newest };
        let turn = drill::turn(&archive, &self.consensus.state());
        let (tell, told) = mpsc::channel(8);
        let consensus = Arc::clone(&self.consensus);
        let begun = Instant::now();
        let elapsed = move || u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
        let handle = archive.runtime.handle().cloned();
        let handle = handle.ok_or_else(|| Status::unavailable("the agent is shutting down"))?;
        handle.spawn(async move {
            let phase = |name: &str| {
                let progress = DrillProgress {
                    phase: name.to_owned(),
                    elapsed_ms: elapsed(),
                    outcome: None,
                    ..Default::default()
                };
                // Progress messages are dropped rather than waited for.
                let _ = tell.try_send(Ok(progress));
            };
            let evidence = tokio::select! {
                evidence = drill::run(&archive, &id, which, &turn, phase) => evidence,
                () = tell.closed() => return,
            };
            if evidence.succeeded {
                let done = Done {
                    text: evidence.in_words(),
                    drilled: vec![evidence.drilled()],
                    ..Done::default()
                };
                let began = evidence.began_unix_ms;
                scheduled_jobs::done_by_hand(&consensus, DutyKind::Drill, &id, done, began).await;
            }
            let phase = if evidence.succeeded { "done" } else { "failed" };
            let last = DrillProgress {
                phase: phase.to_owned(),
                elapsed_ms: elapsed(),
                outcome: Some(evidence.into()),
                ..Default::default()
            };
            let _ = tell.send(Ok(last)).await;
        });
        Ok(Response::new(ReceiverStream::new(told)))
    }

    type CreateDumpStream = ReceiverStream<Result<DumpProgress, Status>>;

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
        let asked = Asked {
            id,
            databases,
            globals,
            all: false,
            keep_until_ms: keep_until_unix_ms,
            jobs: jobs.min(16),
        };
        let (tell, told) = mpsc::channel(4);
        let handle = archive.runtime.handle().cloned();
        let handle = handle.ok_or_else(|| Status::unavailable("the agent is shutting down"))?;
        handle.spawn(async move {
            let gone = tell.clone();
            tokio::select! {
                () = dumps::run(&archive, asked, tell) => {}
                () = gone.closed() => {}
            }
        });
        Ok(Response::new(ReceiverStream::new(told)))
    }

    async fn schedule(&self, _: Request<ScheduleRequest>) -> Result<Response<ScheduleReply>, Status> {
        Ok(Response::new(schedule::shown(&self.consensus.state(), stamp())))
    }

    type FetchWalStream = ReceiverStream<Result<WalPiece, Status>>;

    async fn fetch_wal(
        &self,
        request: Request<FetchWalRequest>,
    ) -> Result<Response<Self::FetchWalStream>, Status> {
        let FetchWalRequest { cluster_id, name } = request.into_inner();
        let archive = self.archive()?;
        if cluster_id.is_empty() || cluster_id != (archive.sight)().cluster_id {
            return Err(Status::permission_denied(
                "the agent belongs to a different cluster",
            ));
        }
        let name = WalName::parse(&name).ok_or_else(|| Status::invalid_argument("invalid WAL file name"))?;
        let not_here = || {
            Status::not_found(format!(
                "WAL file \"{name}\" is missing or incomplete on this node"
            ))
        };
        let (system_id, _) = archive.source.identity().ok_or_else(not_here)?;
        let gift = Arc::clone(&archive.gifts).acquire_owned().await;
        let gift = gift.map_err(|error| Status::unavailable(error.to_string()))?;
        let data_dir = archive.config.data_dir.clone();
        let reading = tokio::task::spawn_blocking(move || local::to_give(&data_dir, name, system_id));
        let found = reading
            .await
            .map_err(|error| Status::internal(error.to_string()))?;
        let (content, hash) = found.ok_or_else(not_here)?;
        let (tell, told) = mpsc::channel(2);
        tokio::spawn(async move {
            let _gift = gift;
            for (index, piece) in content.chunks(PIECE).enumerate() {
                let piece = WalPiece {
                    content: piece.to_vec(),
                    hash: if index == 0 { hash.clone() } else { String::new() },
                };
                if tell.send(Ok(piece)).await.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(told)))
    }
}
