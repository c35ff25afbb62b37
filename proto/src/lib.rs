//! The gRPC protocols between agents, and between `pgctl` and an agent.

mod codec;
mod enums;
pub mod reachability;
pub mod version;

pub use enums::{FillEnums, Named};

/// The encoded `FileDescriptorSet` of the services that users call.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// The systemd status text of an agent that has not joined a cluster yet. `pgctl init` and `pgctl join` read it, also
/// from agents of earlier releases, so it must not change.
pub const STATUS_WAITING_FOR_CLUSTER: &str = "waiting for the cluster";

/// Between agents: Raft, handover of the lease (the permission to be primary), status reports and joining.
pub mod peer {
    tonic::include_proto!("pgctl.peer.v1");
}

/// Requests from `pgctl` to an agent.
pub mod control {
    tonic::include_proto!("pgctl.control.v1");
}

/// Between agents: supervision of servers and leases.
pub mod supervision {
    tonic::include_proto!("pgctl.supervision.v1");
}

/// Backups and the WAL archive.
pub mod archive {
    tonic::include_proto!("pgctl.archive.v1");
}

/// Schema change rollouts.
pub mod rollout {
    tonic::include_proto!("pgctl.rollout.v1");
}

/// Procedures: long-running operations that the agents execute.
pub mod procedure {
    tonic::include_proto!("pgctl.procedure.v1");
}

/// Major upgrades.
pub mod upgrade {
    tonic::include_proto!("pgctl.upgrade.v1");
}

/// The request of any RPC that users call.
pub struct DecodedRequest {
    /// The request message as JSON.
    pub fields: serde_json::Value,
    /// Whether the response is a stream.
    pub streams: bool,
}

/// Decodes a request of type `M`. The generated `decode_request`, which is included below, calls this for each RPC.
fn decode<M: prost::Message + FillEnums + Default + serde::Serialize>(
    message: &[u8],
    streams: bool,
) -> Option<DecodedRequest> {
    let mut message = M::decode(message).ok()?;
    message.fill_enums();
    let fields = serde_json::to_value(message).ok()?;
    Some(DecodedRequest { fields, streams })
}

include!(concat!(env!("OUT_DIR"), "/requests.rs"));

/// The response metadata that an agent sets if its copy of the cluster state may be outdated.
pub const STALE_METADATA: &str = "pgctl-stale";
