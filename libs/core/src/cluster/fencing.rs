//! Fences in the replicated state: manual fences of nodes, and proofs that a lease holder's machine was powered off
//! (STONITH).
//!
//! To *fence* a server is to prevent it from acknowledging writes. The *lease holder* is the one node that may be
//! primary in an *epoch*, a numbered period. A node has *pledged* once it has durably committed never to support an
//! earlier epoch again.

use super::outcome::{Outcome, conflict};
use super::{Applied, ClusterState, EventKind, Release};
use crate::ids::{Epoch, NodeId};
use crate::time::WallTime;
use crate::view::FenceReceipt;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Whether the other nodes power off the machine of a lease holder whose lease has expired.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StonithMode {
    /// Never. The lease alone prevents split brain.
    #[default]
    None,
    /// Power-off is attempted concurrently with the failover, which does not wait for it.
    BestEffort,
    /// No other node is granted an epoch until the lease holder's machine is proven to be off, or its agent confirms
    /// that the server has stopped.
    Required,
}

impl StonithMode {
    /// Every mode, weakest first.
    pub const ALL: [StonithMode; 3] = [StonithMode::None, StonithMode::BestEffort, StonithMode::Required];

    /// Returns the mode's name in settings and on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            StonithMode::None => "none",
            StonithMode::BestEffort => "best_effort",
            StonithMode::Required => "required",
        }
    }
}

/// Proof that a node's machine was powered off after its lease expired.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StonithProof {
    /// The epoch whose lease holder was powered off.
    pub epoch: Epoch,
    /// The lease holder.
    pub node: NodeId,
    /// The name of the node that operated the device, or a note that an operator confirmed the power-off.
    pub by: String,
    /// The fence device's program or URL, with secrets redacted.
    pub device: String,
    /// The exit code of the last program run; `None` for an HTTP call or an operator's confirmation.
    pub exit_code: Option<i32>,
    /// The last 500 characters, at most, of the device's output, with secrets redacted.
    pub output: String,
    /// When the power-off was started.
    pub began: WallTime,
    /// When the device reported that the machine is off.
    pub at: WallTime,
}

/// A fence set by an operator. The node can neither hold the lease nor run its server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManualFence {
    /// The operator's reason.
    pub reason: String,
    pub since: WallTime,
}

/// Describes the lease holder's own proof that its server can no longer write, if there is one. The proof is either a
/// fence receipt, which confirms that the server has stopped, or a WAL position in `released`, which a node reports
/// only for a server that is in recovery or shut down.
pub fn self_fencing_proof(
    state: &ClusterState,
    receipt: Option<&FenceReceipt>,
    released: &BTreeMap<NodeId, Release>,
) -> Option<String> {
    let holder = state.holder?;
    let name = state.name_of(holder);
    let receipt = receipt.filter(|receipt| receipt.epoch == state.epoch && receipt.node == holder);
    if let Some(receipt) = receipt {
        return Some(match receipt.clean_end {
            Some(_) => format!("node \"{name}\" shut down PostgreSQL cleanly"),
            None => format!("node \"{name}\" confirmed that PostgreSQL has stopped"),
        });
    }
    let pledged = released
        .get(&holder)
        .is_some_and(|release| release.position.is_some());
    pledged.then(|| format!("node \"{name}\" has pledged and is running as a standby"))
}

impl ClusterState {
    /// Returns the proof that the current epoch's lease holder was powered off, if any.
    #[must_use]
    pub fn holder_power_off_proof(&self) -> Option<&StonithProof> {
        let record = self.history.back().filter(|record| record.epoch == self.epoch)?;
        record
            .stonith
            .iter()
            .rev()
            .find(|proof| Some(proof.node) == self.holder)
    }

    pub(super) fn fence_node(&mut self, node: NodeId, reason: &str, at: WallTime) -> Outcome {
        if !self.members.contains_key(&node) {
            return Err(conflict("not-a-member", format!("node {node} is not a member")));
        }
        if self.fenced.contains_key(&node) {
            return Ok(Applied::Unchanged);
        }
        let fence = ManualFence {
            reason: reason.to_owned(),
            since: at,
        };
        self.fenced.insert(node, fence);
        self.record_event(
            at,
            EventKind::FencedManually,
            format!("{}: {reason}", self.name_of(node)),
        );
        Ok(Applied::Done)
    }

    pub(super) fn unfence_node(&mut self, node: NodeId, at: WallTime) -> Outcome {
        if self.fenced.remove(&node).is_none() {
            return Ok(Applied::Unchanged);
        }
        self.record_event(
            at,
            EventKind::Unfenced,
            format!(
                "node \"{}\" can run PostgreSQL and hold the lease again",
                self.name_of(node)
            ),
        );
        Ok(Applied::Done)
    }

    pub(super) fn record_stonith(&mut self, proof: &StonithProof) -> Outcome {
        let name = self.name_of(proof.node);
        let Some(record) = self
            .history
            .iter_mut()
            .rev()
            .find(|record| record.epoch == proof.epoch && record.holder == proof.node)
        else {
            return Err(conflict(
                "not-that-holder",
                format!(
                    "node \"{name}\" was not the lease holder of epoch {}; check \"pgctl history\"",
                    proof.epoch
                ),
            ));
        };
        if record.stonith.contains(proof) {
            return Ok(Applied::Unchanged);
        }
        record.stonith.push(proof.clone());
        if record.stonith.len() > MAX_PROOFS_PER_EPOCH {
            record.stonith.remove(0);
        }
        self.record_event(
            proof.at,
            EventKind::PoweredOff,
            format!(
                "node \"{name}\", lease holder of epoch {}, was powered off by {} with {}",
                proof.epoch, proof.by, proof.device
            ),
        );
        Ok(Applied::Done)
    }
}

const MAX_PROOFS_PER_EPOCH: usize = 4;
