//! Applies a changed `node.toml` on SIGHUP, and tells `pgctl-agent --reload` the result.
//!
//! The agent applies the file by executing itself again, while the server keeps running. The two processes therefore
//! communicate through files in the state directory: the result replaces the request.

use crate::shutdown::StopTargets;
use agent_config::NodeConfig;
use anyhow::Context;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const REQUEST_FILE: &str = "reload.request";
/// Empty after a success, and otherwise has the error.
const RESULT_FILE: &str = "reload.result";
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Shorter than systemd's default limit.
const RESULT_TIMEOUT: Duration = Duration::from_secs(60);
const APPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a restarted agent waits for a majority, which it does not need to apply the file.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(8);

/// Signals the agent `pid`, and waits until it has applied its configuration.
///
/// # Errors
/// Fails unless the agent reports success.
pub fn request(state_dir: &Path, pid: i32) -> anyhow::Result<()> {
    let (request, result) = (state_dir.join(REQUEST_FILE), state_dir.join(RESULT_FILE));
    // There may be no earlier result.
    let _ = std::fs::remove_file(&result);
    std::fs::write(&request, "").with_context(|| {
        format!(
            "could not write to node.state_dir \"{}\", which a reload cannot change",
            state_dir.display()
        )
    })?;
    kill(Pid::from_raw(pid), Signal::SIGHUP).with_context(|| format!("could not signal process {pid}"))?;
    let started = Instant::now();
    loop {
        match limits::read_to_string(&result) {
            Ok(error) if error.is_empty() => return Ok(()),
            Ok(error) => anyhow::bail!(error),
            Err(_) if kill(Pid::from_raw(pid), None).is_err() => anyhow::bail!("the agent has exited"),
            Err(_) if started.elapsed() > RESULT_TIMEOUT => anyhow::bail!("the agent has reported no result"),
            Err(_) => std::thread::sleep(POLL_INTERVAL),
        }
    }
}

/// Passes `result` to the process that waits for it, if any.
pub(crate) fn answer(state_dir: &Path, result: &Result<(), String>) {
    let request = state_dir.join(REQUEST_FILE);
    if !request.exists() {
        return;
    }
    let text = result.as_ref().err().map_or("", String::as_str);
    let written =
        std::fs::write(&request, text).and_then(|()| std::fs::rename(&request, state_dir.join(RESULT_FILE)));
    if let Err(error) = written {
        tracing::warn!(%error, "could not report the result of the reload");
    }
}

/// Answers the request that has restarted this agent, once the server has the new settings and commands work again.
pub(crate) async fn answer_after_start(state_dir: PathBuf, rejection: Option<String>, targets: StopTargets) {
    if !state_dir.join(REQUEST_FILE).exists() {
        return;
    }
    let applied = wait_until_applied(&targets).await;
    let result = match rejection {
        Some(why) => Err(format!("keeping the current node configuration: {why}")),
        None => applied,
    };
    answer(&state_dir, &result);
}

/// Waits until the server has the new settings. Until `CONTACT_TIMEOUT`, also waits for contact with the cluster.
async fn wait_until_applied(targets: &StopTargets) -> Result<(), String> {
    let started = Instant::now();
    loop {
        let is_contact_overdue = started.elapsed() >= CONTACT_TIMEOUT;
        let is_done = match targets.node.get() {
            Some(node) => {
                let has_contact = node.has_resumed();
                node.has_applied_settings() && (has_contact || is_contact_overdue)
            }
            // The node has not joined its cluster yet.
            None => is_contact_overdue,
        };
        if is_done {
            return Ok(());
        }
        if started.elapsed() > APPLY_TIMEOUT {
            return Err(
                "the agent has the new configuration, but its server does not; see \"pgctl explain\""
                    .to_owned(),
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// What a SIGHUP leads to.
pub(crate) enum Change {
    None,
    /// The agent must start again to apply the file.
    Restart,
}

/// Compares the file at `path` with the `text` and the `config` that are in use.
pub(crate) fn find_change(path: &Path, text: &str, config: &NodeConfig) -> Result<Change, String> {
    // A pipe or a device cannot be read again.
    if !path.is_file() && path.exists() {
        return Ok(Change::None);
    }
    let keeping = |why: String| format!("keeping the current node configuration: {why}");
    let (source, new) = crate::node_file::Source::read(path).map_err(|error| keeping(error.to_string()))?;
    if source.text == text {
        return Ok(Change::None);
    }
    let fixed_key = fixed_key_that_differs(config, &new.config);
    if let Some(why) = source.obstacle(&new.config)
        && fixed_key.is_none()
    {
        return Err(keeping(why));
    }
    crate::credentials::trust(&new.config.security).map_err(|error| keeping(format!("{error:#}")))?;
    match fixed_key {
        Some(key) => Err(format!(
            "the node configuration has changed; restart the agent to apply it, because of {key}"
        )),
        None => Ok(Change::Restart),
    }
}

/// Returns a changed key that moves or stops something, which a reload therefore never applies.
fn fixed_key_that_differs(old: &NodeConfig, new: &NodeConfig) -> Option<&'static str> {
    let server = |config: &NodeConfig| {
        let postgres = config.postgres.clone()?;
        Some((
            postgres.data_dir,
            postgres.bin_dir,
            postgres.os_user,
            postgres.listen,
        ))
    };
    let changes = [
        ("cluster.name", old.cluster.name != new.cluster.name),
        ("node.name", old.node.name != new.node.name),
        ("node.state_dir", old.node.state_dir != new.node.state_dir),
        ("peer.listen", old.peer.listen != new.peer.listen),
        ("http.listen", old.http.listen != new.http.listen),
        ("http.certificate", old.http_tls != new.http_tls),
        (
            "postgres.data_dir, bin_dir, os_user or listen",
            server(old) != server(new),
        ),
    ];
    changes
        .into_iter()
        .find_map(|(key, has_changed)| has_changed.then_some(key))
}
