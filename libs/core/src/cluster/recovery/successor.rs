//! After the permanent loss of a majority, builds the first replicated state of the *successor*: the cluster that
//! continues with the *survivors*, the members that still respond. The *source* is the survivor whose data is used.
//!
//! This promotes no node. It makes the state look as if a lost node were the primary (`holder`) of a new *epoch*, and
//! requests a manual failover to the source. The usual safety checks (the *promotion gate*) then apply to that
//! failover.

use super::Plan;
use crate::cluster::id_allocation::SITE_TIMELINE_GAP;
use crate::cluster::{
    Cause, ClusterState, Command, EpochRecord, EventKind, Rejected, RestoreCommand, Secrets, SyncRule,
    UNKNOWN_LOSS,
};
use crate::ids::RequestId;
use crate::time::WallTime;
use pg_formats::TimelineId;
use std::collections::{BTreeMap, BTreeSet};

/// The lowest feature level (protocol version) of an agent that can take part in a recovery.
const SURVEY_LEVEL: u64 = 4;
/// The node IDs that are skipped, because the lost majority may have assigned them.
const NODE_ID_GAP: u64 = 100;
const WHY: &str = "the majority was lost";

impl Plan {
    /// Returns the successor's first state. The source must have the WAL up to `position` by now. The state's
    /// `voters.version` is the Raft index at which the successor's log begins.
    ///
    /// # Errors
    /// Fails if the state rejects one of the changes.
    pub fn successor(
        &self,
        cluster_id: String,
        secrets: Secrets,
        at: WallTime,
    ) -> Result<ClusterState, Rejected> {
        let mut state = self.state.clone();
        state.raise_level(SURVEY_LEVEL, state.auto_standbys, at)?;
        if let Some(record) = &self.record {
            state.next_event = state.next_event.max(record.sequence);
            state.merge_portable(&record.state, at)?;
        }
        let request = RequestId(format!("recover-{cluster_id}"));
        let former_id = std::mem::replace(&mut state.cluster_id, cluster_id);
        state.former_cluster_ids.push(former_id);
        end_procedures(&mut state, at)?;
        self.keep_survivors(&mut state, at)?;
        if state.holder.is_some() {
            self.append_epoch(&mut state, at);
        }
        state.apply(&Command::note(
            EventKind::MajorityRecovered,
            format!(
                "{WHY}; an operator continued with the data of node \"{}\" up to {}",
                state.name_of(self.source),
                self.position
            ),
            at,
        ))?;
        // A standby cluster gets no primary, and cannot change the passwords of its roles.
        if state.following.is_some() {
            state.creator = Some(self.source);
            return Ok(state);
        }
        state.change_secrets(&secrets, at)?;
        state.apply(&Command::RequestFailover {
            request,
            to: self.source,
            accept_data_loss: false,
            at,
        })?;
        Ok(state)
    }

    /// Removes the lost members, and makes the survivors the voters. A lost node gets its tags back if it is added
    /// again.
    fn keep_survivors(&self, state: &mut ClusterState, at: WallTime) -> Result<(), Rejected> {
        // A synchronous rule that lists a member could prevent its deletion.
        state.sync.clear();
        for node in self
            .state
            .members
            .keys()
            .filter(|node| !self.survivors.contains_key(node))
        {
            let tags = state
                .tags
                .remove(node)
                .map(|tags| (self.state.name_of(*node), tags));
            state.pending_tags.extend(tags);
            state.delete_member(*node, at)?;
        }
        state.next_node = state.next_node.saturating_add(NODE_ID_GAP);
        let voters = self.survivors.keys().copied().collect();
        let lease_may_exist = false;
        state
            .voters
            .install(self.applied.saturating_add(1), &[voters], lease_may_exist);
        state.unfence_node(self.source, at).map(drop)
    }

    /// Appends an epoch that a lost node holds, so that the promotion gate passes only from `position` on.
    fn append_epoch(&self, state: &mut ClusterState, at: WallTime) {
        state.epoch = self.epoch.next();
        state.holder = Some(self.lost_holder);
        // Skip the timelines that the lost majority may have reserved.
        state.timeline = TimelineId(self.timeline.0.saturating_add(SITE_TIMELINE_GAP));
        // `granted_at` is the WAL position that the next primary must have reached.
        state.granted_at = Some(self.position);
        state.promotion = None;
        state.restores.restored = None;
        state.sync = vec![SyncRule {
            epoch: self.epoch,
            primary: self.lost_holder,
            k: 0,
            members: BTreeSet::new(),
            data: BTreeMap::new(),
        }];
        state.history.push_back(EpochRecord {
            epoch: state.epoch,
            // This accepts the source's timeline, even if its server was promoted manually.
            holder: self.source,
            holder_name: self.state.name_of(self.source),
            cause: Cause::Recovery,
            why: format!("{WHY}, with any commits after {}", self.position),
            proof: Vec::new(),
            // The survivors may have missed the grant of this timeline.
            timeline: self.position.timeline,
            mark: self.mark,
            position: Some(self.position),
            previous_end: None,
            granted_at: at,
            opened_at: None,
            may_have_lost_bytes: Some(UNKNOWN_LOSS),
            stonith: Vec::new(),
            steps: Vec::new(),
            stop_reason: None,
        });
    }
}

/// Ends whatever was requested of the old cluster's nodes. A schema change continues, as after any failover.
fn end_procedures(state: &mut ClusterState, at: WallTime) -> Result<(), Rejected> {
    if state.restores.running.is_some() {
        state.change_restore(None, &RestoreCommand::Abort { why: WHY.to_owned() }, at)?;
    }
    for job in state.jobs.running.clone().values() {
        state.cancel_job(job, WHY, at);
    }
    state.pause = None;
    state.switchover = None;
    state.planned_switchover = None;
    state.manual_failover = None;
    state.requested_change = None;
    state.restart = None;
    state.procedures.reinits.clear();
    state.procedures.rotation = None;
    Ok(())
}
