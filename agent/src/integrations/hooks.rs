//! Runs the operator's hooks on promotions, demotions and restarts of the local server.
//!
//! Hooks run one at a time, in event order. Each event belongs to an epoch, a numbered period with at most one primary.
//! An event that a newer epoch has superseded is skipped, so that a hook never moves an address to a former primary.
//!
//! A file records that `promotion` has run and `demotion` has not, so that the next agent runs `demotion` after a
//! crash.

use agent_config::{Hook, HookEvent};
use agent_core::cluster::{Command, EventKind};
use agent_core::ids::Epoch;
use agent_ports::Consensus;
use agent_ports::wall_time::stamp;
use serde_json::json;
use std::fs::File;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::io::AsyncWriteExt;
use tokio::sync::{mpsc, oneshot};
use units::HumanDuration;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const RECORD_TIMEOUT: Duration = Duration::from_secs(10);

/// A handle for queuing hook events. Cheap to clone.
#[derive(Clone)]
pub struct Hooks {
    hooks: Arc<Vec<Hook>>,
    queue: mpsc::UnboundedSender<QueuedEvent>,
    /// The epoch of the latest queued event.
    newest: Arc<AtomicU64>,
    /// An earlier agent has run `promotion`, and no agent has run `demotion` since.
    was_promoted: Arc<AtomicBool>,
}

/// The paths of the hooks' state files.
pub struct HookFiles {
    /// The file that exists from the `promotion` hooks until the `demotion` hooks have run.
    promoted: PathBuf,
    /// The lock file that is held while hooks run. During a major upgrade, both agents of a node share it, so that
    /// one's `demotion` ends before the other's `promotion`.
    lock: PathBuf,
}

impl HookFiles {
    /// `is_upgrade_agent` is set for the new cluster's agent in a major upgrade, whose state directory is inside the
    /// old agent's.
    #[must_use]
    pub fn new(state_dir: &std::path::Path, is_upgrade_agent: bool) -> HookFiles {
        let shared = state_dir
            .parent()
            .filter(|_| is_upgrade_agent)
            .unwrap_or(state_dir);
        HookFiles {
            promoted: state_dir.join("hooks.promoted"),
            lock: shared.join("hooks.lock"),
        }
    }

    /// Waits for the other agent's hooks, and records a promotion. The other agent runs no hooks until the returned
    /// lock file is dropped.
    fn begin(&self, kind: HookEvent) -> std::io::Result<File> {
        let lock = File::options().create(true).append(true).open(&self.lock)?;
        lock.lock()?;
        // The file need not be durable, because a reboot also drops any addresses that the hooks have added. A failover
        // must not wait for a flush.
        if kind == HookEvent::Promotion {
            File::create(&self.promoted)?;
        }
        Ok(lock)
    }
}

/// An event that waits for its hooks.
struct QueuedEvent {
    kind: HookEvent,
    epoch: Epoch,
    /// Dropped when all hooks for the event have finished.
    _done: oneshot::Sender<()>,
}

impl Hooks {
    /// Runs `hooks` on a separate task until every clone is dropped. `report` gets the failure, if any, of each
    /// event's hooks.
    #[must_use]
    pub fn start(
        hooks: Vec<Hook>,
        files: HookFiles,
        consensus: Arc<dyn Consensus>,
        report: impl Fn(Option<String>) + Send + 'static,
    ) -> Hooks {
        let (queue, events) = mpsc::unbounded_channel();
        let handle = Hooks {
            hooks: Arc::new(hooks),
            queue,
            newest: Arc::default(),
            was_promoted: Arc::new(files.promoted.exists().into()),
        };
        if !handle.hooks.is_empty() {
            let (hooks, newest) = (handle.hooks.clone(), handle.newest.clone());
            tokio::spawn(run_all(hooks, Arc::new(files), events, newest, consensus, report));
        }
        handle
    }

    /// Whether an earlier agent left `demotion` to be run. Only the first call can return true.
    #[must_use]
    pub fn take_missed_demotion(&self) -> bool {
        self.was_promoted.swap(false, Ordering::SeqCst)
    }

    /// Queues the hooks for `event`. Returns immediately unless one of them has `wait = true`.
    pub async fn notify(&self, event: HookEvent, epoch: Epoch) {
        let matches_event = |hook: &&Hook| hook.on.contains(&event);
        let (has_hooks, waits) = {
            let hooks = || self.hooks.iter().filter(matches_event);
            (hooks().count() > 0, hooks().any(|hook| hook.wait))
        };
        // Promotions and demotions are queued even without hooks for them, because they update the `promoted` file.
        // Either one also makes a demotion that an earlier agent missed obsolete.
        if matches!(event, HookEvent::Promotion | HookEvent::Demotion) {
            self.was_promoted.store(false, Ordering::SeqCst);
        } else if !has_hooks {
            return;
        }
        self.newest.fetch_max(epoch.0, Ordering::SeqCst);
        let (done, finished) = oneshot::channel();
        let queued = QueuedEvent {
            kind: event,
            epoch,
            _done: done,
        };
        if self.queue.send(queued).is_ok() && waits {
            // The sender is only ever dropped, so the error is expected.
            let _ = finished.await;
        }
    }
}

/// Runs the hooks of each queued event in turn, and records each outcome as a cluster event. `newest` is the epoch of
/// the latest queued event.
async fn run_all(
    hooks: Arc<Vec<Hook>>,
    files: Arc<HookFiles>,
    mut events: mpsc::UnboundedReceiver<QueuedEvent>,
    newest: Arc<AtomicU64>,
    consensus: Arc<dyn Consensus>,
    report: impl Fn(Option<String>),
) {
    while let Some(event) = events.recv().await {
        // `lock` keeps the other agent of a major upgrade from running hooks until this event is done.
        let (task_files, kind) = (files.clone(), event.kind);
        let lock = tokio::task::spawn_blocking(move || task_files.begin(kind)).await;
        if let Ok(Err(error)) = &lock {
            tracing::warn!(%error, "could not record the hook event in the state directory");
        }
        let superseded = || {
            let latest_event_epoch = Epoch(newest.load(Ordering::SeqCst));
            is_superseded(
                event.kind,
                event.epoch,
                latest_event_epoch,
                consensus.state().epoch,
            )
        };
        let due: Vec<&Hook> = hooks.iter().filter(|hook| hook.on.contains(&kind)).collect();
        let mut last_failure = None;
        for hook in &due {
            let outcome = match run_with_retries(hook, &event, consensus.as_ref(), superseded).await {
                Ok(outcome) => outcome,
                Err(why) => {
                    last_failure = Some(format!(
                        "hook \"{}\" for {} {why}",
                        hook.program.display(),
                        kind.name()
                    ));
                    why.to_string()
                }
            };
            record_outcome(&consensus, hook, &event, &outcome);
        }
        if !due.is_empty() {
            report(last_failure);
        }
        if kind == HookEvent::Demotion {
            // If the removal fails, the next agent repeats the hooks.
            drop(tokio::fs::remove_file(&files.promoted).await);
        }
    }
}

/// Logs the outcome of a hook, and records it as a cluster event in the background.
fn record_outcome(consensus: &Arc<dyn Consensus>, hook: &Hook, event: &QueuedEvent, outcome: &str) {
    tracing::info!(program = %hook.program.display(), event = event.kind.name(), epoch = %event.epoch, outcome, "hook");
    let text = format!(
        "{}: {} for {} in epoch {}: {outcome}",
        consensus.state().name_of(consensus.node_id()),
        hook.program.display(),
        event.kind.name(),
        event.epoch
    );
    let command = Command::note(EventKind::Hook, text, stamp());
    let consensus = consensus.clone();
    // The next hook must not wait for a Raft leader.
    tokio::spawn(async move {
        if let Err(error) = consensus.propose(command, RECORD_TIMEOUT).await {
            tracing::warn!(%error, "could not record the hook result as a cluster event");
        }
    });
}

/// Returns whether an event of `epoch` is obsolete.
///
/// `latest_event_epoch` is the epoch of the latest queued event, which supersedes all earlier ones. `cluster_epoch` is
/// the cluster's epoch, possibly another node's, which supersedes only promotions.
fn is_superseded(kind: HookEvent, epoch: Epoch, latest_event_epoch: Epoch, cluster_epoch: Epoch) -> bool {
    let is_promotion = matches!(kind, HookEvent::BeforePromotion | HookEvent::Promotion);
    latest_event_epoch > epoch || (is_promotion && cluster_epoch > epoch)
}

/// The reason why one run of a hook failed.
#[derive(Debug, thiserror::Error)]
enum RunError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("timed out after {} and was killed", HumanDuration(*.0))]
    TimedOut(Duration),
    /// `last_line` is from the hook's standard error, with secrets redacted.
    #[error("{status}: {last_line}")]
    Exited { status: ExitStatus, last_line: String },
}

/// The failure of a hook's last attempt.
#[derive(Debug, thiserror::Error)]
#[error("failed after {:.1} s, attempt {attempts} of {attempts}: {source}", took.as_secs_f32())]
struct HookFailed {
    took: Duration,
    attempts: u32,
    source: RunError,
}

/// Runs a hook until it succeeds or has no tries left. Returns a description of the outcome.
async fn run_with_retries(
    hook: &Hook,
    event: &QueuedEvent,
    consensus: &dyn Consensus,
    superseded: impl Fn() -> bool,
) -> Result<String, HookFailed> {
    let mut attempts = 0;
    while !superseded() {
        attempts += 1;
        let began = Instant::now();
        let finished = run(hook, event, consensus).await;
        let took = began.elapsed();
        match finished {
            Ok(()) => return Ok(format!("done after {:.1} s", took.as_secs_f32())),
            Err(source) if attempts >= hook.tries => {
                return Err(HookFailed {
                    took,
                    attempts,
                    source,
                });
            }
            // Only the operator knows what a hook's failure means, so every kind is retried.
            Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
    Ok("superseded by a newer epoch".to_owned())
}

/// Runs a hook once, with a JSON description of the event on its standard input.
async fn run(hook: &Hook, event: &QueuedEvent, consensus: &dyn Consensus) -> Result<(), RunError> {
    let state = consensus.state();
    let me = consensus.node_id();
    let address = |node| state.members.get(&node).map(|member| member.postgres.clone());
    let text = json!({
        "event": event.kind.name(),
        "epoch": event.epoch.0,
        "cluster": state.name,
        "node": state.name_of(me),
        "address": address(me),
        "primary": state.holder.map(|holder| state.name_of(holder)),
        "primary_address": state.holder.and_then(address),
        "at_unix_ms": stamp().0,
    })
    .to_string();
    let mut command = tokio::process::Command::new(&hook.program);
    command
        .args(&hook.arguments)
        .env("PGCTL_EVENT", event.kind.name())
        .env("PGCTL_EPOCH", event.epoch.0.to_string())
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    let work = async {
        let mut child = command.spawn()?;
        if let Some(mut stdin) = child.stdin.take() {
            // A hook need not read its input. Only its exit status counts.
            let _ = stdin.write_all(text.as_bytes()).await;
        }
        child.wait_with_output().await
    };
    let output = tokio::time::timeout(hook.timeout, work)
        .await
        .map_err(|_| RunError::TimedOut(hook.timeout))??;
    if output.status.success() {
        return Ok(());
    }
    let stderr = redact::program_output(
        &String::from_utf8_lossy(&output.stderr),
        &hook.program,
        &hook.arguments,
    );
    let last = stderr
        .lines()
        .rfind(|line| !line.trim().is_empty())
        .unwrap_or_default();
    Err(RunError::Exited {
        status: output.status,
        last_line: last.chars().take(200).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_epoch_supersedes_earlier_events() {
        let (third, fourth) = (Epoch(3), Epoch(4));
        for (kind, latest_event_epoch, cluster_epoch, superseded) in [
            (HookEvent::Promotion, third, third, false),
            (HookEvent::Promotion, third, fourth, true),
            (HookEvent::Demotion, third, fourth, false),
            (HookEvent::Demotion, fourth, fourth, true),
        ] {
            assert_eq!(
                is_superseded(kind, third, latest_event_epoch, cluster_epoch),
                superseded,
                "{kind:?}"
            );
        }
    }
}
