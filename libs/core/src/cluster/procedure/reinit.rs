//! Reinitialization of a standby (replacing its data directory with a new copy), as a request in the replicated state.
//!
//! The node commits `BeginReinit`, which names its data directory, before it touches that directory. So a canceled
//! request is never executed, and a crash neither loses the request nor replaces the new copy as well.
//!
//! An epoch is a numbered period with at most one primary, which is the `holder`. A `DataId` identifies one data
//! directory.

use super::{ProcedureKey, ProcedureKind};
use crate::cluster::outcome::{Outcome, conflict};
use crate::cluster::{Applied, ClusterState, EventKind, MemberKind, SitePhase};
use crate::ids::{DataId, Epoch, NodeId, RequestId};
use crate::time::WallTime;
use crate::view::PgObservation;
use serde::{Deserialize, Serialize};

pub const PRIMARY_CHANGED: &str = "the primary changed before the data directory was replaced";

/// A request to replace one node's data directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reinit {
    pub request: RequestId,
    /// Delete the old data directory instead of keeping it.
    pub delete_old_data: bool,
    /// The request is valid in this epoch only: the next primary may depend on the node's data.
    pub epoch: Epoch,
    pub phase: ReinitPhase,
}

/// The phase of a reinitialization.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReinitPhase {
    /// The node has not touched its data directory yet.
    Requested,
    /// The node replaces the data directory `old`, which is `None` if the directory has no ID.
    Replacing { old: Option<DataId> },
}

impl Reinit {
    #[must_use]
    pub fn key(&self) -> ProcedureKey {
        ProcedureKey::new(ProcedureKind::Reinit, &self.request)
    }
}

impl ClusterState {
    /// Returns the request for which `node` must set aside the data directory that `pg` describes, if any.
    #[must_use]
    pub fn reinit_due(&self, node: NodeId, pg: &PgObservation) -> Option<&Reinit> {
        self.procedures
            .reinits
            .get(&node)
            .filter(|reinit| reinit.epoch == self.epoch)
            .filter(|reinit| match reinit.phase {
                ReinitPhase::Requested => !self.procedures.is_paused(ProcedureKind::Reinit, &reinit.request),
                // The request is due only while the old directory is still in place. A new copy has no ID until its
                // server runs, so if the old directory had none either, `unrecovered` is what identifies the new copy.
                ReinitPhase::Replacing { old } => pg.data == old && (old.is_some() || !pg.unrecovered),
            })
    }

    /// Records a request to reinitialize `node`, which must be a standby.
    pub(super) fn request_reinit(&mut self, node: NodeId, reinit: Reinit, at: WallTime) -> Outcome {
        self.check_no_conflict(ProcedureKind::Reinit)?;
        let name = self.name_of(node);
        let is_data = self
            .members
            .get(&node)
            .is_some_and(|member| member.kind == MemberKind::Data);
        if !is_data || self.holder == Some(node) {
            return Err(conflict(
                "not-copied",
                format!("node \"{name}\" is not a standby"),
            ));
        }
        self.procedures.reinits.insert(node, reinit);
        self.record_event(
            at,
            EventKind::ReinitRequested,
            format!("node \"{name}\" will be reinitialized"),
        );
        Ok(Applied::Done)
    }

    /// Records that `node` is about to replace its data directory `old`. Repeating this changes nothing. Fails unless
    /// `request` is still pending in the current epoch and is not paused.
    pub(super) fn begin_reinit(&mut self, node: NodeId, request: &RequestId, old: Option<DataId>) -> Outcome {
        let paused = self.procedures.is_paused(ProcedureKind::Reinit, request);
        let replacing = ReinitPhase::Replacing { old };
        let epoch = self.epoch;
        match self
            .procedures
            .reinits
            .get_mut(&node)
            .filter(|reinit| reinit.epoch == epoch)
        {
            Some(reinit) if reinit.request == *request && reinit.phase == replacing => Ok(Applied::Unchanged),
            Some(reinit)
                if reinit.request == *request && reinit.phase == ReinitPhase::Requested && !paused =>
            {
                reinit.phase = replacing;
                Ok(Applied::Done)
            }
            _ => Err(conflict(
                "reinit-not-due",
                "the reinitialization was paused, canceled or completed",
            )),
        }
    }

    /// Ends the reinitialization of `node`, with a reason unless it has succeeded.
    pub(super) fn end_reinit(&mut self, node: NodeId, failure: Option<&str>, at: WallTime) {
        if self.procedures.reinits.remove(&node).is_none() {
            return;
        }
        let name = self.name_of(node);
        match failure {
            // Released versions of `pgctl reinit` wait for this event and prefix.
            Some(why) => self.record_event(at, EventKind::ReinitFailed, format!("{name}: {why}")),
            None => self.record_event(
                at,
                EventKind::ReinitCompleted,
                format!("node \"{name}\" was reinitialized and is streaming"),
            ),
        }
    }

    /// Cancels the reinitializations that a change in the cluster has overtaken, so that they cannot take effect
    /// unexpectedly later.
    pub(super) fn end_obsolete_reinits(&mut self, at: WallTime) {
        // `following` is set in a standby cluster, which replicates from another site.
        let cluster_is_being_promoted = self
            .following
            .as_ref()
            .is_some_and(|site| site.phase == SitePhase::TakingOver);
        for (node, reinit) in self.procedures.reinits.clone() {
            let why = if self.holder == Some(node) {
                "the node became the primary"
            } else if !self.members.contains_key(&node) {
                "the node is no longer a member"
            } else if self.fenced.contains_key(&node) {
                "the node is fenced"
            } else if self.restores.running.is_some() {
                "an in-place restore was started"
            } else if cluster_is_being_promoted {
                "the standby cluster is being promoted"
            } else if reinit.phase == ReinitPhase::Requested && reinit.epoch != self.epoch {
                PRIMARY_CHANGED
            } else {
                continue;
            };
            self.end_reinit(node, Some(why), at);
        }
    }
}
