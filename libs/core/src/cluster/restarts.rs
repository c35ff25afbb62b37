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
        // The switchover outlasts a restart that was canceled meanwhile.
        if let RestartCommand::Resumed { switchover, lsn } = command {
            return Ok(self.record_resumption(switchover, *lsn));
        }
        let restart = self.restart.as_ref();
        let paused = restart.is_some_and(|rolling| {
            self.procedures
                .is_paused(ProcedureKind::Restart, &rolling.request)
        });
        let Some(rolling) = &mut self.restart else {
            // No restart is in progress or scheduled, so only a request has any effect.
            return match (command, request) {
                (RestartCommand::Request { nodes, due, in_place }, Some(request)) => {
                    let rolling = RollingRestart {
                        request: request.clone(),
                        left: nodes.clone(),
                        turn: None,
                        due: *due,
                        in_place: *in_place,
                        resumed_at: None,
                    };
                    self.request_restart(rolling, at)
                }
                (RestartCommand::Request { .. }, None) => {
                    Err(conflict("no-request", "a restart requires a request ID"))
                }
                _ => Ok(Applied::Unchanged),
            };
        };
        match command {
            RestartCommand::Request { .. } => Err(conflict(
                "restart-under-way",
                "a restart is already in progress or scheduled; see \"pgctl status\", or run \"pgctl \
                 restart --cancel\"",
            )),
            RestartCommand::Begin { node }
                if rolling.turn.is_none() && rolling.left.contains(node) && !paused =>
            {
                rolling.turn = Some(*node);
                // `holder` is the primary.
                let restarts_primary_in_place =
                    rolling.in_place && self.holder == Some(*node) && self.switchover.is_none();
                let switchover_request = rolling.switchover_request_id();
                if restarts_primary_in_place {
                    // Switch over to the same node, which is prepared like any switchover.
                    self.switchover = Some(Switchover {
                        request: switchover_request,
                        from: *node,
                        to: *node,
                        epoch: self.epoch,
                        phase: SwitchoverPhase::Preparing,
                        keeps_slots: false,
                        since: at,
                    });
                }
                self.record_event(at, EventKind::ServerRestarting, self.name_of(*node));
                Ok(Applied::Done)
            }
            RestartCommand::Done { node } if rolling.turn == Some(*node) => {
                rolling.turn = None;
                rolling.left.remove(node);
                if rolling.left.is_empty() {
                    self.end_restart(true, "all requested servers were restarted".to_owned(), at);
                }
                Ok(Applied::Done)
            }
            RestartCommand::Begin { .. } | RestartCommand::Done { .. } | RestartCommand::Resumed { .. } => {
                Ok(Applied::Unchanged)
            }
            RestartCommand::End { why } => {
                let remaining: Vec<String> = rolling
                    .left
                    .clone()
                    .into_iter()
                    .map(|node| self.name_of(node))
                    .collect();
                // `why` tells what has become of a node that was restarted and has not come back.
                let is_told =
                    |name: &&String| self.level >= 6 && why.contains(&format!("\"{name}\" was restarted"));
                let remaining =
                    Vec::from_iter(remaining.iter().filter(|name| !is_told(name)).map(String::as_str));
                let message = match remaining.is_empty() {
                    true => why.clone(),
                    false => format!("{why}; not restarted: {}", remaining.join(", ")),
                };
                self.end_restart(false, message, at);
                Ok(Applied::Done)
            }
        }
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
