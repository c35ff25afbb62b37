//! Keeps the records of procedures (long operations, such as a switchover or backup) in step with the replicated state,
//! after every command.
//!
//! A procedure that has become active gets a record, and the record of one that is no longer active gets an outcome.
//!
//! A procedure that changes the primary has one more stage. It ends its own steps by starting a new epoch, a numbered
//! period in which only the chosen node (`holder`) may be primary. Its record then stores that epoch in
//! `awaited_epoch`, and gets an outcome only when that server has been promoted or another node has been chosen.

use super::{
    PROCEDURE_LEVEL, ProcedureCommand, ProcedureKind, ProcedureOutcome, ProcedureRecord, ProcedureState,
    ProcedureStatus,
};
use crate::cluster::{Cause, ClusterState, Command, JobOutcome, RolloutPhase};
use crate::ids::{Epoch, NodeId};
use crate::time::WallTime;
use std::borrow::Cow;

/// How many ended procedures are kept. Scheduled jobs are counted separately, so that their records do not displace the
/// others.
const MAX_ENDED_RECORDS: usize = 30;
/// The longest text in a record, in characters.
const TEXT_MAX: usize = 1_000;

pub(super) fn truncate_text(text: &str) -> String {
    text.chars().take(TEXT_MAX).collect()
}

/// The result of a procedure that has no step left.
enum Ending {
    /// The procedure has chosen the current epoch's primary, and completes when that server is promoted.
    Promotion,
    Outcome(ProcedureState, String),
}

/// Creates the record of a procedure that has become active at `at`.
fn new_record(id: u64, status: &ProcedureStatus, at: WallTime) -> ProcedureRecord {
    ProcedureRecord {
        id,
        key: status.key.clone(),
        subject: truncate_text(&status.subject),
        started: status.since.unwrap_or(at),
        step: status.step.clone(),
        step_since: at,
        paused: false,
        error: None,
        error_times: None,
        awaited_epoch: None,
        outcome: None,
    }
}

/// Returns whether `command` is the `End` without a failure through which a reinitialization or a password rotation
/// succeeds.
fn reports_success(command: &Command, record: &ProcedureRecord) -> bool {
    let Command::Procedure { action, .. } = command else {
        return false;
    };
    matches!(&**action, ProcedureCommand::End { key, failure: None } if *key == record.key)
}

impl ProcedureRecord {
    /// Moves the record to `step`, and clears the error of the previous step.
    fn enter_step(&mut self, step: &str, at: WallTime) {
        if self.step != step {
            step.clone_into(&mut self.step);
            self.step_since = at;
            self.error = None;
        }
    }

    /// Records that the procedure has no step left. `epoch` is the cluster's current one.
    fn conclude(&mut self, ending: Ending, epoch: Epoch, at: WallTime) {
        self.paused = false;
        match ending {
            Ending::Promotion => {
                self.awaited_epoch = Some(epoch);
                self.enter_step("promoting", at);
            }
            Ending::Outcome(state, message) => {
                self.error = None;
                self.outcome = Some(ProcedureOutcome {
                    state,
                    message: truncate_text(&message),
                    at,
                });
            }
        }
    }
}

impl ClusterState {
    /// Returns the records, oldest first. Records are stored only once all agents support them, which the feature level
    /// `PROCEDURE_LEVEL` signifies. Below it, this returns only the procedures in progress, with zero for IDs and
    /// unknown times.
    #[must_use]
    pub fn procedure_records(&self) -> Cow<'_, [ProcedureRecord]> {
        if self.level >= PROCEDURE_LEVEL {
            return Cow::Borrowed(&self.procedures.records);
        }
        let active = self.active_procedures();
        active
            .iter()
            .map(|status| new_record(0, status, WallTime(0)))
            .collect()
    }

    /// Updates the records. Call this after `command` has changed the state. `failover_target` is the target of the
    /// manual failover that was pending before the command.
    pub(in crate::cluster) fn track_procedures(
        &mut self,
        command: &Command,
        failover_target: Option<NodeId>,
    ) {
        let Some(at) = command.time().filter(|_| self.level >= PROCEDURE_LEVEL) else {
            return;
        };
        // New passwords start a password rotation, which is active as long as `rotation` is set.
        if let Command::ChangeSecrets { request, .. } = command {
            self.procedures.rotation = Some(request.clone());
        }
        // The command's own event explains most endings.
        let event = self
            .events
            .back()
            .map(|event| event.text.clone())
            .unwrap_or_default();
        self.end_obsolete_reinits(at);
        let active = self.active_procedures();
        // Conclude the records of the procedures that are no longer active.
        for index in 0..self.procedures.records.len() {
            let record = &self.procedures.records[index];
            if record.outcome.is_some() || active.iter().any(|status| status.key == record.key) {
                continue;
            }
            let Some(ending) = self.ending(record, command, failover_target, &event) else {
                continue;
            };
            let epoch = self.epoch;
            self.procedures.records[index].conclude(ending, epoch, at);
        }
        for status in &active {
            self.update_record(status, at);
        }
        self.discard_old_records();
    }

    /// Updates the record of an active procedure, or creates one.
    fn update_record(&mut self, status: &ProcedureStatus, at: WallTime) {
        let procedures = &mut self.procedures;
        // A completed rollout continues if a failover has lost some of its steps.
        let may_reopen_ended_record = status.key.kind == ProcedureKind::Rollout;
        let mut records = procedures.records.iter_mut();
        let matches_status = |record: &&mut ProcedureRecord| {
            record.key == status.key
                && (may_reopen_ended_record || (record.outcome.is_none() && record.awaited_epoch.is_none()))
        };
        if let Some(record) = records.rfind(matches_status) {
            record.outcome = None;
            record.subject = truncate_text(&status.subject);
            // A pause ends when the procedure reaches a step that cannot be paused.
            record.paused &= status.can_pause;
            record.enter_step(&status.step, at);
        } else {
            procedures.last_id = procedures.last_id.saturating_add(1);
            procedures
                .records
                .push(new_record(procedures.last_id, status, at));
        }
    }

    /// Keeps at most `MAX_ENDED_RECORDS` ended records of scheduled jobs, and as many of other procedures.
    fn discard_old_records(&mut self) {
        for is_job in [false, true] {
            let is_counted = |record: &ProcedureRecord| {
                record.outcome.is_some() && matches!(record.key.kind, ProcedureKind::Job(_)) == is_job
            };
            let records = &mut self.procedures.records;
            // Discard by end time, so that a long procedure is not discarded as soon as it ends.
            while records.iter().filter(|record| is_counted(record)).count() > MAX_ENDED_RECORDS {
                let ended = records
                    .iter()
                    .enumerate()
                    .filter(|(_, record)| is_counted(record));
                let oldest =
                    ended.min_by_key(|(_, record)| record.outcome.as_ref().map(|outcome| outcome.at));
                let Some((index, _)) = oldest else { break };
                records.remove(index);
            }
        }
    }

    /// Determines how a procedure that is no longer active ended. Returns `None` while it waits for its promotion.
    /// `event` is the text of the latest cluster event, which is the message unless the procedure has its own.
    fn ending(
        &self,
        record: &ProcedureRecord,
        command: &Command,
        failover_target: Option<NodeId>,
        event: &str,
    ) -> Option<Ending> {
        match record.awaited_epoch {
            Some(epoch) => {
                let state = self.promotion_result(epoch)?;
                Some(Ending::Outcome(state, event.to_owned()))
            }
            None => Some(self.ending_of_steps(record, command, failover_target, event)),
        }
    }

    /// Returns `Succeeded` once the node chosen for `epoch` is promoted, `Failed` if another node has become the
    /// primary, and `None` until then.
    fn promotion_result(&self, epoch: Epoch) -> Option<ProcedureState> {
        let grant = self.history.iter().rfind(|past| past.epoch == epoch);
        let is_still_chosen = grant.is_some_and(|grant| self.holder == Some(grant.holder));
        if !is_still_chosen {
            return Some(ProcedureState::Failed);
        }
        self.promotion.is_some().then_some(ProcedureState::Succeeded)
    }

    /// Determines the result of a procedure whose own steps `command` has ended.
    fn ending_of_steps(
        &self,
        record: &ProcedureRecord,
        command: &Command,
        failover_target: Option<NodeId>,
        event: &str,
    ) -> Ending {
        let epoch_change = match command {
            Command::ChangeEpoch(change) => Some(change),
            _ => None,
        };
        let ended = |state, message: &str| Ending::Outcome(state, message.to_owned());
        // Only an operator's command has a request ID. If such a command ends a procedure early, it has canceled or
        // replaced it. Any other early end is a failure.
        let canceled_or_failed = match command.request() {
            Some(_) => ProcedureState::Canceled,
            None => ProcedureState::Failed,
        };
        // Each kind of procedure leaves its result in another part of the state.
        let request = record.key.request.as_str();
        match record.key.kind {
            ProcedureKind::Switchover => match self
                .last_switchover
                .as_ref()
                .filter(|last| last.request.0 == request)
            {
                Some(last) if last.succeeded => Ending::Promotion,
                Some(last) => ended(canceled_or_failed, &last.message),
                None => ended(canceled_or_failed, event),
            },
            ProcedureKind::ManualFailover => match epoch_change {
                Some(change) if failover_target == Some(change.to) => Ending::Promotion,
                _ => ended(canceled_or_failed, event),
            },
            ProcedureKind::Restart => match self
                .last_restart
                .as_ref()
                .filter(|last| last.request.0 == request)
            {
                Some(last) if last.succeeded => ended(ProcedureState::Succeeded, &last.message),
                Some(last) => ended(canceled_or_failed, &last.message),
                None => ended(canceled_or_failed, event),
            },
            ProcedureKind::Restore if epoch_change.is_some_and(|change| change.cause == Cause::Restore) => {
                Ending::Promotion
            }
            ProcedureKind::SitePromote if epoch_change.is_some() => Ending::Promotion,
            ProcedureKind::Restore | ProcedureKind::SitePromote => ended(canceled_or_failed, event),
            ProcedureKind::SiteFollow if self.is_standby_cluster() => ended(ProcedureState::Succeeded, event),
            ProcedureKind::SiteFollow => ended(canceled_or_failed, event),
            ProcedureKind::Rollout => match &self.rollouts.current {
                Some(rollout) if rollout.phase == RolloutPhase::Done => {
                    ended(ProcedureState::Succeeded, &rollout.message)
                }
                Some(rollout) => ended(ProcedureState::Canceled, &rollout.message),
                None => ended(canceled_or_failed, event),
            },
            // A finished upgrade remains in the state.
            ProcedureKind::Upgrade if self.upgrade.is_some() => {
                ended(ProcedureState::Succeeded, "the upgrade was finished")
            }
            ProcedureKind::Upgrade => ended(ProcedureState::Canceled, event),
            ProcedureKind::Job(_) => match self.jobs.records.iter().rfind(|job| job.id == request) {
                Some(job) if job.outcome == JobOutcome::Done => ended(ProcedureState::Succeeded, &job.text),
                Some(job) => ended(canceled_or_failed, &job.text),
                None => ended(canceled_or_failed, event),
            },
            ProcedureKind::Reinit | ProcedureKind::PasswordRotation => {
                let state = if reports_success(command, record) {
                    ProcedureState::Succeeded
                } else {
                    canceled_or_failed
                };
                // `end_obsolete_reinits` may have recorded a newer event than `event`.
                let latest = self.events.back().map_or(event, |event| &event.text);
                ended(state, latest)
            }
        }
    }
}
