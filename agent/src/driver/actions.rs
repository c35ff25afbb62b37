//! Executes the actions on the local PostgreSQL server that `decide::node` returns.
//!
//! Two terms recur. A node *pledges* before a failover: it commits never to support the old epoch again, and
//! disconnects its standby. The *lineage* of a data directory is the epoch whose primary's timeline history it is known
//! to follow.

use super::copy;
use super::node::{ManagedServer, Node, server_conf};
use super::promote::{open_gate, promote};
use super::reinit::{ReinitError, set_data_aside};
use super::restore;
use super::retry_log::{Failures, warn_if};
use super::start::start;
use super::state::BackgroundTask;
use crate::integrations::HookEvent;
use crate::lease::PacketFilterError;
use agent_core::cluster::{Command, SyncRule};
use agent_core::decide::node::{Conf, NodeAction};
use agent_core::ids::Epoch;
use agent_core::view::Upstream;
use agent_fencing::CleanShutdown;
use agent_ports::ProposeError;
use agent_ports::wall_time::stamp as wall;
use agent_postgres::{PgError, StopMode};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

/// How long a shutdown may make no progress before the server is killed.
const STOP_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the archiver and WAL senders may make no progress after the shutdown checkpoint.
const EXIT_STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// The total time that the archiver and WAL senders may take while no node accepts writes.
const URGENT_EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of one Raft proposal.
pub(super) const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an action waits for a fence to complete.
const FENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// An error from executing an action.
#[derive(Debug, thiserror::Error)]
pub(super) enum PerformError {
    #[error(transparent)]
    Postgres(#[from] PgError),
    #[error(
        "could not record the state of the data directory: {0}; free disk space in the agent's state_dir"
    )]
    DataState(#[from] std::io::Error),
    #[error("could not confirm that this node was chosen to run initdb: {0}")]
    NotChosen(ProposeError),
    #[error("the lease of epoch {0} expired before the promotion")]
    LeaseExpired(Epoch),
    #[error(transparent)]
    KernelLease(#[from] PacketFilterError),
    #[error("{0}")]
    Restore(String),
    #[error(transparent)]
    Reinit(#[from] ReinitError),
}

/// Executes one action. Long actions are only started, and continue in the background.
pub(super) async fn perform(
    node: &Arc<Node>,
    server: &ManagedServer,
    action: NodeAction,
) -> Result<(), PerformError> {
    let stops = action.stops_standby() || matches!(action, NodeAction::Restart | NodeAction::Shutdown { .. });
    let result = Box::pin(dispatch(node, server, action)).await;
    if stops && server.instance.postmaster().borrow().is_none() {
        node.lock_state().memory.stopped_by_agent = true;
    }
    result
}

async fn dispatch(node: &Arc<Node>, server: &ManagedServer, action: NodeAction) -> Result<(), PerformError> {
    match action {
        NodeAction::CreateDatabase => {
            spawn_job(node, "initdb", create_database(node.clone()));
            Ok(())
        }
        NodeAction::Copy { from, epoch } => {
            spawn_job(node, "base backup", copy::copy(node.clone(), from, epoch));
            Ok(())
        }
        NodeAction::Restore { backup, epoch } => {
            spawn_job(node, "restore", copy::restore(node.clone(), backup, epoch));
            Ok(())
        }
        NodeAction::Rewind { from, epoch } => {
            spawn_job(node, "rewind", rewind(node.clone(), from, epoch));
            Ok(())
        }
        NodeAction::SetDataAside { why, source } => set_data_aside(node, server, &why, &source).await,
        NodeAction::Start { conf } => start(node, server, conf).await,
        NodeAction::Configure { conf, lineage } => configure(node, server, conf, lineage).await,
        NodeAction::StopDiverged { epoch, source } => stop_diverged(node, server, epoch, &source).await,
        NodeAction::Promote { grant, conf } => promote(node, server, grant, conf).await,
        NodeAction::Fence { epoch, why } => {
            // A clean start or stop also ends an epoch, with the server already shut down.
            let running = server.instance.postmaster().borrow().is_some();
            warn_if!(running || node.gate_open(epoch), %epoch, why, "fencing the server");
            node.lease.stop_renewing(epoch);
            // A process in uninterruptible sleep can delay the fence for as long as its disk stalls. The loop must
            // continue meanwhile.
            let _ = tokio::time::timeout(FENCE_TIMEOUT, server.fencer.kill_server(epoch)).await;
            Ok(())
        }
        NodeAction::Stop => stop(server).await,
        NodeAction::Restart => {
            tracing::info!("restarting the server at an operator's request");
            node.run_hooks(HookEvent::BeforeRestart).await;
            node.lock_state().restart.begin();
            let stopped = stop(server).await;
            if let Err(error) = &stopped {
                report_kill(node, error);
            }
            stopped
        }
        NodeAction::Shutdown { epoch } => stop_primary(node, server, epoch).await,
        NodeAction::OpenGate { epoch } => {
            spawn_background(node, BackgroundTask::OpenGate, open_gate(node.clone(), epoch));
            Ok(())
        }
        NodeAction::Checkpoint { request } => {
            spawn_background(
                node,
                BackgroundTask::Checkpoint,
                super::switchover::prepare(node.clone(), request),
            );
            Ok(())
        }
        NodeAction::MarkSync { rule, from_zero } => {
            spawn_background(
                node,
                BackgroundTask::MarkSync,
                mark_sync(node.clone(), rule, from_zero),
            );
            Ok(())
        }
        NodeAction::RestoreInPlace {
            id,
            round,
            target,
            goes_on: resumes,
        } => {
            let work = restore::restore(node.clone(), id, round, target, resumes);
            spawn_job(node, "restore in place", work);
            Ok(())
        }
        NodeAction::PutBack { id } => {
            spawn_job(
                node,
                "putting the old data back",
                restore::revert_restore(node.clone(), id),
            );
            Ok(())
        }
        NodeAction::KeepRestored { .. } => restore::keep_restored_data(node).await,
        NodeAction::MarkStrayed { why } => {
            tracing::error!(
                why,
                "the data directory has diverged and cannot be used until it is rewound"
            );
            server.instance.mark_diverged(&why).await?;
            Ok(())
        }
        NodeAction::Propose(command) => {
            spawn_background(
                node,
                BackgroundTask::Propose,
                propose(node.clone(), command.at(wall())),
            );
            Ok(())
        }
    }
}

/// Starts a long job on the data directory, unless one is running. The server counts as busy until it finishes.
fn spawn_job<F>(node: &Arc<Node>, name: &'static str, work: F)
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
                driver_state.memory.job_failed_at = None;
                driver_state.memory.jobs_failed = 0;
            }
            Err(error) => {
                tracing::error!(job = name, %error, "job failed");
                driver_state.work.last_error = Some(format!("{name}: {error}"));
                driver_state.record_job_failure(node.clock.now());
            }
        }
        drop(driver_state);
        node.wake_loop.notify_one();
    });
}

/// Starts a background task, unless one of the same kind is running.
pub(super) fn spawn_background<F>(node: &Arc<Node>, kind: BackgroundTask, work: F)
where
    F: Future<Output = Result<(), String>> + Send + 'static,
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
            let urgent = persistent || kind == BackgroundTask::Fence;
            warn_if!(urgent, error, "could not {}; retrying", kind.action());
            // Back off, so that a failing task is not retried in every iteration of the loop.
            tokio::time::sleep(Duration::from_millis(200)).await;
        } else {
            node.lock_state().work.record_task_success(kind);
        }
        node.lock_state().work.end_task(kind);
        node.wake_loop.notify_one();
    });
}

pub(super) fn server_of(node: &Node) -> Result<&ManagedServer, PgError> {
    node.server.as_ref().ok_or(PgError::NotRunning {
        action: "use the server of a witness",
    })
}

async fn create_database(node: Arc<Node>) -> Result<(), PerformError> {
    // This agent's state may be too old to show that the database exists. A successful proposal confirms the choice
    // against the latest state.
    let chosen = Command::ChooseCreator {
        node: node.id(),
        at: wall(),
    };
    node.consensus
        .propose(chosen, PROPOSAL_TIMEOUT)
        .await
        .map_err(PerformError::NotChosen)?;
    let server = server_of(&node)?;
    let _operation_guard = server.operation_lock.lock().await;
    let system_id = server.instance.initdb().await?;
    tracing::info!(%system_id, "initialized the data directory");
    Ok(())
}

async fn rewind(node: Arc<Node>, from: Upstream, epoch: Epoch) -> Result<(), PerformError> {
    let server = server_of(&node)?;
    let mut applied = server.operation_lock.lock().await;
    super::wal_backlog::archive_before_rewind(&node, server).await;
    applied.conf = None;
    // If the agent dies during the rewind, its next start must not use the partial result.
    node.set_data_state(None, true).await?;
    node.lock_state().memory.broken = false;
    match server.instance.rewind(&from).await {
        Ok(report) => {
            let kept = report.diverged_wal.as_deref().and_then(std::path::Path::to_str);
            tracing::info!(fork = %report.fork, rewound = report.rewound, kept, "rewind completed");
            if let Some(kept) = &report.diverged_wal {
                record_event(
                    &node,
                    "diverged-wal-kept",
                    format!(
                        "diverged WAL after {} was saved in {}",
                        report.fork,
                        kept.display()
                    ),
                );
            }
            node.lock_state().memory.broken = true;
            if report.rewound {
                node.mark_rewound(epoch).await?;
            } else {
                node.set_data_state(Some(epoch), false).await?;
            }
            node.lock_state().memory.diverged = None;
            Ok(())
        }
        Err(error) => {
            let mut driver_state = node.lock_state();
            driver_state.memory.broken = server.instance.half_rewound();
            // The role for a source cluster may lack the privileges for a rewind, but can always take a base backup.
            if error.is_caused_by_data() || (from.outside && error.is_denied()) {
                driver_state.record_rewind_failure(epoch);
            }
            Err(error.into())
        }
    }
}

async fn configure(
    node: &Arc<Node>,
    server: &ManagedServer,
    conf: Conf,
    lineage: Option<Epoch>,
) -> Result<(), PerformError> {
    let mut applied = server.operation_lock.lock().await;
    if conf.upstream.is_some() && node.must_stay_disconnected() {
        // The node pledged after the decision was made. Reconnecting to an upstream would break the pledge.
        return Ok(());
    }
    applied.conf = None;
    server.instance.reconfigure(&server_conf(&conf)).await?;
    applied.conf = Some(conf);
    if lineage.is_some() {
        node.set_data_state(lineage, false).await?;
    }
    Ok(())
}

/// Stops a diverged standby, but only once the rewind source responds. Until then it may as well serve reads.
async fn stop_diverged(
    node: &Arc<Node>,
    server: &ManagedServer,
    epoch: Epoch,
    source: &Upstream,
) -> Result<(), PerformError> {
    server.instance.check_source(source).await?;
    {
        let mut driver_state = node.lock_state();
        if driver_state.memory.lineage == Some(epoch) {
            // The standby was rewound, or seemed not to need it, and is still beyond the fork.
            driver_state.record_rewind_failure(epoch);
        }
        driver_state.memory.diverged = Some(epoch);
    }
    node.set_data_state(None, false).await?;
    stop(server).await
}

/// Stops a server that may not run here. If its shutdown stalls, it is killed and the stall is returned as the error.
pub(super) async fn stop(server: &ManagedServer) -> Result<(), PerformError> {
    let mut applied = server.operation_lock.lock().await;
    applied.conf = None;
    if let Err(error) = server.instance.stop(StopMode::Fast, STOP_STALL_TIMEOUT).await {
        tracing::warn!(%error, "could not stop the server; killing its processes");
        server.instance.abort_shutdown().await?;
        return Err(error.into());
    }
    finish_shutdown(server, std::future::pending()).await
}

/// Records a stalled shutdown as an event, and as the outcome of this node's turn in a rolling restart.
fn report_kill(node: &Arc<Node>, error: &impl std::fmt::Display) {
    let state = node.consensus.state();
    let restart = state
        .restart
        .as_ref()
        .filter(|restart| restart.turn == Some(node.id()));
    node.lock_state().restart.killed_for = restart.map(|restart| restart.request.clone());
    record_event(
        node,
        "shutdown-stalled",
        format!("killed the server during its shutdown: {error}"),
    );
}

/// Waits for the processes that outlive the shutdown checkpoint. Terminates them if they stall, or once `urgent` resolves.
async fn finish_shutdown(
    server: &ManagedServer,
    urgent: impl Future<Output = ()>,
) -> Result<(), PerformError> {
    let why = tokio::select! {
        exited = server.instance.wait_exit(EXIT_STALL_TIMEOUT) => match exited {
            Ok(()) => return Ok(()),
            Err(error) => error.to_string(),
        },
        () = urgent => "no node accepts writes yet".to_owned(),
    };
    tracing::warn!(
        why,
        "terminating the archiver and WAL senders of the stopped server"
    );
    Ok(server.instance.abort_shutdown().await?)
}

pub(super) async fn stop_primary(
    node: &Arc<Node>,
    server: &ManagedServer,
    epoch: Epoch,
) -> Result<(), PerformError> {
    node.run_hooks(HookEvent::BeforeDemotion).await;
    node.set_write_gate(None);
    let deadline = Duration::from_millis(node.consensus.state().settings.switchover_deadline_ms);
    let applied = server.operation_lock.lock().await;
    let data = server.instance.data_id().await;
    let switchover = node.consensus.state().switchover.is_some();
    let changes_primary = node
        .consensus
        .state()
        .switchover
        .as_ref()
        .is_some_and(|running| running.to != running.from);
    let stopped = if changes_primary {
        server.instance.stop_for_switchover(deadline).await
    } else {
        server.instance.stop(StopMode::Fast, deadline).await
    };
    match stopped {
        Ok(stopped) => {
            let end = stopped.clean_end.map(|end| end.to_string());
            tracing::info!(%epoch, end = end.as_deref(), "shut down the primary");
            let clean_end = stopped.clean_end.map(|at| CleanShutdown { at, data });
            let _ = tokio::time::timeout(FENCE_TIMEOUT, server.fencer.on_shutdown(epoch, clean_end)).await;
            // The next primary's first commit may need this node as its standby.
            let urgent = async {
                loop {
                    tokio::time::sleep(URGENT_EXIT_TIMEOUT).await;
                    let state = node.consensus.state();
                    if switchover && (state.epoch == epoch || state.promotion.is_none()) {
                        break;
                    }
                }
            };
            finish_shutdown(server, urgent).await
        }
        Err(error) => {
            drop(applied);
            tracing::error!(%error, "the shutdown did not end in time; killing the server");
            report_kill(node, &error);
            node.lease.stop_renewing(epoch);
            server.fencer.kill_server(epoch).await;
            Err(error.into())
        }
    }
}

/// Proposes `command` repeatedly until it is committed or rejected, or Raft stops.
pub(super) async fn propose_until_committed(node: &Arc<Node>, command: Command) -> Result<(), String> {
    let mut failures = Failures::default();
    loop {
        let started = node.clock.now();
        match node.consensus.propose(command.clone(), PROPOSAL_TIMEOUT).await {
            Ok(_) => return Ok(()),
            Err(ProposeError::Rejected(rejected)) => return Err(rejected.to_string()),
            Err(error @ ProposeError::Stopped { .. }) => return Err(error.to_string()),
            Err(error) => {
                let persistent = failures.record(started, node.clock.now());
                warn_if!(persistent, %error, "could not update the cluster state; retrying");
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn propose(node: Arc<Node>, command: Command) -> Result<(), String> {
    node.consensus
        .propose(command, PROPOSAL_TIMEOUT)
        .await
        .map(drop)
        .map_err(|error| error.to_string())
}

/// Records a cluster event for operators, in the background.
pub fn record_event(node: &Arc<Node>, kind: &str, text: String) {
    let text = format!("{}: {text}", node.consensus.state().name_of(node.id()));
    let command = Command::Note {
        kind: kind.to_owned(),
        text,
        at: wall(),
    };
    let node = node.clone();
    tokio::spawn(async move {
        if let Err(error) = propose_until_committed(&node, command).await {
            tracing::warn!(error, "could not record an event");
        }
    });
}

/// Restores the agent's lines in a configuration file that something else has replaced.
pub(super) async fn restore_agent_lines(node: Arc<Node>) -> Result<(), String> {
    let server = server_of(&node).map_err(|error| error.to_string())?;
    let Some(file) = server.instance.overwritten_file().await else {
        return Ok(());
    };
    let Ok(mut applied) = server.operation_lock.try_lock() else {
        return Ok(());
    };
    applied.conf = None;
    let conf = server_conf(&Conf::without_upstream(&node.consensus.state(), node.id()));
    server
        .instance
        .restore_agent_lines(conf)
        .await
        .map_err(|error| error.to_string())?;
    tracing::warn!(
        file,
        "restored the agent's lines in a configuration file that was replaced"
    );
    record_event(
        &node,
        "configuration-repaired",
        format!("restored the agent's lines in \"{file}\""),
    );
    Ok(())
}

/// Records the current WAL flush position as the marker of a synchronous set change. The change completes when the new
/// standbys have confirmed it. `from_zero` means that the previous rule required no standby.
async fn mark_sync(node: Arc<Node>, rule: SyncRule, from_zero: bool) -> Result<(), String> {
    let server = server_of(&node).map_err(|error| error.to_string())?;
    if from_zero {
        // The checkpointer is what tells backends to wait for standbys, and it reloads its configuration before each
        // checkpoint. A checkpoint requested now therefore proves that it has the new rule.
        server
            .instance
            .checkpoint()
            .await
            .map_err(|error| error.to_string())?;
    }
    let lsn = server
        .instance
        .current_wal_flush()
        .await
        .map_err(|error| error.to_string())?;
    node.lock_state().memory.sync_mark = Some((rule, lsn));
    Ok(())
}
