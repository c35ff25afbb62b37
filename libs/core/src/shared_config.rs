//! The keys of `node.toml` that must be equal on several nodes: their transferable form, and their comparison.
//!
//! These keys name programs that the agent runs as root, so they are not in the replicated state, which API callers can
//! change. Each node keeps its own copy, and reports digests of it.

use crate::cluster::{ClusterState, MemberKind};
use crate::ids::NodeId;
use redact::Secret;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The nodes that must agree on a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SharedBy {
    /// Every node, including witnesses.
    AllNodes,
    DataNodes,
    /// The primary, and the nodes that can be promoted automatically.
    Candidates,
    /// The candidates that have the same `site` tag.
    SiteCandidates,
}

/// The shared keys that a node has set, by their dotted names.
pub type SharedConfig = BTreeMap<String, SharedValue>;

/// The value of one shared key. It can contain passwords.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedValue {
    pub shared_by: SharedBy,
    pub value: serde_json::Value,
    /// The files that the value names, by absolute path. `None` if the operator must install the file, because it is a
    /// binary, belongs to a package or to one host, or could not be read.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub files: BTreeMap<String, Option<SharedFile>>,
}

impl std::fmt::Debug for SharedValue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SharedValue(..)")
    }
}

/// A text file, such as a script or a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedFile {
    pub content: Secret,
    pub mode: u32,
    pub user: String,
    pub group: String,
}

/// What a node reports about its shared keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConfigDigests {
    /// A digest of each key that is not empty. Parameters and repositories have one each, such as
    /// `postgres.parameters.work_mem`.
    pub digests: BTreeMap<String, (SharedBy, u32)>,
    /// The value of `node.overrides`: the keys in which this node differs on purpose.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub overrides: Vec<String>,
}

/// Returns whether `key` is known to affect nothing outside the node's own server, and to name no program or file that
/// root would use.
#[must_use]
pub fn is_server_key(key: &str) -> bool {
    matches!(
        key,
        "archive.omit_secrets"
            | "cluster.name"
            | "fencing.suspend_s"
            | "http.patroni_compatible"
            | "postgres.hba"
            | "postgres.names"
            | "postgres.parameters"
            | "postgres.superuser"
            | "rollout.role"
    )
}

/// Returns whether the dotted `key` is `parent`, or is nested in it.
#[must_use]
pub fn is_within(key: &str, parent: &str) -> bool {
    key.strip_prefix(parent)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// Returns the differing keys for each pair of a node and the node that it was compared with.
///
/// For each key, a node is compared with the first node that shares it: the primary, or else the oldest member.
#[must_use]
pub fn differences<'a>(
    state: &ClusterState,
    reported: &BTreeMap<NodeId, &'a ConfigDigests>,
) -> BTreeMap<(NodeId, NodeId), BTreeSet<&'a str>> {
    let mut nodes: Vec<(NodeId, &ConfigDigests)> = reported.iter().map(|(id, it)| (*id, *it)).collect();
    // The primary (`holder`) comes first. The sort is stable, so the others stay in the order of their IDs.
    nodes.sort_by_key(|(node, _)| state.holder != Some(*node));
    let all_digests = reported.values().flat_map(|config| &config.digests);
    let keys: BTreeMap<&str, SharedBy> = all_digests.map(|(key, (by, _))| (key.as_str(), *by)).collect();

    let mut found: BTreeMap<_, BTreeSet<&str>> = BTreeMap::new();
    for (key, shared_by) in keys {
        let mut sharing = nodes.clone();
        sharing.retain(|(node, config)| shared_by.includes(state, *node) && !config.is_overridden(key));
        for (node, config) in &sharing {
            let reference = sharing
                .iter()
                .find(|(other, _)| shared_by.compares(state, *node, *other));
            if let Some((other, expected)) = reference
                && expected.digests.get(key) != config.digests.get(key)
            {
                found.entry((*node, *other)).or_default().insert(key);
            }
        }
    }
    found
}

impl ConfigDigests {
    /// Returns whether the node differs in `key` on purpose.
    fn is_overridden(&self, key: &str) -> bool {
        self.overrides.iter().any(|parent| is_within(key, parent))
    }
}

impl SharedBy {
    /// Returns whether two nodes that share a key must agree with each other.
    fn compares(self, state: &ClusterState, one: NodeId, other: NodeId) -> bool {
        self != SharedBy::SiteCandidates || !state.in_different_sites(one, other)
    }

    fn includes(self, state: &ClusterState, node: NodeId) -> bool {
        let has_server = state.members.get(&node).map(|member| member.kind) == Some(MemberKind::Data);
        match self {
            SharedBy::AllNodes => true,
            SharedBy::DataNodes => has_server,
            SharedBy::Candidates | SharedBy::SiteCandidates => {
                has_server && (state.holder == Some(node) || state.no_failover_reason(node).is_none())
            }
        }
    }
}
