//! Replicates the cluster state among the agents with Raft.
//!
//! This crate owns this node's vote, log and snapshot on disk, its messages to the other agents, its membership in the
//! Raft group, and the state that results from applying the log. The notions *Raft leader* and *term* stay within this
//! crate. It is independent of PostgreSQL and of leases: being the Raft leader gives no right to accept writes.
//!
//! Invariants:
//!
//! * **C-1** Nothing is acknowledged to a peer that a crash of this node could undo ([`store`]).
//! * **C-2** A node ID is assigned to one agent, once. An agent that has lost its state gets a new one (`admission.rs`,
//!   `identity.rs`).
//! * **C-3** A cluster is bootstrapped once, by the first node of a member list that all its members share
//!   (`bootstrap.rs`).
//! * **C-4** A message for another cluster or another node ID changes nothing (`rpc.rs`).
//! * **C-5** Applying an entry depends only on the entry and the state (`state_machine.rs`).
//! * **C-6** A stopped or unresponsive Raft core is reported, and never mistaken for an idle one (`supervisor.rs`).
//! * **C-7** An agent that receives or loads data that only newer versions understand reports that and exits
//!   (`version_check.rs`).
//! * **C-8** A copy of a state directory cannot join the cluster alongside its original (`clone_check`).
//!
//! Start reading at [`ConsensusStartup`] (`startup.rs`), then [`ConsensusHandle`] (`handle.rs`).

mod admission;
mod bootstrap;
mod change;
mod channels;
mod clone_check;
mod config;
mod context;
mod handle;
mod identity;
mod join;
mod membership;
mod messages;
mod network;
mod node;
mod own_membership;
mod raft_timing;
mod recovery;
mod removal;
mod rpc;
mod server;
mod start_error;
mod startup;
mod state_machine;
pub mod store;
mod submit;
mod supervisor;
pub mod types;
mod version_check;
mod wire;

pub use bootstrap::new_cluster_id;
pub use channels::{CallError, MAX_MESSAGE_BYTES, PeerChannels};
pub use clone_check::CloneError;
pub use config::{InitialMember, RaftTiming, StartConfig};
pub use handle::ConsensusHandle;
pub use identity::{IDENTITY_FILE, Identity, IdentityError, check_node_name};
pub use node::SightingSource;
pub use raft_timing::campaign_after_start;
pub use recovery::Recovered;
pub use rpc::RaftRpc;
pub use server::peer_server;
pub use start_error::StartError;
pub use startup::ConsensusStartup;
pub use state_machine::{SnapshotBuilder, StateMachine, StateView};
pub use supervisor::RaftHealth;
pub use version_check::TooOld;
pub use wire::WireError;
