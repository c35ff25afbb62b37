//! Executes the actions that `decide::node` returns.

use super::copying;
use super::node::{Desk, Errand, Node, ServerSide, server_conf};
use super::promoting::{open_gate, promote};
use super::reinit::{ReinitError, set_data_aside};
use super::restoring;
use super::retry_log::{Failures, warn_if};
use super::starting::start;
use crate::lease::KernelRefusal;
use crate::neighbours::Moment;
use agent_core::cluster::{Command, SyncRule};
use agent_core::decide::node::{Conf, NodeAction};
use agent_core::ids::Epoch;
use agent_core::view::Upstream;
use agent_fencing::CleanEnd;
use agent_ports::ProposeError;
use agent_ports::wall_time::stamp as wall;
use agent_postgres::{PgError, StopMode};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

/// How long a shutdown may make no progress before the server is killed.
const STOP: Duration = Duration::from_secs(30);
/// How long the archiver and WAL senders may make no progress after the shutdown checkpoint.
const EXIT: Duration = Duration::from_secs(15);
/// The total time that the archiver and WAL senders may take while no node accepts writes.
const URGENT_EXIT: Duration = Duration::from_secs(2);
/// The timeout of one Raft proposal.
pub(super) const PROPOSAL: Duration = Duration::from_secs(5);
/// How long an action waits for a fence to complete.
const FENCE: Duration = Duration::from_secs(2);
/// After this many failed rewinds, the node is reinitialized.
const REWINDS: u32 = 3;

/// An error from executing an action.
#[derive(Debug, thiserror::Error)]
pub(super) enum PerformError {
    #[error(transparent)]
    Postgres(#[from] PgError),
    #[error(
        "could not record the state of the data directory: {0}; free disk space in the agent's state_dir"
    )]
    Marks(#[from] std::io::Error),
    #[error("could not confirm that this node was chosen to run initdb: {0}")]
    NotChosen(ProposeError),
    #[error("the lease of epoch {0} expired before the promotion")]
    LeaseOver(Epoch),
    #[error(transparent)]
    KernelLease(#[from] KernelRefusal),
    #[error("{0}")]
    Restore(String),
    #[error(transparent)]
    Reinit(#[from] ReinitError),
}

/// Executes one action. Long actions are only started, and continue in the background.
pub(super) async fn perform(
    node: &Arc<Node>,
    server: &ServerSide,
    action: NodeAction,
) -> Result<(), PerformError> {
    let stops = action.stops_standby() || matches!(action, NodeAction::Restart | NodeAction::Shutdown { .. });
    let result = Box::pin(dispatch(node, server, action)).await;
    if stops && server.instance.postmaster().borrow().is_none() {
        node.desk().memory.stopped_by_agent = true;
    }
    result
}

async fn dispatch(node: &Arc<Node>, server: &ServerSide, action: NodeAction) -> Result<(), PerformError> {
    match action {
        NodeAction::CreateDatabase => {
            job(node, "initdb", create_database(node.clone()));
            Ok(())
        }
        NodeAction::Copy { from, epoch } => {
            job(node, "base backup", copying::copy(node.clone(), from, epoch));
            Ok(())
        }
        NodeAction::Restore { backup, epoch } => {
            job(node, "restore", copying::restore(node.clone(), backup, epoch));
            Ok(())
        }
        NodeAction::Rewind { from, epoch } => {
            job(node, "rewind", rewind(node.clone(), from, epoch));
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
            let _ = tokio::time::timeout(FENCE, server.fencer.end_server(epoch)).await;
            Ok(())
        }
        NodeAction::Stop => stop(server).await,
        NodeAction::Restart => {
            tracing::info!("restarting the server at an operator's request");
            node.tell(Moment::BeforeRestart).await;
            node.desk().restarting = true;
            let stopped = stop(server).await;
            if let Err(error) = &stopped {
                report_kill(node, error);
            }
            stopped
        }
        NodeAction::Shutdown { epoch } => shut_down(node, server, epoch).await,
        NodeAction::OpenGate { epoch } => {
            errand(node, Errand::OpenGate, open_gate(node.clone(), epoch));
            Ok(())
        }
        NodeAction::Checkpoint { request } => {
            errand(
                node,
                Errand::Checkpoint,
                super::switchover::prepare(node.clone(), request),
            );
            Ok(())
        }
        NodeAction::MarkSync { rule, from_zero } => {
            errand(node, Errand::MarkSync, mark_sync(node.clone(), rule, from_zero));
            Ok(())
        }
        NodeAction::RestoreInPlace {
            id,
            round,
            target,
            goes_on,
        } => {
            let work = restoring::restore(node.clone(), id, round, target, goes_on);
            job(node, "restore in place", work);
            Ok(())
        }
        NodeAction::PutBack { id } => {
            job(
                node,
                "putting the old data back",
                restoring::put_back(node.clone(), id),
            );
            Ok(())
        }
        NodeAction::KeepRestored { .. } => restoring::keep(node).await,
        NodeAction::MarkStrayed { why } => {
            tracing::error!(
                why,
                "the data directory has diverged and cannot be used until it is rewound"
            );
            server.instance.mark_strayed(&why).await?;
            Ok(())
        }
        NodeAction::Propose(command) => {
            errand(node, Errand::Propose, propose(node.clone(), command.at(wall())));
            Ok(())
        }
    }
}

/// Starts a long job on the data directory, unless one is running. The server counts as busy until it finishes.
fn job<F>(node: &Arc<Node>, name: &str, work: F)
where
    F: Future<Output = Result<(), PerformError>> + Send + 'static,
{
    let mut desk = node.desk();
    if desk.job.is_some() {
        return;
    }
    desk.job = Some(name.to_owned());
    drop(desk);
    let (node, name) = (node.clone(), name.to_owned());
    tokio::spawn(async move {
        tracing::info!(job = name, "job started");
        let outcome = work.await;
        let mut desk = node.desk();
        desk.job = None;
        match outcome {
            Ok(()) => {
                tracing::info!(job = name, "job completed");
                desk.trouble = None;
                desk.memory.job_failed_at = None;
                desk.memory.jobs_failed = 0;
            }
            Err(error) => {
                tracing::error!(job = name, %error, "job failed");
                desk.trouble = Some(format!("{name}: {error}"));
                desk.memory.job_failed_at = Some(node.clock.now());
                desk.memory.jobs_failed = desk.memory.jobs_failed.saturating_add(1);
            }
        }
        drop(desk);
        node.look_now.notify_one();
    });
}

/// Starts a background task, unless one of the same kind is running.
pub(super) fn errand<F>(node: &Arc<Node>, kind: Errand, work: F)
where
    F: Future<Output = Result<(), String>> + Send + 'static,
{
    if !node.desk().errands.insert(kind) {
        return;
    }
    let node = node.clone();
    tokio::spawn(async move {
        let started = node.clock.now();
        if let Err(error) = work.await {
            let now = node.clock.now();
            let persistent = node
                .desk()
                .errand_failures
                .entry(kind)
                .or_default()
                .record(started, now);
            let urgent = persistent || kind == Errand::Fence;
            warn_if!(urgent, error, "could not {}; retrying", kind.action());
            // Back off, so that a failing task is not retried in every iteration of the loop.
            tokio::time::sleep(Duration::from_millis(200)).await;
        } else {
            node.desk().errand_failures.remove(&kind);
        }
        node.desk().errands.remove(&kind);
        node.look_now.notify_one();
    });
}

pub(super) fn server_of(node: &Node) -> Result<&ServerSide, PgError> {
    node.server.as_ref().ok_or(PgError::NotRunning {
        doing: "use the server of a witness",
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
        .propose(chosen, PROPOSAL)
        .await
        .map_err(PerformError::NotChosen)?;
    let server = server_of(&node)?;
    let _hands = server.hands.lock().await;
    let system_id = server.instance.initdb().await?;
    tracing::info!(%system_id, "initialized the data directory");
    Ok(())
}

async fn rewind(node: Arc<Node>, from: Upstream, epoch: Epoch) -> Result<(), PerformError> {
    let server = server_of(&node)?;
    let mut hands = server.hands.lock().await;
    super::wal_backlog::archive_before_rewind(&node, server).await;
    hands.conf = None;
    // If the agent dies during the rewind, its next start must not use the partial result.
    node.mark(None, true).await?;
    node.desk().memory.broken = false;
    match server.instance.rewind(&from).await {
        Ok(report) => {
            let kept = report.diverged_wal.as_deref().and_then(std::path::Path::to_str);
            tracing::info!(fork = %report.fork, rewound = report.rewound, kept, "rewind completed");
            if let Some(kept) = &report.diverged_wal {
                note(
                    &node,
                    "diverged-wal-kept",
                    format!(
                        "diverged WAL after {} was saved in {}",
                        report.fork,
                        kept.display()
                    ),
                );
            }
            node.desk().memory.broken = true;
            if report.rewound {
                node.mark_rewound(epoch).await?;
            } else {
                node.mark(Some(epoch), false).await?;
            }
            node.desk().memory.diverged = None;
            Ok(())
        }
        Err(error) => {
            let mut desk = node.desk();
            desk.memory.broken = server.instance.half_rewound();
            // The role for a source cluster may lack the privileges for a rewind, but can always take a base backup.
            if error.is_in_the_data() || (from.outside && error.is_denied()) {
                rewind_was_of_no_use(&mut desk, epoch);
            }
            Err(error.into())
        }
    }
}

/// Counts a failed rewind. After [`REWINDS`] failures in one epoch, the node is reinitialized.
fn rewind_was_of_no_use(desk: &mut Desk, epoch: Epoch) {
    let before = if desk.rewind_failures.0 == epoch {
        desk.rewind_failures.1
    } else {
        0
    };
    desk.rewind_failures = (epoch, before + 1);
    if before + 1 >= REWINDS {
        desk.memory.rewind_failed = Some(epoch);
    }
}

async fn configure(
    node: &Arc<Node>,
    server: &ServerSide,
    conf: Conf,
    lineage: Option<Epoch>,
) -> Result<(), PerformError> {
    let mut hands = server.hands.lock().await;
    if conf.upstream.is_some() && node.has_pledged_to_stay_cut() {
        // The node pledged after the decision was made. Reconnecting to an upstream would break the pledge.
        return Ok(());
    }
    hands.conf = None;
    server.instance.reconfigure(&server_conf(&conf)).await?;
    hands.conf = Some(conf);
    if lineage.is_some() {
        node.mark(lineage, false).await?;
    }
    Ok(())
}

/// Stops a diverged standby, but only once the rewind source responds. Until then it may as well serve reads.
async fn stop_diverged(
    node: &Arc<Node>,
    server: &ServerSide,
    epoch: Epoch,
    source: &Upstream,
) -> Result<(), PerformError> {
    server.instance.check_source(source).await?;
    {
        let mut desk = node.desk();
        if desk.memory.lineage == Some(epoch) {
            // The standby was rewound, or seemed not to need it, and is still beyond the fork.
            rewind_was_of_no_use(&mut desk, epoch);
        }
        desk.memory.diverged = Some(epoch);
    }
    node.mark(None, false).await?;
    stop(server).await
}

/// Stops a server that may not run here. If its shutdown stalls, it is killed and the stall is returned as the error.
pub(super) async fn stop(server: &ServerSide) -> Result<(), PerformError> {
    let mut hands = server.hands.lock().await;
    hands.conf = None;
    if let Err(error) = server.instance.stop(StopMode::Fast, STOP).await {
        tracing::warn!(%error, "could not stop the server; killing its processes");
        server.instance.abort_shutdown().await?;
        return Err(error.into());
    }
    finish_shutdown(server, std::future::pending()).await
}

/// Records a stalled shutdown as an event, and as the outcome of this node's turn in a rolling restart.
fn report_kill(node: &Arc<Node>, error: &impl std::fmt::Display) {
    let state = node.consensus.state();
    let order = state
        .restart
        .as_ref()
        .filter(|order| order.turn == Some(node.id()));
    node.desk().killed_for = order.map(|order| order.request.clone());
    note(
        node,
        "shutdown-stalled",
        format!("killed the server during its shutdown: {error}"),
    );
}

/// Waits for the processes that outlive the shutdown checkpoint. Terminates them if they stall, or once `urgent` resolves.
async fn finish_shutdown(server: &ServerSide, urgent: impl Future<Output = ()>) -> Result<(), PerformError> {
    let why = tokio::select! {
        exited = server.instance.wait_exit(EXIT) => match exited {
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

pub(super) async fn shut_down(
    node: &Arc<Node>,
    server: &ServerSide,
    epoch: Epoch,
) -> Result<(), PerformError> {
    node.tell(Moment::BeforeDemotion).await;
    node.turn_gate(None);
    let deadline = Duration::from_millis(node.consensus.state().settings.switchover_deadline_ms);
    let hands = server.hands.lock().await;
    let data = server.instance.data_id().await;
    let switchover = node.consensus.state().switchover.is_some();
    let hands_over = node
        .consensus
        .state()
        .switchover
        .as_ref()
        .is_some_and(|running| running.to != running.from);
    let stopped = if hands_over {
        server.instance.stop_for_switchover(deadline).await
    } else {
        server.instance.stop(StopMode::Fast, deadline).await
    };
    match stopped {
        Ok(stopped) => {
            let end = stopped.clean_end.map(|end| end.to_string());
            tracing::info!(%epoch, end = end.as_deref(), "shut down the primary");
            let clean_end = stopped.clean_end.map(|at| CleanEnd { at, data });
            let _ = tokio::time::timeout(FENCE, server.fencer.was_shut_down(epoch, clean_end)).await;
            // The next primary's first commit may need this node as its standby.
            let urgent = async {
                loop {
                    tokio::time::sleep(URGENT_EXIT).await;
                    let state = node.consensus.state();
                    if switchover && (state.epoch == epoch || state.promotion.is_none()) {
                        break;
                    }
                }
            };
            finish_shutdown(server, urgent).await
        }
        Err(error) => {
            drop(hands);
            tracing::error!(%error, "the shutdown did not end in time; killing the server");
            report_kill(node, &error);
            node.lease.stop_renewing(epoch);
            server.fencer.end_server(epoch).await;
            Err(error.into())
        }
    }
}

/// Proposes `command` repeatedly until it is committed or rejected, or Raft stops.
pub(super) async fn tell(node: &Arc<Node>, command: Command) -> Result<(), String> {
    let mut failures = Failures::default();
    loop {
        let started = node.clock.now();
        match node.consensus.propose(command.clone(), PROPOSAL).await {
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
        .propose(command, PROPOSAL)
        .await
        .map(drop)
        .map_err(|error| error.to_string())
}

/// Records a cluster event for operators, in the background.
pub fn note(node: &Arc<Node>, kind: &str, text: String) {
    let text = format!("{}: {text}", node.consensus.state().name_of(node.id()));
    let command = Command::Note {
        kind: kind.to_owned(),
        text,
        at: wall(),
    };
    let node = node.clone();
    tokio::spawn(async move {
        if let Err(error) = tell(&node, command).await {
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
    let Ok(mut hands) = server.hands.try_lock() else {
        return Ok(());
    };
    hands.conf = None;
    let conf = server_conf(&Conf::alone(&node.consensus.state(), node.id()));
    server
        .instance
        .restore_agent_lines(conf)
        .await
        .map_err(|error| error.to_string())?;
    tracing::warn!(
        file,
        "restored the agent's lines in a configuration file that was replaced"
    );
    note(
        &node,
        "configuration-repaired",
        format!("restored the agent's lines in \"{file}\""),
    );
    Ok(())
}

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
    node.desk().memory.sync_mark = Some((rule, lsn));
    Ok(())
}
