//! Executes the actions on the local PostgreSQL server that the pure decision function `node::decide` returns.
//!
//! `dispatch` runs short actions directly, and only starts long ones, so that the node loop keeps running. Work that
//! creates or replaces the data directory, such as a copy or a rewind, is started as a *job*. Other long work, such as
//! a checkpoint or a Raft proposal, is started as a *background task*.
//!
//! Operations on the server exclude each other through `operation_lock`. That lock also holds the configuration known
//! to be in effect. An operation that may change it clears it first, so that after a failure it counts as unknown.
//!
//! Actions record their `Outcome` for later decisions. The `mark_*` methods of `Node` also store on disk whether the
//! data directory is usable, and which epoch's timeline history it follows. An *epoch* is the numbered period of one
//! primary.

pub(super) mod background;
pub(super) mod config_repair;
mod divergence;
pub(super) mod primary_shutdown;
pub(super) mod proposals;
pub(super) mod stop;

use super::copy;
use super::error::{PerformError, TaskError};
use super::first_commit::open_gate;
use super::node::{ManagedServer, Node, server_conf, server_of};
use super::promote::promote;
use super::reinit::set_data_aside;
use super::restore;
use super::retry_log::warn_if;
use super::start::{start, start_socket_only};
use super::state::BackgroundTask;
use super::stop_reason::StopReason;
use agent_core::cluster::{Command, SyncRule};
use agent_core::ids::Epoch;
use agent_decide::node::{Conf, NodeAction, Outcome};
use agent_ports::trace::Traced;
use agent_ports::wall_time::stamp as wall;
use background::{spawn_background, spawn_job};
use divergence::{forget_later_timelines, mark_diverged, rewind, stop_diverged};
use primary_shutdown::{restart_in_place, stop_primary};
use proposals::{PROPOSAL_TIMEOUT, propose};
use std::sync::Arc;
use stop::{FENCE_TIMEOUT, stop, stop_for_restart};

/// Executes one action. Long actions are only started, and continue in the background.
pub(super) async fn perform(
    node: &Arc<Node>,
    server: &ManagedServer,
    action: NodeAction,
) -> Result<(), PerformError> {
    let stops_server = action.stops_server();
    let result = Box::pin(dispatch(node, server, action)).await;
    // If the server is gone after an action that stops it, remember that the agent stopped it.
    if stops_server && server.instance.postmaster().borrow().is_none() {
        node.record(Outcome::StoppedByAgent);
    }
    result
}

/// Runs or starts `action`. To fence the server is to kill it, and to open the client gate is to let a new primary
/// accept writes.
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
        // Stop the server and rename its data directory, so that a new copy can be made from `source`.
        NodeAction::SetDataAside { why, source } => set_data_aside(node, server, &why, &source).await,
        NodeAction::Start { conf } => start(node, server, conf).detail("start the server").await,
        NodeAction::StartSocketOnly { conf } => start_socket_only(node, server, conf).await,
        NodeAction::Configure { conf, lineage } => {
            configure(node, server, conf, lineage).detail("configure").await
        }
        NodeAction::StopDiverged { epoch, source } => stop_diverged(node, server, epoch, &source).await,
        NodeAction::ForgetLaterTimelines => forget_later_timelines(node, server).await,
        NodeAction::Promote { grant, conf } => promote(node, server, grant, conf).step("promote").await,
        NodeAction::Fence { epoch, why } => {
            fence(node, server, epoch, &why).await;
            Ok(())
        }
        // Stop a server that must not run on this node.
        NodeAction::Stop => stop(server).await,
        NodeAction::Restart => stop_for_restart(node, server).await,
        // Shut the primary down cleanly, and issue the receipt which confirms that it has stopped.
        NodeAction::Shutdown { epoch } => stop_primary(node, server, epoch).await,
        NodeAction::RestartInPlace {
            epoch,
            switchover,
            conf,
        } => restart_in_place(node, server, epoch, switchover, conf).await,
        NodeAction::HastenShutdown => {
            tracing::info!("the server is shutting down without the agent's request");
            let hastened = server.instance.lifecycle().hasten_shutdown();
            node.record(Outcome::ShutdownHastened(hastened));
            Ok(())
        }
        NodeAction::AbortShutdown => stop::abort_stalled_shutdown(node, server).await,
        NodeAction::OpenClientGate { epoch } => {
            spawn_background(
                node,
                BackgroundTask::OpenClientGate,
                open_gate(node.clone(), epoch),
            );
            Ok(())
        }
        // A checkpoint before a switchover shortens the primary's shutdown.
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
        // The next three actions belong to a restore in place. It sets the data directory aside and recovers a backup
        // to `target`, or with `resumes` continues an earlier recovery. Then either the old data is put back, or the
        // restored data is kept.
        NodeAction::RestoreInPlace {
            id,
            round,
            target,
            resumes,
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
        NodeAction::MarkDiverged { why } => mark_diverged(node, server, &why).await,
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

/// Ends `epoch` because of `why`: stops renewing its lease, kills the server, and records the reason.
async fn fence(node: &Arc<Node>, server: &ManagedServer, epoch: Epoch, why: &str) {
    // A clean start or stop also ends an epoch, with the server already shut down. That is logged at the level INFO,
    // and any other fence as a warning.
    let running = server.instance.postmaster().borrow().is_some();
    warn_if!(running || node.gate_open(epoch), %epoch, why, "fencing the server");
    let stop_reason = StopReason::of_fence(node, epoch, why);
    node.lease.stop_renewing(epoch);
    // A process in uninterruptible sleep can delay the fence for as long as its disk stalls. The loop must continue
    // meanwhile.
    let fenced = server.fencer.kill_server(epoch).step("fence the server");
    let _ = tokio::time::timeout(FENCE_TIMEOUT, fenced).await;
    if let Some(stop_reason) = stop_reason {
        stop_reason.record(node, server).await;
    }
}

/// Runs `initdb`, once the cluster has chosen this node to create its database.
async fn create_database(node: Arc<Node>) -> Result<(), PerformError> {
    // This agent's state may be too old to show that the database exists. A successful proposal confirms the choice
    // against the latest state.
    let choose_this_node = Command::ChooseCreator {
        node: node.id(),
        at: wall(),
    };
    node.consensus
        .propose(choose_this_node, PROPOSAL_TIMEOUT)
        .await
        .map_err(PerformError::NotChosen)?;
    let server = server_of(&node)?;
    let _operation_guard = server.operation_lock.lock().await;
    let system_id = server.instance.data_directory().initdb().await?;
    tracing::info!(%system_id, "initialized the data directory");
    // Without the marker, `pgctl leave --node` keeps the server running.
    let _ = std::fs::write(server.instance.state_dir().join(super::INITDB_MARKER), "");
    Ok(())
}

/// Applies `conf` to the running server. With a `lineage`, also records that the data follows that epoch's timeline
/// history, and lets clients reach the server's port.
async fn configure(
    node: &Arc<Node>,
    server: &ManagedServer,
    conf: Conf,
    lineage: Option<Epoch>,
) -> Result<(), PerformError> {
    let mut applied_conf = server.operation_lock.lock().await;
    // A pledge, made before a failover, is the node's commitment never to support the old epoch again.
    if conf.upstream.is_some() && node.must_stay_disconnected() {
        // The node pledged after the decision was made. Reconnecting to an upstream would break the pledge.
        return Ok(());
    }
    // A reload would make a server without its TCP port log an error about `listen_addresses`.
    let only_records_lineage = lineage.is_some() && conf.upstream.is_none();
    let previous_conf = applied_conf.conf.take();
    let can_skip_reload = only_records_lineage && previous_conf.as_ref() == Some(&conf);
    if !can_skip_reload {
        server
            .instance
            .reloader()
            .reconfigure(&server_conf(&conf))
            .await?;
    }
    applied_conf.conf = Some(conf);
    if let Some(epoch) = lineage {
        node.lease.close_port(false);
        node.mark_following(epoch).await?;
    }
    Ok(())
}

/// Records the current WAL flush position as the marker of a synchronous set change. The change completes when the new
/// standbys have confirmed it. `from_zero` means that the previous rule required no standby.
async fn mark_sync(node: Arc<Node>, rule: SyncRule, from_zero: bool) -> Result<(), TaskError> {
    let server = server_of(&node)?;
    if from_zero {
        // The checkpointer is what tells backends to wait for standbys, and it reloads its configuration before each
        // checkpoint. A checkpoint requested now therefore proves that it has the new rule.
        server.instance.checkpoints().checkpoint().await?;
    }
    let lsn = server.instance.checkpoints().current_wal_flush().await?;
    node.record(Outcome::SyncMarked(rule, lsn));
    Ok(())
}
