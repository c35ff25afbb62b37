//! Applies the two commands of a change of primary:
//!
//! 1. `ChangeEpoch`, called a *grant*, starts a new *epoch*: a numbered period in which only one node, the lease holder
//!    (`holder`), may be primary. It is rejected unless it has passed the safety checks of the *promotion gate*.
//! 2. `OpenClientGate` records in `promotion` that the new primary accepts writes.
//!
//! Before a grant, the nodes *pledge*: they abandon the old epoch, and report their WAL positions (`released`). A
//! *pledge repair* is a grant to the same primary, after a failover that never completed has left a node pledged.
//!
//! `sync` lists the *synchronous rules*, oldest first. Each says which standbys must confirm a commit. `level` is the
//! feature level, the protocol version that all agents understand.

use crate::cluster::outcome::{Applied, Outcome, conflict};
use crate::cluster::state::MAX_HISTORY;
use crate::cluster::{
    Cause, ClusterState, EpochChange, EpochRecord, EventKind, GateDecision, Promotion, SwitchoverOutcome,
    promotion_gate,
};
use crate::time::WallTime;

impl ClusterState {
    /// Applies a grant: starts the next epoch, installs its synchronous rule and records it in the history.
    pub(super) fn change_epoch(&mut self, change: &EpochChange) -> Outcome {
        let decision = self.gate_decision_for(change)?;
        // A later failover must still satisfy the rules under which commits may have been acknowledged.
        let rules_to_keep = promotion_gate::rules_with_possible_commits(self, change).len();
        let record = self.next_epoch_record(change, decision);
        let epoch = record.epoch;

        self.epoch = epoch;
        self.holder = Some(change.to);
        // A pledge repair keeps the same primary running, so the timeline and the promotion record stay.
        if change.cause != Cause::PledgeRepair {
            self.timeline = record.timeline;
            // Unlike the record's field of that name, this is a WAL position.
            self.granted_at = record.position;
            self.promotion = None;
        }
        self.install_sync_rule(change, rules_to_keep);
        self.append_to_history(record);
        self.update_operations_after_grant(change);
        Ok(Applied::Epoch { epoch })
    }

    /// Describes the epoch that `change` starts. `decision` has its reserved timeline and the checks that passed.
    fn next_epoch_record(&self, change: &EpochChange, decision: GateDecision) -> EpochRecord {
        let pledge = change.released.get(&change.to);
        EpochRecord {
            epoch: self.epoch.next(),
            holder: change.to,
            holder_name: self.name_of(change.to),
            cause: change.cause,
            why: change.why.clone(),
            proof: decision.proof,
            steps: decision.steps,
            previous_end: decision.previous_end,
            timeline: decision.timeline,
            mark: decision.mark,
            position: pledge.and_then(|release| release.position),
            granted_at: change.at,
            opened_at: None,
            may_have_lost_bytes: change.may_lose_bytes,
            stonith: Vec::new(),
            stop_reason: None,
        }
    }

    fn append_to_history(&mut self, record: EpochRecord) {
        let text = format!(
            "epoch {} granted to node \"{}\" ({}): {}",
            record.epoch,
            record.holder_name,
            describe_cause(record.cause),
            record.why
        );
        self.record_event(record.granted_at, EventKind::EpochGranted, text);
        self.history.push_back(record);
        while self.history.len() > MAX_HISTORY {
            self.history.pop_front();
        }
    }

    /// Updates the operations that depend on who the primary is.
    fn update_operations_after_grant(&mut self, change: &EpochChange) {
        self.finish_role_change_requests(change);
        if change.cause == Cause::Restore {
            self.retire_rollout("the cluster was restored to an earlier point", change.at);
        }
        self.restore_after_grant(change);
        self.site_after_grant(change.at);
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
    pub(super) fn record_promotion(&mut self, promotion: Promotion, at: WallTime) -> Outcome {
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
        Cause::Start => "start",
    }
}
