//! Starts and ends a pause of automatic failover. A node's maintenance expires in the same way.

use super::outcome::{Applied, Outcome};
use super::{ClusterState, Command, EventKind, Pause};
use crate::ids::{NodeId, RequestId};
use crate::time::WallTime;

/// From this feature level on, an expiration leaves a pause that has been extended since it was proposed.
const EXPIRATION_LEVEL: u64 = 6;

impl ClusterState {
    /// Returns the command that ends the maintenance of `node`, or else the pause, if its time is over.
    #[must_use]
    pub fn expiration_command(&self, node: Option<NodeId>, at: WallTime) -> Option<Command> {
        let until = self.passed_end(node, at)?.0;
        Some(match node {
            _ if self.level >= EXPIRATION_LEVEL => Command::ExpirePause { node, at },
            None => Command::Resume {
                request: RequestId(format!("pause-until-{until}")),
                at,
            },
            Some(node) => Command::Maintenance {
                request: RequestId(format!("maintenance-{node}-until-{until}")),
                node,
                on: false,
                at,
                until: None,
            },
        })
    }

    fn passed_end(&self, node: Option<NodeId>, at: WallTime) -> Option<WallTime> {
        let until = match node {
            None => self.pause.as_ref()?.until?,
            Some(node) => *self.maintenance_until.get(&node)?,
        };
        (until <= at).then_some(until)
    }

    pub(super) fn start_pause(&mut self, reason: &str, until: Option<WallTime>, at: WallTime) -> Applied {
        self.pause = Some(Pause {
            reason: reason.to_owned(),
            since: at,
            until,
        });
        self.record_event(at, EventKind::Paused, reason.to_owned());
        Applied::Done
    }

    pub(super) fn end_pause(&mut self, at: WallTime) -> Applied {
        if self.pause.take().is_none() {
            return Applied::Unchanged;
        }
        let text = "automatic failover is enabled again".to_owned();
        self.record_event(at, EventKind::Resumed, text);
        Applied::Done
    }

    pub(super) fn expire_pause(&mut self, node: Option<NodeId>, at: WallTime) -> Outcome {
        match (self.passed_end(node, at), node) {
            (None, _) => Ok(Applied::Unchanged),
            (Some(_), None) => Ok(self.end_pause(at)),
            (Some(_), Some(node)) => self.set_maintenance(node, false, None, at),
        }
    }
}
