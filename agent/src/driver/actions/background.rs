//! Starts work that must not block the *node loop*, which observes the local server and decides what to do with it.
//!
//! A *job* is a long operation on the data directory, such as a base backup, and only one runs at a time. A *background
//! task* is anything else, and one of each kind can run. Both wake the loop when they finish. The loop requests them
//! again if they are still needed.

use crate::driver::error::{PerformError, TaskError};
use crate::driver::node::Node;
use crate::driver::retry_log::warn_if;
use crate::driver::state::BackgroundTask;
use agent_decide::node::Outcome;
use std::sync::Arc;
use std::time::Duration;

/// Starts a long job on the data directory, unless one is running. The server counts as busy until it finishes.
pub(super) fn spawn_job<F>(node: &Arc<Node>, name: &'static str, work: F)
where
    F: Future<Output = Result<(), PerformError>> + Send + 'static,
{
    if !node.lock_state().work.begin_job(name) {
        return;
    }
    let node = node.clone();
    tokio::spawn(async move {
        tracing::info!(job = name, "job started");
        let outcome = work.await;
        let mut driver_state = node.lock_state();
        driver_state.work.end_job();
        match outcome {
            Ok(()) => {
                tracing::info!(job = name, "job completed");
                driver_state.work.last_error = None;
                driver_state
                    .memory
                    .record(Outcome::JobSucceeded, node.clock.now());
            }
            Err(error) => {
                tracing::error!(job = name, %error, "job failed");
                driver_state.work.last_error = Some(format!("{name}: {error}"));
                driver_state.memory.record(Outcome::JobFailed, node.clock.now());
            }
        }
        drop(driver_state);
        node.wake_loop.notify_one();
    });
}

/// Starts a background task, unless one of the same kind is running.
pub fn spawn_background<F>(node: &Arc<Node>, kind: BackgroundTask, work: F)
where
    F: Future<Output = Result<(), TaskError>> + Send + 'static,
{
    if !node.lock_state().work.begin_task(kind) {
        return;
    }
    let node = node.clone();
    tokio::spawn(async move {
        let started = node.clock.now();
        if let Err(error) = work.await {
            let now = node.clock.now();
            let persistent = node.lock_state().work.record_task_failure(kind, started, now);
            // Warn only about failures that persist, or about a failure to kill a server that must stop writing (a
            // fence).
            let urgent = persistent || kind == BackgroundTask::Fence;
            warn_if!(
                urgent,
                error = error.to_string(),
                "could not {}; retrying",
                kind.action()
            );
            // Back off, so that a failing task is not retried in every iteration of the loop.
            tokio::time::sleep(Duration::from_millis(200)).await;
        } else {
            node.lock_state().work.record_task_success(kind);
        }
        node.lock_state().work.end_task(kind);
        node.wake_loop.notify_one();
    });
}
