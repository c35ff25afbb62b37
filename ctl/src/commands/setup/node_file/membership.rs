//! Checks that a node's `node.toml` and state directory fit the cluster that `pgctl join` is to add it to.

use super::{NodeFile, UNDO_HINT};
use crate::commands::setup::setup_error;
use crate::failure::Failure;
use crate::local_node::is_listening;
use proto::control::Cluster;
use std::path::Path;
use toml::Value;

impl NodeFile {
    /// Fails if the node is set up for another cluster, has the state of a former member, or conflicts with a member.
    pub(in crate::commands::setup) fn check_belongs_to(&self, cluster: &Cluster) -> Result<(), Failure> {
        let (name, peer, configured_cluster) =
            (self.name()?, self.peer()?, self.required("cluster", "name")?);
        let is_listed = cluster.members.iter().any(|member| member.name == name);
        let state_dir = Path::new(self.required("node", "state_dir")?);
        // A node that has started as a first node but is not a member has its own cluster, even if the name is the
        // same.
        let has_own_cluster = self.has_started_as_first_node(state_dir) && !is_listed;
        if configured_cluster != cluster.name || has_own_cluster {
            let message =
                format!("this node is already set up for another cluster, named \"{configured_cluster}\"");
            return Err(setup_error(message, UNDO_HINT));
        }
        // The agent would keep its old identity, which the cluster never accepts again.
        if is_of_former_member(state_dir, is_listed) {
            return Err(setup_error(
                format!(
                    "state directory \"{}\" belongs to a node that is no longer a member",
                    state_dir.display()
                ),
                UNDO_HINT,
            ));
        }
        // Every agent creates its lock before it listens.
        if !is_listed && !state_dir.join("agent.lock").exists() && is_listening(peer) {
            return Err(setup_error(
                format!("an agent whose state directory is gone, or another program, listens on {peer}"),
                "Run \"sudo systemctl stop pgctl-agent\", and repeat the command.",
            ));
        }
        check_no_conflicting_member(cluster, name, peer)
    }

    /// Returns whether the node was set up as a cluster's only member, and its agent has stored state since.
    fn has_started_as_first_node(&self, state_dir: &Path) -> bool {
        let members = self.get("cluster.members").and_then(Value::as_array);
        let is_first_node = members.is_some_and(|it| it.len() == 1);
        let has_state = std::fs::read_dir(state_dir).is_ok_and(|mut it| it.next().is_some());
        is_first_node && has_state
    }
}

/// The agent writes `identity.json` when it becomes a member, and `removed` when it learns of its removal. `is_listed`
/// tells whether the cluster has a member of this node's name.
fn is_of_former_member(state_dir: &Path, is_listed: bool) -> bool {
    state_dir.join("removed").exists() || (!is_listed && state_dir.join("identity.json").exists())
}

/// Fails if a member has the same name at another peer address, or another name at the same address.
fn check_no_conflicting_member(cluster: &Cluster, name: &str, peer: &str) -> Result<(), Failure> {
    let conflicting = cluster.members.iter().find(|member| {
        if member.name == name {
            member.peer != peer
        } else {
            member.peer == peer
        }
    });
    match conflicting {
        None => Ok(()),
        Some(other) => Err(setup_error(
            format!(
                "the cluster already has node \"{}\" at {}",
                other.name, other.peer
            ),
            "Choose another --name, or first remove that node with \"pgctl member remove\".",
        )),
    }
}
