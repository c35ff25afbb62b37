//! Applies committed Raft commands to the replicated state. `ClusterState::apply` recognizes repeated requests, and
//! dispatches each command to a method in another module.
//!
//! The *promotion gate* is the set of safety checks for a new primary. Its result is valid for one `revision` of the
//! state. The *voters* are the agents whose majority renews the lease of the primary (`holder`).

mod bootstrap;
mod grant;
mod settings;

use super::outcome::{Applied, Outcome};
use super::state::MAX_REQUESTS;
use super::{ClusterState, Command, Promotion};
use crate::ids::{NodeId, RequestId};
use std::collections::BTreeSet;

impl ClusterState {
    /// Applies one committed command. A repeated request gets its original result again.
    ///
    /// # Errors
    /// The command conflicts with the state, which is left unchanged.
    pub fn apply(&mut self, command: &Command) -> Outcome {
        let request = command.request().cloned();
        if let Some(id) = &request
            && let Some((_, outcome)) = self.requests.iter().find(|(earlier_id, _)| earlier_id == id)
        {
            return outcome.clone();
        }
        // Remember the target of a pending manual failover, because a grant clears it. `track_procedures` needs it to
        // record whether that failover succeeded.
        let failover_target = self.manual_failover.as_ref().map(|pending| pending.to);
        let outcome = self.execute(command);
        // The command changed the state. A new revision invalidates any decision that the promotion gate made on the
        // old state. `track_procedures` updates the records of long operations, such as switchovers.
        if !matches!(outcome, Err(_) | Ok(Applied::Unchanged)) {
            if command.affects_promotion_gate() {
                self.bump_revision();
            }
            self.track_procedures(command, failover_target);
        }
        // Keep the results of the latest requests, to answer retries.
        if let Some(id) = request {
            self.requests.push_back((id, outcome.clone()));
            while self.requests.len() > MAX_REQUESTS {
                self.requests.pop_front();
            }
        }
        outcome
    }

    /// Applies the Raft membership committed at log index `version`: one voter set, or two during a joint
    /// configuration.
    pub fn apply_voters(&mut self, version: u64, sets: &[BTreeSet<NodeId>]) {
        let lease_may_exist = self.holder.is_some();
        self.voters.install(version, sets, lease_may_exist);
        self.bump_revision();
    }

    fn execute(&mut self, command: &Command) -> Outcome {
        self.check_not_leaving(command)?;
        match command {
            Command::Bootstrap { .. } => self.bootstrap(command),
            Command::AddMember { member, at, .. } => self.add_member(member, *at),
            Command::RemoveMember { node, at, .. } => self.remove_member(*node, *at),
            Command::ReplaceMember { old, member, at, .. } => self.replace_member(*old, member, *at),
            Command::AnnounceMember { node, member } => self.announce(*node, member),
            Command::VotersSettled { version } => Ok(if self.voters.drop_old_sets(*version) {
                Applied::Done
            } else {
                Applied::Unchanged
            }),
            Command::ChooseCreator { node, at } => self.choose_bootstrap_node(*node, *at),
            Command::AdoptSystem { node, system_id, at } => self.adopt_system(*node, *system_id, *at),
            Command::ChangeEpoch(change) => self.change_epoch(change),
            Command::OpenClientGate {
                epoch,
                timeline,
                lsn,
                at,
            } => self.record_promotion(
                Promotion {
                    epoch: *epoch,
                    timeline: *timeline,
                    lsn: *lsn,
                },
                *at,
            ),
            Command::SyncBegin { rule, after, at } => self.sync_begin(rule, after, *at),
            Command::SyncDone {
                rule,
                change_number,
                at,
            } => self.sync_done(rule, *change_number, *at),
            Command::ChangeSettings { settings, at, by, .. } => self.change_settings(settings, by, *at),
            Command::Pause {
                reason, at, until, ..
            } => Ok(self.start_pause(reason, *until, *at)),
            Command::Resume { at, .. } => Ok(self.end_pause(*at)),
            Command::ExpirePause { node, at } => self.expire_pause(*node, *at),
            Command::Maintenance {
                node, on, at, until, ..
            } => self.set_maintenance(*node, *on, *until, *at),
            Command::RecordAgentStart { node, start } => self.record_agent_start(*node, *start),
            Command::RecordPoolerPause { node, pause } => self.record_pooler_pause(*node, pause.as_ref()),
            Command::RecordPoolerResume {
                owner,
                epoch,
                address,
            } => self.record_pooler_resume(*owner, *epoch, address),
            Command::TagMember { node, tags, at, .. } => self.tag_member(*node, tags, *at),
            Command::ChangeCredential { name, change, at, .. } => self.change_credential(name, change, *at),
            Command::ChangeSecrets { secrets, at, .. } => self.change_secrets(secrets, *at),
            Command::StartSwitchover {
                request,
                to,
                at,
                keeps_slots,
            } => self.start_switchover(request, *to, *keeps_slots, *at),
            Command::StopForSwitchover { request, .. } => self.stop_for_switchover(request),
            Command::Leave { departure } => self.depart(departure),
            Command::EndChange { request } => Ok(self.end_change(request)),
            Command::EndSwitchover { request, why, at } => self.abort_switchover(request, why, *at),
            Command::CancelSwitchover { at, .. } => self.cancel_switchover(*at),
            Command::RequestFailover {
                request,
                to,
                accept_data_loss,
                at,
            } => self.request_failover(request, *to, *accept_data_loss, *at),
            Command::DropFailoverRequest { request, why, at } => {
                Ok(self.drop_failover_request(request, why, *at))
            }
            Command::Procedure { request, action, at } => {
                self.change_procedure(request.as_ref(), action, *at)
            }
            Command::FenceNode { node, reason, at, .. } => self.fence_node(*node, reason, *at),
            Command::UnfenceNode { node, at, .. } => self.unfence_node(*node, *at),
            Command::RecordStonith { proof, .. } => self.record_stonith(proof),
            Command::Rollout { request, action, at } => self.change_rollout(request.as_ref(), action, *at),
            Command::Job(change) => self.apply_job_command(change),
            Command::Restore { request, action, at } => self.change_restore(request.as_ref(), action, *at),
            Command::RaiseLevel {
                level,
                at,
                auto_standbys,
            } => self.raise_level(*level, *auto_standbys, *at),
            Command::AdmitClients { wanted, at, .. } => self.admit_clients(wanted, *at),
            Command::PlanSwitchover { planned, why, at, .. } => {
                self.plan_switchover(planned.as_ref(), why, *at)
            }
            Command::Restart { request, action, at } => self.change_restart(request.as_ref(), action, *at),
            Command::Site { action, at, .. } => self.change_site(action, *at),
            Command::Upgrade { request, action, at } => self.change_upgrade(request.as_ref(), action, *at),
            Command::Inherit { from, at } => self.inherit(from, *at),
            Command::Import { initial, at } => self.import(initial, *at),
            Command::RecordRepository {
                name,
                repository,
                previous_id,
            } => Ok(self.record_repository(name, repository, previous_id.as_ref())),
            Command::RecordSlots {
                epoch,
                present,
                dropped,
            } => Ok(self.record_slots(*epoch, present, dropped)),
            Command::RecordStop { epoch, why, at } => self.record_stop(*epoch, why, *at),
            Command::Note { kind, text, at } => {
                self.append_event(*at, kind, text.clone());
                Ok(Applied::Done)
            }
        }
    }
}

impl Command {
    /// Returns the client's request ID, for commands that an operator sends.
    #[must_use]
    pub fn request(&self) -> Option<&RequestId> {
        match self {
            Command::AddMember { request, .. }
            | Command::RemoveMember { request, .. }
            | Command::ReplaceMember { request, .. }
            | Command::ChangeSettings { request, .. }
            | Command::Pause { request, .. }
            | Command::Resume { request, .. }
            | Command::Maintenance { request, .. }
            | Command::TagMember { request, .. }
            | Command::ChangeCredential { request, .. }
            | Command::ChangeSecrets { request, .. }
            | Command::FenceNode { request, .. }
            | Command::UnfenceNode { request, .. }
            | Command::StartSwitchover { request, .. }
            | Command::CancelSwitchover { request, .. }
            | Command::RequestFailover { request, .. } => Some(request),
            Command::RecordStonith { request, .. }
            | Command::Rollout { request, .. }
            | Command::AdmitClients { request, .. }
            | Command::Upgrade { request, .. }
            | Command::PlanSwitchover { request, .. }
            | Command::Restart { request, .. }
            | Command::Site { request, .. }
            | Command::Procedure { request, .. }
            | Command::Restore { request, .. } => request.as_ref(),
            Command::Bootstrap { .. }
            | Command::AnnounceMember { .. }
            | Command::RecordAgentStart { .. }
            | Command::RecordPoolerPause { .. }
            | Command::RecordPoolerResume { .. }
            | Command::VotersSettled { .. }
            | Command::ChooseCreator { .. }
            | Command::AdoptSystem { .. }
            | Command::ChangeEpoch(_)
            | Command::OpenClientGate { .. }
            | Command::SyncBegin { .. }
            | Command::SyncDone { .. }
            | Command::StopForSwitchover { .. }
            | Command::EndSwitchover { .. }
            | Command::DropFailoverRequest { .. }
            | Command::Job(_)
            | Command::RaiseLevel { .. }
            | Command::Inherit { .. }
            | Command::Import { .. }
            | Command::Leave { .. }
            | Command::RecordRepository { .. }
            | Command::RecordSlots { .. }
            | Command::EndChange { .. }
            | Command::ExpirePause { .. }
            | Command::RecordStop { .. }
            | Command::Note { .. } => None,
        }
    }
}
