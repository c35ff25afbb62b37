//! Applies committed Raft commands to the replicated state. `ClusterState::apply` recognizes repeated requests and
//! dispatches each command, mostly to a method in another module. This module itself handles bootstrap, settings and
//! changes of primary.
//!
//! A change of primary takes two commands. `ChangeEpoch`, called a *grant*, starts a new *epoch*: a numbered period in
//! which only one node, the lease holder (`holder`), may be primary. It must pass the safety checks of the *promotion
//! gate*. `OpenClientGate` later records that the new primary accepts writes.
//!
//! `level` is the feature level, the protocol version that all agents understand. Event and error IDs, such as
//! `gate-opened`, are part of the public API.

use super::id_allocation::next_node_id;
use super::outcome::{Applied, Outcome, Rejected, conflict};
use super::state::{MAX_HISTORY, MAX_REQUESTS};
use super::{
    AUTO, Cause, ClusterState, Command, EpochChange, EpochRecord, EventKind, MemberKind, Promotion, Settings,
    SitePhase, StandbyClusterState, SwitchoverOutcome, promotion_gate,
};
use crate::ids::{NodeId, RequestId};
use crate::schedule::TIME_ZONE_LEVEL;
use crate::time::WallTime;
use pg_formats::SystemId;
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
            Command::Bootstrap {
                cluster_id,
                name,
                members,
                settings,
                secrets,
                auto_standbys,
                refuses_clients,
                awaits_data,
                follows,
            } => {
                // Only the first `Bootstrap` takes effect.
                if !self.cluster_id.is_empty() {
                    return Ok(Applied::Unchanged);
                }
                // New members get IDs above the highest initial one.
                let first_unused_id = members
                    .keys()
                    .next_back()
                    .map_or(Ok(1), |node| next_node_id(*node))?;
                self.cluster_id.clone_from(cluster_id);
                self.name.clone_from(name);
                self.members.clone_from(members);
                self.next_node = self.next_node.max(first_unused_id);
                self.settings.clone_from(settings);
                self.secrets = secrets.clone();
                self.auto_standbys = *auto_standbys;
                self.awaits_data = *awaits_data;
                self.clients.refused =
                    refuses_clients.then(|| "client connections have not been enabled yet".to_owned());
                // With a source cluster in `follows`, this starts as a standby cluster. `Bootstrap` has no time, so
                // `since` is 0.
                self.following = follows.clone().map(|site| StandbyClusterState {
                    site,
                    phase: SitePhase::Following,
                    since: WallTime(0),
                });
                Ok(Applied::Done)
            }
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

    fn choose_bootstrap_node(&mut self, node: NodeId, at: WallTime) -> Outcome {
        if self.system_id.is_some() || self.holder.is_some() {
            return Err(conflict("database-exists", "the cluster is already bootstrapped"));
        }
        if self
            .members
            .get(&node)
            .is_none_or(|member| member.kind == MemberKind::Witness)
        {
            return Err(conflict(
                "not-a-data-node",
                "only a data node can bootstrap the cluster",
            ));
        }
        if self.creator.is_some() {
            // The node chosen earlier may already have run `initdb`, so choosing another could create two database
            // clusters.
            return Ok(Applied::Unchanged);
        }
        self.creator = Some(node);
        self.record_event(
            at,
            EventKind::BootstrapNodeChosen,
            format!(
                "node \"{}\" was chosen to bootstrap the cluster",
                self.name_of(node)
            ),
        );
        Ok(Applied::Done)
    }

    /// Records the system identifier that the `creator`, the node chosen to bootstrap the cluster, has reported.
    fn adopt_system(&mut self, node: NodeId, system_id: SystemId, at: WallTime) -> Outcome {
        if self.system_id.is_some_and(|recorded_id| recorded_id != system_id) || self.creator != Some(node) {
            return Err(conflict(
                "not-the-creator",
                "another node has bootstrapped the cluster",
            ));
        }
        if self.system_id.is_none() {
            self.system_id = Some(system_id);
            self.record_event(
                at,
                EventKind::DatabaseCreated,
                format!(
                    "the data directory of node \"{}\" has system identifier {system_id}",
                    self.name_of(node)
                ),
            );
        }
        Ok(Applied::Done)
    }

    /// Applies a grant: starts the next epoch, installs its synchronous rule and records it in the history.
    fn change_epoch(&mut self, change: &EpochChange) -> Outcome {
        // This fails unless the promotion gate allows the grant. The decision has the timeline reserved for the new
        // epoch, the checks that passed (`proof`) and the durations of the steps before the grant (`steps`).
        let decision = self.gate_decision_for(change)?;
        // `self.sync` lists the synchronous rules, oldest first. Each says which standbys must confirm a commit. Count
        // those under which commits may have been acknowledged, because a later failover must still satisfy them.
        let rules_to_keep = promotion_gate::rules_with_possible_commits(self, change).len();
        let epoch = self.epoch.next();
        // A pledge repair follows a failover that never completed, but left a node committed (pledged) to the next
        // epoch. It keeps the same primary running, so the timeline and the promotion record stay.
        let keeps_primary = change.cause == Cause::PledgeRepair;
        let timeline = decision.timeline;
        // Find the new primary's WAL position. `released` has the positions that the nodes reported when they gave up
        // the old epoch.
        let position = change
            .released
            .get(&change.to)
            .and_then(|release| release.position);
        let record = EpochRecord {
            epoch,
            holder: change.to,
            holder_name: self.name_of(change.to),
            cause: change.cause,
            why: change.why.clone(),
            proof: decision.proof,
            steps: decision.steps,
            previous_end: decision.previous_end,
            timeline,
            mark: decision.mark,
            position,
            granted_at: change.at,
            opened_at: None,
            may_have_lost_bytes: change.may_lose_bytes,
            stonith: Vec::new(),
            stop_reason: None,
        };
        self.epoch = epoch;
        self.holder = Some(change.to);
        if !keeps_primary {
            self.timeline = timeline;
            // Unlike the record's field of that name, this is a WAL position. `promotion` stays `None` until the new
            // primary accepts writes.
            self.granted_at = position;
            self.promotion = None;
        }
        self.install_sync_rule(change, rules_to_keep);
        self.record_event(
            change.at,
            EventKind::EpochGranted,
            format!(
                "epoch {epoch} granted to node \"{}\" ({}): {}",
                self.name_of(change.to),
                describe_cause(change.cause),
                change.why
            ),
        );
        self.history.push_back(record);
        while self.history.len() > MAX_HISTORY {
            self.history.pop_front();
        }
        // Update the operations that depend on who the primary is.
        self.finish_role_change_requests(change);
        if change.cause == Cause::Restore {
            self.retire_rollout("the cluster was restored to an earlier point", change.at);
        }
        self.restore_after_grant(change);
        self.site_after_grant(change.at);
        Ok(Applied::Epoch { epoch })
    }

    /// Adds the grant's synchronous rule after the first `rules_to_keep` of the old ones.
    fn install_sync_rule(&mut self, change: &EpochChange, rules_to_keep: usize) {
        // Decide which of the old synchronous rules stay. A restore drops them all. An accepted data loss does not: it
        // covers only the commits that the new lease holder lacks. Its WAL position proves which commits it has, and a
        // node behind that position must not count as having them. Feature level 0 has no such proof, so there an
        // accepted loss drops the rules too.
        let loss_accepted = change.may_lose_bytes.is_some() && change.cause == Cause::ManualFailover;
        if (loss_accepted && self.level == 0) || change.cause == Cause::Restore {
            // The operator has accepted the loss of commits that only the old synchronous standbys had.
            self.sync.clear();
        } else {
            self.sync.truncate(rules_to_keep);
        }
        self.sync.push(change.sync.clone());
    }

    /// Ends a pending switchover or manual failover, regardless of which node got the new epoch. `Cause::PledgeRepair`
    /// does not change the primary, so it moves them to the new epoch instead.
    fn finish_role_change_requests(&mut self, change: &EpochChange) {
        if change.cause == Cause::PledgeRepair {
            if let Some(running) = &mut self.switchover {
                running.epoch = self.epoch;
            }
            if let Some(request) = &mut self.manual_failover {
                request.epoch = self.epoch;
            }
            return;
        }
        if let Some(running) = self.switchover.take() {
            let succeeded = running.to == change.to;
            let message = if succeeded {
                format!(
                    "node \"{}\" is the primary of epoch {}",
                    self.name_of(change.to),
                    self.epoch
                )
            } else {
                format!(
                    "node \"{}\" became the primary instead: {}",
                    self.name_of(change.to),
                    change.why
                )
            };
            self.last_switchover = Some(SwitchoverOutcome {
                request: running.request,
                from: running.from,
                to: running.to,
                succeeded,
                message,
            });
        }
        self.manual_failover = None;
    }

    /// Records that the primary of the current epoch has begun to accept writes.
    fn record_promotion(&mut self, promotion: Promotion, at: WallTime) -> Outcome {
        if promotion.epoch != self.epoch {
            return Err(conflict(
                "epoch-is-over",
                format!("epoch {} has ended", promotion.epoch),
            ));
        }
        if self
            .promotion
            .is_some_and(|recorded| recorded.epoch == promotion.epoch)
        {
            // A restarted agent repeats this command. The history keeps the first time.
            return Ok(Applied::Unchanged);
        }
        self.promotion = Some(promotion);
        if self.abandoned_change().is_some() {
            self.requested_change = None;
        }
        if let Some(record) = self.history.back_mut() {
            record.opened_at = Some(at);
        }
        let holder = self.holder.map(|node| self.name_of(node)).unwrap_or_default();
        self.record_event(
            at,
            EventKind::ClientGateOpened,
            format!("node \"{holder}\" is accepting writes in epoch {}", self.epoch),
        );
        Ok(Applied::Done)
    }

    /// Replaces the settings, provided that they are based on the current version, are valid, and use nothing that an
    /// agent at the current feature level would not understand. `by` names who made the change.
    pub(super) fn change_settings(&mut self, settings: &Settings, by: &str, at: WallTime) -> Outcome {
        if settings.version != self.settings.version {
            return Err(conflict(
                "settings-changed",
                "the settings were changed concurrently; review them and repeat the change",
            ));
        }
        settings
            .validate()
            .map_err(|error| conflict("bad-settings", error.to_string()))?;
        self.check_agents_support(settings)?;
        let changed = Settings {
            version: settings.version.saturating_add(1),
            ..settings.clone()
        };
        let before = std::mem::replace(&mut self.settings, changed);
        // Restart the job schedules that have changed. From feature level 2 on, also add the settings to their history.
        self.reschedule(&before, at);
        let event_text = match self.level {
            0 | 1 => format!("version {}", self.settings.version),
            _ => self.record_settings_change(before, by, at),
        };
        self.record_event(at, EventKind::SettingsChanged, event_text);
        Ok(Applied::Done)
    }

    /// Rejects settings that an agent at the cluster's feature level would not understand.
    fn check_agents_support(&self, settings: &Settings) -> Result<(), Rejected> {
        if self.level < TIME_ZONE_LEVEL && settings.uses_time_zones() {
            // Older agents reject the same entry in `validate`, with this id.
            return Err(conflict(
                "bad-settings",
                "some agents do not support time zones in schedules; upgrade the agents listed by \
                 \"pgctl status\"",
            ));
        }
        let enables_auto = settings.sync_standbys == AUTO && self.settings.sync_standbys != AUTO;
        if self.level == 0 && enables_auto {
            return Err(conflict(
                "not-understood-by-all",
                "some agents do not support sync_standbys = auto; upgrade the agents listed by \"pgctl \
                 status\"",
            ));
        }
        if (self.level < 2 && !settings.is_known_to_level_1())
            || (self.level < super::COMPARISON_LEVEL && settings.drill_compare_ms > 0)
            || (self.level < crate::service::SERVICE_LEVEL && !settings.is_known_to_level_4())
        {
            return Err(conflict(
                "not-understood-by-all",
                "some agents do not support these settings; upgrade the agents listed by \"pgctl status\"",
            ));
        }
        Ok(())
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

fn describe_cause(cause: Cause) -> &'static str {
    match cause {
        Cause::Creation => "bootstrap",
        Cause::Adoption => "adoption",
        Cause::Failover => "failover",
        Cause::Switchover => "switchover",
        Cause::ManualFailover => "manual failover",
        Cause::Renewal => "renewal",
        Cause::PledgeRepair => "pledge repair",
        Cause::Restore => "restore",
        Cause::Recovery => "recovery",
    }
}
