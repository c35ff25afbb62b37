//! How clusters of two versions agree: the feature level, and grants whose gate is asked once.

use super::apply::{Outcome, conflict};
use super::{AUTO, Applied, Cause, ClusterState, Command, EpochChange, ProcedureAct, Rejected, gate};
use crate::pg::TimelineId;
use crate::reason::Reason;
use crate::time::WallTime;
use serde::{Deserialize, Serialize};

/// What this version understands. Commands, fields and settings of a level are used once the replicated state has reached
/// it, which it does when every member's agent has said that it understands them ([`Command::RaiseLevel`]).
///
/// * 0: commit 0b0d566.
/// * 1: rules and pledges name data directories; a grant carries what its gate found.
/// * 2: clients can be refused; major upgrades; switchovers at a time to come; tags, `sync_site`, PostgreSQL's own settings; pauses that end.
/// * 3: time zones in schedules; WAL markers in upgrades; recorded PgBouncer pauses; procedure records and conflicts;
///   options, inheritance and port forwarding in upgrades.
/// * 4: a manual failover to the lease holder itself.
pub const FEATURE_LEVEL: u64 = 4;

/// What the coordinator's gate found, and in which state of the cluster.
///
/// The gate is asked where the decision is made. What is committed is the decision, and it is accepted only if nothing that
/// the gate looks at has changed since: so agents whose gates differ, as those of two versions may, come to one state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decided {
    /// The state's [`revision`](ClusterState::revision).
    pub revision: u64,
    /// The number that is reserved for the epoch's timeline.
    pub timeline: TimelineId,
    /// The gates that stood open, in words.
    pub proof: Vec<String>,
    /// The steps before the grant, with their durations in milliseconds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<(String, u64)>,
}

impl EpochChange {
    /// Ready to be committed: with what its `gates` have found in `state`.
    #[must_use]
    pub fn decided_in(mut self, state: &ClusterState, gates: &[Reason]) -> EpochChange {
        if state.level == 0 {
            return self.without_new_fields();
        }
        // Without a number that is left, its refusal says so.
        self.decided = state.timeline_for(&self).ok().map(|timeline| Decided {
            revision: state.revision,
            timeline,
            proof: in_words(gates),
            steps: Vec::new(),
        });
        self
    }

    /// Without what agents of level 0 do not know: they drop it when they pass an entry on, and one entry must be the same on
    /// every node.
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

fn in_words(gates: &[Reason]) -> Vec<String> {
    gates
        .iter()
        .map(|gate| format!("{}: {}", gate.id, gate.found))
        .collect()
}

impl ClusterState {
    /// What has been decided about a grant, or why it is refused.
    pub(super) fn decision_on(&self, change: &EpochChange) -> Result<Decided, Rejected> {
        if self.level == 0 {
            let gates = gate::check(self, change);
            if !gate::is_open(&gates) {
                return Err(Rejected::Gate { gates });
            }
            return Ok(Decided {
                revision: self.revision,
                timeline: self.timeline_for(change)?,
                proof: in_words(&gates),
                steps: Vec::new(),
            });
        }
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

    fn timeline_for(&self, change: &EpochChange) -> Result<TimelineId, Rejected> {
        match change.cause {
            Cause::PledgeRepair => Ok(self.timeline),
            Cause::Adoption => {
                let told = change
                    .released
                    .get(&change.to)
                    .and_then(|release| release.position);
                told.map(|position| position.timeline).ok_or_else(|| {
                    conflict(
                        "no-position",
                        "the running server has not reported its WAL position",
                    )
                })
            }
            _ => self.timeline_after(change),
        }
    }

    pub(super) fn raise_level(&mut self, level: u64, auto_standbys: bool, at: WallTime) -> Outcome {
        if level <= self.level {
            return Ok(Applied::Unchanged);
        }
        self.level = level;
        self.auto_standbys = false;
        if auto_standbys {
            self.settings.sync_standbys = AUTO;
        }
        self.record(
            at,
            "feature-level-raised",
            format!("all agents support feature level {level}; older agents can no longer join"),
        );
        let (number, by_size) = (self.settings.sync_standbys, self.standbys_by_size());
        if number != AUTO && number < by_size {
            let text = format!(
                "\"sync_standbys\" remains {number}, but {by_size} would tolerate more simultaneous \
                 node failures; consider \"pgctl config set sync_standbys=auto\""
            );
            self.record(at, "more-standbys-could-be-waited-for", text);
        }
        Ok(Applied::Done)
    }

    /// Notes that something has changed that the gate looks at.
    pub(super) fn revise(&mut self) {
        if self.level > 0 {
            self.revision = self.revision.saturating_add(1);
        }
    }
}

impl Command {
    /// Whether the promotion gate looks at what it changes.
    pub(super) fn concerns_the_gate(&self) -> bool {
        if let Command::Procedure { act, .. } = self {
            return matches!(**act, ProcedureAct::Control { .. });
        }
        !matches!(
            self,
            Command::Note { .. }
                | Command::Duty(_)
                | Command::Rollout { .. }
                | Command::AdmitClients { .. }
                | Command::Upgrade { .. }
                // Revises the state itself if it changes more than the health of the upgrade.
                | Command::Inherit { .. }
                | Command::PlanSwitchover { .. }
                | Command::Present { .. }
                | Command::RecordPoolerPause { .. }
 | Command::RecordPoolerResume { .. }
        )
    }
}
