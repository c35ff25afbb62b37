//! Records, cancels and aborts requests for a switchover or a manual failover in the replicated state. The coordinator,
//! which runs on the Raft leader, executes them.
//!
//! `holder` is the lease holder: the node that may be primary in the current epoch, a numbered period. `level` is the
//! protocol version that all agents understand. In the released event IDs, `order` means request.

use super::outcome::{Outcome, conflict};
use super::{
    Applied, ClusterState, EventKind, ManualFailoverRequest, MemberKind, ProcedureKind, Switchover,
    SwitchoverOutcome, SwitchoverPhase,
};
use crate::ids::{NodeId, RequestId};
use crate::time::WallTime;

impl ClusterState {
    pub(super) fn start_switchover(
        &mut self,
        request: &RequestId,
        to: NodeId,
        keeps_slots: bool,
        at: WallTime,
    ) -> Outcome {
        let Some(from) = self.holder else {
            return Err(conflict(
                "no-primary",
                "cannot switch over: the cluster has no primary; see \"pgctl explain\"",
            ));
        };
        self.check_no_conflict(ProcedureKind::Switchover)?;
        if let Some(running) = &self.switchover {
            return Err(conflict(
                "switchover-running",
                format!(
                    "a switchover to node \"{}\" is in progress; wait for it to finish",
                    self.name_of(running.to)
                ),
            ));
        }
        if from == to {
            return Err(conflict(
                "already-primary",
                format!("node \"{}\" is already the primary", self.name_of(to)),
            ));
        }
        match self.members.get(&to) {
            None => {
                return Err(conflict(
                    "not-a-member",
                    format!("node {to} is not a member; see \"pgctl list\""),
                ));
            }
            Some(member) if member.kind == MemberKind::Witness => {
                return Err(conflict(
                    "witness",
                    format!("node \"{}\" is a witness and has no data", member.name),
                ));
            }
            Some(_) => {}
        }
        // If this is the scheduled switchover, it has now started and is no longer scheduled.
        self.planned_switchover
            .take_if(|planned| planned.switchover_request_id() == *request);
        self.switchover = Some(Switchover {
            request: request.clone(),
            from,
            to,
            epoch: self.epoch,
            phase: SwitchoverPhase::Preparing,
            keeps_slots,
            since: at,
        });
        self.record_event(
            at,
            EventKind::SwitchoverStarted,
            format!(
                "from node \"{}\" to node \"{}\"",
                self.name_of(from),
                self.name_of(to)
            ),
        );
        Ok(Applied::Done)
    }

    pub(super) fn stop_for_switchover(&mut self, request: &RequestId) -> Outcome {
        let running = self
            .switchover
            .as_mut()
            .filter(|running| running.request == *request);
        let running = running.ok_or_else(|| {
            conflict(
                "no-such-switchover",
                "the specified switchover is not in progress",
            )
        })?;
        running.phase = SwitchoverPhase::Stopping;
        let from = running.from;
        // A restart in place asks for no other primary.
        if running.to != from {
            self.begin_change(request, Some(from));
        }
        Ok(Applied::Done)
    }

    pub(super) fn abort_switchover(&mut self, request: &RequestId, why: &str, at: WallTime) -> Outcome {
        let Some(running) = self.switchover.take_if(|running| running.request == *request) else {
            return Ok(Applied::Unchanged);
        };
        self.record_event(at, EventKind::SwitchoverAborted, why.to_owned());
        self.last_switchover = Some(SwitchoverOutcome {
            request: running.request,
            from: running.from,
            to: running.to,
            succeeded: false,
            message: why.to_owned(),
        });
        Ok(Applied::Done)
    }

    pub(super) fn cancel_switchover(&mut self, at: WallTime) -> Outcome {
        match self.switchover.clone() {
            Some(running) if running.phase == SwitchoverPhase::Preparing => {
                self.abort_switchover(&running.request, "canceled by an operator", at)
            }
            _ => Err(conflict(
                "switchover-running",
                "cannot cancel the switchover: it is no longer being prepared; see \"pgctl status\"",
            )),
        }
    }

    pub(super) fn drop_failover_request(&mut self, request: &RequestId, why: &str, at: WallTime) -> Applied {
        if self
            .manual_failover
            .take_if(|pending| pending.request == *request)
            .is_none()
        {
            return Applied::Unchanged;
        }
        self.record_event(at, EventKind::FailoverRequestCanceled, why.to_owned());
        Applied::Done
    }

    pub(super) fn request_failover(
        &mut self,
        request: &RequestId,
        to: NodeId,
        accept_data_loss: bool,
        at: WallTime,
    ) -> Outcome {
        let Some(holder) = self.holder else {
            return Err(conflict(
                "no-primary",
                "cannot fail over: the cluster has no primary; see \"pgctl explain\"",
            ));
        };
        self.check_no_conflict(ProcedureKind::ManualFailover)?;
        // The current lease holder is a valid target in one case: its data directory was replaced by a copy, and no
        // other node has the commits. It can then be promoted again only by accepting the data loss.
        if holder == to && !(accept_data_loss && self.level >= 4) {
            return Err(conflict(
                "already-primary",
                format!(
                    "node \"{}\" is already the lease holder of epoch {}; start its agent and \
                     PostgreSQL, or choose another node",
                    self.name_of(to),
                    self.epoch
                ),
            ));
        }
        match self.members.get(&to) {
            None => {
                return Err(conflict(
                    "not-a-member",
                    format!("node {to} is not a member; see \"pgctl list\""),
                ));
            }
            Some(member) if member.kind == MemberKind::Witness => {
                return Err(conflict(
                    "witness",
                    format!("node \"{}\" is a witness and has no data", member.name),
                ));
            }
            Some(_) => {}
        }
        self.begin_change(request, None);
        self.manual_failover = Some(ManualFailoverRequest {
            request: request.clone(),
            to,
            epoch: self.epoch,
            accept_data_loss,
            since: at,
        });
        self.record_event(
            at,
            EventKind::FailoverRequested,
            format!("manual failover to node \"{}\" was requested", self.name_of(to)),
        );
        Ok(Applied::Done)
    }
}
