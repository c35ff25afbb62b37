//! Switchovers (planned changes of primary) that an operator has scheduled for a later time.

use super::outcome::{Outcome, conflict};
use super::{Applied, ClusterState, EventKind, MemberKind};
use crate::ids::{NodeId, RequestId};
use crate::time::WallTime;
use serde::{Deserialize, Serialize};
use units::utc;

/// A switchover that an operator has scheduled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedSwitchover {
    pub request: RequestId,
    /// The new primary; `None` selects the best standby when the switchover is due.
    pub to: Option<NodeId>,
    pub due: WallTime,
}

impl PlannedSwitchover {
    /// Returns the request ID of the switchover itself. It must differ from `request`, whose result was recorded when
    /// the switchover was scheduled.
    #[must_use]
    pub fn switchover_request_id(&self) -> RequestId {
        RequestId(format!("{}-due", self.request.0))
    }
}

impl ClusterState {
    /// Schedules a switchover. `None` cancels the scheduled one.
    pub(super) fn plan_switchover(
        &mut self,
        planned: Option<&PlannedSwitchover>,
        why: &str,
        at: WallTime,
    ) -> Outcome {
        let Some(planned) = planned else {
            if self.planned_switchover.take().is_none() {
                return Ok(Applied::Unchanged);
            }
            self.record_event(at, EventKind::PlannedSwitchoverCanceled, why.to_owned());
            return Ok(Applied::Done);
        };
        let target = planned
            .to
            .map(|to| self.members.get(&to).map(|member| member.kind));
        if matches!(target, Some(None | Some(MemberKind::Witness))) {
            return Err(conflict(
                "not-a-data-node",
                "the switchover target must be a data node; see \"pgctl list\"",
            ));
        }
        self.planned_switchover = Some(planned.clone());
        let to = planned
            .to
            .map_or_else(|| "the best available standby".to_owned(), |to| self.name_of(to));
        let due = utc(i64::try_from(planned.due.0 / 1_000).unwrap_or(i64::MAX));
        self.record_event(
            at,
            EventKind::SwitchoverPlanned,
            format!("to {to}, at {} {} UTC", due.date(), due.time()),
        );
        Ok(Applied::Done)
    }
}
