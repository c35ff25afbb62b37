//! Runs the actions of one decision in order, in a task outside the node loop.

use super::node::{Errand, Node};
use super::perform::{PerformError, errand, perform, server_of};
use super::reinit::ReinitError;
use agent_core::decide::node::NodeAction;
use agent_core::time::MonoTime;
use agent_core::units::Span;
use agent_core::view::Server;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;

/// The pause after starting a background task, which the loop requests again until it has completed.
const STARTED: Duration = Duration::from_millis(10);
/// The pause after a completed action. It only limits the rate of an action that has no effect.
const DONE: Duration = Duration::from_millis(1);
/// The pause after a failure.
const FAILED: Duration = Duration::from_millis(250);

/// The task that is running actions, if any. Only one runs at a time; fencing does not wait for it.
#[derive(Default)]
pub(super) struct AtWork(Option<Work>);

struct Work {
    what: &'static str,
    since: MonoTime,
    /// Yields the pause before the next decision.
    running: JoinHandle<Duration>,
}

impl AtWork {
    /// Starts the actions that `rule` decided. Must not be called while a task is running.
    pub(super) fn begin(&mut self, node: &Arc<Node>, rule: &str, actions: Vec<NodeAction>) {
        let what = actions.iter().map(name).find(|name| !name.is_empty());
        let carried_out = carry_out(node.clone(), rule.to_owned(), actions);
        self.0 = Some(Work {
            what: what.unwrap_or("an action"),
            since: node.clock.now(),
            running: tokio::spawn(carried_out),
        });
    }

    /// Describes the running task for operators, or returns `None` if idle.
    pub(super) fn what(&self, node: &Node) -> Option<String> {
        let work = self.0.as_ref()?;
        let seconds = node.clock.now().since(work.since).as_secs();
        Some(match seconds {
            0 => work.what.to_owned(),
            _ => format!(
                "{}, started {} ago{},",
                work.what,
                Span(Duration::from_secs(seconds)),
                replayed(node)
            ),
        })
    }

    /// Waits for the task to finish and returns the pause before the next decision. Never completes if idle.
    pub(super) async fn ended(&mut self) -> Duration {
        let Some(work) = &mut self.0 else {
            return std::future::pending().await;
        };
        // A panic aborts the agent. In tests, where panics unwind, it counts as a failure.
        let rest = (&mut work.running).await.unwrap_or(FAILED);
        self.0 = None;
        rest
    }
}

/// Describes a standby's replay progress, which is what a promotion waits for.
fn replayed(node: &Node) -> String {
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

async fn carry_out(node: Arc<Node>, rule: String, actions: Vec<NodeAction>) -> Duration {
    let Ok(server) = server_of(&node) else {
        return FAILED;
    };
    let in_background = actions.iter().all(|action| name(action).is_empty());
    for action in actions {
        if let Err(error) = perform(&node, server, action).await {
            if !matches!(error, PerformError::Reinit(ReinitError::StillBlocked(_))) {
                tracing::error!(rule, %error, "could not perform an action on the server");
            }
            node.desk().trouble = Some(error.to_string());
            return FAILED;
        }
        let mut desk = node.desk();
        if desk.memory.job_failed_at.is_none() {
            desk.trouble = None;
        }
    }
    if in_background { STARTED } else { DONE }
}

/// Runs fencing actions without waiting for the task in progress.
pub(super) fn end(node: &Arc<Node>, actions: Vec<NodeAction>) {
    let ending = node.clone();
    errand(node, Errand::Fence, async move {
        let server = server_of(&ending).map_err(|error| error.to_string())?;
        for action in actions {
            let ended = perform(&ending, server, action).await;
            ended.map_err(|error| error.to_string())?;
        }
        Ok(())
    });
}

/// Describes an action. Returns an empty string for actions that run as a separate job or background task.
fn name(action: &NodeAction) -> &'static str {
    match action {
        NodeAction::SetDataAside { .. } => "setting the data directory aside",
        NodeAction::Start { .. } => "server startup",
        NodeAction::Configure { .. } => "a configuration change",
        NodeAction::StopDiverged { .. } | NodeAction::Stop | NodeAction::Restart => "a server stop",
        NodeAction::Promote { .. } => "a promotion",
        NodeAction::Fence { .. } => "fencing",
        NodeAction::Shutdown { .. } => "a shutdown",
        NodeAction::KeepRestored { .. } => "adopting the restored data directory",
        NodeAction::MarkStrayed { .. } => "marking the data directory as diverged",
        NodeAction::CreateDatabase
        | NodeAction::Copy { .. }
        | NodeAction::Restore { .. }
        | NodeAction::Rewind { .. }
        | NodeAction::OpenGate { .. }
        | NodeAction::Checkpoint { .. }
        | NodeAction::MarkSync { .. }
        | NodeAction::Propose(_)
        | NodeAction::RestoreInPlace { .. }
        | NodeAction::PutBack { .. } => "",
    }
}
