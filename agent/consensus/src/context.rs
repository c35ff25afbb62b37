//! The state that startup and the handlers of peer requests share. It exists before this node belongs to a cluster.

use super::channels::PeerChannels;
use super::config::{InitialMember, StartConfig};
use super::identity::IdentityStore;
use super::node::Node;
use super::wire;
use sha2::{Digest, Sha256};
use std::sync::{Arc, OnceLock};
use tokio::sync::watch;

/// The state that the handlers of peer requests share.
pub(super) struct RpcContext {
    pub config: StartConfig,
    /// The configured members, sorted by name.
    pub members: Vec<InitialMember>,
    pub members_hash: String,
    pub identity_store: IdentityStore,
    pub channels: PeerChannels,
    /// Whether this node has committed to a recovery, and must restart.
    pub recovered: watch::Sender<bool>,
    /// Held while it commits.
    pub recovery_lock: tokio::sync::Mutex<()>,
    node: OnceLock<Arc<Node>>,
    /// The reasons why startup is waiting, as messages for the operator.
    waiting_for: watch::Sender<Vec<String>>,
}

impl RpcContext {
    pub fn new(config: StartConfig, identity_store: IdentityStore) -> RpcContext {
        let mut members = config.members.clone();
        members.sort();
        RpcContext {
            members_hash: members_hash(&members),
            members,
            identity_store,
            channels: PeerChannels::new(config.connector.clone()),
            recovered: watch::Sender::new(false),
            recovery_lock: tokio::sync::Mutex::default(),
            node: OnceLock::new(),
            waiting_for: watch::channel(Vec::new()).0,
            config,
        }
    }

    /// Publishes the running Raft node to the request handlers, and returns it.
    pub fn set_node(&self, node: Arc<Node>) -> Arc<Node> {
        Arc::clone(self.node.get_or_init(|| node))
    }

    /// Returns a channel with the reasons why this node is waiting.
    pub fn watch_wait_reasons(&self) -> watch::Receiver<Vec<String>> {
        self.waiting_for.subscribe()
    }

    /// Returns the Raft node, once it is running.
    pub fn node(&self) -> Option<Arc<Node>> {
        self.node.get().cloned()
    }

    /// Publishes the reasons why this node is waiting.
    pub fn set_wait_reasons(&self, waiting_for: Vec<String>) {
        self.waiting_for.send_if_modified(|current| {
            let changed = *current != waiting_for;
            *current = waiting_for;
            changed
        });
    }
}

/// Returns the hexadecimal SHA-256 of a member list sorted by name. Nodes bootstrap a cluster together only if their
/// hashes match.
fn members_hash(sorted: &[InitialMember]) -> String {
    hex::encode(Sha256::digest(wire::to_json(&sorted)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, peer: &str) -> InitialMember {
        InitialMember {
            name: name.into(),
            peer: peer.into(),
            witness: false,
        }
    }

    #[test]
    fn hash_distinguishes_different_member_lists() {
        let list = [member("n1", "a:1"), member("n2", "b:1")];
        let mut witness = list.clone();
        witness[1].witness = true;
        let others = [
            vec![member("n1", "a:1")],
            vec![member("n1", "a:1"), member("n2", "b:2")],
            vec![member("n1", "a:1n2"), member("", "b:1")],
            witness.to_vec(),
        ];
        for other in others {
            assert_ne!(members_hash(&list), members_hash(&other), "{other:?}");
        }
        assert_eq!(members_hash(&list), members_hash(&list.clone()));
    }
}
