//! Node decisions during an in-place restore (point-in-time recovery of the running cluster).
//!
//! A restore proceeds as follows:
//!
//! * The primary stops, and then every other server.
//! * One node sets its data directory aside, restores a backup, and replays WAL up to the recovery target. The operator
//!   may change the target, and each change starts a new `round`.
//! * If the operator aborts, that node moves its old data directory back.
//! * If the operator commits, that node becomes the primary (`holder`) of a new epoch, a numbered period with at most
//!   one primary. The `primary` module then promotes it like any standby; this module never promotes.
//!
//! `view.memory.restored` is set while this node's data directory belongs to a restore.

use super::{Decision, NodeAction, NodeView, RestoredData};
use crate::Poll;
use agent_core::catalog::check;
use agent_core::cluster::{
    ClusterState, Command, InPlaceRestore, RestoreCommand, RestorePhase, RestoreReached,
};
use agent_core::ids::NodeId;
use agent_core::time::WallTime;
use agent_core::view::{Server, StandbyView};
use pg_formats::ControlState;
use std::cmp::Ordering;
use std::time::Duration;

/// How long the other servers may take to stop before the restore proceeds without them. An agent kills a server whose
/// shutdown stalls well before this, so only a hung node reaches the limit.
const OTHER_SERVERS_TIMEOUT: Duration = Duration::from_secs(60);

impl RestoredData {
    /// Returns whether this node may offer the restored data's WAL position for a promotion, which requires that the
    /// operator has committed the restore. It stays true after the node was granted an epoch, because the node needs
    /// another one if it fails before its promotion.
    #[must_use]
    pub fn may_report_position(&self, state: &ClusterState) -> bool {
        let committing = state.restores.running.as_ref().is_some_and(|running| {
            running.id == self.id && running.round == self.round && running.phase == RestorePhase::Committing
        });
        self.ready && (committing || state.restores.was_committed(&self.id) == Some(true))
    }
}

/// Returns this node's decision during a restore; `None` if the ordinary rules apply.
pub(super) fn decide(view: &NodeView<'_>) -> Option<Decision<NodeAction>> {
    let running = view.state.restores.running.as_ref();
    // The data directory belongs to a restore that is not the running one, so act on how that restore ended.
    if let Some(restored) = &view.memory.restored
        && running.is_none_or(|running| running.id != restored.id)
    {
        return match view.state.restores.was_committed(&restored.id) {
            Some(true) => finish_committed_restore(view, restored),
            Some(false) => Some(revert_to_old_data(view, restored)),
            // A newly started agent may not have applied the restore's log entries yet.
            None => Some(wait(
                view,
                "the data directory was restored, but this agent's cluster state does not include the \
                 restore yet",
            )),
        };
    }
    let running = running?;
    // Once the old data directory is set aside, no server of the old epoch can run here.
    let has_old_data = view.memory.restored.is_none();
    // In the first phase, the primary stops (`tenure`), and the standbys keep running to receive its WAL.
    if running.phase == RestorePhase::Stopping {
        if !has_old_data {
            return Some(wait(
                view,
                "this node is already restoring, but the agent's cluster state is out of date",
            ));
        }
        let is_holder = view.state.holder == Some(view.me);
        return is_holder.then(|| wait(view, "the cluster is stopped for an in-place restore"));
    }
    Some(if running.node == view.me {
        restore(view, running)
    } else {
        stay_down(view)
    })
}

/// Returns a decision to do nothing, which shows `detail` and the restore's phase to the operator.
fn wait(view: &NodeView<'_>, detail: &str) -> Decision<NodeAction> {
    let restore_state = view.state.restores.running.as_ref();
    let detail = match restore_state {
        Some(running) => format!("{detail} ({})", running.phase.name()),
        None => detail.to_owned(),
    };
    let hint = "Check \"pgctl restore --status\", then use --commit, --step or --abort.";
    Decision::wait(
        "restore-under-way",
        check::NO_RESTORE_IN_THE_WAY.blocked(detail, hint),
    )
}

/// Keeps the server stopped on a node that does not perform the restore.
fn stay_down(view: &NodeView<'_>) -> Decision<NodeAction> {
    match is_up(&view.pg.server) {
        false => wait(view, "the cluster is being restored on another node"),
        true => Decision::execute("down-for-restore", NodeAction::Stop),
    }
}

/// Returns whether a server is running and would have to be stopped.
pub(super) fn is_up(server: &Server) -> bool {
    match server {
        Server::Down | Server::NoData | Server::Unusable { .. } | Server::Busy { .. } => false,
        Server::Starting { .. } | Server::Standby(_) | Server::Primary(_) | Server::Unresponsive { .. } => {
            true
        }
    }
}

/// Decides on the node that performs the restore: restore the backup for this round, start the server, and report when
/// it has reached the target.
fn restore(view: &NodeView<'_>, running: &InPlaceRestore) -> Decision<NodeAction> {
    let restored = view.memory.restored.as_ref().filter(|restored| restored.ready);
    let restored_this_round = restored.filter(|restored| restored.round == running.round);
    match (&view.pg.server, restored_this_round) {
        (Server::Busy { .. } | Server::Unusable { .. }, _) => {
            Decision::idle("server-not-free").polling(Poll::Fast)
        }
        (Server::Starting { .. }, Some(_)) => wait(view, "the restored server is in recovery"),
        (Server::Unresponsive { .. }, Some(_)) => wait(view, "the restored server is not responding"),
        (Server::Standby(standby), Some(restored)) => report_target_reached(view, running, restored, standby),
        // The server runs on the old data or with an earlier round's target.
        (Server::Starting { .. } | Server::Standby(_) | Server::Unresponsive { .. }, None) => {
            Decision::execute("stop-to-restore", NodeAction::Stop)
        }
        // The server was promoted manually, so discard its writes and restore again, without continuing its replay.
        (Server::Primary(_), _) => begin_restore(running, false),
        (Server::Down | Server::NoData, _) => match view.may_retry() {
            Err(at) => Decision::idle("restore-failed").recheck_at(at, "try to restore again"),
            Ok(()) if restored_this_round.is_some() && view.pg.server == Server::Down => Decision::execute(
                "start-restored",
                NodeAction::Start {
                    conf: view.without_upstream(),
                },
            ),
            Ok(()) => {
                // Data from the previous round can replay on to the new target, if the restore allows that.
                let is_previous_round =
                    restored.is_some_and(|restored| restored.round.saturating_add(1) == running.round);
                begin_restore(running, is_previous_round && running.continues_replay())
            }
        },
    }
}

/// Restores to the current target. With `continues_replay`, the previous round's data is reused instead of restoring a
/// backup again.
fn begin_restore(running: &InPlaceRestore, continues_replay: bool) -> Decision<NodeAction> {
    Decision::execute(
        "restore-in-place",
        NodeAction::RestoreInPlace {
            id: running.id.clone(),
            round: running.round,
            target: running.target.clone(),
            resumes: continues_replay,
        },
    )
}

/// Returns another node whose agent reports a running server, unless the time for stopping it has passed. Such a server
/// may still serve the data from before the restore.
fn node_awaiting_stop(view: &NodeView<'_>) -> Option<NodeId> {
    let since = view.memory.restoring_since;
    if since.is_some_and(|since| view.now.since(since) >= OTHER_SERVERS_TIMEOUT) {
        return None;
    }
    view.peers
        .iter()
        .find(|peer| peer.pg.as_ref().is_some_and(|pg| is_up(&pg.server)))
        .map(|peer| peer.node)
}

/// Reports once that the server has reached its target, after the other servers have stopped. The operator decides the
/// next step.
fn report_target_reached(
    view: &NodeView<'_>,
    running: &InPlaceRestore,
    restored: &RestoredData,
    standby: &StandbyView,
) -> Decision<NodeAction> {
    if running.phase != RestorePhase::Restoring {
        return wait(
            view,
            "the restored server is read-only, and writes are unavailable",
        );
    }
    if !standby.replay_paused {
        return wait(
            view,
            "the restored server has not reached the recovery target yet",
        );
    }
    // The zero times are placeholders, because decisions have no clock.
    let propose = |action| {
        NodeAction::Propose(Command::Restore {
            request: None,
            action: Box::new(action),
            at: WallTime(0),
        })
    };
    let (id, round) = (running.id.clone(), running.round);
    match restored.stop.map(|stop| stop.compare(standby.replay)) {
        // Replay also pauses where the primary had higher limits, such as `max_connections`. A start applies those.
        Some(Ordering::Less) => return Decision::execute("restart-paused-restore", NodeAction::Stop),
        Some(Ordering::Greater) => {
            let why = format!("recovery has passed its target, and paused at {}", standby.replay);
            if running.last_error.as_ref() == Some(&why) {
                return wait(view, &why);
            }
            let failure = propose(RestoreCommand::AttemptFailed { id, round, why });
            return Decision::execute("restore-passed-its-target", failure);
        }
        Some(Ordering::Equal) | None => {}
    }
    if let Some(node) = node_awaiting_stop(view) {
        let name = view.state.name_of(node);
        return wait(
            view,
            &format!("the server of node \"{name}\" has not stopped yet"),
        );
    }
    let reached = RestoreReached {
        position: standby.position,
        backup: restored.backup.clone(),
        replay_age_ms: standby.replay_age_ms,
        at: WallTime(0),
    };
    Decision::execute(
        "restore-reached",
        propose(RestoreCommand::Reached { id, round, reached }),
    )
}

/// Handles an aborted restore: the old data directory is moved back before anything else.
fn revert_to_old_data(view: &NodeView<'_>, restored: &RestoredData) -> Decision<NodeAction> {
    match &view.pg.server {
        Server::Busy { .. } | Server::Unusable { .. } => {
            Decision::idle("server-not-free").polling(Poll::Fast)
        }
        Server::Down | Server::NoData => match view.may_retry() {
            Ok(()) => Decision::execute(
                "put-old-data-back",
                NodeAction::PutBack {
                    id: restored.id.clone(),
                },
            ),
            Err(at) => Decision::idle("put-back-failed")
                .recheck_at(at, "retry moving the previous data directory back"),
        },
        Server::Starting { .. } | Server::Standby(_) | Server::Primary(_) | Server::Unresponsive { .. } => {
            Decision::execute("stop-to-put-back", NodeAction::Stop)
        }
    }
}

/// Handles a committed restore. Until its promotion, the server is started with its recovery target. After that, or if
/// another node has become the lease holder, it is started like any other.
fn finish_committed_restore(view: &NodeView<'_>, restored: &RestoredData) -> Option<Decision<NodeAction>> {
    // `KeepRestored` removes the restore marker, which makes the data directory an ordinary one.
    let keep_restored_data = || {
        let id = restored.id.clone();
        Some(Decision::execute(
            "keep-restored",
            NodeAction::KeepRestored { id },
        ))
    };
    let restored_timeline = view
        .state
        .restores
        .restored
        .map(|restored_timeline| restored_timeline.timeline);
    // The server was always started with its recovery target, so only a promotion can have ended recovery.
    let promoted = view.pg.control.is_some_and(|control| {
        control.state == ControlState::InProduction
            || restored_timeline.is_some_and(|restored_timeline| control.timeline >= restored_timeline)
    });
    let is_holder = view.state.holder == Some(view.me);
    match &view.pg.server {
        Server::Primary(_) if is_holder => keep_restored_data(),
        Server::Down if promoted => keep_restored_data(),
        Server::Down | Server::NoData if !is_holder => keep_restored_data(),
        // The server was started with a recovery target, which it must not keep as a standby.
        Server::Starting { .. } | Server::Standby(_) | Server::Unresponsive { .. } if !is_holder => {
            Some(Decision::execute("restart-without-target", NodeAction::Stop))
        }
        // Otherwise, the ordinary rules apply. On the lease holder, they start and promote the server.
        _ => None,
    }
}
