//! The gRPC service behind `pgctl recover`, which continues with the survivors of a lost majority.
//!
//! Any survivor plans. The one with the chosen data executes: it stops its server, fetches archived WAL, plans again,
//! and commits to the resulting state. See section 15 of `docs/safety.md`.
//!
//! A plan is made from a *survey* of each survivor's state and data. Its *source* is the survivor whose data continues.
//! The *successor* is the first state of the resulting cluster, which has a new cluster ID.

mod error;
pub(super) mod survey;

use super::actions::stop::{STOP_STALL_TIMEOUT, stop_locked};
use super::node::{ManagedServer, Node, server_of};
use agent_consensus::ConsensusHandle;
use agent_core::cluster::recovery::{self, Options, Plan, Refusal, RepositoryWal};
use agent_core::cluster::{Cause, ClusterState, Member};
use agent_ports::BackupSource;
use agent_ports::secrets::new_secrets;
use agent_ports::wall_time::stamp;
use error::RecoveryError;
use futures::future::try_join_all;
use pg_formats::Position;
use proto::control::recovery_server::Recovery;
use proto::control::{RecoveryPlan, RecoveryRequest, RecoveryStatus, RecoveryStatusRequest, Survivor};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tonic::{Request, Response, Status};

/// How long contact with a Raft leader is remembered, with a margin.
const CONTACT_MEMORY: Duration = Duration::from_secs(4);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub struct RecoveryService {
    node: Arc<Node>,
    consensus: ConsensusHandle,
}

impl RecoveryService {
    #[must_use]
    pub fn new(node: Arc<Node>, consensus: ConsensusHandle) -> RecoveryService {
        RecoveryService { node, consensus }
    }

    /// Plans a recovery. If the majority was active a moment ago, waits for that evidence to expire.
    async fn make_plan(&self, options: Options) -> Result<Plan, RecoveryError> {
        let deadline =
            Instant::now() + self.node.consensus.state().settings.timing.promise() * 2 + CONTACT_MEMORY;
        let plan = loop {
            match recovery::plan(survey::all(&self.node, &self.consensus).await?, options) {
                Err(Refusal::MajorityIsActive(_)) if Instant::now() < deadline => {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                result => break result?,
            }
        };
        try_join_all(lost_members(&plan).into_iter().map(survey::check_server_is_down)).await?;
        Ok(plan)
    }

    /// Executes a confirmed plan. After a success, the server stays down until the agent restarts.
    async fn execute(&self, request: &RecoveryRequest) -> Result<RecoveryPlan, RecoveryError> {
        let server = server_of(&self.node)?;
        let confirmed = self.make_plan(options(request)).await?;
        if confirmed.source != self.node.id() || plan_id(&confirmed) != request.plan_id {
            return Err(RecoveryError::PlanChanged);
        }
        let mut operation = server.operation_lock.lock().await;
        stop_locked(server, &mut operation, STOP_STALL_TIMEOUT).await?;
        let reached = self.fetch_wal(server, &confirmed).await?;
        // A fetch can take long, and the lost nodes may have returned meanwhile.
        let repository_wal = RepositoryWal::None;
        let plan = self
            .make_plan(Options {
                repository_wal,
                ..options(request)
            })
            .await?;
        if !is_still_confirmed(&plan, &confirmed, reached) {
            return Err(RecoveryError::PlanChanged);
        }
        let successor = successor(&plan)?;
        if plan.position != plan.trusted {
            server.instance.data_directory().clear_diverged().await?;
        }
        self.consensus.commit_recovery(&successor).await?;
        // Never release the operation lock, so that nothing starts the server before the agent restarts.
        std::mem::forget(operation);
        Ok(describe(
            &Plan {
                position: plan.position,
                ..confirmed
            },
            &successor,
        ))
    }

    /// Adds the planned WAL to the stopped server's, and returns the position that the server must now have.
    async fn fetch_wal(&self, server: &ManagedServer, plan: &Plan) -> Result<Position, RecoveryError> {
        let (Some(name), Some(archive)) = (&plan.fetch_from, self.node.restores.get()) else {
            return Ok(plan.position);
        };
        let own = server.instance.wal_files().scan_wal().await?;
        archive
            .fetch_newer_wal(name.clone(), self.node.consensus.state(), own)
            .await?;
        let end = server.instance.wal_files().scan_wal().await?.position();
        // The last segment may end with an incomplete record.
        let missing = plan.position.lsn.bytes_since(end.lsn);
        let is_within_last_segment = || server.instance.segment_bytes().is_some_and(|size| missing < size);
        match end.timeline == plan.position.timeline && is_within_last_segment() {
            true => Ok(end),
            false => Err(RecoveryError::ShortWal(end)),
        }
    }
}

#[tonic::async_trait]
impl Recovery for RecoveryService {
    async fn plan_recovery(
        &self,
        request: Request<RecoveryRequest>,
    ) -> Result<Response<RecoveryPlan>, Status> {
        let plan = self.make_plan(options(request.get_ref())).await?;
        Ok(Response::new(describe(&plan, &successor(&plan)?)))
    }

    async fn recover(&self, request: Request<RecoveryRequest>) -> Result<Response<RecoveryPlan>, Status> {
        // A client that disconnects must not interrupt the work.
        let service = self.clone();
        let task = tokio::spawn(async move { Box::pin(service.execute(request.get_ref())).await });
        let result = task.await.map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(result?))
    }

    async fn get_recovery(
        &self,
        request: Request<RecoveryStatusRequest>,
    ) -> Result<Response<RecoveryStatus>, Status> {
        let state = self.node.consensus.state();
        let mut repository_errors = Vec::new();
        if let Some(archive) = self.node.restores.get()
            && request.get_ref().check_repositories
        {
            let surveys = archive.survey(state.clone(), None).await;
            repository_errors.extend(surveys.into_values().filter_map(Result::err));
        }
        // The latest periods of a primary in which no write was accepted. A recovery lasts until one is.
        let mut without_writes = state.history.iter().rev().take_while(|it| it.opened_at.is_none());
        Ok(Response::new(RecoveryStatus {
            in_progress: state.holder.is_some() && without_writes.any(|it| it.cause == Cause::Recovery),
            lacks_standbys: state.lacks_strict_standbys(),
            standby_cluster: state.is_standby_cluster(),
            repository_errors,
        }))
    }
}

/// Returns whether `plan`, made after the WAL was fetched up to `reached`, still matches what the operator `confirmed`.
fn is_still_confirmed(plan: &Plan, confirmed: &Plan, reached: Position) -> bool {
    let has_same_nodes =
        plan.source == confirmed.source && plan.survivors.keys().eq(confirmed.survivors.keys());
    let lacks_fetched_wal = plan.position < reached;
    let knows_of_more_wal = plan.known_end > confirmed.known_end;
    has_same_nodes && !lacks_fetched_wal && !knows_of_more_wal
}

fn options(request: &RecoveryRequest) -> Options {
    Options {
        repository_wal: match (request.skip_repository_wal, request.accept_unreachable_wal) {
            (true, _) => RepositoryWal::None,
            (false, true) => RepositoryWal::Reachable,
            (false, false) => RepositoryWal::All,
        },
        ignore_unreadable_repositories: request.ignore_unreadable_repositories,
    }
}

fn successor(plan: &Plan) -> Result<ClusterState, RecoveryError> {
    Ok(plan.successor(agent_consensus::new_cluster_id(), new_secrets(), stamp())?)
}

fn lost_members(plan: &Plan) -> Vec<&Member> {
    let lost = plan
        .state
        .members
        .iter()
        .filter(|(id, _)| !plan.survivors.contains_key(id));
    lost.map(|(_, member)| member).collect()
}

/// Identifies what the operator confirms.
fn plan_id(plan: &Plan) -> String {
    let survivors: Vec<_> = plan.survivors.keys().collect();
    let facts = (&plan.state.cluster_id, survivors, plan.source, plan.position);
    format!("{:08x}", crc32c::crc32c(format!("{facts:?}").as_bytes()))
}

fn describe(plan: &Plan, successor: &ClusterState) -> RecoveryPlan {
    let survivors = plan.survivors.iter().map(|(node, survey)| Survivor {
        name: plan.state.name_of(*node),
        position: survey.position.as_ref().ok().map(Position::to_string),
        unusable: survey.position.clone().err(),
    });
    let source = plan.state.members.get(&plan.source);
    RecoveryPlan {
        id: plan_id(plan),
        former_cluster_id: plan.state.cluster_id.clone(),
        survivors: survivors.collect(),
        lost: lost_members(plan)
            .iter()
            .map(|member| member.name.clone())
            .collect(),
        source: plan.state.name_of(plan.source),
        source_peer: source.map(|member| member.peer.clone()).unwrap_or_default(),
        repository: plan.fetch_from.clone(),
        position: plan.position.to_string(),
        last_archived_unix_ms: plan.archived_ms(),
        loss: plan.loss(),
        notes: plan.notes(successor),
    }
}
