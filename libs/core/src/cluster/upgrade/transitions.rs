//! Applies the commands of a major upgrade to the replicated state: its start, an operator's requests, and the changes
//! of its phase.
//!
//! The *executor*, a task of the primary's agent, does the work and reports each new phase. The phase determines
//! whether this cluster or the new one accepts clients. `level` is the protocol version that all agents support.

use super::{
    UPGRADE_LEVEL, Upgrade, UpgradeCommand, UpgradePhase, UpgradeRequest, no_upgrade_error, wrong_phase_error,
};
use crate::cluster::outcome::{Outcome, conflict};
use crate::cluster::{
    Applied, ClientAdmission, ClusterState, EventKind, ProcedureKind, RECORD_LEVEL, Rejected,
    UPGRADE_OPTIONS_LEVEL,
};
use crate::ids::{Epoch, RequestId};
use crate::time::WallTime;
use std::collections::{BTreeMap, BTreeSet};

/// The maximum length of a stored message, in characters.
const TEXT_MAX: usize = 2_000;

/// The feature level from which a rejected note records no event. Older agents do record it, and every node must reach
/// the same state.
const CHECKED_NOTE_LEVEL: u64 = 6;

impl ClusterState {
    /// Applies `command`, which was issued at time `at`. `request` is the ID of the client's request, if there is one.
    pub(in crate::cluster) fn change_upgrade(
        &mut self,
        request: Option<&RequestId>,
        command: &UpgradeCommand,
        at: WallTime,
    ) -> Outcome {
        if self.level < UPGRADE_LEVEL {
            return Err(conflict(
                "not-understood-by-all",
                "some agents do not support major upgrades; upgrade the agents listed by \"pgctl status\"",
            ));
        }
        match command {
            UpgradeCommand::Begin {
                to,
                bin_dir,
                port_offset,
                password,
                transfer,
                copies_files,
                options,
            } => {
                let id = self.check_upgrade_may_begin(request)?;
                self.record_event(at, EventKind::UpgradeStarted, format!("to PostgreSQL {to}"));
                self.upgrade = Some(Upgrade {
                    id,
                    to: *to,
                    bin_dir: bin_dir.clone(),
                    port_offset: *port_offset,
                    password: password.clone(),
                    transfer: *transfer,
                    copies_files: *copies_files,
                    stopped_at: None,
                    cutover_at: None,
                    ended: BTreeSet::new(),
                    phase: UpgradePhase::Building,
                    since: at,
                    phase_since: at,
                    pending_request: None,
                    paused: false,
                    new_cluster_sequence: 0,
                    note: None,
                    pause_ms: None,
                    options: options.clone(),
                    accepted: BTreeSet::new(),
                    health: None,
                    forwards_ports: false,
                    updates: 0,
                    differing_rows: BTreeMap::new(),
                });
                Ok(Applied::Done)
            }
            UpgradeCommand::Request { action } => self.request_upgrade_step(*action, at),
            UpgradeCommand::Update { id, update } => self.update_upgrade(id, update, at),
            UpgradeCommand::Stopped { id, released } => self.stopped_for_upgrade(id, released, at),
            UpgradeCommand::Ended { id, node } => self.record_new_agent_stopped(id, *node, at),
            UpgradeCommand::Reach {
                id,
                epoch,
                sequence,
                phase,
            } => {
                if *epoch != self.epoch || *sequence != self.clients.sequence {
                    return Err(conflict(
                        "upgrade-moved-on",
                        "the cluster state changed after this step started; the step will be reevaluated",
                    ));
                }
                self.advance_upgrade_phase(id, *phase, at)
            }
            UpgradeCommand::Note {
                id,
                text,
                request_dropped,
                pause_ms,
            } => {
                if self.level >= CHECKED_NOTE_LEVEL {
                    self.upgrade_mut(id)?;
                }
                if let Some(downtime_ms) = pause_ms {
                    self.record_downtime(*downtime_ms, text, at);
                }
                let drops_request = *request_dropped && !self.has_pending_abort();
                let upgrade = self.upgrade_mut(id)?;
                if drops_request {
                    upgrade.pending_request = None;
                }
                upgrade.pause_ms = pause_ms.or(upgrade.pause_ms);
                upgrade.note = (!text.is_empty()).then(|| text.chars().take(TEXT_MAX).collect());
                Ok(Applied::Done)
            }
            UpgradeCommand::CleanedUp { id, epoch } => self.remove_aborted_upgrade(id, *epoch, at),
        }
    }

    /// Checks that a new upgrade may begin, and returns its ID.
    fn check_upgrade_may_begin(&self, request: Option<&RequestId>) -> Result<RequestId, Rejected> {
        self.check_no_conflict(ProcedureKind::Upgrade)?;
        let Some(id) = request else {
            return Err(conflict("no-request", "an upgrade requires a request ID"));
        };
        if let Some(running) = &self.upgrade {
            let message = format!(
                "an upgrade to PostgreSQL {} is already in phase \"{}\"; see \"pgctl upgrade \
                 status\"",
                running.to,
                running.phase.name()
            );
            return Err(conflict("upgrade-under-way", message));
        }
        Ok(id.clone())
    }

    /// Records the write downtime of a cutover or rollback, with the executor's `note`.
    fn record_downtime(&mut self, downtime_ms: u64, note: &str, at: WallTime) {
        let mut text = format!("writes were unavailable for {downtime_ms} ms");
        if !note.is_empty() {
            text = format!("{text}; {note}");
        }
        self.record_event(at, EventKind::ClientsMoved, text);
    }

    fn remove_aborted_upgrade(&mut self, id: &RequestId, epoch: Epoch, at: WallTime) -> Outcome {
        let is_stale = epoch != self.epoch || self.upgrade_mut(id)?.phase != UpgradePhase::Aborting;
        if is_stale {
            return Err(no_upgrade_error());
        }
        self.upgrade = None;
        let text = "the upgrade was aborted and cleaned up".to_owned();
        self.record_event(at, EventKind::UpgradeAborted, text);
        Ok(Applied::Done)
    }

    pub(in crate::cluster) fn upgrade_mut(&mut self, id: &RequestId) -> Result<&mut Upgrade, Rejected> {
        self.upgrade
            .as_mut()
            .filter(|upgrade| upgrade.id == *id)
            .ok_or_else(no_upgrade_error)
    }

    /// Records an operator's request for the executor, if the current phase allows it.
    fn request_upgrade_step(&mut self, request: UpgradeRequest, at: WallTime) -> Outcome {
        use UpgradePhase::{Building, Copying, Following, Switched};
        let upgrade = self.upgrade.as_mut().ok_or_else(no_upgrade_error)?;
        if upgrade.transfer.is_some() {
            return self.request_in_place_upgrade_step(request, at);
        }
        let before_a_cutover = matches!(upgrade.phase, Building | Copying | Following);
        let (is_allowed, allowed_when) = match request {
            UpgradeRequest::Cutover => (
                upgrade.phase == Following,
                "while the new cluster replicates from this one",
            ),
            UpgradeRequest::Rollback => (upgrade.phase == Switched, "after a cutover"),
            UpgradeRequest::Finish => (upgrade.phase == Switched, "after a cutover"),
            UpgradeRequest::Abort | UpgradeRequest::Pause | UpgradeRequest::Resume => {
                (before_a_cutover, "before a cutover, or after a rollback")
            }
        };
        if !is_allowed {
            return Err(wrong_phase_error(allowed_when, upgrade.phase));
        }
        match request {
            UpgradeRequest::Pause => upgrade.paused = true,
            UpgradeRequest::Resume => upgrade.paused = false,
            // A cutover, rollback, abort or finish is left for the executor, and ends any pause.
            _ => {
                upgrade.paused = false;
                upgrade.pending_request = Some(request);
            }
        }
        upgrade.note = None;
        Ok(Applied::Done)
    }

    /// Returns whether an abort is pending that the result of an already running step must not clear. This is always
    /// false below `UPGRADE_OPTIONS_LEVEL`, because older agents do clear the abort, and every node must reach the same
    /// state.
    fn has_pending_abort(&self) -> bool {
        self.level >= UPGRADE_OPTIONS_LEVEL
            && self
                .upgrade
                .as_ref()
                .is_some_and(|it| it.pending_request == Some(UpgradeRequest::Abort))
    }

    fn advance_upgrade_phase(&mut self, id: &RequestId, phase: UpgradePhase, at: WallTime) -> Outcome {
        let upgrade = self.upgrade_mut(id)?;
        if !upgrade.may_enter(phase) {
            let message = format!(
                "the upgrade cannot enter phase \"{}\" from phase \"{}\"",
                phase.name(),
                upgrade.phase.name()
            );
            return Err(conflict("no-such-step", message));
        }
        upgrade.check_rows_allow(phase)?;
        self.enter_upgrade_phase(id, phase, at)
    }

    /// Enters `phase`. The caller must have checked that the transition is allowed.
    pub(in crate::cluster) fn enter_upgrade_phase(
        &mut self,
        id: &RequestId,
        phase: UpgradePhase,
        at: WallTime,
    ) -> Outcome {
        let records_cutover = self.level >= RECORD_LEVEL;
        let current_refusal = self.clients.refused.clone();
        let keeps_abort = self.has_pending_abort();
        let upgrade = self.upgrade_mut(id)?;
        let previous_phase = upgrade.phase;
        upgrade.set_phase(phase, at);
        if records_cutover && phase == UpgradePhase::Switched && previous_phase != UpgradePhase::RollingBack {
            upgrade.cutover_at = Some(at);
        }
        // A cutover or rollback keeps its request pending while it runs, and measures a new downtime. Any other phase
        // clears the pending request, except for an abort that is still to be executed.
        match phase {
            UpgradePhase::CuttingOver | UpgradePhase::RollingBack => upgrade.pause_ms = None,
            UpgradePhase::Copying | UpgradePhase::Following if keeps_abort => {}
            _ => upgrade.pending_request = None,
        }
        // Keep the message of a reverted step, because it gives the reason.
        if !is_reverted_step(previous_phase, phase) {
            upgrade.note = None;
        }
        let to = upgrade.to;
        let why = upgrade
            .note
            .as_ref()
            .map_or_else(String::new, |why| format!(": {why}"));
        let refused = upgrade.old_cluster_refusal(current_refusal);
        if phase == UpgradePhase::Aborting {
            // Nodes remove the files of the upgrades in this list.
            self.aborted_upgrades.push(id.clone());
        }
        // Increment the sequence number with every phase, even if admission is unchanged, so that a delayed command of
        // an earlier attempt cannot complete a later one.
        let sequence = self.clients.sequence + 1;
        self.set_clients(ClientAdmission { sequence, refused }, at);
        self.record_event(
            at,
            EventKind::UpgradePhaseEntered,
            format!("to PostgreSQL {to}: {}{why}", phase.name()),
        );
        Ok(Applied::Done)
    }
}

impl Upgrade {
    /// Sets the phase. If that changes whether the new cluster accepts clients, the decision gets a new number.
    fn set_phase(&mut self, phase: UpgradePhase, at: WallTime) {
        let new_cluster_was_serving = self.new_cluster_admission().refused.is_none();
        self.phase = phase;
        let new_cluster_serves = self.new_cluster_admission().refused.is_none();
        if new_cluster_was_serving != new_cluster_serves {
            self.new_cluster_sequence += 1;
            // The recorded health described replication in the other direction.
            self.health = None;
        }
        self.phase_since = at;
        if phase == UpgradePhase::Stopping {
            self.stopped_at = Some(at);
        }
    }

    /// Returns the message with which the old cluster rejects clients in this phase, or `None` if it accepts them. The
    /// phases that are not listed keep the `current` decision.
    fn old_cluster_refusal(&self, current: Option<String>) -> Option<String> {
        let to = self.to;
        let is_in_place = self.transfer.is_some();
        match self.phase {
            UpgradePhase::CuttingOver => {
                Some(format!("cutover to the PostgreSQL {to} cluster is in progress"))
            }
            UpgradePhase::Switched => Some(format!("this cluster was replaced by a PostgreSQL {to} cluster")),
            UpgradePhase::Following => None,
            UpgradePhase::Aborting if is_in_place => None,
            _ => current,
        }
    }
}

/// Returns whether this change of phase reverts a cutover, a rollback or a conversion.
fn is_reverted_step(from: UpgradePhase, to: UpgradePhase) -> bool {
    use UpgradePhase::{Building, Converting, CuttingOver, Following, RollingBack, Stopping, Switched};
    matches!(
        (from, to),
        (CuttingOver, Following) | (RollingBack, Switched) | (Stopping | Converting, Building)
    )
}
