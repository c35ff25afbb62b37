//! The gRPC service through which agents exchange status reports and prepare a failover.
//!
//! An *epoch* is a numbered period with at most one primary. Each voter promises to support the current primary for a
//! limited time, and is *bound* until that time is over. A receipt, which confirms that the primary has stopped, ends
//! it early. To start a new epoch, the coordinator on the Raft leader makes two calls:
//!
//! * `bound` asks a voter how much longer it is bound.
//! * `release` asks a voter that is no longer bound to give up the old epoch. The voter then *pledges*: it records on
//!   disk that it will never support that epoch again, disconnects its standby, and reports its end of WAL.
//!
//! See sections 2 and 3 of `docs/safety.md`.

pub(super) mod catch_up;
pub(super) mod release;

use super::coordinator::{Coordinator, encode_json};
use super::local_server::try_settings;
use super::node::Node;
use super::stonith::{DeviceRequest, run_device_request};
use agent_core::ids::{Epoch, NodeId};
use agent_core::view::{FenceReceipt, NodeReport};
use pg_formats::Lsn;
use proto::supervision::supervision_server::Supervision;
use proto::supervision::{
    AgedReport, BoundReply, BoundRequest, Envelope, ExplainReply, ExplainRequest, FenceReply, FenceRequest,
    Pledged, ProbeSiteReply, ProbeSiteRequest, ReleaseReply, ReleaseRequest, ReportReply, ReportRequest,
    SurveyReply, TrySettingsReply, TrySettingsRequest, release_reply,
};
use release::{PledgeRequest, ReleaseOutcome, release};
use std::sync::Arc;
use std::time::Duration;
use tonic::{Request, Response, Status};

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

    /// Checks that a message is addressed to this node of this cluster, and returns its sender.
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

/// Decodes an optional value that is sent as JSON, or as no bytes.
fn decode_json<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<Option<T>, Status> {
    if bytes.is_empty() {
        return Ok(None);
    }
    serde_json::from_slice(bytes)
        .map(Some)
        .map_err(|error| Status::invalid_argument(error.to_string()))
}

#[tonic::async_trait]
impl Supervision for SupervisionService {
    /// Records the sender's status report, and returns the reports of the other nodes with their ages.
    async fn report(&self, request: Request<ReportRequest>) -> Result<Response<ReportReply>, Status> {
        let request = request.into_inner();
        let from = self.check_envelope(request.envelope.as_ref())?;
        let codec = &self.node.report_codec;
        let report = codec
            .decode(&request.report, request.details)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        if report.node != from {
            return Err(Status::invalid_argument(
                "the node in the report does not match the sender",
            ));
        }
        // Only the Raft leader accepts reports. The reply's `taken` field says whether this one was accepted.
        let taken = self.node.consensus.raft_leader() == Some(self.node.id());
        if !taken {
            let (mut state, now) = (self.node.lock_state(), self.node.clock.now());
            state.stranded.record(from, now);
            state.stranded_reports.reports.insert(from, (now, report.into()));
            return Ok(Response::new(ReportReply::default()));
        }
        self.node.reports.record(report, Duration::ZERO);
        let now = self.node.clock.now();
        let view = self.node.reports.view();
        let others = view.reports.iter().filter(|(id, _)| **id != from);
        let aged = others.filter_map(|(_, (at, report))| {
            let age_ms = u64::try_from(now.since(*at).as_millis()).unwrap_or(u64::MAX);
            let (report, details) = codec
                .encode(NodeReport::clone(report), &request.known_details)
                .ok()?;
            Some(AgedReport {
                age_ms,
                report,
                details,
            })
        });
        Ok(Response::new(ReportReply {
            taken,
            reports: aged.collect(),
            known_details: codec.known(),
        }))
    }

    /// Returns how much longer this node is bound to epochs before `next_epoch`. Changes nothing.
    async fn bound(&self, request: Request<BoundRequest>) -> Result<Response<BoundReply>, Status> {
        let request = request.into_inner();
        self.check_envelope(request.envelope.as_ref())?;
        let receipt: Option<FenceReceipt> = decode_json(&request.receipt)?;
        let bound = self
            .node
            .lease
            .bound_for(Epoch(request.next_epoch), receipt.as_ref());
        let bound_ns = u64::try_from(bound.as_nanos()).unwrap_or(u64::MAX);
        Ok(Response::new(BoundReply { bound_ns }))
    }

    /// Pledges if this node is no longer bound, and otherwise returns the remaining time.
    async fn release(&self, request: Request<ReleaseRequest>) -> Result<Response<ReleaseReply>, Status> {
        let request = request.into_inner();
        self.check_envelope(request.envelope.as_ref())?;
        let request = PledgeRequest {
            epoch: Epoch(request.epoch),
            receipt: decode_json(&request.receipt)?,
            wait_for: (request.wait_for_lsn > 0).then_some(Lsn(request.wait_for_lsn)),
            catch_up: decode_json(&request.catch_up)?,
        };
        let answer = match release(&self.node, request).await {
            Ok(ReleaseOutcome::Pledged(pledged_release)) => release_reply::Answer::Pledged(Pledged {
                position: pledged_release
                    .position
                    .map(|position| proto::supervision::Position {
                        timeline: position.timeline.0,
                        lsn: position.lsn.0,
                    }),
                data: pledged_release.data.map(|data| data.0),
                newest_timeline: pledged_release.newest_timeline.map(|timeline| timeline.0),
                primary_wal: encode_json(self.coordinator.primary_wal_before(request.epoch)),
            }),
            Ok(ReleaseOutcome::Bound(bound)) => {
                release_reply::Answer::BoundNs(u64::try_from(bound.as_nanos()).unwrap_or(u64::MAX))
            }
            Err(error) => release_reply::Answer::Failed(error.to_string()),
        };
        Ok(Response::new(ReleaseReply { answer: Some(answer) }))
    }

    /// Returns the reasons for the coordinator's last decision, and whether this node is the Raft leader.
    async fn explain(&self, request: Request<ExplainRequest>) -> Result<Response<ExplainReply>, Status> {
        self.check_envelope(request.into_inner().envelope.as_ref())?;
        let leads = self.node.consensus.leads();
        let reasons = serde_json::to_vec(&self.coordinator.reasons()).unwrap_or_default();
        Ok(Response::new(ExplainReply { leads, reasons }))
    }

    /// Uses a fence device to power off another node's machine if `off` is set, and otherwise to query its power state.
    async fn fence(&self, request: Request<FenceRequest>) -> Result<Response<FenceReply>, Status> {
        let request = request.into_inner();
        self.check_envelope(request.envelope.as_ref())?;
        let target = NodeId(request.node);
        if target == self.node.id() {
            return Err(Status::invalid_argument("a node cannot power itself off"));
        }
        let request = match request.off {
            true => DeviceRequest::PowerOff,
            false => DeviceRequest::Status,
        };
        Ok(Response::new(
            run_device_request(&self.node, target, request).await,
        ))
    }

    /// Probes, from this node, the servers of the source cluster (`site`) that a standby cluster replicates from.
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
        let servers = serde_json::to_vec(&server.instance.remote_servers().probe_site(&site).await)
            .map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(ProbeSiteReply { servers }))
    }

    /// Describes this node for a recovery after a lost majority.
    async fn survey(&self, request: Request<Envelope>) -> Result<Response<SurveyReply>, Status> {
        self.check_envelope(Some(request.get_ref()))?;
        let survey = serde_json::to_vec(&super::recovery::survey::local(&self.node).await)
            .map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(SurveyReply { survey }))
    }

    /// Checks which of the proposed settings this node's server would reject.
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
