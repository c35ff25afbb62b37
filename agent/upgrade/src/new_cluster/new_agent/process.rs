//! Starts, signals and stops the child process that runs the new cluster's agent during a major upgrade.
//!
//! Its standard input controls it. Closing that pipe stops only the agent, and writing `stop` also stops its server.

use super::{EXIT_TIMEOUT, NewAgentRequest};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::io;
use std::path::Path;
use std::process::Stdio;
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, Command};
use tokio::sync::watch;

/// Environment variables that are meant for this agent only.
const UNINHERITED_VARIABLES: [&str; 5] = [
    "STATE_DIRECTORY",
    "NOTIFY_SOCKET",
    "WATCHDOG_USEC",
    "RUNTIME_DIRECTORY",
    agent_ports::service_manager::SUPERVISED,
];

/// Starts the new agent with the configuration `file`. Its standard input is the pipe through which it is stopped.
pub(super) fn spawn_agent(file: &Path) -> io::Result<Child> {
    // `--beside` tells the new agent that it runs next to the old cluster's agent.
    let mut command = Command::new("/proc/self/exe");
    command
        .arg("--beside")
        .arg("--config")
        .arg(file)
        .stdin(Stdio::piped());
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        // Configuration overrides (`PGCTL_SECTION__KEY`) are already included in the new agent's file.
        if UNINHERITED_VARIABLES.contains(&&*text) || (text.starts_with("PGCTL_") && text.contains("__")) {
            command.env_remove(&name);
        }
    }
    command.spawn()
}

/// Passes `request` on to the new agent. Returns whether that agent should keep running.
pub(super) async fn forward_request(
    request: NewAgentRequest,
    agent: &mut Option<Child>,
    mut stop: watch::Receiver<bool>,
) -> bool {
    match request {
        NewAgentRequest::Reload => {
            if let Some(pid) = agent.as_ref().and_then(Child::id) {
                // The agent may have just exited.
                let _ = kill(Pid::from_raw(pid.cast_signed()), Signal::SIGHUP);
            }
            true
        }
        NewAgentRequest::Shutdown(done) => {
            if let Err(error) = stop_agent_and_server(agent.take()).await {
                tracing::warn!(%error, "could not wait for the new cluster's agent");
            }
            let _ = done.send(());
            drop(stop.wait_for(|stop| *stop).await);
            false
        }
    }
}

/// Asks the agent to stop its server, after a switchover if it is the primary. There is no timeout, because a shutdown
/// checkpoint can take arbitrarily long.
pub(super) async fn stop_agent_and_server(agent: Option<Child>) -> io::Result<()> {
    let Some(mut agent) = agent else { return Ok(()) };
    if let Some(mut input) = agent.stdin.take() {
        drop(input.write_all(b"stop").await);
    }
    agent.wait().await.map(drop)
}

/// Stops the agent by closing its standard input, and kills it after a timeout.
pub(super) async fn stop_agent(agent: Option<Child>) {
    let Some(mut agent) = agent else { return };
    drop(agent.stdin.take());
    if tokio::time::timeout(EXIT_TIMEOUT, agent.wait()).await.is_err() {
        // If its server is a primary, the separate guard process kills it when its lease expires.
        let _ = agent.kill().await;
    }
}
