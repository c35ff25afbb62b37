//! Returns the agent's own recent log: from the journal, which includes earlier runs, or else from memory.

use super::{LOG_BYTES, last_lines};
use std::collections::VecDeque;
use std::process::Stdio;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

const MEMORY_LINES: usize = 500;
const LINE_BYTES: usize = 2 << 10;

static RECENT: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());

/// Keeps a log line in memory. It never waits, because the lease thread logs too.
pub fn remember(line: &str) {
    if let Ok(mut recent) = RECENT.try_lock() {
        if recent.len() == MEMORY_LINES {
            recent.pop_front();
        }
        recent.push_back(limits::truncate(line, LINE_BYTES));
    }
}

pub(super) async fn recent(timeout: Duration) -> String {
    let log = match tokio::time::timeout(timeout, journal()).await {
        Ok(Some(journal)) => journal,
        _ => {
            let recent = RECENT.lock().unwrap_or_else(PoisonError::into_inner).clone();
            let lines = recent.into_iter().map(|line| line + "\n");
            format!("# At most {MEMORY_LINES} lines since the agent started.\n") + &lines.collect::<String>()
        }
    };
    // Earlier versions may have written the lines in the journal.
    let lines = last_lines(&log, LOG_BYTES).lines();
    lines
        .map(|line| agent_core::cluster::redact_record(line) + "\n")
        .collect()
}

/// Returns `None` if the agent does not log to the journal, or may not read it.
async fn journal() -> Option<String> {
    if !crate::telemetry::stderr_is_journal() {
        return None;
    }
    let mut journalctl = tokio::process::Command::new("journalctl");
    journalctl.args(["--quiet", "--no-pager", "--output=short-iso", "--lines=2000"]);
    // PostgreSQL and the hooks belong to the same unit, but their output is not redacted. So select only the agent's
    // own messages, and systemd's messages about it.
    journalctl.args(["_COMM=pgctl-agent", "+", "UNIT=pgctl-agent.service", "_PID=1"]);
    let output = journalctl.stdin(Stdio::null()).kill_on_drop(true).output().await;
    let output = output
        .ok()
        .filter(|it| it.status.success() && !it.stdout.is_empty())?;
    Some(String::from_utf8_lossy(&output.stdout).into_owned())
}
