//! Keeps agents of different versions in agreement about the replicated state.
//!
//! The *feature level* is the protocol version that all agents of a cluster understand. It is raised once every agent
//! supports the new level.
//!
//! Agreement matters most for a *grant* (`EpochChange`), the log entry that names a new primary, because versions may
//! differ in the safety checks before it (the *promotion gate*). At level 0, every agent runs these checks when it
//! applies the grant. From level 1 on, only the coordinator, which proposes the grant, runs them and attaches the
//! result. The state's `revision` counts changes to the inputs of the checks, so that an outdated result is rejected.

use super::outcome::{Outcome, conflict};
use super::{
    AUTO, Applied, Cause, ClusterState, Command, EpochChange, EventKind, ProcedureCommand, Rejected,
    promotion_gate,
};
use crate::reason::Reason;
use crate::time::WallTime;
use crate::timeline_mark::TimelineMark;
use pg_formats::{Lsn, TimelineId};
use serde::{Deserialize, Serialize};

/// The highest feature level that this version supports. Commands, fields and settings of a level are used only once
/// the replicated state has reached that level, which happens when every member's agent has reported support for it
/// ([`Command::RaiseLevel`]).
///
/// * 0: commit 0b0d566.
/// * 1: synchronous rules and reported WAL positions identify data directories; a grant carries the result of its
///   promotion gate.
/// * 2: rejecting clients; major upgrades; scheduled switchovers; tags, `sync_site`, PostgreSQL settings; pauses with
///   an end time.
/// * 3: time zones in schedules; WAL markers in upgrades; recorded PgBouncer pauses; procedure records and conflicts;
///   options, inheritance and port forwarding in upgrades.
/// * 4: a manual failover to the lease holder itself; catching up before a grant; a replaced member keeps its place in
///   the synchronous rules and the history; the reason why a primary stopped; repository IDs; imported state;
///   consecutive timelines; restarting the primary within its epoch; comparisons with the primary.
/// * 5: `service_failover`, `slot_wait_ms` and the record of logical slots.
/// * 6: the record of a requested change of primary; whether a switchover must keep the slots; the end of the previous
///   primary's WAL in a grant; leaving; the times of a rolling restart; the expiration of a pause; the tables
///   that differ in a major upgrade; the cause `start`; whether the logical slots have yet to be recorded.
pub const FEATURE_LEVEL: u64 = 6;

/// The result of the coordinator's promotion gate, and the revision of the state that it was based on.
///
/// Only the coordinator evaluates the promotion gate. The log entry carries this decision, and is accepted only if no
/// input has changed since. Agents of different versions therefore reach the same state even if their checks differ.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GateDecision {
    /// The state's [`revision`](ClusterState::revision).
    pub revision: u64,
    /// The timeline number reserved for the epoch.
    pub timeline: TimelineId,
    /// The mark of that timeline. Requires feature level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mark: Option<TimelineMark>,
    /// The checks that passed, as text.
    pub proof: Vec<String>,
    /// The steps before the grant, with their durations in milliseconds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<(String, u64)>,
    /// The furthest known end of the previous lease holder's WAL. Requires feature level 6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_end: Option<Lsn>,
}

impl EpochChange {
    /// Prepares the grant for proposal by attaching the results of the checks, which were evaluated in `state`.
    #[must_use]
    pub fn with_gate_decision(mut self, state: &ClusterState, checks: &[Reason]) -> EpochChange {
        if state.level == 0 {
            return self.without_new_fields();
        }
        // If no timeline number is left, `decided` stays empty and `apply` reports that error.
        self.decided = state.timeline_for(&self).ok().map(|timeline| GateDecision {
            revision: state.revision,
            timeline,
            mark: state.mark_for(&self),
            proof: describe_checks(checks),
            steps: Vec::new(),
            previous_end: None,
        });
        self
    }

    /// Clears the fields that level 0 agents do not know. They would drop them when replicating the entry, which must
    /// be identical on every node.
    fn without_new_fields(mut self) -> EpochChange {
        for release in self.released.values_mut() {
            release.data = None;
            release.newest_timeline = None;
        }
        if let Some(receipt) = &mut self.receipt {
            receipt.data = None;
        }
        self
    }
}

fn describe_checks(checks: &[Reason]) -> Vec<String> {
    checks
        .iter()
        .map(|check| format!("{}: {}", check.id, check.found))
        .collect()
}

impl ClusterState {
    /// Returns the promotion gate's decision for a grant, or the reason why the grant is rejected.
    pub(super) fn gate_decision_for(&self, change: &EpochChange) -> Result<GateDecision, Rejected> {
        if self.level == 0 {
            let checks = promotion_gate::check(self, change);
            if !promotion_gate::all_passed(&checks) {
                return Err(Rejected::Gate { checks });
            }
            return Ok(GateDecision {
                revision: self.revision,
                timeline: self.timeline_for(change)?,
                mark: None,
                proof: describe_checks(&checks),
                steps: Vec::new(),
                previous_end: None,
            });
        }
        // From level 1 on, accept the coordinator's attached decision if the state has not changed since it was made.
        match &change.decided {
            Some(decided) if decided.revision == self.revision && change.from == self.epoch => {
                Ok(decided.clone())
            }
            _ => Err(self.timeline_for(change).err().unwrap_or_else(|| {
                conflict(
                    "decided-in-an-older-state",
                    "the cluster state changed after this decision was made; the coordinator reevaluates",
                )
            })),
        }
    }

    /// Returns the timeline of the epoch that `change` starts. A server that keeps running keeps its timeline, and a
    /// promotion gets a new one.
    fn timeline_for(&self, change: &EpochChange) -> Result<TimelineId, Rejected> {
        match change.cause {
            // The same primary continues in a new epoch without interruption.
            Cause::PledgeRepair => Ok(self.timeline),
            Cause::Adoption => {
                // A running server is adopted on the timeline that it reported. `released` has the position of each
                // node that has pledged to the new epoch.
                let reported = change
                    .released
                    .get(&change.to)
                    .and_then(|release| release.position);
                reported.map(|position| position.timeline).ok_or_else(|| {
                    conflict(
                        "no-position",
                        "the running server has not reported its WAL position",
                    )
                })
            }
            _ => self.timeline_after(change),
        }
    }

    /// Applies `Command::RaiseLevel`. The level never decreases. `auto_standbys` means that the cluster was
    /// bootstrapped with `sync_standbys = auto`, which had to wait until every agent supports it.
    pub(super) fn raise_level(&mut self, level: u64, auto_standbys: bool, at: WallTime) -> Outcome {
        if level <= self.level {
            return Ok(Applied::Unchanged);
        }
        self.begin_slot_record(level);
        self.level = level;
        // The field only remembers that `auto` is still pending, so clear it now that the setting can take effect.
        self.auto_standbys = false;
        if auto_standbys {
            self.settings.sync_standbys = AUTO;
        }
        self.record_event(
            at,
            EventKind::FeatureLevelRaised,
            format!("all agents support feature level {level}; older agents can no longer join"),
        );
        // Suggest `auto` if it would wait for more synchronous standbys than the configured number.
        let (configured, automatic) = (self.settings.sync_standbys, self.auto_standbys_for_cluster());
        if configured != AUTO && configured < automatic {
            let text = format!(
                "\"sync_standbys\" remains {configured}, but {automatic} would tolerate more simultaneous \
                 node failures; consider \"pgctl config set sync_standbys=auto\""
            );
            self.record_event(at, EventKind::MoreSyncStandbysPossible, text);
        }
        Ok(Applied::Done)
    }

    /// Records that an input of the promotion gate has changed.
    pub(super) fn bump_revision(&mut self) {
        if self.level > 0 {
            self.revision = self.revision.saturating_add(1);
        }
    }
}

impl Command {
    /// Returns whether this command can change an input of the promotion gate.
    pub(super) fn affects_promotion_gate(&self) -> bool {
        if let Command::Procedure { action, .. } = self {
            return matches!(**action, ProcedureCommand::Control { .. });
        }
        !matches!(
            self,
            Command::Note { .. }
                | Command::RecordStop { .. }
                | Command::Job(_)
                | Command::Rollout { .. }
                | Command::AdmitClients { .. }
                | Command::Upgrade { .. }
                // `Inherit` increments the revision itself if it changes more than the upgrade's health.
                | Command::Inherit { .. }
                | Command::PlanSwitchover { .. }
                | Command::RecordAgentStart { .. }
                | Command::RecordPoolerPause { .. }
                | Command::RecordPoolerResume { .. }
                | Command::RecordRepository { .. }
                | Command::RecordSlots { .. }
        )
    }
}
