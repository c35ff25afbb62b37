//! Rolling restarts: servers are restarted one at a time at an operator's request.

use super::apply::{Outcome, conflict};
use super::{Applied, ClusterState, MemberKind, ProcedureKind, Switchover, SwitchoverPhase};
use crate::ids::{NodeId, RequestId};
use crate::time::WallTime;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A restart that is in progress or scheduled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartOrder {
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
pub enum RestartAct {
    Order {
        nodes: BTreeSet<NodeId>,
        due: Option<WallTime>,
        in_place: bool,
    },
    /// Starts the restart of this node.
    Begin { node: NodeId },
    /// Records that this node is running again.
    Done { node: NodeId },
    /// Aborts the restart. The remaining nodes are not restarted.
    End { why: String },
}

impl RestartOrder {
    /// Returns the request ID of the switchover that restarts the primary.
    #[must_use]
    pub fn switchover(&self) -> RequestId {
        RequestId(format!("{}-primary", self.request.0))
    }
}

impl ClusterState {
    pub(super) fn change_restart(
        &mut self,
        request: Option<&RequestId>,
        act: &RestartAct,
        at: WallTime,
    ) -> Outcome {
        let restart = self.restart.as_ref();
        let paused =
            restart.is_some_and(|order| self.procedures.is_paused(ProcedureKind::Restart, &order.request));
        let Some(order) = &mut self.restart else {
            return match (act, request) {
                (RestartAct::Order { nodes, due, in_place }, Some(request)) => {
                    let order = RestartOrder {
                        request: request.clone(),
                        left: nodes.clone(),
                        turn: None,
                        due: *due,
                        in_place: *in_place,
                    };
                    self.order_restart(order, at)
                }
                (RestartAct::Order { .. }, None) => {
                    Err(conflict("no-request", "a restart requires a request ID"))
                }
                _ => Ok(Applied::Unchanged),
            };
        };
        match act {
            RestartAct::Order { .. } => Err(conflict(
                "restart-under-way",
                "a restart is already in progress or scheduled; see \"pgctl status\", or run \"pgctl \
                 restart --cancel\"",
            )),
            RestartAct::Begin { node } if order.turn.is_none() && order.left.contains(node) && !paused => {
                order.turn = Some(*node);
                let stays = order.in_place && self.holder == Some(*node) && self.switchover.is_none();
                let switchover = order.switchover();
                if stays {
                    // Switch over to the same node. Apart from the target, this is an ordinary switchover.
                    self.switchover = Some(Switchover {
                        request: switchover,
                        from: *node,
                        to: *node,
                        epoch: self.epoch,
                        phase: SwitchoverPhase::Preparing,
                        since: at,
                    });
                }
                self.record(at, "server-restarts", self.name_of(*node));
                Ok(Applied::Done)
            }
            RestartAct::Done { node } if order.turn == Some(*node) => {
                order.turn = None;
                order.left.remove(node);
                if order.left.is_empty() {
                    self.end_restart(true, "all requested servers were restarted".to_owned(), at);
                }
                Ok(Applied::Done)
            }
            RestartAct::Begin { .. } | RestartAct::Done { .. } => Ok(Applied::Unchanged),
            RestartAct::End { why } => {
                let left: Vec<String> = order
                    .left
                    .clone()
                    .into_iter()
                    .map(|node| self.name_of(node))
                    .collect();
                self.end_restart(false, format!("{why}; not restarted: {}", left.join(", ")), at);
                Ok(Applied::Done)
            }
        }
    }

    fn order_restart(&mut self, order: RestartOrder, at: WallTime) -> Outcome {
        if order.due.is_none() {
            self.admit(ProcedureKind::Restart)?;
        }
        let is_data = |node: &NodeId| {
            let member = self.members.get(node);
            member.is_some_and(|member| member.kind == MemberKind::Data)
        };
        if order.left.is_empty() || !order.left.iter().all(is_data) {
            return Err(conflict(
                "not-a-data-node",
                "only data nodes can be restarted; see \"pgctl list\"",
            ));
        }
        let names: Vec<String> = order.left.iter().map(|node| self.name_of(*node)).collect();
        self.restart = Some(order);
        self.record(at, "restart-ordered", names.join(", "));
        Ok(Applied::Done)
    }

    fn end_restart(&mut self, succeeded: bool, message: String, at: WallTime) {
        let Some(order) = self.restart.take() else {
            return;
        };
        self.record(at, "restart-ended", message.clone());
        self.last_restart = Some(RestartOutcome {
            request: order.request,
            succeeded,
            message,
        });
    }

    /// Removes a former member from the restart, so that it is not waited for.
    pub(super) fn forget_restart_of(&mut self, node: NodeId, at: WallTime) {
        let Some(order) = &mut self.restart else {
            return;
        };
        order.turn.take_if(|turn| *turn == node);
        if order.left.remove(&node) && order.left.is_empty() {
            self.end_restart(true, "all remaining servers were restarted".to_owned(), at);
        }
    }
}
