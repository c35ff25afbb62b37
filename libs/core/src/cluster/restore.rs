//! The replicated state of an in-place restore (point-in-time recovery of the running cluster).
//!
//! The cluster stops, one node recovers a backup to the target, and an operator inspects the result. The operator then
//! tries another target, aborts, or commits, which makes that node the primary. `RestorePhase` lists these phases.
//!
//! A node becomes the primary through a *grant*: a log entry that starts a new *epoch*, a numbered period in which only
//! that node (`holder`) may be primary. While a restore is in progress, the only grant allowed is the one that
//! completes it (`Cause::Restore`).

use super::outcome::{Outcome, conflict};
use super::{Applied, ClusterState, EpochChange, EventKind, MemberKind};
use crate::ids::{Epoch, NodeId, RequestId};
use crate::time::WallTime;
use crate::wire_names::wire_names;
use pg_formats::{Lsn, Position, TimelineId};
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;
use std::collections::BTreeSet;

/// The number of finished restores that are retained. A node that missed more is reinitialized.
const MAX_PAST_RESTORES: usize = 50;
/// The maximum length of a message from a node, in characters.
const TEXT_MAX: usize = 2_000;

/// The point at which recovery stops.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", content = "value", rename_all = "kebab-case")]
pub enum RestorePoint {
    /// The end of the backup.
    Immediate,
    /// A time, in milliseconds since 1970.
    Time(i64),
    Lsn(Lsn),
    Xid(u64),
    /// A restore point of `pg_create_restore_point`.
    Name(String),
}

/// The recovery target that an operator specified.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreTarget {
    pub point: RestorePoint,
    /// Stop just before the point instead of just after it.
    pub exclusive: bool,
    /// Start from this backup instead of the latest one before the point.
    pub backup: Option<String>,
    /// Recover along this timeline instead of the latest.
    pub timeline: Option<TimelineId>,
}

impl RestoreTarget {
    /// Returns whether a server that stopped at the target `from`, at position `reached`, can reach this target by
    /// continuing replay. If that is unknown, the backup must be restored again.
    #[must_use]
    pub fn is_ahead_of(&self, from: &RestoreTarget, reached: Position) -> bool {
        // The current backup is acceptable unless a different one is requested.
        if self.timeline != from.timeline || (self.backup.is_some() && self.backup != from.backup) {
            return false;
        }
        match (&self.point, &from.point) {
            (RestorePoint::Lsn(to), _) => *to > reached.lsn,
            (RestorePoint::Time(to), RestorePoint::Time(from)) => to > from,
            _ => false,
        }
    }
}

/// The WAL records between which a recovery must stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StopPoint {
    /// The start of the last record to replay.
    pub last_record: Lsn,
    /// The start of the record after it, if that was archived.
    pub next_record: Option<Lsn>,
}

impl StopPoint {
    /// Returns whether a recovery whose replayed WAL ends at `end` is before this point, at it, or beyond it.
    #[must_use]
    pub fn compare(self, end: Lsn) -> Ordering {
        if end <= self.last_record {
            Ordering::Less
        } else if self.next_record.is_some_and(|next| end > next) {
            Ordering::Greater
        } else {
            Ordering::Equal
        }
    }
}

/// An in-place restore in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InPlaceRestore {
    /// The ID of the request that started the restore. It also names the restore's files on the node.
    pub id: RequestId,
    /// The node that restores the backup and then becomes the primary.
    pub node: NodeId,
    pub target: RestoreTarget,
    /// The number of the current recovery target: 1 at first, and incremented whenever the operator changes the target.
    pub round: u32,
    pub phase: RestorePhase,
    pub since: WallTime,
    /// The epoch that the restore ends.
    pub epoch: Epoch,
    /// The restored server's position, once it has reached this round's target.
    pub reached: Option<RestoreReached>,
    /// The previous target and the position reached there, from which replay may continue.
    pub stepped_from: Option<(RestoreTarget, Position)>,
    /// The error of this round's last attempt.
    #[serde(rename = "trouble")]
    pub last_error: Option<String>,
}

/// The state of a restored server at its recovery target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreReached {
    pub position: Position,
    /// The backup that was restored.
    pub backup: String,
    /// How long before `at` the last replayed transaction was committed.
    pub replay_age_ms: Option<u64>,
    /// When the target was reached.
    pub at: WallTime,
}

impl RestoreReached {
    /// Returns the commit time of the last replayed transaction, by the node's clock.
    #[must_use]
    pub fn last_commit(&self) -> Option<WallTime> {
        Some(WallTime(self.at.0.saturating_sub(self.replay_age_ms?)))
    }
}

/// The phase of an in-place restore. The restore can be aborted until the restored node has been granted its epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RestorePhase {
    /// The primary shuts down, and a majority of the voters durably withdraws its support for the current epoch.
    Stopping,
    /// The node sets its data directory aside, restores the backup and recovers to the target.
    Restoring,
    /// The restored server accepts read-only connections.
    Inspecting,
    /// The operator has confirmed the restore, and the node is being granted the next epoch.
    Committing,
}

wire_names!(RestorePhase {
    Stopping => "stopping",
    Restoring => "restoring",
    Inspecting => "inspecting",
    Committing => "committing",
});

/// A restore that has ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastRestore {
    pub id: RequestId,
    pub node: NodeId,
    /// `false` if it was aborted, so that the old data is still valid.
    pub committed: bool,
    pub at: WallTime,
    pub message: String,
}

/// The timeline history that a committed restore started. A failover compares only WAL positions in this history. Those
/// of the old history are further ahead, but hold discarded data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredTimeline {
    /// The first epoch after the restore.
    pub epoch: Epoch,
    /// The node that was granted that epoch.
    pub node: NodeId,
    /// That epoch's timeline. Positions on earlier ones do not count, except the node's own before its promotion.
    pub timeline: TimelineId,
    /// The node's end of WAL at the grant.
    pub position: Position,
}

/// The replicated state of in-place restores.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restores {
    pub running: Option<InPlaceRestore>,
    /// The latest finished restores, oldest first.
    pub past: Vec<PastRestore>,
    /// The timeline history of the latest committed restore.
    #[serde(rename = "line")]
    pub restored: Option<RestoredTimeline>,
}

/// A change to an in-place restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "act", rename_all = "kebab-case")]
pub enum RestoreCommand {
    /// From an operator: starts a restore, which stops the cluster.
    Begin { node: NodeId, target: RestoreTarget },
    /// From the coordinator on the Raft leader: the voters in `released` have durably withdrawn their support for the
    /// current epoch, so no server can be writable.
    Stopped {
        id: RequestId,
        released: BTreeSet<NodeId>,
    },
    /// From the node: the server has reached the target of `round`.
    Reached {
        id: RequestId,
        round: u32,
        reached: RestoreReached,
    },
    /// From the node: an attempt failed, and will be retried.
    #[serde(rename = "trouble")]
    AttemptFailed { id: RequestId, round: u32, why: String },
    /// From an operator: changes the target.
    Step { target: RestoreTarget },
    /// From an operator: makes the data restored in `round` the cluster's data.
    Commit { round: u32 },
    /// From an operator: returns to the data from before the restore.
    Abort { why: String },
}

impl InPlaceRestore {
    /// Returns whether the server continues replay from the previous target, instead of being restored again.
    #[must_use]
    pub fn continues_replay(&self) -> bool {
        let from = self.stepped_from.as_ref();
        from.is_some_and(|(before, reached)| self.target.is_ahead_of(before, *reached))
    }
}

impl Restores {
    /// Returns whether a failover may use the WAL position that `node` reported. After a committed restore, positions
    /// in the old history are ignored, however far ahead they are.
    #[must_use]
    pub fn position_counts(&self, node: NodeId, position: Position) -> bool {
        self.restored.is_none_or(|restored| {
            position.timeline >= restored.timeline || (node == restored.node && position <= restored.position)
        })
    }

    /// Returns whether the restore `id` was committed or aborted; `None` if it has not ended.
    #[must_use]
    pub fn was_committed(&self, id: &RequestId) -> Option<bool> {
        let past = self.past.iter().find(|past| past.id == *id)?;
        Some(past.committed)
    }
}

fn truncate_text(text: &str) -> String {
    text.chars().take(TEXT_MAX).collect()
}

fn no_restore_error() -> super::Rejected {
    conflict(
        "no-restore",
        "no in-place restore is in progress; start one with \"pgctl restore --in-place\"",
    )
}

impl ClusterState {
    pub(super) fn change_restore(
        &mut self,
        request: Option<&RequestId>,
        command: &RestoreCommand,
        at: WallTime,
    ) -> Outcome {
        match command {
            RestoreCommand::Begin { node, target } => self.begin_restore(request, *node, target, at),
            RestoreCommand::Stopped { id, released } => self.restore_stopped(id, released, at),
            RestoreCommand::Reached { id, round, reached } => self.restore_reached(id, *round, reached, at),
            RestoreCommand::AttemptFailed { id, round, why } => {
                self.record_restore_error(id, *round, why, at)
            }
            RestoreCommand::Step { target } => self.step_restore(target, at),
            RestoreCommand::Commit { round } => self.commit_restore(*round, at),
            RestoreCommand::Abort { why } => self.abort_restore(why, at),
        }
    }

    fn begin_restore(
        &mut self,
        request: Option<&RequestId>,
        node: NodeId,
        target: &RestoreTarget,
        at: WallTime,
    ) -> Outcome {
        let Some(id) = request else {
            return Err(conflict("no-request", "a restore requires a request ID"));
        };
        // Before bootstrap, the cluster has neither a primary nor a system identifier.
        if self.holder.is_none() || self.system_id.is_none() {
            return Err(conflict(
                "no-database",
                "cannot restore in place before the cluster is bootstrapped; use \"pgctl restore --into\"",
            ));
        }
        self.check_no_conflict(super::ProcedureKind::Restore)?;
        let name = self.name_of(node);
        match self.members.get(&node) {
            None => {
                return Err(conflict(
                    "not-a-member",
                    format!("{name} is not a member; see \"pgctl list\""),
                ));
            }
            Some(member) if member.kind == MemberKind::Witness => {
                return Err(conflict(
                    "witness",
                    format!("node \"{name}\" is a witness and has no data"),
                ));
            }
            Some(_) if self.fenced.contains_key(&node) => {
                return Err(conflict(
                    "fenced-by-hand",
                    format!(
                        "node \"{name}\" was fenced manually; run \"pgctl unfence {name}\", or choose \
                         another node"
                    ),
                ));
            }
            Some(_) => {}
        }
        self.restores.running = Some(InPlaceRestore {
            id: id.clone(),
            node,
            target: target.clone(),
            round: 1,
            phase: RestorePhase::Stopping,
            since: at,
            epoch: self.epoch,
            reached: None,
            stepped_from: None,
            last_error: None,
        });
        self.record_event(
            at,
            EventKind::RestoreStarted,
            format!("in-place restore started on node \"{name}\"; stopping all servers"),
        );
        Ok(Applied::Done)
    }

    fn restore_stopped(&mut self, id: &RequestId, released: &BTreeSet<NodeId>, at: WallTime) -> Outcome {
        let has_majority = self.voters.is_majority(released);
        let epoch = self.epoch;
        let Some(running) = self.restores.running.as_mut().filter(|running| running.id == *id) else {
            return Err(no_restore_error());
        };
        if running.phase != RestorePhase::Stopping {
            return Ok(Applied::Unchanged);
        }
        if !has_majority || running.epoch != epoch {
            return Err(conflict(
                "not-stopped",
                "a majority of the voters has not yet released the primary's lease",
            ));
        }
        running.phase = RestorePhase::Restoring;
        let node = running.node;
        let name = self.name_of(node);
        self.record_event(
            at,
            EventKind::RestoreStopped,
            format!("writes have stopped; node \"{name}\" is setting its data directory aside and restoring"),
        );
        Ok(Applied::Done)
    }

    fn restore_reached(
        &mut self,
        id: &RequestId,
        round: u32,
        reached: &RestoreReached,
        at: WallTime,
    ) -> Outcome {
        let running = self.restores.running.as_mut();
        let Some(running) = running.filter(|running| running.id == *id && running.round == round) else {
            return Err(conflict(
                "restore-overtaken",
                "the recovery target was changed concurrently",
            ));
        };
        if running.phase != RestorePhase::Restoring {
            return Ok(Applied::Unchanged);
        }
        running.phase = RestorePhase::Inspecting;
        running.last_error = None;
        let reached = RestoreReached {
            backup: truncate_text(&reached.backup),
            at,
            ..reached.clone()
        };
        let text = format!(
            "reached {} from backup \"{}\"; inspect the data, then run \"pgctl restore\" with --commit, \
             --step or --abort",
            reached.position, reached.backup
        );
        running.reached = Some(reached);
        self.record_event(at, EventKind::RestoreReached, text);
        Ok(Applied::Done)
    }

    fn record_restore_error(&mut self, id: &RequestId, round: u32, why: &str, at: WallTime) -> Outcome {
        let running = self.restores.running.as_mut();
        let Some(running) = running.filter(|running| running.id == *id && running.round == round) else {
            return Err(no_restore_error());
        };
        let why = truncate_text(why);
        if running.last_error.as_ref() == Some(&why) {
            return Ok(Applied::Unchanged);
        }
        running.last_error = Some(why.clone());
        self.record_event(at, EventKind::RestoreError, why);
        Ok(Applied::Done)
    }

    fn step_restore(&mut self, target: &RestoreTarget, at: WallTime) -> Outcome {
        let running = self.restores.running.as_mut().ok_or_else(no_restore_error)?;
        if !matches!(running.phase, RestorePhase::Restoring | RestorePhase::Inspecting) {
            return Err(conflict(
                "not-inspecting",
                format!(
                    "cannot change the recovery target in phase \"{}\"; see \"pgctl restore --status\"",
                    running.phase.name()
                ),
            ));
        }
        let before = std::mem::replace(&mut running.target, target.clone());
        let reached = running.reached.take();
        running.stepped_from = reached.map(|reached| (before, reached.position));
        running.round = running.round.saturating_add(1);
        running.phase = RestorePhase::Restoring;
        running.last_error = None;
        self.record_event(
            at,
            EventKind::RestoreTargetChanged,
            "recovering to a new target".to_owned(),
        );
        Ok(Applied::Done)
    }

    fn commit_restore(&mut self, round: u32, at: WallTime) -> Outcome {
        let running = self.restores.running.as_mut().ok_or_else(no_restore_error)?;
        if running.phase == RestorePhase::Committing {
            return Ok(Applied::Unchanged);
        }
        if running.phase != RestorePhase::Inspecting || running.round != round {
            return Err(conflict(
                "not-inspecting",
                format!(
                    "cannot commit the restore in phase \"{}\": recovery must be paused at its target; \
                     see \"pgctl restore --status\"",
                    running.phase.name()
                ),
            ));
        }
        running.phase = RestorePhase::Committing;
        self.record_event(
            at,
            EventKind::RestoreCommitting,
            "transactions after the recovery target are discarded".to_owned(),
        );
        Ok(Applied::Done)
    }

    fn abort_restore(&mut self, why: &str, at: WallTime) -> Outcome {
        let running = self.restores.running.take().ok_or_else(no_restore_error)?;
        let name = self.name_of(running.node);
        let message = format!(
            "aborted: {}; node \"{name}\" reverts to its previous data directory",
            truncate_text(why)
        );
        self.end_restore(&running, false, message, at);
        Ok(Applied::Done)
    }

    fn end_restore(&mut self, running: &InPlaceRestore, committed: bool, message: String, at: WallTime) {
        let kind = if committed {
            EventKind::RestoreCommitted
        } else {
            EventKind::RestoreAborted
        };
        self.record_event(at, kind, message.clone());
        self.restores.past.push(PastRestore {
            id: running.id.clone(),
            node: running.node,
            committed,
            at,
            message,
        });
        let past = &mut self.restores.past;
        past.drain(..past.len().saturating_sub(MAX_PAST_RESTORES));
    }

    /// Updates the restore state after a grant. Call it once the new epoch is in the state.
    pub(super) fn restore_after_grant(&mut self, change: &EpochChange) {
        if change.cause == super::Cause::Restore
            && let Some(running) = self.restores.running.take()
        {
            let position = running.reached.as_ref().map(|reached| reached.position);
            self.restores.restored = Some(RestoredTimeline {
                epoch: self.epoch,
                node: change.to,
                timeline: self.timeline,
                position: position.unwrap_or_default(),
            });
            let message = format!(
                "node \"{}\" is the primary of epoch {} on timeline {}, restored to {}",
                self.name_of(change.to),
                self.epoch,
                self.timeline,
                position.unwrap_or_default()
            );
            self.end_restore(&running, true, message, change.at);
            let why = "the cluster was restored, and the new timeline needs a base backup";
            self.request_job(super::JobKind::Backup, why, change.at);
            return;
        }
        // This is an ordinary grant. `released` has the WAL positions that the nodes reported for it. If the new
        // primary's position is on the history from before the last restore, the operator has accepted the loss of the
        // restored data, so positions on the old history count again.
        let pledged_position = change
            .released
            .get(&change.to)
            .and_then(|release| release.position);
        if pledged_position.is_some_and(|position| !self.restores.position_counts(change.to, position)) {
            self.restores.restored = None;
        }
    }
}
