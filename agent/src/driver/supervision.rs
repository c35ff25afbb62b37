//! The gRPC service through which agents exchange status reports and prepare a failover.
//!
//! A voter is *bound* while its *promise* to support the current primary lasts. Afterward, the coordinator can ask it
//! to *release* the old epoch. The node then *pledges*: it records on disk that it will never support that epoch again,
//! disconnects its standby, and reports its end of WAL. See sections 2 and 3 of `docs/safety.md`.

use super::coordinator::Coordinator;
use super::local_server::try_settings;
use super::node::{ManagedServer, Node, server_conf};
use super::restore::may_report_position;
use super::stonith::run_device_request;
use crate::lease::ReleaseAnswer;
use agent_core::cluster::Release;
use agent_core::decide::node::Conf;
use agent_core::ids::{Epoch, NodeId};
use agent_core::pg::{Lsn, Position};
use agent_core::sabotage::Rule;
use agent_core::view::{FenceReceipt, NodeReport, Server};
use proto::supervision::supervision_server::Supervision;
use proto::supervision::{
    AgedReport, BoundReply, BoundRequest, Envelope, ExplainReply, ExplainRequest, FenceReply, FenceRequest,
    Pledged, ProbeSiteReply, ProbeSiteRequest, ReleaseReply, ReleaseRequest, ReportReply, ReportRequest,
    TrySettingsReply, TrySettingsRequest, release_reply,
};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tonic::{Request, Response, Status};

/// How long a standby waits for WAL that the coordinator knows was sent.
const WAL_WAIT_TIMEOUT: Duration = Duration::from_millis(1_000);
/// How long a release waits for the server's operation lock.
const LOCK_TIMEOUT: Duration = Duration::from_millis(2_000);

/// Handles requests from other agents.
pub struct SupervisionService {
    node: Arc<Node>,
    coordinator: Arc<Coordinator>,
}

impl SupervisionService {
    #[must_use]
    pub fn new(node: Arc<Node>, coordinator: Arc<Coordinator>) -> SupervisionService {
        SupervisionService { node, coordinator }
    }

    fn check_envelope(&self, envelope: Option<&Envelope>) -> Result<NodeId, Status> {
        let state = self.node.consensus.state();
        let envelope = envelope.ok_or_else(|| Status::invalid_argument("the message has no envelope"))?;
        if envelope.cluster_id != state.cluster_id || envelope.to != self.node.id().0 {
            return Err(Status::failed_precondition(format!(
                "node {} of cluster {} received a message for node {} of cluster {}; check the member's \
                 address",
                self.node.id(),
                state.cluster_id,
                envelope.to,
                envelope.cluster_id
            )));
        }
        Ok(NodeId(envelope.from))
    }
}

fn decode_receipt(bytes: &[u8]) -> Result<Option<FenceReceipt>, Status> {
    if bytes.is_empty() {
        return Ok(None);
    }
    serde_json::from_slice(bytes)
        .map(Some)
        .map_err(|error| Status::invalid_argument(error.to_string()))
}

#[tonic::async_trait]
impl Supervision for SupervisionService {
    async fn report(&self, request: Request<ReportRequest>) -> Result<Response<ReportReply>, Status> {
        let request = request.into_inner();
        let from = self.check_envelope(request.envelope.as_ref())?;
        let report: NodeReport = serde_json::from_slice(&request.report)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        if report.node != from {
            return Err(Status::invalid_argument(
                "the node in the report does not match the sender",
            ));
        }
        let taken = self.node.consensus.raft_leader() == Some(self.node.id());
        if !taken {
            return Ok(Response::new(ReportReply {
                taken,
                reports: Vec::new(),
            }));
        }
        self.node.reports.record(report, Duration::ZERO);
        let now = self.node.clock.now();
        let view = self.node.reports.view();
        let others = view.reports.iter().filter(|(id, _)| **id != from);
        let aged = others.filter_map(|(_, (at, report))| {
            let age_ms = u64::try_from(now.since(*at).as_millis()).unwrap_or(u64::MAX);
            Some(AgedReport {
                age_ms,
                report: serde_json::to_vec(report).ok()?,
            })
        });
        Ok(Response::new(ReportReply {
            taken,
            reports: aged.collect(),
        }))
    }

    async fn bound(&self, request: Request<BoundRequest>) -> Result<Response<BoundReply>, Status> {
        let request = request.into_inner();
        self.check_envelope(request.envelope.as_ref())?;
        let receipt = decode_receipt(&request.receipt)?;
        let bound = self
            .node
            .lease
            .bound_for(Epoch(request.next_epoch), receipt.as_ref());
        let bound_ns = u64::try_from(bound.as_nanos()).unwrap_or(u64::MAX);
        Ok(Response::new(BoundReply { bound_ns }))
    }

    async fn release(&self, request: Request<ReleaseRequest>) -> Result<Response<ReleaseReply>, Status> {
        let request = request.into_inner();
        self.check_envelope(request.envelope.as_ref())?;
        let receipt = decode_receipt(&request.receipt)?;
        let wait_for = (request.wait_for_lsn > 0).then_some(Lsn(request.wait_for_lsn));
        let answer = match release(&self.node, Epoch(request.epoch), receipt, wait_for).await {
            Ok(ReleaseOutcome::Pledged(pledged_release)) => release_reply::Answer::Pledged(Pledged {
                position: pledged_release
                    .position
                    .map(|position| proto::supervision::Position {
                        timeline: position.timeline.0,
                        lsn: position.lsn.0,
                    }),
                data: pledged_release.data.map(|data| data.0),
                newest_timeline: pledged_release.newest_timeline.map(|timeline| timeline.0),
            }),
            Ok(ReleaseOutcome::Bound(bound)) => {
                release_reply::Answer::BoundNs(u64::try_from(bound.as_nanos()).unwrap_or(u64::MAX))
            }
            Err(error) => release_reply::Answer::Failed(error),
        };
        Ok(Response::new(ReleaseReply { answer: Some(answer) }))
    }

    async fn explain(&self, request: Request<ExplainRequest>) -> Result<Response<ExplainReply>, Status> {
        self.check_envelope(request.into_inner().envelope.as_ref())?;
        let leads = self.node.consensus.leads();
        let reasons = serde_json::to_vec(&self.coordinator.reasons()).unwrap_or_default();
        Ok(Response::new(ExplainReply { leads, reasons }))
    }

    async fn fence(&self, request: Request<FenceRequest>) -> Result<Response<FenceReply>, Status> {
        let request = request.into_inner();
        self.check_envelope(request.envelope.as_ref())?;
        let target = NodeId(request.node);
        if target == self.node.id() {
            return Err(Status::invalid_argument("a node cannot power itself off"));
        }
        Ok(Response::new(
            run_device_request(&self.node, target, request.off).await,
        ))
    }

    async fn probe_site(
        &self,
        request: Request<ProbeSiteRequest>,
    ) -> Result<Response<ProbeSiteReply>, Status> {
        let request = request.into_inner();
        self.check_envelope(request.envelope.as_ref())?;
        let server = self.node.server.as_ref();
        let server = server.ok_or_else(|| Status::failed_precondition("a witness has no server"))?;
        let site = serde_json::from_slice(&request.site)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let servers = serde_json::to_vec(&server.instance.probe_site(&site).await)
            .map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(ProbeSiteReply { servers }))
    }

    async fn try_settings(
        &self,
        request: Request<TrySettingsRequest>,
    ) -> Result<Response<TrySettingsReply>, Status> {
        let request = request.into_inner();
        self.check_envelope(request.envelope.as_ref())?;
        let server = self.node.server.as_ref();
        let server = server.ok_or_else(|| Status::failed_precondition("a witness has no server"))?;
        let reply = try_settings(&server.instance, &request.settings).await;
        Ok(Response::new(reply))
    }
}

/// A node's reply to a release request.
pub(super) enum ReleaseOutcome {
    /// The node has pledged. The value has its WAL position, if that is known.
    Pledged(Release),
    /// The node has not pledged, because its promise lasts this much longer.
    Bound(Duration),
}

/// Pledges to `epoch` and disconnects the standby from its upstream, unless this node is still bound by a promise.
pub(super) async fn release(
    node: &Arc<Node>,
    epoch: Epoch,
    receipt: Option<FenceReceipt>,
    wait_for: Option<Lsn>,
) -> Result<ReleaseOutcome, String> {
    let bound = node.lease.bound_for(epoch, receipt.as_ref());
    if !bound.is_zero() {
        return Ok(ReleaseOutcome::Bound(bound));
    }
    if let (Some(lsn), Some(server)) = (wait_for, &node.server) {
        wait_for_wal(server, lsn).await;
    }
    let lease = node.lease.clone();
    let answer = tokio::task::spawn_blocking(move || lease.release(epoch, receipt.as_ref()))
        .await
        .map_err(|error| error.to_string())?
        .map_err(|error| error.to_string())?;
    match answer {
        ReleaseAnswer::Bound(bound) => Ok(ReleaseOutcome::Bound(bound)),
        ReleaseAnswer::Pledged => Ok(ReleaseOutcome::Pledged(shared_position(node, epoch).await)),
    }
}

/// Returns the result of `pledged_position`, sharing one run among concurrent requests.
///
/// The coordinator repeats its request more often than a busy standby can answer it. If each request disconnected the
/// standby itself, they would queue up and time out in turn, and none would report a position.
async fn shared_position(node: &Arc<Node>, epoch: Epoch) -> Release {
    let Some(server) = &node.server else {
        return Release::default();
    };
    let node = Arc::clone(node);
    let work = Box::pin(async move { pledged_position(&node, epoch).await });
    server.pledging.run(epoch, work).await.unwrap_or_default()
}

/// Returns the position, data directory ID and newest timeline that accompany a pledge.
async fn pledged_position(node: &Arc<Node>, epoch: Epoch) -> Release {
    let Some(server) = &node.server else {
        return Release::default();
    };
    let disconnect_standby = disconnect_standby(node, server, epoch).await;
    Release {
        newest_timeline: server.instance.newest_timeline().await,
        ..disconnect_standby
    }
}

/// Waits up to [`WAL_WAIT_TIMEOUT`] for the standby to receive WAL up to `lsn`.
async fn wait_for_wal(server: &ManagedServer, lsn: Lsn) {
    let started = Instant::now();
    while started.elapsed() < WAL_WAIT_TIMEOUT {
        match server.instance.observe().await.server {
            Server::Standby(standby) if standby.position.lsn < lsn => {}
            _ => return,
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// The replication part of a pledge: disconnects the standby and reads its end of WAL.
///
/// The result has no position if the server is not running or cannot be disconnected. The node then does not count in
/// the checks that precede a promotion.
async fn disconnect_standby(node: &Arc<Node>, server: &ManagedServer, epoch: Epoch) -> Release {
    if !may_report_position(node) {
        return Release::default();
    }
    let restored = node.lock_state().memory.restored.is_some();
    let stopped = node
        .lock_state()
        .primary
        .receipt()
        .filter(|receipt| receipt.epoch.next() == epoch && receipt.clean_end.is_some())
        // After a restore, the record of the clean shutdown (the fence receipt) describes the data directory that was
        // set aside.
        .filter(|receipt| !restored && receipt.data.is_some());
    if let Some(receipt) = stopped
        && server.instance.data_id().await == receipt.data
    {
        return Release {
            data: receipt.data,
            ..Release::at(receipt.clean_end)
        };
    }
    let Ok(mut applied) = tokio::time::timeout(LOCK_TIMEOUT, server.operation_lock.lock()).await else {
        tracing::warn!("could not disconnect the standby from its upstream: another action is in progress");
        return Release::default();
    };
    let observation = server.instance.observe_with_long_timeout().await;
    let release_at = |position: Option<Position>| Release {
        data: observation.data,
        ..Release::at(position.filter(|_| observation.strayed.is_none()))
    };
    let data_is_unusable = {
        let driver_state = node.lock_state();
        driver_state.memory.broken || driver_state.work.has_job()
    };
    if data_is_unusable || !matches!(observation.server, Server::Standby(_)) {
        return Release::default();
    }
    if Rule::PledgedStandbyDisconnects.is_off() {
        return release_at(observation.position());
    }
    let conf = Conf::without_upstream(&node.consensus.state(), node.id());
    applied.conf = None;
    match server.instance.disconnect_upstream(&server_conf(&conf)).await {
        Ok(position) => {
            applied.conf = Some(conf);
            release_at(Some(position))
        }
        Err(error) => {
            tracing::warn!(%error, "could not disconnect the standby from its upstream");
            Release::default()
        }
    }
}
