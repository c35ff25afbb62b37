//! The replicated state of rolling restarts: servers are restarted one at a time at an operator's request.
//!
//! The coordinator, which runs on the Raft leader, chooses each node with `Begin` and confirms its return with `Done`.
//! The stored name `order` and the event `restart-ordered` refer to the operator's request.

use super::outcome::{Outcome, conflict};
use super::{
    Applied, ClusterState, EventKind, MemberKind, ProcedureKind, Switchover, SwitchoverOutcome,
    SwitchoverPhase,
};
use crate::ids::{NodeId, RequestId};
use crate::time::WallTime;
use pg_formats::Lsn;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The feature level from which a primary restarts in place within its epoch.
pub const RESTART_IN_EPOCH_LEVEL: u64 = 4;
/// The feature level from which a restart stores its times.
const RESTART_TIMES_LEVEL: u64 = 6;

/// A restart that is in progress or scheduled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RollingRestart {
    pub request: RequestId,
    /// The nodes that have not been restarted yet.
    pub left: BTreeSet<NodeId>,
    /// The node that is being restarted. The next one waits until it is back.
    pub turn: Option<NodeId>,
    /// The scheduled time; `None` to start immediately.
    pub due: Option<WallTime>,
    /// Restart the primary first and without a switchover, which briefly interrupts writes. Otherwise it is restarted
    /// last, after a switchover.
    pub in_place: bool,
    /// A position after the start of a primary that has restarted within its epoch. Requires feature level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resumed_at: Option<Lsn>,
    /// `None` if the restart was requested below feature level 6. Read it with [`ClusterState::restart_times`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub times: Option<RestartTimes>,
}

/// The times from which the timeouts of a restart count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartTimes {
    pub requested: Option<WallTime>,
    /// When the current or latest turn began; `None` before the first.
    pub turn_began: Option<WallTime>,
}

/// The result of the latest restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartOutcome {
    pub request: RequestId,
    pub succeeded: bool,
    pub message: String,
}

/// A change to a rolling restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RestartCommand {
    /// Requests a restart of `nodes`. See `RollingRestart` for `due` and `in_place`.
    #[serde(rename = "order")]
    Request {
        nodes: BTreeSet<NodeId>,
        due: Option<WallTime>,
        in_place: bool,
    },
    /// Starts the restart of this node.
    Begin { node: NodeId },
    /// Records that this node is running again.
    Done { node: NodeId },
    /// Ends the `switchover` of a primary to itself, after its server has restarted within its epoch and accepts writes
    /// at `lsn`. Requires feature level 4.
    Resumed { switchover: RequestId, lsn: Lsn },
    /// Aborts the restart. The remaining nodes are not restarted.
    End { why: String },
}

impl RollingRestart {
    /// Returns the request ID of the switchover that restarts the primary.
    #[must_use]
    pub fn switchover_request_id(&self) -> RequestId {
        RequestId(format!("{}-primary", self.request.0))
    }
}

impl ClusterState {
    /// Returns the switchover for which `node` must now restart its primary without ending the epoch.
    #[must_use]
    pub fn restart_in_place(&self, node: NodeId) -> Option<&Switchover> {
        let is_due = self.level >= RESTART_IN_EPOCH_LEVEL && self.is_stopped_by_switchover(node);
        self.switchover.as_ref().filter(|it| is_due && it.to == node)
    }

    /// Returns the times of `rolling`, the current restart.
    #[must_use]
    pub fn restart_times(&self, rolling: &RollingRestart) -> RestartTimes {
        rolling
            .times
            .unwrap_or_else(|| self.restart_times_of_older_agents())
    }

    /// Agents below `RESTART_TIMES_LEVEL` would drop `times`, and keep these facts only as events.
    fn restart_times_of_older_agents(&self) -> RestartTimes {
        let request = self.last_event(EventKind::RestartRequested);
        let turn = self
            .last_event(EventKind::ServerRestarting)
            .filter(|turn| request.is_none_or(|request| turn.number > request.number));
        RestartTimes {
            requested: request.map(|event| event.at),
            turn_began: turn.map(|event| event.at),
        }
    }

    fn record_resumption(&mut self, request: &RequestId, lsn: Lsn) -> Applied {
        let Some(running) = self
            .switchover
            .take_if(|it| it.request == *request && it.from == it.to)
        else {
            return Applied::Unchanged;
        };
        if let Some(rolling) = &mut self.restart {
            rolling.resumed_at = Some(lsn);
        }
        self.last_switchover = Some(SwitchoverOutcome {
            message: format!("node \"{}\" was restarted in place", self.name_of(running.to)),
            request: running.request,
            from: running.from,
            to: running.to,
            succeeded: true,
        });
        Applied::Done
    }

    /// Applies `command` to the rolling restart. A `Begin` or `Done` that does not fit the current state changes
    /// nothing.
    pub(super) fn change_restart(
        &mut self,
        request: Option<&RequestId>,
        command: &RestartCommand,
        at: WallTime,
    ) -> Outcome {
        match command {
            RestartCommand::Request { .. } if self.restart.is_some() => Err(conflict(
                "restart-under-way",
                "a restart is already in progress or scheduled; see \"pgctl status\", or run \"pgctl \
                 restart --cancel\"",
            )),
            RestartCommand::Request { nodes, due, in_place } => {
                let Some(request) = request else {
                    return Err(conflict("no-request", "a restart requires a request ID"));
                };
                let times = RestartTimes {
                    requested: Some(at),
                    turn_began: None,
                };
                let rolling = RollingRestart {
                    request: request.clone(),
                    left: nodes.clone(),
                    turn: None,
                    due: *due,
                    in_place: *in_place,
                    resumed_at: None,
                    times: (self.level >= RESTART_TIMES_LEVEL).then_some(times),
                };
                self.request_restart(rolling, at)
            }
            RestartCommand::Begin { node } => Ok(self.begin_restart_turn(*node, at)),
            RestartCommand::Done { node } => Ok(self.end_restart_turn(*node, at)),
            // The switchover outlasts a restart that was canceled meanwhile.
            RestartCommand::Resumed { switchover, lsn } => Ok(self.record_resumption(switchover, *lsn)),
            RestartCommand::End { why } => Ok(self.abort_restart(why, at)),
        }
    }

    fn begin_restart_turn(&mut self, node: NodeId, at: WallTime) -> Applied {
        let Some(rolling) = &mut self.restart else {
            return Applied::Unchanged;
        };
        let is_paused = self
            .procedures
            .is_paused(ProcedureKind::Restart, &rolling.request);
        if rolling.turn.is_some() || !rolling.left.contains(&node) || is_paused {
            return Applied::Unchanged;
        }
        rolling.turn = Some(node);
        if let Some(times) = &mut rolling.times {
            times.turn_began = Some(at);
        }
        // The primary restarts in place by a switchover to itself, which is prepared like any switchover.
        if rolling.in_place && self.holder == Some(node) && self.switchover.is_none() {
            self.switchover = Some(Switchover {
                request: rolling.switchover_request_id(),
                from: node,
                to: node,
                epoch: self.epoch,
                phase: SwitchoverPhase::Preparing,
                keeps_slots: false,
                since: at,
            });
        }
        self.record_event(at, EventKind::ServerRestarting, self.name_of(node));
        Applied::Done
    }

    fn end_restart_turn(&mut self, node: NodeId, at: WallTime) -> Applied {
        let Some(rolling) = self.restart.as_mut().filter(|rolling| rolling.turn == Some(node)) else {
            return Applied::Unchanged;
        };
        rolling.turn = None;
        rolling.left.remove(&node);
        if rolling.left.is_empty() {
            self.end_restart(true, "all requested servers were restarted".to_owned(), at);
        }
        Applied::Done
    }

    fn abort_restart(&mut self, why: &str, at: WallTime) -> Applied {
        let Some(rolling) = &self.restart else {
            return Applied::Unchanged;
        };
        let mut remaining: Vec<String> = rolling.left.iter().map(|node| self.name_of(*node)).collect();
        if self.level >= 6 {
            // `why` already describes a node that was restarted and has not come back.
            remaining.retain(|name| !why.contains(&format!("\"{name}\" was restarted")));
        }
        let message = match remaining.is_empty() {
            true => why.to_owned(),
            false => format!("{why}; not restarted: {}", remaining.join(", ")),
        };
        self.end_restart(false, message, at);
        Applied::Done
    }

    /// Validates and stores a new restart. Only one that starts immediately is checked for conflicting procedures here.
    fn request_restart(&mut self, rolling: RollingRestart, at: WallTime) -> Outcome {
        if rolling.due.is_none() {
            self.check_no_conflict(ProcedureKind::Restart)?;
        }
        let is_data_node = |node: &NodeId| {
            let member = self.members.get(node);
            member.is_some_and(|member| member.kind == MemberKind::Data)
        };
        if rolling.left.is_empty() || !rolling.left.iter().all(is_data_node) {
            return Err(conflict(
                "not-a-data-node",
                "only data nodes can be restarted; see \"pgctl list\"",
            ));
        }
        let names: Vec<String> = rolling.left.iter().map(|node| self.name_of(*node)).collect();
        self.restart = Some(rolling);
        self.record_event(at, EventKind::RestartRequested, names.join(", "));
        Ok(Applied::Done)
    }

    fn end_restart(&mut self, succeeded: bool, message: String, at: WallTime) {
        let Some(rolling) = self.restart.take() else {
            return;
        };
        self.record_event(at, EventKind::RestartEnded, message.clone());
        self.last_restart = Some(RestartOutcome {
            request: rolling.request,
            succeeded,
            message,
        });
    }

    /// Removes a former member from the restart, so that it is not waited for.
    pub(super) fn remove_from_restart(&mut self, node: NodeId, at: WallTime) {
        let Some(rolling) = &mut self.restart else {
            return;
        };
        rolling.turn.take_if(|turn| *turn == node);
        if rolling.left.remove(&node) && rolling.left.is_empty() {
            self.end_restart(true, "all remaining servers were restarted".to_owned(), at);
        }
    }
}
