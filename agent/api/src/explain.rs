//! Implements `pgctl explain`, which shows the checks behind the cluster's decisions, and `pgctl events`.
//!
//! The protobuf API calls a check a "gate". The coordinator is the part of the Raft leader that makes cluster-wide
//! decisions.

use super::cluster_status;
use agent_core::cluster::ClusterState;
use agent_ports::{Consensus, Overview};
use proto::control as wire;
use std::sync::Arc;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

pub(super) type EventStream = ReceiverStream<Result<wire::Event, Status>>;

/// Returns the coordinator's checks and each node's most recently reported checks.
pub(super) async fn explanation(consensus: &dyn Consensus, overview: &dyn Overview) -> wire::Explanation {
    let (cluster, unreachable) = match overview.explain().await {
        Ok(gates) => (gates, String::new()),
        Err(error) => (Vec::new(), error.to_string()),
    };
    let state = consensus.state();
    let view = overview.view();
    let nodes = state.members.iter().map(|(node, member)| {
        let reasons = if *node == consensus.node_id() {
            overview.explain_node()
        } else {
            view.reports
                .get(node)
                .map(|(_, report)| report.explain.clone())
                .unwrap_or_default()
        };
        wire::NodeExplanation {
            node: member.name.clone(),
            report_age_ms: overview.report_age(*node).map(super::milliseconds),
            gates: reasons.into_iter().map(cluster_status::gate).collect(),
        }
    });
    // A removed node has no entry among the members, and its only check says that it was removed.
    let own = state
        .was_removed(consensus.node_id())
        .then(|| overview.explain_node());
    wire::Explanation {
        cluster: cluster
            .into_iter()
            .chain(own.unwrap_or_default())
            .map(cluster_status::gate)
            .collect(),
        cluster_unreachable: unreachable,
        nodes: nodes.collect(),
    }
}

/// Streams events starting at number `from`. With `follow`, the stream stays open for new events.
pub(super) fn events(mut states: watch::Receiver<Arc<ClusterState>>, from: u64, follow: bool) -> EventStream {
    let (sender, receiver) = mpsc::channel(64);
    tokio::spawn(async move {
        let mut next = from;
        loop {
            let state = Arc::clone(&states.borrow_and_update());
            for event in state.events.iter().filter(|event| event.number >= next) {
                let event = wire::Event {
                    number: event.number,
                    at_unix_ms: event.at.0,
                    kind: event.kind.clone(),
                    text: agent_core::cluster::redact_record(&event.text),
                };
                if sender.send(Ok(event)).await.is_err() {
                    return;
                }
            }
            next = next.max(state.next_event);
            drop(state);
            if !follow {
                return;
            }
            tokio::select! {
                () = sender.closed() => return,
                changed = states.changed() => if changed.is_err() { return },
            }
        }
    });
    ReceiverStream::new(receiver)
}
