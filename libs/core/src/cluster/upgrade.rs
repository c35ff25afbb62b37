//! The replicated state of a major upgrade of PostgreSQL, and the commands that change it.
//!
//! A new cluster runs next to this one and follows it by logical replication until the *cutover*, which switches the
//! clients. Replication is then reversed, so that a rollback is possible. If `pg_upgrade` converts this cluster's files
//! instead, this cluster is stopped: see [`super::upgrade_in_place`].
//!
//! An operator starts the upgrade and requests actions such as the cutover. The *executor*, a task of the primary's
//! agent, does the work and reports each new phase. Its commands carry the *epoch*, the numbered term of its primary,
//! so that those of a former primary are rejected.
//!
//! Only this cluster's state decides which of the two accepts clients ([`Upgrade::new_cluster_admission`]). Each change
//! of that decision has a sequence number, so that the new cluster rejects delayed messages.
//!
//! The cluster's *feature level* is a protocol version that all of its agents support.

mod transitions;

use super::outcome::conflict;
use super::{ClientAdmission, DifferingTables, TransferMode, UpgradeHealth, UpgradeOptions, UpgradeUpdate};
use crate::ids::{Epoch, NodeId, RequestId};
use crate::time::WallTime;
use crate::wire_names::wire_names;
use redact::Secret;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The feature level from which every agent supports upgrades and client admission.
pub const UPGRADE_LEVEL: u64 = 2;

/// The phase of a major upgrade.
///
/// With logical replication, the usual order is `Building`, `Copying`, `Following`, `CuttingOver`, `Switched`,
/// `Finishing` and `Finished`. `Ready`, `Stopping` and `Converting` occur only when `pg_upgrade` converts this
/// cluster's files, which is called an in-place upgrade.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UpgradePhase {
    /// The new cluster is being created.
    Building,
    /// The schema is being created in the new cluster, and the tables copied.
    Copying,
    /// The new cluster replicates from this one, which serves the clients.
    Following,
    /// The checks of `pg_upgrade` have passed.
    Ready,
    /// This cluster's primary shuts down, so that `pg_upgrade` can begin.
    Stopping,
    /// `pg_upgrade` is converting this cluster's data directory.
    Converting,
    /// This cluster rejects clients while the new one catches up.
    CuttingOver,
    /// The new cluster serves the clients, and this one replicates from it.
    Switched,
    /// The new cluster rejects clients while this one catches up.
    RollingBack,
    /// The new cluster is being removed.
    Aborting,
    /// Reverse replication is being removed.
    Finishing,
    /// Only the new cluster remains.
    Finished,
}

wire_names!(UpgradePhase {
    Building => "building",
    Copying => "copying",
    Following => "following",
    Ready => "ready",
    Stopping => "stopping",
    Converting => "converting",
    CuttingOver => "cutting-over",
    Switched => "switched",
    RollingBack => "rolling-back",
    Aborting => "aborting",
    Finishing => "finishing",
    Finished => "finished",
});

/// An action that an operator requests for an upgrade.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UpgradeRequest {
    Cutover,
    Rollback,
    Abort,
    Finish,
    /// Pauses copying and replication. Like `Resume`, it takes effect immediately, without waiting for the executor.
    Pause,
    Resume,
}

wire_names!(UpgradeRequest {
    Cutover => "cutover",
    Rollback => "rollback",
    Abort => "abort",
    Finish => "finish",
    Pause => "pause",
    Resume => "resume",
});

/// A major upgrade that is in progress or has finished.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upgrade {
    /// The ID of the request that started the upgrade.
    pub id: RequestId,
    /// The new major version.
    pub to: u32,
    /// The directory of the new binaries, the same on every node; `None` to detect it.
    pub bin_dir: Option<String>,
    /// The offset of the new cluster's ports from this cluster's.
    pub port_offset: u16,
    /// The password of the role with which the two clusters connect to each other.
    pub password: Secret,
    /// Set for an in-place upgrade, in which `pg_upgrade` converts the data while clients wait; `None` for logical
    /// replication.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transfer: Option<TransferMode>,
    /// Whether the initial copy is a file copy that `pg_upgrade` converts, instead of a row copy.
    #[serde(default, skip_serializing_if = "super::state::is_false")]
    pub copies_files: bool,
    /// When the downtime for `pg_upgrade` started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stopped_at: Option<WallTime>,
    /// When the last cutover was committed. It is set from feature level 4 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cutover_at: Option<WallTime>,
    /// During a rollback after `pg_upgrade`, the nodes that have stopped their part of the new cluster.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub ended: BTreeSet<NodeId>,
    pub phase: UpgradePhase,
    /// When the upgrade started.
    pub since: WallTime,
    pub phase_since: WallTime,
    /// A request that has not been executed yet.
    #[serde(rename = "order")]
    pub pending_request: Option<UpgradeRequest>,
    /// Whether copying and replication are paused.
    pub paused: bool,
    /// The sequence number of the latest decision on whether the new cluster accepts clients.
    #[serde(rename = "new_turn")]
    pub new_cluster_sequence: u64,
    /// The current activity, the reason for a stall, or the reason why the last request failed.
    pub note: Option<String>,
    /// The write downtime of the last cutover or rollback. It is unrelated to `paused`.
    pub pause_ms: Option<u64>,
    /// The options given at the start. This field and the following ones are set from feature level 3 on.
    #[serde(default, skip_serializing_if = "UpgradeOptions::is_empty")]
    pub options: UpgradeOptions,
    /// The names of the differences between the two clusters that the operator accepts for the next cutover, rollback
    /// or finish. A trailing `*` matches any suffix.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub accepted: BTreeSet<String>,
    /// The lag and any error of the replication between the clusters, and whether a rollback is still possible.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<UpgradeHealth>,
    /// Whether the old cluster's ports are forwarded to the new cluster while that one accepts clients.
    #[serde(default, skip_serializing_if = "super::state::is_false")]
    pub forwards_ports: bool,
    /// The number of [`UpgradeUpdate`]s applied so far.
    #[serde(default, skip_serializing_if = "super::state::is_zero")]
    pub updates: u64,
    /// For each database, the tables in which a comparison has found differing rows. It is set from feature level 6 on.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub differing_rows: BTreeMap<String, DifferingTables>,
}

impl std::fmt::Debug for Upgrade {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Upgrade")
            .field("id", &self.id)
            .field("to", &self.to)
            .field("phase", &self.phase)
            .finish_non_exhaustive()
    }
}

/// A change to a major upgrade.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "act", rename_all = "kebab-case")]
pub enum UpgradeCommand {
    /// From an operator: starts an upgrade. The fields are those of `Upgrade`.
    Begin {
        to: u32,
        bin_dir: Option<String>,
        port_offset: u16,
        password: Secret,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        transfer: Option<TransferMode>,
        #[serde(default, skip_serializing_if = "super::state::is_false")]
        copies_files: bool,
        #[serde(default, skip_serializing_if = "UpgradeOptions::is_empty")]
        options: UpgradeOptions,
    },
    /// From an operator: requests an action.
    #[serde(rename = "order")]
    Request {
        #[serde(rename = "order")]
        action: UpgradeRequest,
    },
    /// From the executor: enters a phase. `sequence` is the value of `ClusterState::clients.sequence` at the start of
    /// the step. Every phase change increments that counter, so a delayed command of an earlier attempt is rejected.
    Reach {
        id: RequestId,
        epoch: Epoch,
        #[serde(rename = "turn")]
        sequence: u64,
        phase: UpgradePhase,
    },
    /// From the executor: sets the status message. `request_dropped` clears the pending request, so that it is not
    /// retried.
    Note {
        id: RequestId,
        text: String,
        #[serde(rename = "order_dropped")]
        request_dropped: bool,
        pause_ms: Option<u64>,
    },
    /// From the executor: the aborted upgrade has been cleaned up on this cluster's servers.
    #[serde(rename = "gone")]
    CleanedUp { id: RequestId, epoch: Epoch },
    /// From the coordinator on the Raft leader: the voters in `released` have durably withdrawn their support for the
    /// current primary, so no server can be writable.
    Stopped {
        id: RequestId,
        released: BTreeSet<NodeId>,
    },
    /// From a node, during a rollback: its agent and server of the new cluster have stopped, and its last vote for that
    /// cluster's lease has expired.
    Ended { id: RequestId, node: NodeId },
    /// Changes the upgrade without affecting its phase. Requires feature level 3.
    Update { id: RequestId, update: UpgradeUpdate },
}

impl std::fmt::Debug for UpgradeCommand {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            UpgradeCommand::Begin { to, .. } => write!(f, "Begin({to})"),
            UpgradeCommand::Request { action } => write!(f, "Request({action:?})"),
            UpgradeCommand::Reach { phase, .. } => write!(f, "Reach({phase:?})"),
            UpgradeCommand::Note { text, .. } => write!(f, "Note({text})"),
            UpgradeCommand::CleanedUp { .. } => f.write_str("CleanedUp"),
            UpgradeCommand::Stopped { .. } => f.write_str("Stopped"),
            UpgradeCommand::Ended { node, .. } => write!(f, "Ended({node})"),
            UpgradeCommand::Update { update, .. } => write!(f, "Update({update:?})"),
        }
    }
}

impl Upgrade {
    /// Returns whether the new cluster must accept or reject clients. In the result, `refused` is the reason for
    /// rejecting them, or `None` if they are accepted.
    #[must_use]
    pub fn new_cluster_admission(&self) -> ClientAdmission {
        let serves = matches!(
            self.phase,
            UpgradePhase::Switched | UpgradePhase::Finishing | UpgradePhase::Finished
        );
        let why = format!(
            "this PostgreSQL {} cluster does not accept clients until \"pgctl upgrade cutover\"",
            self.to
        );
        ClientAdmission {
            sequence: self.new_cluster_sequence,
            refused: (!serves).then_some(why),
        }
    }

    /// Returns whether the phase `to` may follow the current one.
    fn may_enter(&self, to: UpgradePhase) -> bool {
        use UpgradePhase::{
            Aborting, Building, Copying, CuttingOver, Finished, Finishing, Following, RollingBack, Switched,
        };
        if self.transfer.is_some() {
            return self.may_enter_in_place(to);
        }
        let requested = |request| self.pending_request == Some(request);
        match (self.phase, to) {
            (Building, Copying) | (Copying, Following) | (Following, Copying) => true,
            (Following, CuttingOver) => requested(UpgradeRequest::Cutover),
            // The cutover or rollback was completed or reverted.
            (CuttingOver, Switched | Following) | (RollingBack, Following | Switched) => true,
            (Switched, RollingBack) => requested(UpgradeRequest::Rollback),
            (Building | Copying | Following, Aborting) => requested(UpgradeRequest::Abort),
            (Switched, Finishing) => requested(UpgradeRequest::Finish),
            (Finishing, Finished) => true,
            _ => false,
        }
    }
}

/// `needed` completes the sentence "this command is allowed only ...".
pub(super) fn wrong_phase_error(needed: &str, phase: UpgradePhase) -> super::Rejected {
    let message = format!(
        "this command is allowed only {needed}; the upgrade is in phase \"{}\"",
        phase.name()
    );
    conflict("not-in-this-phase", message)
}

pub(super) fn no_upgrade_error() -> super::Rejected {
    conflict(
        "no-upgrade",
        "no upgrade is in progress; start one with \"pgctl upgrade start\"",
    )
}
