//! Runs the actions of one decision in order, in a task outside the node loop.
//!
//! The *node loop* observes the local PostgreSQL server and decides what to do with it. It must stay responsive while a
//! start or a promotion is in progress, so that it can still *fence* the server, that is, kill it to stop its writes.

use super::actions::background::spawn_background;
use super::actions::perform;
use super::error::{PerformError, ReinitError};
use super::node::{Node, server_of};
use super::state::BackgroundTask;
use agent_core::time::MonoTime;
use agent_core::view::Server;
use agent_decide::node::NodeAction;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use units::HumanDuration;

/// The pause after starting a background task, which the loop requests again until it has completed.
const PAUSE_AFTER_SPAWN: Duration = Duration::from_millis(10);
/// The pause after a completed action. It only limits the rate of an action that has no effect.
const PAUSE_AFTER_SUCCESS: Duration = Duration::from_millis(1);
/// The pause after a failure.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(250);

/// The task that is running actions, if any. Only one runs at a time; fencing does not wait for it.
#[derive(Default)]
pub(super) struct ActionTask(Option<RunningActions>);

struct RunningActions {
    description: &'static str,
    since: MonoTime,
    /// Yields the pause before the next decision.
    handle: JoinHandle<Duration>,
}

impl ActionTask {
    /// Starts the actions that `rule` decided. Must not be called while a task is running.
    pub(super) fn begin(&mut self, node: &Arc<Node>, rule: &str, actions: Vec<NodeAction>) {
        let description = actions.iter().find_map(describe_action);
        let task = run_actions(node.clone(), rule.to_owned(), actions);
        self.0 = Some(RunningActions {
            description: description.unwrap_or("an action"),
            since: node.clock.now(),
            handle: tokio::spawn(task),
        });
    }

    /// Describes the running task for operators, or returns `None` if idle. The text is a phrase for use within a
    /// sentence.
    pub(super) fn describe(&self, node: &Node) -> Option<String> {
        let current = self.0.as_ref()?;
        let seconds = node.clock.now().since(current.since).as_secs();
        Some(match seconds {
            0 => current.description.to_owned(),
            _ => format!(
                "{}, started {} ago{},",
                current.description,
                HumanDuration(Duration::from_secs(seconds)),
                replay_progress(node)
            ),
        })
    }

    /// Waits for the task to finish and returns the pause before the next decision. Never completes if idle.
    pub(super) async fn finished(&mut self) -> Duration {
        let Some(current) = &mut self.0 else {
            return std::future::pending().await;
        };
        // A panic aborts the agent. In tests, where panics unwind, it counts as a failure.
        let pause = (&mut current.handle).await.unwrap_or(PAUSE_AFTER_FAILURE);
        self.0 = None;
        pause
    }
}

/// Describes a standby's replay progress, which is what a promotion waits for.
fn replay_progress(node: &Node) -> String {
    let observed = node.observed.borrow();
    match observed.as_ref().map(|(_, pg)| &pg.server) {
        Some(Server::Standby(standby)) => {
            format!(
                " (WAL is replayed up to {} of {})",
                standby.replay, standby.position.lsn
            )
        }
        _ => String::new(),
    }
}

/// Performs the actions in order until one fails. Returns the pause before the next decision.
async fn run_actions(node: Arc<Node>, rule: String, actions: Vec<NodeAction>) -> Duration {
    let Ok(server) = server_of(&node) else {
        return PAUSE_AFTER_FAILURE;
    };
    let in_background = actions.iter().all(|action| describe_action(action).is_none());
    for action in actions {
        if let Err(error) = perform(&node, server, action).await {
            if !matches!(error, PerformError::Reinit(ReinitError::StillBlocked(_))) {
                tracing::error!(rule, %error, "could not perform an action on the server");
            }
            node.lock_state().work.last_error = Some(error.to_string());
            return PAUSE_AFTER_FAILURE;
        }
        let mut driver_state = node.lock_state();
        // Keep the error of a failed job visible, because starting its retry is no proof of success.
        if driver_state.memory.job_failed_at.is_none() {
            driver_state.work.last_error = None;
        }
    }
    if in_background {
        PAUSE_AFTER_SPAWN
    } else {
        PAUSE_AFTER_SUCCESS
    }
}

/// Runs fencing actions without waiting for the task in progress.
pub(super) fn fence_now(node: &Arc<Node>, actions: Vec<NodeAction>) {
    let task_node = node.clone();
    spawn_background(node, BackgroundTask::Fence, async move {
        let server = server_of(&task_node)?;
        for action in actions {
            perform(&task_node, server, action).await?;
        }
        Ok(())
    });
}

/// Describes an action. Returns `None` for actions that only start a separate job or background task.
fn describe_action(action: &NodeAction) -> Option<&'static str> {
    let description = match action {
        NodeAction::SetDataAside { .. } => "setting the data directory aside",
        NodeAction::Start { .. } | NodeAction::StartSocketOnly { .. } => "server startup",
        NodeAction::Configure { .. } => "a configuration change",
        NodeAction::StopDiverged { .. }
        | NodeAction::ForgetLaterTimelines
        | NodeAction::Stop
        | NodeAction::Restart => "a server stop",
        NodeAction::Promote { .. } => "a promotion",
        NodeAction::RestartInPlace { .. } => "a restart in place",
        NodeAction::Fence { .. } => "fencing",
        NodeAction::Shutdown { .. } | NodeAction::HastenShutdown | NodeAction::AbortShutdown => "a shutdown",
        NodeAction::KeepRestored { .. } => "adopting the restored data directory",
        NodeAction::MarkDiverged { .. } => "marking the data directory as diverged",
        NodeAction::CreateDatabase
        | NodeAction::Copy { .. }
        | NodeAction::Restore { .. }
        | NodeAction::Rewind { .. }
        | NodeAction::OpenClientGate { .. }
        | NodeAction::Checkpoint { .. }
        | NodeAction::MarkSync { .. }
        | NodeAction::Propose(_)
        | NodeAction::RestoreInPlace { .. }
        | NodeAction::PutBack { .. } => return None,
    };
    Some(description)
}
