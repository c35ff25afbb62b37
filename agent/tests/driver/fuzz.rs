//! Fuzzes the supervision service, through which agents coordinate failover.
//!
//! A node that is not a member calls five RPCs with random arguments and corrupted JSON. The JSON is a node's status
//! report or a receipt, which confirms that a server has stopped. Each request may also have a missing or wrong
//! envelope, the header that names the cluster, the sender and the recipient.

use crate::nodes::Nodes;
use agent_core::ids::NodeId;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use proto::supervision::supervision_client::SupervisionClient;
use proto::supervision::{
    BoundRequest, DetailsVersion, Envelope, ExplainRequest, FenceRequest, ReleaseRequest, ReportRequest,
};

/// A node ID that no member has.
const UNKNOWN_NODE: u64 = 99;
const CASES: u32 = 300;

/// Returns valid payloads to corrupt, including a report and a receipt.
fn payloads(nodes: &Nodes) -> Vec<Vec<u8>> {
    // The lease holder is the primary's node.
    let holder = nodes.log.state().holder.expect("a holder");
    let report = nodes.report(holder).expect("the primary's report");
    let report = serde_json::to_vec(&report).expect("JSON");
    let receipt = br#"{"node":1,"epoch":1,"incarnation":7,"clean_end":null}"#.to_vec();
    vec![report, receipt, b"{}".to_vec(), b"[]".to_vec(), Vec::new()]
}

/// Generates an envelope from an unknown sender: missing, for another cluster, for another recipient, or addressed to
/// `to`.
fn envelope(cluster_id: &str, to: NodeId) -> impl Strategy<Value = Option<Envelope>> + use<> {
    let valid = Envelope {
        cluster_id: cluster_id.to_owned(),
        from: UNKNOWN_NODE,
        to: to.0,
    };
    let other_cluster = Envelope {
        cluster_id: "elsewhere".to_owned(),
        ..valid.clone()
    };
    let unknown_target = Envelope {
        to: UNKNOWN_NODE,
        ..valid.clone()
    };
    prop::sample::select(vec![None, Some(other_cluster), Some(unknown_target), Some(valid)])
}

/// Sends corrupted requests to every node, and asserts that no agent crashes and the primary does not change.
pub async fn assert_fuzzing_is_harmless(nodes: &Nodes) {
    let before = nodes.log.state();
    let payloads = payloads(nodes);
    let mut runner = TestRunner::new(mangled::cases(CASES));
    let mut draw = |strategy: &BoxedStrategy<_>| strategy.new_tree(&mut runner).expect("a case").current();
    let (mut accepted, mut refused) = (0_u32, 0_u32);
    for to in nodes.ids() {
        let mut client = trust::Connector::new(trust::Trust::default())
            .connect_to(nodes.address(to))
            .await
            .map(SupervisionClient::new)
            .expect("connect to the agent");
        // A case is an envelope, a corrupted payload, a number to use as an epoch or node ID, and the RPC to call.
        let case_strategy = (
            envelope(&before.cluster_id, to),
            prop::sample::select(payloads.clone()).prop_flat_map(|payload| mangled::bytes(&payload)),
            any::<u64>(),
            0..5_u8,
        )
            .boxed();
        // Each node gets a third of the cases.
        for _ in 0..mangled::cases(CASES).cases / 3 {
            let (envelope, bytes, number, rpc_index) = draw(&case_strategy);
            // A release request asks a voter to stop supporting an epoch (a primary's period in office). For a new
            // epoch, it would be honored whatever its sender, so use a past epoch.
            let past_epoch = number % before.epoch.0.max(1);
            let has_envelope = envelope.is_some();
            let outcome = match rpc_index {
                0 => client
                    .report(ReportRequest {
                        envelope,
                        report: bytes.clone(),
                        details: (number % 2 == 0).then_some(DetailsVersion {
                            id: number,
                            rest: bytes,
                        }),
                        known_details: vec![number],
                    })
                    .await
                    .map(drop),
                1 => {
                    // Asks a voter for how long it still supports the primary's lease.
                    let request = BoundRequest {
                        envelope,
                        next_epoch: number,
                        receipt: bytes,
                    };
                    client.bound(request).await.map(drop)
                }
                2 => {
                    let request = ReleaseRequest {
                        envelope,
                        epoch: past_epoch,
                        receipt: bytes,
                        wait_for_lsn: 0,
                        catch_up: Vec::new(),
                    };
                    client.release(request).await.map(drop)
                }
                3 => client.explain(ExplainRequest { envelope }).await.map(drop),
                _ => {
                    // Asks the agent to power off a node's machine.
                    let request = FenceRequest {
                        envelope,
                        node: number,
                        off: true,
                    };
                    client.fence(request).await.map(drop)
                }
            };
            match outcome {
                Ok(()) => {
                    assert!(has_envelope, "a message without an envelope was accepted");
                    accepted += 1;
                }
                Err(status) => {
                    assert!(!status.message().is_empty(), "{status:?} has no message");
                    refused += 1;
                }
            }
        }
    }
    assert!(
        accepted > 0 && refused > 0,
        "{accepted} accepted, {refused} refused"
    );
    let after = nodes.log.state();
    assert_eq!(
        (after.epoch, after.holder, after.timeline),
        (before.epoch, before.holder, before.timeline)
    );
}
