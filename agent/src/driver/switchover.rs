//! Prepares a switchover on the primary: checks that it will be quick before any client is paused.
//!
//! Writes stop for as long as the shutdown checkpoint and the target's replay take. The primary rehearses both while it
//! still serves clients, and proceeds only after a rehearsal that was short enough. It then pauses the connection
//! poolers and reports to the coordinator, the part of the Raft leader that directs the switchover.
//!
//! The rehearsal and the pause only shorten or hide the interruption. They are skipped if the server is too unhealthy
//! for them, because the switchover may then be the only way out. The checks before a promotion keep it safe.

mod target;

use super::actions::proposals::propose_until_committed;
use super::error::TaskError;
use super::node::{ManagedServer, Node, server_of};
use crate::integrations::PauseError;
use agent_core::cluster::{Command, PrimaryCondition, Switchover};
use agent_core::ids::RequestId;
use agent_core::view::{Preparation, Server};
use agent_decide::node::Outcome;
use agent_ports::wall_time::stamp as wall;
use agent_postgres::PgError;
use std::sync::Arc;
use std::time::{Duration, Instant};
use units::HumanDuration;

const POLL: Duration = Duration::from_millis(20);
/// A rehearsal this short is not worth repeating.
const QUICK_REHEARSAL: Duration = Duration::from_secs(1);
/// The longest acceptable rehearsal is `switchover_deadline_ms` divided by this: five seconds by default.
const REHEARSAL_LIMIT_DIVISOR: u32 = 6;
/// How long a checkpoint may make no progress before the rehearsal is skipped.
const CHECKPOINT_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long clients stay paused if the coordinator does not proceed.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
enum PrepareError {
    #[error(transparent)]
    Postgres(#[from] PgError),
    #[error("not ready within {0}: {1}")]
    NotReady(HumanDuration, String),
    #[error(
        "could not pause client connections: {0}; an open transaction delays the pause, so let it end and retry"
    )]
    Pooler(#[from] PauseError),
    #[error("the coordinator did not confirm that the target is ready")]
    NotConfirmed,
}

/// Returns whether to proceed after a rehearsal that lasted `took`. Each rehearsal leaves fewer dirty buffers for the
/// next, until the write rate limits that. So one within `limit` is accepted once it no longer halves the `previous`
/// time.
fn is_short_enough(took: Duration, previous: Option<Duration>, limit: Duration) -> bool {
    took <= QUICK_REHEARSAL || (took <= limit && previous.is_some_and(|previous| took * 2 > previous))
}

/// The phase of the preparation, as the status report shows it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Until the end of the first checkpoint. The deadline does not run yet.
    FirstCheckpoint,
    /// The deadline runs.
    Timed,
}

/// The preparation of one switchover on the current primary.
struct Preparer<'a> {
    node: &'a Node,
    server: &'a ManagedServer,
    switchover: Switchover,
    /// How long the rehearsals may take in total, counted from the end of the first checkpoint.
    deadline: Duration,
}

/// Prepares the switchover `request`, or ends it and names the obstacle.
pub(super) async fn prepare(node: Arc<Node>, request: RequestId) -> Result<(), TaskError> {
    let server = server_of(&node)?;
    let mut states = node.consensus.watch();
    let state = node.consensus.state();
    let Some(switchover) = state
        .switchover
        .clone()
        .filter(|running| running.request == request)
    else {
        return Ok(());
    };
    let deadline = Duration::from_millis(state.settings.switchover_deadline_ms);
    let preparer = Preparer {
        node: &node,
        server,
        switchover,
        deadline,
    };
    let is_current = |current: &Option<Switchover>| current.as_ref() == Some(&preparer.switchover);
    let rehearsed = tokio::select! {
        rehearsed = preparer.rehearse() => Some(rehearsed),
        () = async { drop(states.wait_for(|state| !is_current(&state.switchover)).await) } => None,
    };
    let outcome = match rehearsed {
        Some(Ok(())) => preparer.pause_clients().await,
        Some(Err(error)) => Err(error),
        // The switchover has ended or changed in the meantime.
        None => Ok(()),
    };
    let result = match outcome {
        Ok(()) => Ok(()),
        Err(refusal) => {
            let why = format!("{refusal}; the primary is unchanged");
            let end = Command::EndSwitchover {
                request,
                why,
                at: wall(),
            };
            propose_until_committed(&node, end).await
        }
    };
    node.lock_state().primary.preparation = None;
    Ok(result?)
}

impl Preparer<'_> {
    /// Publishes the progress in this node's status report. `obstacle` says what the switchover is waiting for.
    fn report(&self, phase: Phase, obstacle: &str) {
        let checkpointing = phase == Phase::FirstCheckpoint;
        let preparation = Preparation {
            request: self.switchover.request.clone(),
            checkpointing,
            obstacle: obstacle.to_owned(),
        };
        let before = self.node.lock_state().primary.preparation.replace(preparation);
        if before.is_none_or(|before| before.checkpointing != checkpointing) {
            self.node.report_now.notify_one();
        }
    }

    /// Returns whether the local server runs but fails its clients.
    fn is_failing(&self) -> bool {
        PrimaryCondition::latest(&self.node.consensus.state(), &self.node.reports.view()).is_failing()
    }

    /// Rehearses the switchover if the server allows it, and otherwise only waits for the checks to pass.
    async fn rehearse(&self) -> Result<(), PrepareError> {
        let is_observable = {
            let observed = self.node.observed.borrow();
            observed
                .as_ref()
                .is_some_and(|(_, pg)| matches!(pg.server, Server::Primary(_)))
        };
        let why = if !is_observable && self.is_failing() {
            "the agent has no working session".to_owned()
        } else {
            match self.time_handover().await {
                // A failure of the server skips the rehearsal. Any other result is final.
                Err(PrepareError::Postgres(error)) => error.to_string(),
                result => return result,
            }
        };
        tracing::warn!(why, "skipping the rehearsal of the switchover");
        self.node.lock_state().primary.unrehearsed = Some(self.switchover.request.clone());
        let begun = Instant::now();
        while let Some(obstacle) = self.blocked_check() {
            self.report_obstacle(begun, obstacle)?;
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }

    /// Reports what the switchover is waiting for, and fails once the deadline after `begun` has passed.
    fn report_obstacle(&self, begun: Instant, obstacle: String) -> Result<(), PrepareError> {
        self.report(Phase::Timed, &obstacle);
        if begun.elapsed() < self.deadline {
            Ok(())
        } else {
            Err(PrepareError::NotReady(HumanDuration(self.deadline), obstacle))
        }
    }

    /// Times a checkpoint and the target's replay of it, until together they are short enough or the deadline passes.
    async fn time_handover(&self) -> Result<(), PrepareError> {
        self.wait_for_slot_copies().await;
        self.report(Phase::FirstCheckpoint, "the primary is performing a checkpoint");
        let mut checkpoint_time = self.time_checkpoint().await?;
        let begun = Instant::now();
        let limit = self.deadline / REHEARSAL_LIMIT_DIVISOR;
        let mut previous_total = None;
        loop {
            let replay_time = self.time_replay(begun).await?;
            let total = checkpoint_time + replay_time;
            if self.accepts_any_duration() || is_short_enough(total, previous_total, limit) {
                return Ok(());
            }
            self.report_obstacle(begun, format!(
                "writes would stop for too long: a checkpoint takes {} and the target's replay takes {} (limit: {}); \
                 reduce the write load or raise switchover_deadline_ms",
                HumanDuration(checkpoint_time),
                HumanDuration(replay_time),
                HumanDuration(limit.max(QUICK_REHEARSAL))
            ))?;
            previous_total = Some(total);
            checkpoint_time = self.time_checkpoint().await?;
        }
    }

    async fn time_checkpoint(&self) -> Result<Duration, PrepareError> {
        let instance = &self.server.instance;
        let took = instance
            .checkpoints()
            .timed_checkpoint(CHECKPOINT_STALL_TIMEOUT)
            .await?;
        Ok(took)
    }

    /// Measures how long the target needs to replay everything that is flushed now. The deadline runs from `begun`.
    async fn time_replay(&self, begun: Instant) -> Result<Duration, PrepareError> {
        let flush_lsn = self.server.instance.checkpoints().current_wal_flush().await?;
        let flushed_at = Instant::now();
        while let Some(obstacle) = self.obstacle(flush_lsn).await {
            self.report_obstacle(begun, obstacle)?;
            tokio::time::sleep(POLL).await;
        }
        Ok(flushed_at.elapsed())
    }

    /// Returns whether the switchover proceeds however long the rehearsal took.
    fn accepts_any_duration(&self) -> bool {
        // A restart in place is expected to take as long as its shutdown.
        let is_restart_in_place = self.switchover.to == self.switchover.from;
        is_restart_in_place || self.switchover.is_emergency() || self.is_failing()
    }

    /// Pauses the poolers, reports readiness, and waits for the coordinator.
    async fn pause_clients(&self) -> Result<(), PrepareError> {
        // This guard keeps the poolers paused until the cluster state records the reason for the pause.
        let paused = match self.node.poolers.get() {
            Some(poolers) => Some(poolers.pause(self.server.instance.clients().tcp_backends()).await),
            None => None,
        };
        let _pause_guard = match paused.transpose() {
            // A pause waits for the running transactions, which may never end on such a server.
            Err(error) if self.is_failing() => {
                tracing::warn!(%error, "could not pause client connections; continuing because the primary is failing");
                None
            }
            paused => paused?,
        };
        self.report(Phase::Timed, "waiting for the coordinator");
        // This tells the coordinator, through the next status report, that the primary is ready.
        self.node
            .record(Outcome::Prepared(Some(self.switchover.request.clone())));
        self.node.report_now.notify_one();
        let mut states = self.node.consensus.watch();
        let proceeded = states.wait_for(|state| state.switchover.as_ref() != Some(&self.switchover));
        if tokio::time::timeout(PAUSE_TIMEOUT, proceeded).await.is_err() {
            self.node.record(Outcome::Prepared(None));
            return Err(PrepareError::NotConfirmed);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeats_rehearsal_until_quick_or_stable() {
        let proceeds = |took, previous: Option<u64>| {
            is_short_enough(
                Duration::from_secs(took),
                previous.map(Duration::from_secs),
                Duration::from_secs(5),
            )
        };
        // The arguments are the seconds of this rehearsal and of the previous one. The limit is five seconds.
        assert!(proceeds(1, None));
        assert!(!proceeds(4, None));
        assert!(!proceeds(4, Some(60)));
        assert!(proceeds(4, Some(5)));
        assert!(!proceeds(6, Some(6)));
    }
}
