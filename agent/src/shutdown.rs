//! Signal handling and shutdown.
//!
//! Stopping or restarting the agent leaves the server running. A primary then lasts only as long as its lease, the
//! time-limited permission to accept writes that the agent renews. On a host shutdown the server is stopped cleanly,
//! after a switchover if it is the primary.

use crate::driver::node::Node;
use crate::reload::{self, Change};
use crate::{container, driver, notify, stop_signals};
use agent_core::view::WatchdogState;
use agent_ports::service_manager;
use agent_postgres::Instance;
use agent_upgrade::{NewAgentRequest, NodeFile};
use anyhow::Context;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{Notify, mpsc, oneshot, watch};

const RESUME_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a reload waits for another operation on the server. A long one must not hold up a change of the node file.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(30);

static RESTART_REQUEST: Notify = Notify::const_new();
static IS_RESTARTING: AtomicBool = AtomicBool::new(false);

/// The components to stop on a host shutdown. Each is set once it exists.
#[derive(Clone, Default)]
pub struct StopTargets {
    /// The server; a witness has none.
    pub server: Arc<OnceLock<Instance>>,
    /// Set once the node has joined its cluster and manages the server.
    pub node: Arc<OnceLock<Arc<Node>>>,
    /// The new cluster's agent during a major upgrade.
    pub new_agent: Arc<OnceLock<mpsc::UnboundedSender<NewAgentRequest>>>,
}

impl StopTargets {
    fn send_to_new_agent(&self, request: NewAgentRequest) {
        // Without a receiver there is no such agent.
        let _ = self.new_agent.get().map(|requests| requests.send(request));
    }

    /// Reloads the configuration of the server, if it is running.
    async fn reload_server(&self) -> anyhow::Result<()> {
        let Some(server) = self.server.get().filter(|it| it.postmaster().borrow().is_some()) else {
            return Ok(());
        };
        // A reload can rewrite `postgresql.conf`, as other operations do.
        let _operation_guard = match self.node.get().and_then(|node| node.server.as_ref()) {
            Some(managed) => {
                let lock = tokio::time::timeout(OPERATION_TIMEOUT, managed.operation_lock.lock());
                Some(
                    lock.await
                        .context("another operation on the server is still in progress")?,
                )
            }
            None => None,
        };
        Ok(server.reloader().reload_configuration().await?)
    }

    /// Stops the new cluster's agent, if there is one, and then the server.
    async fn stop(&self, why: &str) {
        let (done, is_done) = oneshot::channel();
        self.send_to_new_agent(NewAgentRequest::Shutdown(done));
        let _ = is_done.await;
        // An agent that has just restarted needs a moment before it can switch over.
        let started = tokio::time::Instant::now();
        let is_starting = || {
            self.node
                .get()
                .is_none_or(|it| it.clock.uptime() < RESUME_TIMEOUT && !it.has_resumed())
        };
        while self.server.get().is_some() && is_starting() && started.elapsed() < RESUME_TIMEOUT {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        match (self.node.get(), self.server.get()) {
            (Some(node), _) => driver::prepare_host_shutdown(node, why).await,
            (None, Some(server)) => driver::stop_instance(server).await,
            (None, None) => {}
        }
    }
}

/// What stops the agent, in addition to signals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopTrigger {
    /// Only signals.
    Signals,
    /// The end of standard input, which the parent agent holds open.
    StandardInput,
}

/// Waits for the end of standard input, or forever if that is not the trigger. Returns whether there was any input,
/// which requests that the server be stopped too.
async fn wait_for_stdin_eof(trigger: StopTrigger) -> bool {
    let (sender, receiver) = oneshot::channel();
    if trigger == StopTrigger::StandardInput {
        // Use a plain thread, because the runtime waits for its blocking threads at shutdown.
        std::thread::spawn(move || {
            let read = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
            sender.send(read.is_ok_and(|bytes| bytes > 0))
        });
        receiver.await == Ok(true)
    } else {
        std::future::pending().await
    }
}

/// Reloads the server's configuration on each SIGHUP. Returns when the agent should restart to apply a changed node
/// file. `text` is what `file` was loaded from.
async fn reload_on_sighup(mut hangups: Signal, targets: &StopTargets, file: &NodeFile, text: &str) {
    loop {
        hangups.recv().await;
        targets.send_to_new_agent(NewAgentRequest::Reload);
        let reloaded = targets.reload_server().await;
        let mut result =
            reloaded.map_err(|error| format!("could not reload the PostgreSQL configuration: {error}"));
        match reload::find_change(&file.path, text, &file.config) {
            // The old cluster's agent restarts the new one when it changes that one's file.
            Ok(Change::Restart) if file.predecessor.is_none() => {
                return tracing::info!("restarting to apply the node configuration");
            }
            Ok(Change::Restart | Change::None) => {}
            Err(error) => result = Err(error),
        }
        match &result {
            Ok(()) => tracing::info!("reloaded the configuration"),
            Err(error) => tracing::error!("{error}"),
        }
        reload::answer(&file.config.node.state_dir, &result);
    }
}

/// Makes the agent stop, and execute itself again. The server keeps running.
pub fn request_restart() {
    RESTART_REQUEST.notify_one();
}

/// Returns whether the agent is stopping only to execute itself again. A request to stop wins over a restart.
#[must_use]
pub fn is_restarting() -> bool {
    IS_RESTARTING.load(Ordering::SeqCst) && !stop_signals::has_arrived()
}

/// Installs the signal handlers. The returned value becomes true when the agent should exit. `text` is what `file` was
/// loaded from.
pub fn on_signal(
    targets: StopTargets,
    trigger: StopTrigger,
    file: &NodeFile,
    text: &str,
) -> anyhow::Result<watch::Receiver<bool>> {
    let (sender, receiver) = watch::channel(false);
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut shutdown = signal(SignalKind::from_raw(container::SHUTDOWN as i32))?;
    let hangups = signal(SignalKind::hangup())?;
    stop_signals::record()?;
    let (file, text) = (file.clone(), text.to_owned());
    let restart = || {
        IS_RESTARTING.store(true, Ordering::SeqCst);
        None
    };
    tokio::spawn(async move {
        // Wait for a reason to exit. `None` means that only the agent exits, and the server keeps running.
        let server_stop_reason = tokio::select! {
            _ = terminate.recv() => None,
            _ = interrupt.recv() => None,
            _ = shutdown.recv() => Some("its container or its agent was being stopped"),
            () = reload_on_sighup(hangups, &targets, &file, &text) => restart(),
            () = RESTART_REQUEST.notified() => restart(),
            stops_server = wait_for_stdin_eof(trigger) => stops_server.then_some("the old cluster's agent was stopping this node"),
        };
        prepare_exit(&targets, server_stop_reason).await;
        sender.send_replace(true);
    });
    Ok(receiver)
}

/// Stops the server if there is a `server_stop_reason` or the machine is shutting down. Otherwise leaves it running.
async fn prepare_exit(targets: &StopTargets, server_stop_reason: Option<&'static str>) {
    let reason = match tokio::task::spawn_blocking(service_manager::is_host_shutting_down).await {
        Ok(true) => Some("its machine was shutting down"),
        _ => server_stop_reason,
    };
    match reason {
        Some(why) => stop_server(targets, why).await,
        None => leave_server_running(targets).await,
    }
}

async fn stop_server(targets: &StopTargets, why: &str) {
    IS_RESTARTING.store(false, Ordering::SeqCst);
    tracing::info!(
        why,
        "stopping PostgreSQL, after a switchover if it is the primary"
    );
    tokio::select! {
        () = targets.stop(why) => {}
        never = notify::extend_stop_timeout() => match never {},
    }
}

async fn leave_server_running(targets: &StopTargets) {
    if !is_restarting() {
        tracing::info!(
            "received stop request; PostgreSQL keeps running (a primary only until its lease expires)"
        );
    }
    // The agent of a primary may be restarting, so ask the other nodes to wait for it.
    if let Some(node) = targets.node.get()
        && node.lease.status().valid()
        && let Ok(false) = tokio::task::spawn_blocking(service_manager::is_service_stopping).await
    {
        node.lease.prepare_restart().await;
    }
}

/// Returns whether `error` only asks the agent to execute itself again, as a member of an upgraded or recovered cluster.
#[must_use]
pub fn is_restart(error: &anyhow::Error) -> bool {
    error.is::<agent_upgrade::Replaced>() || error.is::<agent_consensus::Recovered>()
}

/// Returns the error to report when a task exits unexpectedly.
///
/// Tasks that follow the replicated state exit when Raft stops, possibly before its error is visible, so this waits
/// briefly for that error.
pub async fn unexpected_exit_error(node: &Node) -> anyhow::Error {
    tokio::time::timeout(Duration::from_secs(1), consensus_failed(node))
        .await
        .unwrap_or_else(|_| {
            anyhow::anyhow!("an internal task exited unexpectedly; the agent must be restarted")
        })
}

/// Waits until Raft stops on this node, and returns the error.
pub async fn consensus_failed(node: &Node) -> anyhow::Error {
    let error = node.consensus.failed().await;
    anyhow::anyhow!("agent is exiting because Raft has stopped on this node: {error}")
}

/// Stops renewing the lease, and kills the server if this node holds one. Then waits briefly for the watchdog device to
/// be disarmed.
pub async fn release_lease(node: &Node) {
    let status = node.lease.status();
    node.note_stop(status.epoch, "the agent exited after an error");
    node.lease.stop_renewing(status.epoch);
    if let Some(server) = node
        .server
        .as_ref()
        .filter(|_| status.deadline.is_some() || status.suspended)
    {
        // After this timeout, the guard (a separate process) is left to kill the server.
        let _ = tokio::time::timeout(Duration::from_secs(10), server.fencer.kill_server(status.epoch)).await;
    }
    let armed = || {
        node.watchdog
            .as_ref()
            .is_some_and(|watchdog| watchdog.report().state == WatchdogState::Armed)
    };
    let deadline = tokio::time::Instant::now() + Duration::from_secs(1);
    while armed() && tokio::time::Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
